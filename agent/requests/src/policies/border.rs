//! Finds and names the `allow_to` and `sources` lists that decide about a connection.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::text::some_of;
use desired::allow_to::{AllowLists, ListOrigin, Restriction};
use desired::local::Places;
use desired::names_of;
use desired::ports::{NodePort, published_on};
use desired::sources::SourceLists;
use gossip::service::{Destination, HostPattern, Protocol};
use gossip::{ClusterState, Endpoint, EndpointId, NodeId, Tag};

use crate::containers;

/// The lists of a cluster state, with caches for many look-ups.
pub struct Border<'a> {
    state: &'a ClusterState,
    /// The `allow_to` lists.
    pub allow_to: AllowLists<'a>,
    sources: SourceLists<'a>,
    restrictions: BTreeMap<EndpointId, Option<Restriction<'a>>>,
    ports: BTreeMap<NodeId, Vec<NodePort<'a>>>,
}

impl<'a> Border<'a> {
    /// Collects the lists.
    pub fn new(state: &'a ClusterState) -> Self {
        let allow_to = AllowLists::new(state);
        let sources = SourceLists::new(state);
        Self { state, allow_to, sources, restrictions: BTreeMap::new(), ports: BTreeMap::new() }
    }

    /// The restriction of an endpoint's container.
    pub fn restriction(&mut self, endpoint: &Endpoint) -> Option<Restriction<'a>> {
        if self.allow_to.is_empty() {
            return None;
        }
        let find = || {
            let state = self.state;
            let key = containers::key(endpoint);
            let on_node = state
                .networks
                .keys()
                .flat_map(|id| state.endpoints.with(Tag::Node(*id, endpoint.node)));
            self.allow_to.restriction(&Vec::from_iter(
                on_node.filter(|endpoint| containers::key(endpoint) == key),
            ))
        };
        self.restrictions.entry(endpoint.body.id).or_insert_with(find).clone()
    }

    /// The port that `node` publishes at an address, and the names of its source lists.
    pub fn published(
        &mut self,
        node: NodeId,
        address: IpAddr,
        (protocol, number): (Protocol, u16),
    ) -> Option<(NodePort<'a>, Option<String>)> {
        let ports =
            self.ports.entry(node).or_insert_with(|| published_on(self.state, node, |_| true));
        let found = ports.iter().find(|NodePort { port, .. }| {
            port.has(protocol, number)
                && port.host_ip.is_none_or(|ip| ip.is_unspecified() || ip == address)
        })?;
        let restriction = self.sources.restriction(found, number, &Places::default());
        Some((*found, restriction.map(|restriction| sources(self.state, restriction.lists.keys()))))
    }
}

/// As [`Restriction::allowing`], but an external service's name is also allowed if the addresses of
/// all its servers are.
pub fn allowing<'a>(
    state: &ClusterState,
    restriction: &Restriction<'a>,
    name: Option<&str>,
    address: Option<IpAddr>,
    port: Option<(Protocol, u16)>,
) -> Option<(ListOrigin, &'a Destination)> {
    restriction.allowing(state, name, address, port).or_else(|| {
        let name = name.filter(|_| address.is_none())?.to_ascii_lowercase();
        let services = state.services.values().filter(|service| {
            service.body.networks.keys().any(|id| names_of(service, *id).contains(&name))
        });
        let servers = services.flat_map(|service| service.external());
        let entries =
            servers.map(|server| restriction.allowing(state, None, server.address(), port));
        entries.collect::<Option<Vec<_>>>()?.pop()
    })
}

/// Whether a listed name allows this port, so that a DNS answer can admit an unlisted address.
pub fn has_name_for(restriction: &Restriction<'_>, port: Option<(Protocol, u16)>) -> bool {
    restriction.entries().any(|(_, entry)| {
        !matches!(entry.host, HostPattern::Range(_))
            && port.is_none_or(|(protocol, port)| entry.has_port(protocol, port))
    })
}

/// Names `allow_to` lists, as in `allow_to of service shop_worker`.
pub fn allow_to<'a>(
    state: &ClusterState,
    lists: impl IntoIterator<Item = &'a ListOrigin>,
) -> String {
    format!("allow_to of {}", origins(state, lists))
}

/// Names source lists, as in `sources of service shop_admin`.
pub fn sources<'a>(
    state: &ClusterState,
    lists: impl IntoIterator<Item = &'a ListOrigin>,
) -> String {
    format!("sources of {}", origins(state, lists))
}

fn origins<'a>(state: &ClusterState, lists: impl IntoIterator<Item = &'a ListOrigin>) -> String {
    let name = |origin: &ListOrigin| {
        Some(match origin {
            ListOrigin::Service(id) => state.describe_service(id)?,
            ListOrigin::Policy(id) => format!("policy {}", id.short()),
            ListOrigin::Network(id) => format!("network {}", state.networks.get(id)?.settings.name),
        })
    };
    some_of(&lists.into_iter().filter_map(name).collect::<Vec<_>>())
}
