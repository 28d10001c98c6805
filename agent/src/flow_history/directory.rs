//! Resolves a counter's addresses to workloads, and finds the policy that decides between them.

mod lists;

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::compose;
use api::types::{FlowPeer, FlowPeerKind};
use desired::addresses::{families, gateway};
use desired::rules::{Rules, Verdict};
use desired::test_networks::is_test_network;
use gossip::service::{Exposed, Ineligibility, Protocol, Service};
use gossip::{ClusterState, Endpoint, EndpointId, Network, NetworkId, NodeId, Tag};
use overlay::flow_counters::{FlowKey, FlowPath};
use requests::names::{full_name, own_name, replica_name, unique_replica_name};
use requests::policies::border::Border;
use requests::policies::{NO_POLICY, describe_isolation, describe_rule};

use super::history::{Edge, Side};
use crate::storage::last_addresses::{ContainerKey, LastAddresses};

/// The name of all clients outside the cluster. It cannot be a DNS name or a workload's name.
const OUTSIDE: &str = "(outside)";

/// The namespace in which a counter was read.
#[derive(Debug)]
pub(super) enum Origin {
    Sandbox {
        /// Its endpoints, starting with the one that has the default route.
        endpoints: Vec<EndpointId>,
        /// The DNS names that it resolved to outside addresses.
        names: BTreeMap<IpAddr, String>,
    },
    Network {
        vni: u32,
        /// The DNS names of outside servers, by client and server.
        names: BTreeMap<(IpAddr, IpAddr), String>,
    },
    Host,
}

/// What one cluster state says about a counter.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Resolution {
    Edge(Box<Edge>),
    /// An address in a network's subnet belongs to no endpoint. Another state may know it.
    Partial(Box<Edge>),
    /// No entry of the client's `allow_to` matches. The network has counted the attempt as denied,
    /// unless another name has admitted the address.
    Unlisted(Box<Edge>),
    /// The traffic is counted elsewhere, or is of no interest.
    Ignored,
    /// The state does not have the counter's sandbox or network.
    Unknown,
}

/// A cluster state, with indexes that are built for each network on first use.
pub(super) struct Directory<'a> {
    state: &'a ClusterState,
    own: NodeId,
    last_addresses: &'a LastAddresses,
    networks: BTreeMap<NetworkId, NetworkIndex<'a>>,
    border: Option<Border<'a>>,
}

struct NetworkIndex<'a> {
    services: BTreeMap<EndpointId, &'a Service>,
    vips: BTreeMap<IpAddr, &'a Service>,
    rules: Option<Rules<'a>>,
    /// This host's containers, by the addresses that they had last.
    containers: BTreeMap<IpAddr, ContainerKey>,
}

impl<'a> Directory<'a> {
    pub(super) fn new(
        state: &'a ClusterState,
        own: NodeId,
        last_addresses: &'a LastAddresses,
    ) -> Self {
        Self { state, own, last_addresses, networks: BTreeMap::new(), border: None }
    }

    pub(super) fn resolve(&mut self, origin: &Origin, key: FlowKey) -> Resolution {
        let state = self.state;
        let placed = |ids: &[EndpointId]| -> Vec<_> {
            let endpoints = ids.iter().filter_map(|id| state.endpoints.get(id));
            endpoints
                .filter_map(|endpoint| {
                    Some((endpoint, state.networks.get(&endpoint.body.network)?))
                })
                .collect()
        };
        let resolution = match (origin, key.path) {
            (Origin::Sandbox { endpoints, .. }, _)
                if placed(endpoints).iter().any(|(_, network)| is_test_network(network)) =>
            {
                Some(Resolution::Ignored)
            }
            (Origin::Sandbox { endpoints, names }, FlowPath::Outbound { addressed, server }) => {
                self.outbound(&placed(endpoints), key, addressed, server, names.get(&server))
            }
            (Origin::Sandbox { endpoints, .. }, FlowPath::Inbound { local, client }) => {
                self.inbound(&placed(endpoints), key, local, client)
            }
            (Origin::Host, FlowPath::Denied { server, .. }) => self.denied_source(key, server),
            (Origin::Network { vni, names }, FlowPath::Denied { client, server }) => {
                let network = state.vni_holders().find(|network| network.body.vni == *vni);
                network.map(|network| {
                    if contains(network, client) && !contains(network, server) {
                        self.denied_outbound(
                            network,
                            key,
                            client,
                            server,
                            names.get(&(client, server)),
                        )
                    } else {
                        self.denied(network, key, client, server)
                    }
                })
            }
            _ => None,
        };
        resolution.unwrap_or(Resolution::Unknown)
    }

