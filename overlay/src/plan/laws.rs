//! Property tests of the diff against the model: equal states give an empty plan, and applying a
//! plan yields the desired state.

mod scope;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use nft::{Chain, Family, Rules, Set, Tables};
use proptest::prelude::*;
use types::MacAddr;
use types::spec::Protocol;

use super::diff::diff;
use super::model;
use super::step::{Object, Step};
use crate::intent::*;
use crate::members::Members;
use crate::names::{port_mac, port_name};
use crate::policies::{AllowRule, Policies};
use crate::samples;
use crate::sharing::{Parent, Sharing, Vlan};
use crate::state::{LinkKind, NetnsKey, NodeState, PolicyRule, Secret, Wireguard, WireguardPeer};

fn mac(n: u8) -> MacAddr {
    MacAddr([2, 0x42, 0, 0, 1, n])
}

fn underlay(n: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, n))
}

fn inside(network: u8, n: u8) -> Vec<IpNet> {
    vec![
        format!("10.128.{network}.{n}/24").parse().expect("an address"),
        format!("fd00:0:0:{network}::{n}/64").parse().expect("an address"),
    ]
}

fn network(which: u8) -> impl Strategy<Value = NetworkIntent> {
    let endpoints = prop::collection::btree_map(
        2_u8..8,
        (0_u8..3, 0_u8..2, any::<bool>(), any::<bool>()),
        0..4,
    );
    let remotes = prop::collection::btree_map(8_u8..16, (2_u8..5, 20_u8..26), 0..5);
    let uses = (any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>());
    let routers = prop::collection::btree_map(0_u8..4, 2_u8..5, 0..4);
    (endpoints, (remotes, routers), uses, prop::sample::select(vec![1400_u32, 1450])).prop_map(
        move |(endpoints, (remotes, routers), (internal, uplink, published, encrypted), mtu)| {
            NetworkIntent {
                name: format!("n{which}"),
                mtu,
                path_limit: (published != encrypted).then_some(PathLimit {
                    unfragmented: mtu - 150,
                    ipv4: 1280,
                    ipv6: 1280,
                }),
                encrypted,
                second_tunnel: (internal != uplink).then(|| underlay(4).into()),
                gateways: inside(which, 1),
                router_mac: mac(200 + which),
                internal,
                multicast: mtu > 1400,
                fast_path: mtu > 1400,
                records_traffic: internal,
                restricted: None,
                routes: BTreeMap::from([(
                    inside(7, 0)[0].trunc(),
                    uplink.then(|| inside(which, 2)[0].addr()),
                )]),
                egress: internal.then(|| EgressRouters {
                    ipv4: Some(mac(221)),
                    ipv6: published.then(|| mac(222)),
                }),
                floating: inside(which, 100)
                    .iter()
                    .map(|net| (net.addr(), Some(mac(if encrypted { 2 } else { 8 } + 32 * which))))
                    .collect(),
                mesh: published.then(|| Mesh {
                    mark: 0x8000_0000,
                    neighbour: "fe80::fe".parse().expect("an address"),
                    mac: mac(254),
                    second: (internal != uplink && !encrypted)
                        .then(|| ("fe80::fd".parse().expect("an address"), mac(253))),
                }),
                policies: uplink.then(|| Policies {
                    isolated: (2..5)
                        .chain(8..12)
                        .map(|n| (mac(n + 32 * which), u32::from(n)))
                        .collect(),
                    allowed: inside(which, 7)
                        .iter()
                        .map(|from| AllowRule::Port(2, from.addr(), (Protocol::Tcp, mtu as u16)))
                        .collect(),
                    record_connections: published,
                }),
                uplink: uplink.then(|| Uplink {
                    host: vec![
                        format!("169.254.240.{}/31", which * 2).parse().expect("an address"),
                    ],
                    inner: vec![
                        format!("169.254.240.{}/31", which * 2 + 1).parse().expect("an address"),
                    ],
                }),
                endpoints: endpoints
                    .into_iter()
                    .map(|(n, (sandbox, interface, default_route, fwmark))| {
                        let endpoint = LocalEndpoint {
                            sandbox: format!("s{sandbox}"),
                            // One interface of a sandbox belongs to one endpoint.
                            ifname: format!("eth{which}{n}{interface}"),
                            mac: mac(n + 32 * which),
                            addresses: inside(which, n),
                            default_route,
                            overrides_default: false,
                            fwmark: (fwmark && !default_route)
                                .then_some(Fwmark { mark: 0x1000, mask: 0xf000 }),
                            engine: None,
                        };
                        (n.to_string(), endpoint)
                    })
                    .collect(),
                remotes: remotes
                    .into_iter()
                    .map(|(n, (vtep, address))| {
                        let addresses = inside(which, address).iter().map(IpNet::addr).collect();
                        (mac(n + 32 * which), RemoteEndpoint { vtep: underlay(vtep), addresses })
                    })
                    .collect(),
                routers: routers
                    .into_iter()
                    .map(|(n, vtep)| {
                        (mac(220 + which + 4 * n), RemoteRouter { vtep: underlay(vtep) })
                    })
                    .collect(),
            }
        },
    )
}

