//! Snapshot tests of `nft` scripts and plans.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use overlay::plan::diff;
use overlay::policies::{AllowRule, Policies};
use overlay::{
    Chain, Family, Fwmark, Intent, LocalEndpoint, MacAddr, Mesh, NetnsKey, NetworkIntent,
    NodeState, RemoteEndpoint, RemoteRouter, Rules, Secret, Set, Tunnels, Uplink, Wireguard,
    WireguardPeer, element, samples, table_script,
};
use types::spec::Protocol;

const VNI: u32 = 0x10_0001;

fn intent() -> Intent {
    let net = |text: &str| text.parse().expect("an address with a prefix length");
    let network = NetworkIntent {
        gateways: vec![net("10.128.1.1/24"), net("fd00:0:0:1::1/64")],
        uplink: Some(Uplink {
            host: vec![net("169.254.240.0/31"), net("fdff::/127")],
            inner: vec![net("169.254.240.1/31"), net("fdff::1/127")],
        }),
        endpoints: imbl::OrdMap::from_iter([(
            "e1".to_string(),
            LocalEndpoint {
                sandbox: "web".into(),
                ifname: "eth0".into(),
                mac: MacAddr([2, 0x42, 0, 0, 1, 5]),
                addresses: vec![net("10.128.1.5/24"), net("fd00:0:0:1::5/64")],
                default_route: true,
                overrides_default: false,
                fwmark: None,
                engine: None,
            },
        )]),
        remotes: imbl::OrdMap::from_iter([(
            MacAddr([2, 0x42, 0, 0, 1, 9]),
            RemoteEndpoint {
                vtep: "192.0.2.2".parse().expect("an address"),
                addresses: vec![
                    "10.128.1.9".parse().expect("an address"),
                    "fd00:0:0:1::9".parse().expect("an address"),
                ],
            },
        )]),
        routers: [(
            MacAddr([2, 0xaa, 0, 0, 0, 2]),
            RemoteRouter { vtep: "192.0.2.2".parse().expect("an address") },
        )]
        .into_iter()
        .collect(),
        ..samples::network("app".into(), 1450, MacAddr([2, 0xaa, 0, 0, 0, 1]))
    };
    Intent {
        members: [vec!["192.0.2.2".parse().expect("an address")]].into(),
        networks: BTreeMap::from([(VNI, network)]),
        ..samples::intent("192.0.2.1".parse().expect("an address"))
    }
}

fn script(ns: NetnsKey, family: Family) -> String {
    table_script(family, &NodeState::from_intent(&intent()).namespaces[&ns].tables[&family])
}

#[test]
fn script_of_the_host_table() {
    insta::assert_snapshot!(script(NetnsKey::Host, Family::Inet));
}

#[test]
fn scripts_of_a_network_with_policies() {
    let mut intent = intent();
    let network = intent.networks.get_mut(&VNI).expect("the network");
    let from = "10.128.1.9".parse().expect("an address");
    network.mesh = Some(Mesh {
        mark: 0x8000_0000,
        neighbour: "fe80::fe".parse().expect("an address"),
        mac: MacAddr([2, 0, 0, 0, 0, 0xfe]),
        second: None,
    });
    network.policies = Some(Policies {
        isolated: vec![(MacAddr([2, 0x42, 0, 0, 1, 5]), 7_u32)].into(),
        allowed: [
            AllowRule::Port(7, from, (Protocol::Tcp, 5432)),
            AllowRule::Host(7, from),
            AllowRule::AnySource(7, (Protocol::Udp, 53)),
        ]
        .into(),
        record_connections: true,
    });
    let state = NodeState::from_intent(&intent);
    for family in [Family::Inet, Family::Bridge] {
        let table = &state.namespaces[&NetnsKey::Network(VNI)].tables[&family];
        insta::assert_snapshot!(table_script(family, table));
    }
}

#[test]
fn script_of_a_network_table() {
    insta::assert_snapshot!(script(NetnsKey::Network(VNI), Family::Inet));
}

#[test]
fn script_of_the_port_guards() {
    insta::assert_snapshot!(script(NetnsKey::Network(VNI), Family::Bridge));
}

/// An intent whose sandbox has a VIP with one backend.
fn with_a_vip(backend: &str) -> Intent {
    let mut rules = Rules::default();
    let spec = "type ipv4_addr . classid : ipv4_addr";
    rules.ruleset.sets.insert("slots4".into(), Set::map(spec));
    let pick =
        "meta priority set jhash ip saddr mod 2 dnat ip to ip daddr . meta priority map @slots4";
    rules
        .ruleset
        .chains
        .insert("vips".into(), Chain::base("type nat hook output priority -110", [pick]));
    let [vip, backend] =
        ["10.128.1.100", backend].map(|ip| ip.parse::<std::net::IpAddr>().expect("an address"));
    let slots = (0..2_u32).map(|slot| element![vip, slot => backend]);
    rules.elements.insert("slots4".into(), slots.collect());
    let mut intent = intent();
    let tables = BTreeMap::from([(Family::Inet, rules)]);
    intent.rules.insert(NetnsKey::Sandbox("web".into()), tables.clone().into());
    intent.rules.insert(NetnsKey::Network(VNI), tables.into());
    intent
}

#[test]
fn script_of_a_sandbox_with_a_vip() {
    let desired = NodeState::from_intent(&with_a_vip("10.128.1.9"));
    let table = &desired.namespaces[&NetnsKey::Sandbox("web".into())].tables[&Family::Inet];
    insta::assert_snapshot!(table_script(Family::Inet, table));
}

