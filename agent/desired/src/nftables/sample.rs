//! The tables of an imaginary host that uses every feature. `overlayd doctor` loads them to check
//! `nft` and the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use imbl::OrdMap;
use ipnet::{IpNet, Ipv6Net};
use loadbalancer::sources::{self, Clients};
use loadbalancer::{
    Affinity, Backend, EndpointMode, Host, HostNetwork, Interface, Network, Node, PortMapping,
    Protocol, PublishMode, Service, SourceIp,
};
use overlay::flow_counters::ClientSubnets;
use overlay::host_routing::{ForwardFilter, HostRouting, ReplyPath, ReplyRouting};
use overlay::policies::{AllowRule, Policies};
use overlay::{
    EgressRouters, Family, Intent, LINK_GROUP, LocalEndpoint, MacAddr, Mesh, NetnsKey,
    NetworkIntent, NodeState, PathLimit, Ports, RemoteEndpoint, RemoteRouter, Rules, Secret, Table,
    Tunnels, Underlay, Uplink, Wireguard, outbound, uplink_name,
};

use super::{Tables, count_flows, dns_redirect_chain, redirect_host_dns};

const VNI: u32 = 1;
const SANDBOX: &str = "sample";
/// This host, and another member.
const HOSTS: [Ipv4Addr; 2] = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)];
/// This constant and the next four are the last byte of each sample address and MAC. `LOCAL` and
/// `REMOTE` are endpoints, and `ROUTER` is the other host's router.
const GATEWAY: u8 = 1;
const LOCAL: u8 = 2;
const REMOTE: u8 = 3;
const VIP: u8 = 4;
const ROUTER: u8 = 5;

/// One table of each kind, with a name for messages. Together they use every nftables feature that
/// the agent needs.
pub fn sample_tables() -> Vec<(String, Family, Table)> {
    let network = network();
    let intent = Intent {
        underlay: Underlay {
            address: HOSTS[0].into(),
            vpn_peers: [(HOSTS[1].into(), "wg0".into())].into(),
            trusted_routes: overlay::TrustedRoutes {
                peers: [HOSTS[1].into()].into(),
                untrusted_links: ["eth0".into()].into(),
            },
            privileged_ports: Some(crate::source_ports::CANDIDATES),
            trusted: Some(types::PRIVATE_RANGES.into()),
            gossip_port: 7947,
            ports: Ports { vxlan: 7948, wireguard: 7949, encrypted: 7950 },
        },
        members: [vec![HOSTS[1].into()]].into(),
        tunnels: Some(Tunnels {
            wireguard: Wireguard { secret: Secret([0; 32]), port: 7949, peers: BTreeMap::new() },
            address: Ipv6Net::new_assert(v6(9, 1), 64),
            mtu: 1440,
            plain_peers: BTreeMap::new(),
        }),
        hub: Some(overlay::HubLink {
            address: IpNet::new_assert([169, 254, 64, 1].into(), 18),
            mtu: 1420,
            port: 7951,
            wireguard: None,
            forwards: true,
            managers: [[169, 254, 64, 2].into()].into(),
            direct: [[169, 254, 64, 3].into()].into(),
            detours: [[192, 0, 2, 4].into()].into(),
        }),
        rules: with_allow_lists(service_rules(&network), &network),
        networks: [(VNI, network)].into(),
        physical: BTreeMap::new(),
        vlans: BTreeMap::new(),
        forwarding: Default::default(),
        routing: Arc::new(host_routing()),
        sandboxes: [SANDBOX.to_owned()].into_iter().collect(),
    };
    let mut tables = Vec::new();
    for (key, namespace) in &NodeState::from_intent(&intent).namespaces {
        let kind = match key {
            NetnsKey::Host => "host's",
            NetnsKey::Tunnels => "WireGuard namespace's",
            NetnsKey::Network(_) => "network's",
            NetnsKey::Sandbox(_) => "sandbox's",
        };
        for (family, table) in &namespace.tables {
            tables.push((format!("{kind} {}", family.as_str()), *family, table.clone()));
        }
    }
    tables.push(("learned addresses' inet".into(), Family::Inet, outbound::learned::table()));
    tables
}

fn with_allow_lists(mut tables: Tables, network: &NetworkIntent) -> Tables {
    let ranges = [None, Some((Protocol::Tcp, 443))].map(|port| (port, prefixed(11, 0)));
    let allowed = outbound::Allowed {
        ranges: [(ranges.into(), vec![mac(LOCAL)])].into(),
        names: vec![outbound::name_elements(mac(LOCAL), 1..=2).into()],
        host_addresses: vec![HOSTS[0].into()],
    };
    let router = tables.entry(NetnsKey::Network(VNI)).or_default();
    outbound::restrict(Arc::make_mut(router), network, allowed);
    let sandbox = Arc::make_mut(tables.entry(NetnsKey::Sandbox(SANDBOX.into())).or_default());
    super::block_engine_resolver(sandbox.entry(Family::Inet).or_default(), true);
    tables
}