/// A map and a set of services, in the host's table, a network's and a sandbox's.
fn rules() -> impl Strategy<Value = BTreeMap<NetnsKey, Tables>> {
    let slots = prop::collection::btree_map(0_u8..6, 0_u8..3, 0..6);
    let one = (slots, any::<bool>()).prop_map(|(slots, chain)| {
        let mut rules = Rules::default();
        rules.ruleset.sets.insert("slots".into(), Set::map("type mark : ipv4_addr"));
        if chain {
            let chain = Chain::base("type nat hook output priority -110", ["counter"]);
            rules.ruleset.chains.insert("vips".into(), chain);
        }
        let slots = slots.into_iter().map(
            |(slot, backend)| nft::element![u32::from(slot) => IpAddr::from([10, 0, 0, backend])],
        );
        rules.elements.insert("slots".into(), slots.collect());
        rules
    });
    prop::collection::vec((0_u8..4, one), 0..4).prop_map(|all| {
        let mut rules: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (place, one) in all {
            let (ns, family) = match place {
                0 => (NetnsKey::Host, Family::Inet),
                1 => (NetnsKey::Network(0x10_0000), Family::Inet),
                2 => (NetnsKey::Network(0x10_0001), Family::Bridge),
                _ => (NetnsKey::Sandbox("s0".into()), Family::Inet),
            };
            rules.entry(ns).or_default().insert(family, one);
        }
        rules.into_iter().map(|(ns, tables)| (ns, Arc::new(tables))).collect()
    })
}

fn tunnels() -> impl Strategy<Value = Tunnels> {
    let peer = (0_u8..3, 0_u8..3).prop_map(|(at, address)| WireguardPeer {
        endpoint: (at > 0).then(|| SocketAddr::new(underlay(at), 7949)),
        addresses: BTreeSet::from([
            IpAddr::from([0xfd00, 0, 0, 9, 0, 0, 0, u16::from(address)]).into()
        ]),
    });
    let peers = prop::collection::btree_map((0_u8..4).prop_map(|n| [n; 32]), peer, 0..3);
    (0_u8..2, 7949_u16..7951, peers).prop_map(|(secret, port, peers)| Tunnels {
        wireguard: Wireguard { secret: Secret([secret; 32]), port, peers },
        address: "fd00:0:0:9::1/65".parse().expect("an address"),
        mtu: 1420,
        plain_peers: [(underlay(2 + secret), [0xfd00, 0, 0, 9, 0, 0, 0, 1].into())].into(),
    })
}

fn hub() -> impl Strategy<Value = HubLink> {
    let relay = |n: u8| IpAddr::from([169, 254, 64, n]);
    let addresses = || prop::collection::btree_set((2_u8..4).prop_map(relay), 0..2);
    let detours = prop::collection::btree_set((2_u8..4).prop_map(underlay), 0..2);
    let sets = (addresses(), addresses(), detours);
    let parts = (1_u8..3, prop::option::of(tunnels()), any::<bool>(), sets);
    parts.prop_map(move |(own, tunnels, forwards, (managers, direct, detours))| HubLink {
        address: IpNet::new_assert(relay(own), 18),
        mtu: 1420,
        port: 7951,
        wireguard: tunnels.map(|tunnels| tunnels.wireguard),
        forwards,
        managers,
        direct,
        detours,
    })
}

