//! How a service's contract changes, which decides whether its replicas can be replaced in batches.

use std::collections::BTreeSet;

use api::types::ServiceRequest;

/// The difference between the live contract of a service and that of the files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ContractChange {
    #[default]
    None,
    /// The contract is live, but an interrupted rolling update has left replicas on other networks.
    Resumed,
    /// Only the networks change, and both versions can serve on those that they share.
    SharedNetworks,
    /// As [`Self::SharedNetworks`], but another service moves too and is not on a shared network.
    /// Its containers need those of the same version.
    JointMove,
    /// The versions share no network.
    DisjointNetworks,
    /// The service has ports, and the versions share only physical networks.
    DisjointOverlays,
    /// A proxy label names this network, which the service leaves.
    ProxyNetwork(String),
    /// The target ports, the probe or the proxies' upstreams change.
    Ports,
}

/// The names of a definition's networks, in lower case.
pub(crate) fn network_names(definition: &ServiceRequest) -> BTreeSet<String> {
    definition.networks.keys().map(|name| name.to_lowercase()).collect()
}