fn network() -> NetworkIntent {
    let local = LocalEndpoint {
        sandbox: SANDBOX.into(),
        ifname: "eth0".into(),
        mac: mac(LOCAL),
        addresses: prefixed(1, LOCAL),
        default_route: true,
        overrides_default: false,
        fwmark: None,
        engine: None,
    };
    let remote = RemoteEndpoint { vtep: HOSTS[1].into(), addresses: addresses(1, REMOTE) };
    let port = (Protocol::Tcp, 80);
    let from_remote = |from| [AllowRule::Host(1, from), AllowRule::Port(1, from, port)];
    let allowed = addresses(1, REMOTE).into_iter().flat_map(from_remote);
    let routed = prefixed(3, 0).into_iter().zip(addresses(1, LOCAL).into_iter().map(Some));
    NetworkIntent {
        name: "sample".into(),
        mtu: 1450,
        path_limit: Some(PathLimit { unfragmented: 1400, ipv4: 1400, ipv6: 1400 }),
        encrypted: false,
        second_tunnel: Some(Ipv6Net::new_assert(v6(9, 0), 64).into()),
        gateways: prefixed(1, GATEWAY),
        router_mac: mac(GATEWAY),
        internal: true,
        multicast: true,
        fast_path: true,
        records_traffic: true,
        restricted: Some([mac(LOCAL)].into_iter().collect()),
        uplink: Some(Uplink { host: prefixed(2, 1), inner: prefixed(2, 2) }),
        routes: routed.collect(),
        egress: Some(EgressRouters { ipv4: Some(mac(ROUTER)), ipv6: Some(mac(ROUTER)) }),
        floating: BTreeMap::new(),
        mesh: Some(Mesh {
            mark: loadbalancer::MESH_MARK,
            neighbour: loadbalancer::PLACEHOLDER_NEIGHBOUR,
            mac: loadbalancer::PLACEHOLDER_MAC,
            second: Some(loadbalancer::SECOND_PLACEHOLDER),
        }),
        policies: Some(Policies {
            isolated: OrdMap::unit(mac(LOCAL), 1),
            allowed: allowed.chain([AllowRule::AnySource(1, port)]).collect(),
            record_connections: true,
        }),
        endpoints: OrdMap::unit(SANDBOX.into(), local),
        remotes: OrdMap::unit(mac(REMOTE), remote),
        routers: [(mac(ROUTER), RemoteRouter { vtep: HOSTS[1].into() })].into_iter().collect(),
    }
}

/// A host with policy routing, whose replies need marks and whose rules reject some clients.
fn host_routing() -> HostRouting {
    let replies = prefixed(8, 0).into_iter().zip(prefixed(10, 0)).map(|(subnet, other)| {
        let subnet = subnet.trunc();
        let path =
            ReplyPath { slot: 0, interface: 1, local: Some(subnet), routes: BTreeMap::new() };
        ReplyRouting {
            ipv6: subnet.addr().is_ipv6(),
            priority: 1,
            paths: vec![path],
            // Use two elements, because newer versions of `nft` compile a set with one element to a
            // comparison.
            rejected: vec![subnet, other.trunc()],
            is_outranked: false,
            is_incomplete: false,
            routes_by_mark: false,
        }
    });
    let filters = prefixed(8, 0).into_iter().flat_map(|subnet| {
        let ipv6 = subnet.addr().is_ipv6();
        let net = Some(subnet.trunc());
        let any =
            ForwardFilter { ipv6, source: None, destination: None, interface: None, rejects: true };
        [
            ForwardFilter { source: net, rejects: false, ..any.clone() },
            ForwardFilter { source: net, destination: net, ..any.clone() },
            ForwardFilter { interface: Some("eth0".into()), ..any },
        ]
    });
    HostRouting { replies: replies.collect(), filters: filters.collect(), ..HostRouting::default() }
}

fn service() -> Service {
    let backend = |n| Backend {
        v4: Some(v4(1, n)),
        v6: Some(v6(1, n)),
        weight: 1,
        local: n == LOCAL,
        same_site: false,
        healthy: true,
        reachable: true,
        draining: false,
    };
    let port = |port, host_ip, source| PortMapping {
        protocol: Protocol::Tcp,
        port,
        target: 80,
        mode: PublishMode::Ingress,
        host_ip,
        source,
        held: true,
    };
    Service {
        name: "sample".into(),
        mode: EndpointMode::Vip(addresses(1, VIP)),
        affinity: Affinity::None,
        consistent_buckets: None,
        local_first: false,
        backends: [("local".into(), backend(LOCAL)), ("remote".into(), backend(REMOTE))].into(),
        ports: vec![
            port(8080, None, SourceIp::Keep),
            port(8081, Some(HOSTS[0].into()), SourceIp::Snat),
        ],
    }
}