    fn outbound(
        &mut self,
        own: &[(&'a Endpoint, &'a Network)],
        key: FlowKey,
        addressed: IpAddr,
        server: IpAddr,
        dns_name: Option<&String>,
    ) -> Option<Resolution> {
        let on_subnet = |at| own.iter().find(|(_, network)| contains(network, at));
        let &(client, network) = on_subnet(addressed).or(on_subnet(server)).or(own.first())?;
        if server.is_multicast() && port(key).is_none() {
            // Ignore multicast membership reports, which the kernel sends by itself.
            return Some(Resolution::Ignored);
        }
        let from = self.workload(client, network, None);
        let service = self.index(network).vips.get(&addressed).copied();
        if let Some(endpoint) = self.endpoint_at(network, server) {
            if endpoint.body.id == client.body.id && addressed == server {
                // Ignore loopback traffic, such as a health check.
                return Some(Resolution::Ignored);
            }
            let Ok(policy) = self.verdict(network, Some(client), endpoint, key) else {
                // The network's namespace has counted the attempt as denied.
                return Some(Resolution::Ignored);
            };
            let to = self.workload(endpoint, network, service);
            return Some(Resolution::Edge(edge(from, to, key, policy)));
        }
        let is_vip = service.is_some() && addressed == server;
        let is_unassigned = !is_vip && contains(network, server);
        let (to, is_partial) = match (service, self.node_at(network, server)) {
            (Some(service), _) => (service_side(service, network.id), is_unassigned),
            (None, Some(node)) => (node, false),
            (None, None) => (external(dns_name.map(String::as_str), Some(server)), is_unassigned),
        };
        let edge = edge(from, to, key, None);
        if on_subnet(server).is_none() && !network.body.is_physical() && !server.is_multicast() {
            let name = service.map(Service::name).or(dns_name.cloned());
            return Some(self.under_allow_to(edge, own, key, server, name));
        }
        Some(if is_partial { Resolution::Partial(edge) } else { Resolution::Edge(edge) })
    }

    fn inbound(
        &mut self,
        own: &[(&'a Endpoint, &'a Network)],
        key: FlowKey,
        local: IpAddr,
        client: Option<IpAddr>,
    ) -> Option<Resolution> {
        let on_subnet = own.iter().find(|(_, network)| contains(network, local));
        let &(server, network) = on_subnet.or(own.first())?;
        // An endpoint on a physical network counts its connections itself.
        let is_endpoint = |at| own.iter().any(|(_, on)| self.endpoint_at(on, at).is_some());
        if client.is_some_and(is_endpoint) || (local.is_multicast() && port(key).is_none()) {
            return Some(Resolution::Ignored);
        }
        let from = client.and_then(|at| self.node_at(network, at));
        let is_partial = client.is_some() && from.is_none();
        let from = from.unwrap_or_else(|| external(Some(OUTSIDE), None));
        // The packets have arrived, so they were not denied: policies do not apply to the
        // endpoint's own host.
        let policy = self.verdict(network, None, server, key).ok().flatten();
        let edge = edge(from, self.workload(server, network, None), key, policy);
        Some(if is_partial { Resolution::Partial(edge) } else { Resolution::Edge(edge) })
    }

