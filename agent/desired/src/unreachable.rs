//! The nodes and backends that this host cannot reach at the moment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::service::{External, HealthGate, Service};
use gossip::{Endpoint, EndpointId, NodeId};

/// This host's reachability observations. Affected backends get no new connections from here, and DNS omits them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unreachable {
    /// Peers that do not respond to probes through the tunnel.
    pub nodes: BTreeSet<NodeId>,
    /// Endpoints that have exited on hosts whose agent is down and cannot remove their records.
    pub ended: BTreeSet<EndpointId>,
    /// The resolved addresses of each external backend, with the error of the last probe if it failed.
    pub outside: BTreeMap<External, BTreeMap<IpAddr, Option<String>>>,
}

impl Unreachable {
    /// The addresses of a service's external backends, each with its probe error, if any.
    pub fn outside<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = (&'a External, IpAddr, Option<&'a str>)> {
        let unchecked = service.body.spec.health == HealthGate::Disabled;
        service.external().flat_map(move |external| {
            let addresses = self.outside.get(external).into_iter().flatten();
            addresses.map(move |(address, wrong)| {
                (external, *address, wrong.as_deref().filter(|_| !unchecked))
            })
        })
    }

    /// Whether an endpoint is unreachable or has exited.
    pub fn has(&self, endpoint: &Endpoint) -> bool {
        self.nodes.contains(&endpoint.node) || self.ended.contains(&endpoint.body.id)
    }
}