#[test]
fn rules_of_services_stand_beside_our_own() {
    let desired = NodeState::from_intent(&with_a_vip("10.128.1.9"));
    let table = &desired.namespaces[&NetnsKey::Network(VNI)].tables[&Family::Inet];
    insta::assert_snapshot!(table_script(Family::Inet, table));
}

#[test]
fn plan_of_a_backend_that_changes() {
    let desired = NodeState::from_intent(&with_a_vip("10.128.1.10"));
    let plan = diff(&desired, &NodeState::from_intent(&with_a_vip("10.128.1.9")));
    insta::assert_snapshot!(plan);
}

#[test]
fn plan_from_nothing() {
    let desired = NodeState::from_intent(&intent());
    insta::assert_snapshot!(diff(&desired, &NodeState::default()));
}

#[test]
fn plan_of_an_endpoint_that_comes() {
    let mut before = intent();
    before.networks.get_mut(&VNI).expect("the network").endpoints.clear();
    let plan = diff(&NodeState::from_intent(&intent()), &NodeState::from_intent(&before));
    insta::assert_snapshot!(plan);
}

#[test]
fn plan_of_an_address_that_changes_its_mac() {
    let mut after = intent();
    let remotes = &mut after.networks.get_mut(&VNI).expect("the network").remotes;
    let remote = std::mem::take(remotes).into_iter().next().expect("a remote").1;
    remotes.insert(MacAddr([2, 0x42, 0, 0, 1, 0xf]), remote);
    let plan = diff(&NodeState::from_intent(&after), &NodeState::from_intent(&intent()));
    insta::assert_snapshot!(plan);
}

#[test]
fn plan_to_nothing() {
    let mut after = intent();
    after.networks.clear();
    let plan = diff(&NodeState::from_intent(&after), &NodeState::from_intent(&intent()));
    insta::assert_snapshot!(plan);
}

/// An intent with a kernel WireGuard tunnel to the other host, whose key is `key`.
fn encrypting(key: u8) -> Intent {
    let mut intent = intent();
    let inside = |text: &str| text.parse::<Ipv6Addr>().expect("an address");
    let network = intent.networks.get_mut(&VNI).expect("the network");
    network.encrypted = true;
    for mac in network.remotes.clone().keys() {
        network.remotes[mac].vtep = inside("fdff::8:2").into();
    }
    for mac in network.routers.clone().keys() {
        network.routers[mac].vtep = inside("fdff::8:2").into();
    }
    let peer = WireguardPeer {
        endpoint: Some("192.0.2.2:7949".parse().expect("an address")),
        addresses: BTreeSet::from([std::net::IpAddr::V6(inside("fdff::8:2")).into()]),
    };
    let peers = BTreeMap::from([([key; 32], peer)]);
    intent.tunnels = Some(Tunnels {
        wireguard: Wireguard { secret: Secret([1; 32]), port: 7949, peers },
        address: "fdff::8:1/65".parse().expect("an address"),
        mtu: 1440,
        plain_peers: BTreeMap::new(),
    });
    intent
}

#[test]
fn plans_of_a_network_that_the_kernel_encrypts() {
    let desired = NodeState::from_intent(&encrypting(2));
    insta::assert_snapshot!(diff(&desired, &NodeState::from_intent(&intent())));
    let renewed = NodeState::from_intent(&encrypting(3));
    insta::assert_snapshot!(diff(&renewed, &desired));
    insta::assert_snapshot!(diff(&NodeState::from_intent(&intent()), &desired));
    let table = &desired.namespaces[&NetnsKey::Tunnels].tables[&Family::Inet];
    insta::assert_snapshot!(table_script(Family::Inet, table));
}

fn publishing() -> Intent {
    let mut intent = intent();
    intent.networks.get_mut(&VNI).expect("the network").mesh = Some(Mesh {
        mark: 0x8000_0000,
        neighbour: "fe80::fe".parse().expect("an address"),
        mac: MacAddr([2, 0, 0, 0, 0, 0xfe]),
        second: None,
    });
    intent
}

#[test]
fn plan_of_the_first_published_port_and_back() {
    let (without, with) =
        (NodeState::from_intent(&intent()), NodeState::from_intent(&publishing()));
    insta::assert_snapshot!(diff(&with, &without));
    insta::assert_snapshot!(diff(&without, &with));
}

#[test]
fn plan_of_a_leg_that_answers_by_itself() {
    let mut before = intent();
    let network = before.networks.get_mut(&VNI).expect("the network");
    network.endpoints.get_mut("e1").expect("the endpoint").default_route = false;
    let mut after = before.clone();
    let network = after.networks.get_mut(&VNI).expect("the network");
    network.endpoints.get_mut("e1").expect("the endpoint").fwmark =
        Some(Fwmark { mark: 0x2_0000, mask: 0xff_0000 });
    let plan = diff(&NodeState::from_intent(&after), &NodeState::from_intent(&before));
    insta::assert_snapshot!(plan);
}

#[test]
fn an_internal_network_that_publishes_a_port_has_a_way_in_alone() {
    let mut intent = publishing();
    intent.networks.get_mut(&VNI).expect("the network").internal = true;
    let desired = NodeState::from_intent(&intent);
    let routes = desired.namespaces[&NetnsKey::Host].routes.keys();
    let routes: Vec<String> = routes.map(|key| key.destination.to_string()).collect();
    assert_eq!(routes, ["169.254.240.0/31", "::1/128", "fdff::/127"]);
    let table = &desired.namespaces[&NetnsKey::Network(VNI)].tables[&Family::Inet];
    insta::assert_snapshot!(table_script(Family::Inet, table));
}
