//! Decides which networks a node participates in: those of its endpoints, those through which it
//! publishes ports, those with discovery, and those of its standbys.

use std::collections::{BTreeMap, BTreeSet};

use gossip::service::Service;
use gossip::{ClusterState, EndpointId, Network, NetworkId, NodeId, Tag};

use crate::ports::{Publisher, held, mesh_network, published_on, standby_network};

/// Why a node takes part in a network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Need {
    /// The node has an endpoint on the network.
    pub endpoint: bool,
    /// The node publishes a port through the network or is one of its egress nodes, or the network
    /// is reachable from all hosts.
    pub port: bool,
    /// The network has discovery. Only probes through the network tell a dead host, whose
    /// containers the socket must withdraw, from a host whose agent has stopped.
    pub discovery: bool,
    /// The node has a standby on the network, which needs those probes too.
    pub standby: bool,
}

/// The networks that `node` should participate in, counting only its endpoints that `is_own`
/// accepts. Omits [suspended](ClusterState::is_suspended) networks, and is empty if the node is not
/// a member.
pub fn wanted_networks(
    state: &ClusterState,
    node: NodeId,
    is_own: impl Fn(&EndpointId) -> bool,
) -> BTreeMap<NetworkId, Need> {
    let mut wanted: BTreeMap<NetworkId, Need> = BTreeMap::new();
    if !state.nodes.contains_key(&node) {
        return wanted;
    }
    let own = |tag| state.endpoints.with(tag).filter(|endpoint| is_own(&endpoint.body.id));
    for network in state.networks.keys().filter(|id| own(Tag::Node(**id, node)).next().is_some()) {
        wanted.entry(*network).or_default().endpoint = true;
    }
    for endpoint in own(Tag::Publishing(node)) {
        wanted.entry(endpoint.body.network).and_modify(|need| need.port = true);
    }
    let published = published_on(state, node, |_| false).into_iter().flat_map(|port| {
        let standby = match port.publisher {
            Publisher::Service(id) => standby_network(state, &state.services[&id]),
            Publisher::Endpoint(_) => None,
        };
        [port.network].into_iter().chain(standby)
    });
    let leads = |network: &&Network| {
        is_for_hosts(network) || network.settings.egress.contains(&node) && !network.removing
    };
    for network in published.chain(state.networks.values().filter(leads)) {
        wanted.entry(network.id).or_default().port = true;
    }
    let discovered = state.networks.values().filter(|network| network.settings.discovery);
    for network in discovered.filter(|network| !network.body.is_physical() && !network.removing) {
        wanted.entry(network.id).or_default().discovery = true;
    }
    let services = state.services_with_standby_on(node);
    for id in services.flat_map(|service| service.body.networks.keys()) {
        if state.networks.get(id).is_some_and(|own| !own.body.is_physical() && !own.removing) {
            wanted.entry(*id).or_default().standby = true;
        }
    }
    wanted.retain(|network, _| !state.is_suspended(*network));
    wanted
}

/// Whether every host reaches a network's endpoints.
fn is_for_hosts(network: &Network) -> bool {
    network.settings.hosts && !network.body.internal
}

/// The networks that use the routing mesh: connections enter at any node, and replies must return
/// through that node.
pub fn meshed(state: &ClusterState) -> BTreeSet<NetworkId> {
    let publishes = |service: &&Service| held(service).next().is_some();
    let services = state.services.values().filter(publishes);
    let published = services
        .flat_map(|service| [mesh_network(state, service), standby_network(state, service)])
        .flatten();
    let for_hosts = state.networks.values().filter(|network| is_for_hosts(network));
    published.chain(for_hosts).map(|network| network.id).collect()
}

#[cfg(test)]
mod tests {
    use gossip::service::{Protocol, PublishMode, PublishedPort};

    use super::*;
    use crate::testing::Cluster;

    fn networks_of_node(cluster: &Cluster, n: usize) -> Vec<(NetworkId, Need)> {
        let own: BTreeSet<_> = cluster.state.endpoints.keys().copied().collect();
        wanted_networks(&cluster.state, cluster.node(n), |id| own.contains(id))
            .into_iter()
            .collect()
    }

    const ENDPOINT: Need = Need { endpoint: true, port: false, discovery: false, standby: false };
    const PORT: Need = Need { endpoint: false, port: true, discovery: false, standby: false };