fn physical() -> impl Strategy<Value = PhysicalIntent> {
    let endpoints = prop::collection::btree_map(2_u8..5, (0_u8..3, any::<bool>()), 0..3);
    let parent = (1_u32..3, 0..Sharing::ALL.len(), 1400_u32..1402);
    (parent, endpoints).prop_map(|((index, sharing, mtu), endpoints)| PhysicalIntent {
        name: "lan".into(),
        vni: 9,
        mtu: Some(mtu),
        parent: Parent { index, lowest_index: index, name: format!("p{index}") },
        port_mtu: (mtu > 1400).then_some(1500),
        sharing: Sharing::ALL[sharing].0,
        gateways: inside(9, 1),
        floating: BTreeSet::new(),
        endpoints: endpoints
            .into_iter()
            .map(|(n, (sandbox, default_route))| {
                let endpoint = LocalEndpoint {
                    sandbox: format!("s{sandbox}"),
                    ifname: format!("lan{n}"),
                    mac: mac(n + 100),
                    addresses: inside(9, n),
                    default_route,
                    overrides_default: false,
                    fwmark: None,
                    engine: None,
                };
                (n.to_string(), endpoint)
            })
            .collect(),
    })
}

fn tagged(parent: Parent) -> (String, Vlan) {
    (format!("{}.9", parent.name), Vlan { parent, id: 9 })
}

/// Generates members that may share a VTEP or another address.
fn members() -> impl Strategy<Value = Members> {
    let member = prop::collection::vec((2_u8..7).prop_map(underlay), 1..3);
    prop::collection::vec(member, 0..4).prop_map(Members::from_iter)
}

fn intent() -> impl Strategy<Value = Intent> {
    let networks =
        (prop::option::of(network(1)), prop::option::of(network(2)), prop::option::of(network(3)));
    let (tunnels, hub) = (prop::option::of(tunnels()), prop::option::of(hub()));
    let rest = (rules(), tunnels, prop::option::of(physical()), members(), hub);
    (networks, 1_u8..3, 7948_u16..7950, rest).prop_map(|((a, b, c), own, port, rest)| Intent {
        forwarding: Default::default(),
        routing: Default::default(),
        underlay: Underlay {
            address: underlay(own),
            vpn_peers: Default::default(),
            trusted_routes: Default::default(),
            privileged_ports: None,
            trusted: (own == 1).then(|| vec![underlay(own).into()]),
            gossip_port: 7947,
            ports: Ports { vxlan: port, wireguard: 7949, encrypted: 7950 },
        },
        members: rest.3,
        networks: [a, b, c]
            .into_iter()
            .enumerate()
            .filter_map(|(n, network)| Some((0x10_0000 + n as u32, network?)))
            .collect(),
        rules: rest.0.into(),
        tunnels: rest.1,
        hub: rest.4,
        sandboxes: Default::default(),
        vlans: rest.2.iter().map(|lan| tagged(lan.parent.clone())).collect(),
        physical: rest.2.into_iter().map(|lan| (9, lan)).collect(),
    })
}

fn run(state: &NodeState, steps: &[Step]) -> NodeState {
    let mut state = state.clone();
    steps.iter().for_each(|step| model::apply(&mut state, step));
    state
}

/// Strips what a plan does not manage: sandboxes and sysctls that are no longer desired, and
/// unspecified MTUs.
fn ours(state: &NodeState, desired: &NodeState) -> NodeState {
    let mut state = state.clone();
    state
        .namespaces
        .retain(|ns, _| !matches!(ns, NetnsKey::Sandbox(_)) || desired.namespaces.contains_key(ns));
    for (ns, namespace) in &mut state.namespaces {
        let wanted = desired.namespaces.get(ns);
        let namespace = Arc::make_mut(namespace);
        namespace.tolerated = wanted.map(|w| w.tolerated.clone()).unwrap_or_default();
        namespace.sysctls.retain(|path, _| wanted.is_some_and(|w| w.sysctls.contains_key(path)));
        for (name, link) in &mut namespace.links {
            let wanted = wanted.and_then(|w| w.links.get(name));
            link.mtu = link.mtu.filter(|_| wanted.is_none_or(|w| w.mtu.is_some()));
        }
    }
    state
}