    fn denied(
        &mut self,
        network: &'a Network,
        key: FlowKey,
        client: IpAddr,
        server: IpAddr,
    ) -> Resolution {
        let endpoints = [client, server].map(|at| self.endpoint_at(network, at));
        let policy = endpoints[1].and_then(|server| self.cause_of_denial(network, server));
        let mut is_partial = false;
        let mut side = |endpoint: Option<&'a Endpoint>, at| match endpoint {
            Some(endpoint) => self.workload(endpoint, network, None),
            None if contains(network, at) => {
                is_partial = true;
                external(None, Some(at))
            }
            None => external(Some(OUTSIDE), None),
        };
        let edge = edge(side(endpoints[0], client), side(endpoints[1], server), key, policy);
        if is_partial { Resolution::Partial(edge) } else { Resolution::Edge(edge) }
    }

    /// The policy that allows a connection, or `None` if the server is not isolated. `client` is
    /// `None` for a client outside the network.
    fn verdict(
        &mut self,
        network: &'a Network,
        client: Option<&Endpoint>,
        server: &Endpoint,
        key: FlowKey,
    ) -> Result<Option<String>, Denied> {
        let state = self.state;
        let server = server.body.id;
        let client = client.map_or(EndpointId::from_bytes([0; 16]), |client| client.body.id);
        let Some(rules) = self.index(network).rules.as_ref().filter(|_| client != server) else {
            return Ok(None);
        };
        let exposed = |protocol, port| Exposed { first: port, last: port, protocol };
        let port = match protocol(key) {
            Some(protocol) => Some(exposed(protocol, key.port)),
            // Any allowed port also allows ping.
            None if ICMP.contains(&key.protocol) => None,
            // Other protocols need a rule without ports. Test port 0, which only such a rule
            // matches.
            None => Some(exposed(Protocol::Tcp, 0)),
        };
        match rules.verdict(client, server, port) {
            Verdict::Open => Ok(None),
            Verdict::Allowed(rule) => Ok(Some(describe_rule(state, rule))),
            Verdict::Refused => Err(Denied),
        }
    }

    /// Returns `None` if the server is no longer isolated.
    fn cause_of_denial(&mut self, network: &'a Network, server: &Endpoint) -> Option<String> {
        let state = self.state;
        let rules = self.index(network).rules.as_ref()?;
        let has_policies = rules.about(server.body.id).next().is_some();
        let isolation = describe_isolation(state, network, rules.about(server.body.id));
        isolation.or_else(|| has_policies.then(|| NO_POLICY.into()))
    }

    /// Describes an endpoint as one side of an edge. It is named after `service`, or else after a
    /// service that it is a backend of.
    fn workload(
        &mut self,
        endpoint: &Endpoint,
        network: &'a Network,
        service: Option<&'a Service>,
    ) -> Side {
        let service = service.or(self.index(network).services.get(&endpoint.body.id).copied());
        let mut side = match service {
            Some(service) => service_side(service, network.id),
            None => side(FlowPeerKind::Endpoint, self.name(endpoint, network)),
        };
        side.aliases.extend(service.map(|_| own_name(endpoint)));
        side.aliases.extend(replica_name(endpoint, self.state));
        side.aliases.extend(unique_replica_name(endpoint, self.state));
        side.aliases.push(full_name(endpoint, self.state));
        let host = self.state.nodes.get(&endpoint.node).and_then(|node| node.facts.as_ref());
        side.aliases.extend(host.map(|host| format!("{}/{}", host.name, own_name(endpoint))));
        side.aliases.extend(requests::containers::id(&endpoint.body).map(str::to_owned));
        side.aliases.extend(endpoint.body.label(compose::SERVICE).cloned());
        side.aliases.extend(endpoint.body.addresses().map(|address| address.to_string()));
        Side { node: Some(endpoint.node), ..side }
    }

    /// An endpoint's name. A Docker container can exit before its record has one.
    fn name(&mut self, endpoint: &Endpoint, network: &'a Network) -> String {
        let is_unnamed_here = endpoint.body.name.is_none() && endpoint.node == self.own;
        let containers = &self.index(network).containers;
        match endpoint.body.addresses().find_map(|address| containers.get(&address)) {
            Some(ContainerKey::Docker(name)) if is_unnamed_here => name.to_lowercase(),
            _ => own_name(endpoint),
        }
    }

    /// The endpoint that has an address. If several claim it, the first claim wins.
    fn endpoint_at(&self, network: &Network, address: IpAddr) -> Option<&'a Endpoint> {
        self.state
            .endpoints
            .with(Tag::Address(network.id, address))
            .min_by_key(|endpoint| endpoint.claimed)
    }

    /// The node that advertises an address. The uplink and gateway addresses of overlay networks
    /// resolve to this node.
    fn node_at(&self, network: &Network, address: IpAddr) -> Option<Side> {
        let is_gateway = !network.body.is_physical()
            && families(network).any(|(_, net)| gateway(&network.body, net) == address);
        let is_own = is_gateway || desired::is_uplink(self.state, address);
        let advertises = |node: &&gossip::Node| {
            let all = node
                .facts
                .iter()
                .flat_map(|facts| [&facts.advertise].into_iter().chain(&facts.others));
            all.map(std::net::SocketAddr::ip).any(|ip| ip == address)
        };
        let id = if is_own { self.own } else { self.state.nodes.values().find(advertises)?.id };
        let aliases = vec![address.to_string()];
        Some(Side { aliases, ..side(FlowPeerKind::Node, self.state.node_name(id)) })
    }

    fn index(&mut self, network: &'a Network) -> &NetworkIndex<'a> {
        let state = self.state;
        self.networks.entry(network.id).or_insert_with(|| {
            let rules = Rules::for_network(state, network);
            let containers = self.last_addresses.on(network.id).into_iter();
            let containers = containers.map(|(container, address)| (address, container)).collect();
            let mut index = NetworkIndex {
                services: BTreeMap::new(),
                vips: BTreeMap::new(),
                rules,
                containers,
            };
            for service in state.services_on(network.id) {
                for (_, vip) in service.body.vips().filter(|(on, _)| *on == network.id) {
                    index.vips.entry(vip).or_insert(service);
                }
                for backend in state.backends_of(service) {
                    if backend.ineligible != Some(Ineligibility::NodeNotAllowed) {
                        index.services.entry(backend.endpoint.body.id).or_insert(service);
                    }
                }
            }
            index
        })
    }
}