    #[test]
    fn a_node_takes_part_for_its_endpoints_and_for_the_ports_that_it_publishes() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.endpoint(0, app, "web", "10.0.0.2");
        let web = cluster.service(0, app, "web", "10.0.0.3");
        assert_eq!(networks_of_node(&cluster, 0), [(app, ENDPOINT)]);
        assert_eq!(networks_of_node(&cluster, 1), []);

        let only_two = [cluster.node(2)].into();
        let port = PublishedPort { nodes: only_two, ..PublishedPort::new(80, 80) };
        cluster.publish(web, vec![port.clone()]);
        assert_eq!(networks_of_node(&cluster, 0), [(app, ENDPOINT)]);
        assert_eq!(networks_of_node(&cluster, 1), []);
        assert_eq!(networks_of_node(&cluster, 2), [(app, PORT)]);

        cluster.publish(web, vec![port, PublishedPort::new(81, 80)]);
        assert_eq!(networks_of_node(&cluster, 0), [(app, Need { endpoint: true, ..PORT })]);
        assert_eq!(networks_of_node(&cluster, 1), [(app, PORT)]);
        cluster.state.nodes.remove(&cluster.node(1));
        assert_eq!(networks_of_node(&cluster, 1), []);
    }

    #[test]
    fn a_standby_makes_its_node_take_part() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.3");
        cluster.state.services.get_mut(&web).expect("made").body.spec.project = Some("shop".into());
        let standbys = vec![gossip::Standby { node: cluster.node(1), container: String::new() }];
        cluster.deployment().failover = Some(gossip::Failover { standbys, ..Default::default() });
        assert_eq!(
            networks_of_node(&cluster, 1),
            [(app, Need { standby: true, ..Need::default() })]
        );
        assert_eq!(networks_of_node(&cluster, 2), []);
    }

    #[test]
    fn an_endpoint_that_publishes_a_port_concerns_its_own_node_alone() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.endpoint(0, app, "web", "10.0.0.2");
        cluster.body(web).ports = vec![PublishedPort::new(8080, 80)];
        assert_eq!(networks_of_node(&cluster, 0), [(app, Need { endpoint: true, ..PORT })]);
        assert_eq!(networks_of_node(&cluster, 1), []);
        assert!(meshed(&cluster.state).is_empty());
    }

    #[test]
    fn ports_in_conflict_and_of_protocols_that_the_mesh_does_not_carry_need_no_network() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let (web, other) = (
            cluster.service(0, app, "web", "10.0.0.3"),
            cluster.service(0, app, "other", "10.0.0.4"),
        );
        let sctp = PublishedPort { protocol: Protocol::Sctp, ..PublishedPort::new(80, 80) };
        cluster.publish(web, vec![sctp, PublishedPort::new(81, 80)]);
        let service = cluster.state.services.get_mut(&web).expect("made before");
        service.ports[1].conflict = Some(other);
        assert_eq!(networks_of_node(&cluster, 0), []);
    }

    #[test]
    fn a_service_publishes_through_its_first_network_that_stays() {
        let mut cluster = Cluster::new(1);
        let first = cluster.network(0, "first", "10.0.0.0/24");
        let second = cluster.network(0, "second", "10.0.1.0/24");
        let web = cluster.service(0, second, "web", "10.0.1.3");
        let service = cluster.state.services.get_mut(&web).expect("made before");
        service.body.networks.insert(first, Default::default());
        cluster.publish(web, vec![PublishedPort::new(80, 80)]);
        assert_eq!(networks_of_node(&cluster, 0), [(first, PORT)]);
        cluster.state.networks.get_mut(&first).expect("made before").removing = true;
        assert_eq!(networks_of_node(&cluster, 0), [(second, PORT)]);
        cluster.state.networks.clear();
        assert_eq!(networks_of_node(&cluster, 0), []);
    }

    #[test]
    fn where_a_port_is_published_by_backends_the_others_take_no_part() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.3");
        let backend = cluster.endpoint(1, app, "web", "10.0.0.2");
        cluster.body(backend).service = Some("web".into());
        let port = PublishedPort { mode: PublishMode::Host, ..PublishedPort::new(80, 80) };
        cluster.publish(web, vec![port]);
        assert_eq!(networks_of_node(&cluster, 0), []);
        assert_eq!(networks_of_node(&cluster, 1), [(app, Need { endpoint: true, ..PORT })]);
    }
}