/// Simulates a manual change: removes or alters the `n`th object of kind `what`.
fn damage(state: &mut NodeState, what: u8, n: usize) {
    let keys: Vec<NetnsKey> = state.namespaces.keys().cloned().collect();
    let Some(key) = keys.get(n % keys.len().max(1)) else { return };
    let Some(ns) = state.namespaces.get_mut(key).map(Arc::make_mut) else { return };
    match what {
        0 => {
            let names: Vec<_> = ns
                .links
                .iter()
                .filter(|(_, l)| l.kind != LinkKind::Loopback)
                .map(|(n, _)| n.clone())
                .collect();
            if let Some(name) = names.get(n % names.len().max(1)).cloned() {
                model::apply(state, &Step::DelLink { ns: key.clone(), name });
            }
        }
        1 => ns.links.values_mut().for_each(|link| link.up = false),
        2 => {
            ns.fdb.clear();
            ns.floods.clear();
            if ns.links.contains_key("vx0") {
                ns.floods.insert(("vx0".into(), underlay(77)));
            }
        }
        3 => ns.neighbours.values_mut().for_each(|m| *m = mac(99)),
        4 => ns.tables.clear(),
        5 => ns.sysctls.clear(),
        6 => ns.addresses.clear(),
        7 => ns.rules = ns.rules.iter().map(|r| PolicyRule { mark: 7, ..*r }).collect(),
        _ => ns.routes.values_mut().for_each(|hop| hop.gateway = Some(underlay(9))),
    }
}

#[test]
fn port_name_encodes_the_mac() {
    let own = MacAddr([0, 0xff, 1, 2, 3, 0xfe]);
    assert_eq!(port_mac(&port_name(own)), Some(own));
    for other in ["up0", "p1", "p+0ff010203fe", "q00ff010203fe", "p00ff010203fe0", "pé0ff010203fe"]
    {
        assert_eq!(port_mac(other), None, "{other}");
    }
}

/// A container engine requests its interfaces, moves them, and removes them with their sandboxes.
#[test]
fn engine_interface_is_awaited_and_then_attached_to_the_bridge() {
    let mac = mac(5);
    let endpoint = |sandbox_mounted| LocalEndpoint {
        sandbox: "c".into(),
        ifname: "eth0".into(),
        mac,
        addresses: inside(1, 5),
        default_route: true,
        overrides_default: false,
        fwmark: None,
        engine: Some(Engine { sandbox_mounted }),
    };
    let intent = |sandbox_mounted| Intent {
        networks: BTreeMap::from([(
            0x10_0000,
            NetworkIntent {
                gateways: inside(1, 1),
                endpoints: imbl::OrdMap::unit("5".into(), endpoint(sandbox_mounted)),
                ..samples::network("n".into(), 1450, self::mac(200))
            },
        )]),
        ..samples::intent(underlay(1))
    };
    let key = NetnsKey::Network(0x10_0000);
    let port = port_name(mac);
    let desired = NodeState::from_intent(&intent(false));
    assert!(!desired.namespaces.contains_key(&NetnsKey::Sandbox("c".into())));

    let plan = diff(&desired, &NodeState::default());
    assert!(!plan.to_string().contains(&port), "nothing of it before it is there: {plan}");
    let mut stands = run(&NodeState::default(), &plan.steps);
    assert!(diff(&desired, &stands).is_empty(), "it is waited for");

    let mut fresh = desired.link(&key, &port).expect("wanted").clone();
    (fresh.up, fresh.master, fresh.port) = (false, None, Some(crate::state::Port::FRESH));
    stands.namespace_mut(key).links.insert(port.clone(), fresh);
    let plan = diff(&desired, &stands);
    let stands = run(&stands, &plan.steps);
    assert_eq!(stands, desired, "{plan}");

    let mounted = NodeState::from_intent(&intent(true));
    let sandbox = &mounted.namespaces[&NetnsKey::Sandbox("c".into())];
    assert_eq!(sandbox.links.keys().collect::<Vec<_>>(), ["lo"]);
    assert!(sandbox.addresses.is_empty() && sandbox.routes.is_empty());

    let mut fwmark = intent(true);
    let endpoint = fwmark.networks.get_mut(&0x10_0000).and_then(|n| n.endpoints.get_mut("5"));
    endpoint.expect("made above").fwmark = Some(Fwmark { mark: 0x201, mask: 0x2ff });
    let sandbox = &NodeState::from_intent(&fwmark).namespaces[&NetnsKey::Sandbox("c".into())];
    assert!(sandbox.addresses.is_empty() && !sandbox.rules.is_empty());
    assert!(sandbox.routes.values().all(|hop| hop.device == "eth0"), "{:?}", sandbox.routes);
}

/// The steps that add an endpoint, without those for routes, floating addresses and a path limit.
const MAX_ENDPOINT_STEPS: usize = 34;