fn service_rules(intent: &NetworkIntent) -> Tables {
    let service = service();
    let vips = Arc::new(loadbalancer::virtual_addresses(&service));

    let mut host = loadbalancer::host(&Host {
        group: LINK_GROUP,
        v4: Some(HOSTS[0]),
        v6: Some(v6(8, 1)),
        uplinks: prefixed(2, 0),
        interfaces: vec![("eth0".into(), HOSTS[0].into())],
        networks: vec![HostNetwork {
            uplink: uplink_name(VNI),
            inner: addresses(2, 2),
            subnets: prefixed(1, 0),
            services: vec![&service],
        }],
    });
    redirect_host_dns(&mut host);
    let port = (HOSTS[0].into(), Protocol::Tcp, 8081);
    loadbalancer::links::confine(&mut host, &[(port, [uplink_name(VNI)].into())].into());
    sources::declare(&mut host);
    let ranges = prefixed(8, 0).into_iter().collect();
    let clients = Clients { ranges, uplinks: [uplink_name(VNI)].into() };
    let ports = service.ports.iter().map(|port| (port.protocol, port.port, port.host_ip)).collect();
    host.shared.push(Arc::new(sources::elements(&[(clients, ports)].into())));

    let network = Network {
        services: vec![&service],
        router: intent.router_mac,
        routers: intent.routers.keys().copied().collect(),
        tunnel: intent.tunnel_pattern(),
        encrypted_routers: Some(intent.routers.keys().copied().collect()),
        beyond: intent.routes.keys().copied().collect(),
    };
    let router = Rules { shared: vec![vips.clone()], ..loadbalancer::network(&network) };

    let interface = |index: u8, subnet| Interface {
        ifname: format!("eth{}", index - 1),
        index,
        default: index == 1,
        marked: true,
        addresses: prefixed(subnet, LOCAL),
        routes: prefixed(subnet + 1, 0),
    };
    let ports: Vec<_> = service.ports.iter().map(|port| (&service, port.clone())).collect();
    let nodes = HOSTS.map(|address| Node { address: address.into(), backends: BTreeSet::new() });
    let shared = vec![vips, Arc::new(loadbalancer::published_ports(&ports, &nodes))];
    let mut sandbox =
        Rules { shared, ..loadbalancer::sandbox(&[interface(1, 1), interface(2, 4)]) };
    sandbox.ruleset.chains.insert("names".into(), dns_redirect_chain());
    loadbalancer::mute_direct_connections(&mut sandbox);
    let subnets = |subnet| prefixed(subnet, 0).iter().map(IpNet::trunc).collect();
    count_flows(&mut sandbox, &ClientSubnets { ignored: subnets(1), recorded: subnets(2) });

    let inet = |rules| Arc::new(BTreeMap::from([(Family::Inet, rules)]));
    let both = [(Family::Inet, router), (Family::Bridge, loadbalancer::bridge(&network))];
    Tables::from_iter([
        (NetnsKey::Host, inet(host)),
        (NetnsKey::Network(VNI), Arc::new(both.into())),
        (NetnsKey::Sandbox(SANDBOX.into()), inet(sandbox)),
    ])
}

fn mac(n: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, n])
}

fn v4(subnet: u8, n: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, subnet, n)
}

fn v6(subnet: u8, n: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0, 0, subnet.into(), 0, 0, 0, n.into())
}

fn addresses(subnet: u8, n: u8) -> Vec<IpAddr> {
    vec![v4(subnet, n).into(), v6(subnet, n).into()]
}

fn prefixed(subnet: u8, n: u8) -> Vec<IpNet> {
    vec![IpNet::new_assert(v4(subnet, n).into(), 24), IpNet::new_assert(v6(subnet, n).into(), 64)]
}

#[cfg(test)]
mod tests {
    use overlay::Shape;

    use super::*;

    /// Linux 5.10 accepts a set update without `counter`, but then adds elements that have no
    /// counter.
    #[test]
    fn every_update_of_a_counting_set_names_its_counter() {
        let mut updates = 0;
        for (_, _, table) in sample_tables() {
            let Shape::Rules(ruleset) = table.shape else { panic!("a sample table has rules") };
            for rule in ruleset.chains.values().flat_map(|chain| &chain.rules) {
                let Some((_, update)) = rule.split_once("update @") else { continue };
                let (set, element) = update.split_once(' ').expect("an element follows the set");
                if ruleset.sets[set].spec.contains("counter") {
                    assert!(element.contains(" counter }"), "{rule}");
                    updates += 1;
                }
            }
        }
        assert!(updates > 0);
    }

    /// The kernel preallocates buckets for the low 16 bits of a set's size.
    #[test]
    fn dynamic_sets_start_with_a_small_hash_table() {
        let mut checked = 0;
        for (_, _, table) in sample_tables() {
            let Shape::Rules(ruleset) = table.shape else { panic!("a sample table has rules") };
            for (name, set) in &ruleset.sets {
                let size = set.spec.split("; ").find_map(|part| part.strip_prefix("size "));
                let Some(size) = size else { continue };
                let size: usize = size.parse().expect("a number");
                assert!(size % 65_536 <= 4096, "{name} has the size {size}");
                checked += 1;
            }
        }
        assert!(checked > 0);
    }
}