/// The policies deny a connection.
struct Denied;

/// The protocol numbers of ICMP and ICMPv6.
const ICMP: [u8; 2] = [1, 58];

/// Whether an address is in one of a network's subnets.
pub(super) fn contains(network: &Network, address: IpAddr) -> bool {
    families(network).any(|(_, net)| net.contains(&address))
}

fn protocol(key: FlowKey) -> Option<Protocol> {
    [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
        .into_iter()
        .find(|protocol| protocol.number() == key.protocol)
}

fn port(key: FlowKey) -> Option<u16> {
    protocol(key).map(|_| key.port)
}

fn edge(from: Side, to: Side, key: FlowKey, policy: Option<String>) -> Box<Edge> {
    let denied = matches!(key.path, FlowPath::Denied { .. });
    Box::new(Edge {
        from,
        to,
        protocol: Some(key.protocol),
        port: port(key),
        denied,
        policy,
        outbound_host: None,
    })
}

fn side(kind: FlowPeerKind, name: String) -> Side {
    Side { peer: FlowPeer { kind, name }, aliases: Vec::new(), node: None }
}

fn service_side(service: &Service, network: NetworkId) -> Side {
    let vips = service.body.vips().filter(|(on, _)| *on == network).map(|(_, vip)| vip.to_string());
    let aliases = [service.body.spec.name.clone()].into_iter().chain(vips).collect();
    Side { aliases, ..side(FlowPeerKind::Service, service.name()) }
}

/// A peer outside the cluster, shown by its name if it has one.
fn external(name: Option<&str>, address: Option<IpAddr>) -> Side {
    let address = address.map(|address| address.to_string());
    let name = name.map(str::to_owned).or_else(|| address.clone()).unwrap_or_default();
    Side { aliases: address.into_iter().collect(), ..side(FlowPeerKind::External, name) }
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;
    use crate::storage::last_addresses::AddressUse;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    fn outbound(addressed: &str, server: &str) -> FlowPath {
        FlowPath::Outbound { addressed: ip(addressed), server: ip(server) }
    }

    /// `web`, and `db-1` behind the service `db`.
    fn shop() -> (Cluster, NetworkId, Origin) {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.endpoint(0, app, "web", "10.0.0.2");
        let db = cluster.endpoint(1, app, "db-1", "10.0.0.3");
        cluster.service(0, app, "db", "10.0.0.100");
        cluster.body(db).service = Some("db".into());
        let names = [(ip("198.51.100.1"), "example.org".into())].into();
        (cluster, app, Origin::Sandbox { endpoints: vec![web], names })
    }

    fn shown(cluster: &Cluster, origin: &Origin, path: FlowPath) -> String {
        let key = FlowKey { path, protocol: 6, port: 80, is_first: true, is_refusal: false };
        let text = |Edge { from, to, policy, .. }: Edge| {
            let policy = policy.map(|policy| format!(": {policy}")).unwrap_or_default();
            format!("{} > {:?} {}{policy}", from.peer.name, to.peer.kind, to.peer.name)
        };
        let run_dir = tempfile::tempdir().expect("a directory");
        let last = LastAddresses::open(run_dir.path());
        last.record(cluster.state.networks.keys().map(|&network| AddressUse {
            network,
            address: ip("10.0.0.2"),
            container: Some(ContainerKey::docker("Brief")),
        }));
        match Directory::new(&cluster.state, cluster.node(0), &last).resolve(origin, key) {
            Resolution::Edge(edge) => text(*edge),
            Resolution::Partial(edge) => format!("partial {}", text(*edge)),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn addresses_resolve_to_workloads() {
        let (cluster, _, web) = shop();
        let inbound = |client: Option<&str>| FlowPath::Inbound {
            local: ip("10.0.0.2"),
            client: client.map(ip),
        };
        for (path, expected) in [
            (outbound("10.0.0.100", "10.0.0.3"), "web > Service db"),
            (outbound("10.0.0.3", "10.0.0.3"), "web > Service db"),
            (outbound("10.0.0.100", "10.0.0.100"), "web > Service db"),
            (outbound("10.0.0.100", "198.51.100.1"), "web > Service db"),
            (outbound("10.0.0.1", "10.0.0.1"), "web > Node host0"),
            (outbound("198.51.100.1", "198.51.100.1"), "web > External example.org"),
            (outbound("198.51.100.2", "198.51.100.2"), "web > External 198.51.100.2"),
            (outbound("10.0.0.9", "10.0.0.9"), "partial web > External 10.0.0.9"),
            (outbound("10.0.0.2", "10.0.0.2"), "Ignored"),
            (inbound(None), "(outside) > Endpoint web"),
            (inbound(Some("169.254.240.0")), "host0 > Endpoint web"),
            (inbound(Some("10.0.0.3")), "Ignored"),
            (inbound(Some("10.0.0.9")), "partial (outside) > Endpoint web"),
        ] {
            assert_eq!(shown(&cluster, &web, path), expected, "{path:?}");
        }
    }

    #[test]
    fn an_unnamed_endpoint_has_the_name_of_its_container() {
        let (mut cluster, _, web) = shop();
        let Origin::Sandbox { endpoints, .. } = &web else { panic!("{web:?}") };
        cluster.body(endpoints[0]).name = None;
        assert_eq!(shown(&cluster, &web, outbound("10.0.0.3", "10.0.0.3")), "brief > Service db");
    }

    #[test]
    fn the_probes_of_a_connectivity_test_are_ignored() {
        let (mut cluster, app, web) = shop();
        let network = cluster.state.networks.get_mut(&app).expect("made");
        network.settings.name = desired::test_networks::NAME.into();
        assert_eq!(shown(&cluster, &web, outbound("10.0.0.3", "10.0.0.3")), "Ignored");
    }

    #[test]
    fn a_denied_attempt_is_not_also_allowed() {
        let (mut cluster, app, web) = shop();
        let network = cluster.state.networks.get_mut(&app).expect("made");
        network.settings.isolated = true;
        let router = Origin::Network { vni: network.body.vni, names: [].into() };
        assert_eq!(shown(&cluster, &web, outbound("10.0.0.100", "10.0.0.3")), "Ignored");
        for (client, name) in [("10.0.0.2", "web"), ("203.0.113.7", OUTSIDE)] {
            let path = FlowPath::Denied { client: ip(client), server: ip("10.0.0.3") };
            let expected = format!("{name} > Service db: network app is isolated");
            assert_eq!(shown(&cluster, &router, path), expected);
        }
    }

    #[test]
    fn a_denial_is_not_blamed_on_another_clients_policy() {
        let (mut cluster, app, _) = shop();
        let [from, to] = ["api", "db-1"].map(|name| gossip::Party::Named(name.into()));
        let policy = gossip::PolicyBody::new(app, from, to, [].into());
        cluster.state.policies.insert(policy.id(), policy);
        let vni = cluster.state.networks[&app].body.vni;
        let router = Origin::Network { vni, names: [].into() };
        let path = FlowPath::Denied { client: ip("10.0.0.2"), server: ip("10.0.0.3") };
        assert_eq!(shown(&cluster, &router, path), "web > Service db: no policy allows it");
        cluster.state.networks.get_mut(&app).expect("made").settings.isolated = true;
        assert_eq!(shown(&cluster, &router, path), "web > Service db: network app is isolated");
    }

    #[test]
    fn outbound_flows_name_their_list() {
        let (mut cluster, app, web) = shop();
        let network = cluster.state.networks.get_mut(&app).expect("made");
        network.settings.allow_to = gossip::service::AllowList::parse(["*.org:80"]).ok();
        let (client, server) = (ip("10.0.0.2"), ip("198.51.100.2"));
        let router = Origin::Network {
            vni: network.body.vni,
            names: [((client, server), "b.net".into())].into(),
        };
        let to = |server| shown(&cluster, &web, outbound(server, server));
        assert_eq!(
            to("198.51.100.1"),
            "web > External example.org: allow_to of network app (*.org:80)"
        );
        assert!(to("198.51.100.2").starts_with("Unlisted"));
        assert_eq!(to("10.0.0.3"), "web > Service db");
        let denied = shown(&cluster, &router, FlowPath::Denied { client, server });
        assert_eq!(denied, "web > External b.net: allow_to of network app");
    }

    #[test]
    fn the_sets_of_source_lists_are_read() {
        assert_eq!(overlay::flow_counters::FlowSets::Sources.names(), desired::sources::DENIED);
        assert_eq!(overlay::flow_counters::FlowSets::Sources.size(), desired::sources::DENIED_SIZE);
    }
}