/// Random intents rarely combine multicast, a fwmark, and a new sandbox with its own table.
#[test]
fn costliest_endpoint_takes_the_maximum_number_of_steps() {
    let network = NetworkIntent {
        gateways: inside(1, 1),
        multicast: true,
        ..samples::network("n".into(), 1450, mac(200))
    };
    let mut rules = Rules::default();
    rules.ruleset.sets.insert("slots".into(), Set::map("type mark : ipv4_addr"));
    let tables = Arc::new(BTreeMap::from([(Family::Inet, rules)]));
    let mut intent = Intent {
        networks: BTreeMap::from([(0x10_0000, network)]),
        rules: BTreeMap::from([(NetnsKey::Sandbox("c".into()), tables)]).into(),
        ..samples::intent(underlay(1))
    };
    let without = NodeState::from_intent(&intent);

    let endpoint = LocalEndpoint {
        sandbox: "c".into(),
        ifname: "eth0".into(),
        mac: mac(5),
        addresses: inside(1, 5),
        default_route: false,
        overrides_default: false,
        fwmark: Some(Fwmark { mark: 0x1000, mask: 0xf000 }),
        engine: None,
    };
    let network = intent.networks.get_mut(&0x10_0000).expect("made above");
    network.endpoints.insert("5".into(), endpoint);
    let plan = diff(&NodeState::from_intent(&intent), &without);
    assert_eq!(plan.steps.len(), MAX_ENDPOINT_STEPS, "{plan}");
}

proptest! {
    #[test]
    fn equal_states_give_an_empty_plan(intent in intent()) {
        let state = NodeState::from_intent(&intent);
        prop_assert!(diff(&state, &state).is_empty());
    }

    #[test]
    fn plan_reaches_the_desired_state(
        before in intent(),
        after in intent(),
        damages in prop::collection::vec((0_u8..9, any::<usize>()), 0..4),
    ) {
        let mut observed = NodeState::from_intent(&before);
        damages.iter().for_each(|(what, n)| damage(&mut observed, *what, *n));
        let desired = NodeState::from_intent(&after);
        let reached = run(&observed, &diff(&desired, &observed).steps);
        prop_assert_eq!(ours(&reached, &desired), desired.clone());
        prop_assert!(diff(&desired, &reached).is_empty());
    }

    #[test]
    fn dependencies_precede_each_step(after in intent()) {
        let desired = NodeState::from_intent(&after);
        let steps = diff(&desired, &NodeState::default()).steps;
        let mut made = BTreeSet::from([Object::Namespace(NetnsKey::Host)]);
        for step in &steps {
            for need in step.needs() {
                let given = match &need {
                    Object::Namespace(ns) => matches!(ns, NetnsKey::Sandbox(_)),
                    Object::Link(_, name) => name == "lo",
                    Object::Table(..) => false,
                };
                prop_assert!(given || made.contains(&need), "{} needs {:?}", step, need);
            }
            made.extend(step.makes());
        }
    }

    #[test]
    fn every_host_route_into_a_network_has_its_path_limit(intent in intent()) {
        let state = NodeState::from_intent(&intent);
        for (vni, network) in &intent.networks {
            let limit = network.path_limit.map(|limit| limit.ipv4).filter(|mtu| *mtu < network.mtu);
            for (key, hop) in &state.namespaces[&NetnsKey::Host].routes {
                if hop.device == crate::uplink_name(*vni) && key.destination.addr().is_ipv4() {
                    prop_assert_eq!(hop.mtu, limit, "{:?}", key);
                }
            }
        }
    }

    #[test]
    fn adding_an_endpoint_takes_a_constant_number_of_steps(
        before in intent(),
        network in network(1),
    ) {
        let mut with = before.clone();
        with.networks.insert(0x10_0000, network.clone());
        let mut without = with.clone();
        let Some(first) = network.endpoints.keys().next() else { return Ok(()) };
        without.networks.get_mut(&0x10_0000).expect("just inserted").endpoints.remove(first);
        let desired = NodeState::from_intent(&with);
        let plan = diff(&desired, &NodeState::from_intent(&without));
        // A path limit adds two routes per address family, which may replace those of another
        // interface.
        let limited = network.path_limit.map_or(0, |_| 8);
        let most = MAX_ENDPOINT_STEPS + limited + network.routes.len() + 2 * network.floating.len();
        prop_assert!(plan.steps.len() <= most, "{}", plan);
    }
}
