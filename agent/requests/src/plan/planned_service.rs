//! A validated service in a plan, with its networks resolved.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api::compose;
use gossip::service::{PriorClaims, ServiceBody, ServiceNetwork, ServiceSpec};
use gossip::{ClusterState, NetworkId, NodeId, ServiceId};

/// A service to create or to update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedService {
    /// The service to update, or `None` to create one.
    pub existing: Option<ServiceId>,
    /// Whether the requester becomes the owner of the existing service.
    pub takes_over: bool,
    /// The requested specification.
    pub spec: ServiceSpec,
    /// Its networks.
    pub networks: BTreeMap<NetworkRef, PlannedAttachment>,
    /// The nodes whose endpoints serve it; all if empty.
    pub nodes: BTreeSet<NodeId>,
    /// The ports that this plan chose, by index, each with a description of its range.
    pub chosen: BTreeMap<usize, String>,
}

impl PlannedService {
    /// The record to write. `new_id` is used unless the service exists.
    pub fn record(
        &self,
        state: &ClusterState,
        new_id: ServiceId,
        requester: NodeId,
        networks: BTreeMap<NetworkId, ServiceNetwork>,
    ) -> ServiceBody {
        let spec = self.spec.clone();
        let nodes = self.nodes.clone();
        if let Some(service) = self.existing.and_then(|id| state.services.get(&id)) {
            let requested_by = if self.takes_over { requester } else { service.body.requested_by };
            return ServiceBody { nodes, requested_by, ..service.next(spec, networks) };
        }
        ServiceBody {
            id: new_id,
            revision: 1,
            requested_by: requester,
            spec,
            networks,
            nodes,
            since: PriorClaims::default(),
            is_retained: false,
        }
    }
}

/// An existing network, or one that the plan creates.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetworkRef {
    /// An existing network.
    Known(NetworkId),
    /// A network that the plan creates first, by name.
    New(String),
}

/// A service on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlannedAttachment {
    /// DNS aliases.
    pub aliases: BTreeSet<String>,
    /// The virtual IPv4 address that it has and keeps.
    pub vip4: Option<Ipv4Addr>,
    /// The virtual IPv6 address that it has and keeps.
    pub vip6: Option<Ipv6Addr>,
    /// The specific VIPs to allocate.
    pub take: Vec<IpAddr>,
    /// Whether a VIP must be allocated in at least one address family.
    pub lacks_vip: bool,
}

/// Whether a service has the default backend selectors.
pub(super) fn selects_by_default(spec: &ServiceSpec) -> bool {
    // The Compose key may contain upper case, unlike the service's name.
    let key = spec.select.iter().find_map(|selector| selector.labels.get(compose::SERVICE));
    let key = key.filter(|key| key.to_lowercase() == spec.name).unwrap_or(&spec.name);
    let project = spec.project.as_deref().unwrap_or_default();
    spec.select == compose::default_select(project, key, &spec.name)
}
