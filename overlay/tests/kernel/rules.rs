//! Rules of others in our tables: every type of element, in the real kernel.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::{APP, Host, eventually, lab, sh, try_sh};
use overlay::plan::{Plan, Step};
use overlay::{Chain, Elements, Family, NetnsKey, NodeState, Rules, Set};

const WEB: &str = "web";
/// The one set that only the `nft` program can read and change.
const LEFT_TO_NFT: &str = "blocks";

/// Name, whether it is a map, its types, its elements, and what they become.
type Case = (&'static str, bool, &'static str, [&'static str; 2], [&'static str; 2]);

/// Every type that services use, alone and joined.
const CASES: &[Case] = &[
    (
        "kind4",
        true,
        "type ipv4_addr : verdict",
        ["10.0.1.100 : goto by_flow", "10.0.1.9 : drop"],
        ["10.0.1.100 : accept", "10.0.1.8 : jump by_flow"],
    ),
    (
        "slots4",
        true,
        "typeof ip daddr . numgen inc mod 16 : ip daddr",
        ["10.0.1.100 . 0x3 : 10.0.1.11", "10.0.1.100 . 4 : 10.0.1.11"],
        ["10.0.1.100 . 3 : 10.0.1.12", "10.0.1.100 . 0x5 : 10.0.1.11"],
    ),
    (
        "slots6",
        true,
        "typeof ip6 daddr . numgen inc mod 70000 : ip6 daddr",
        ["fd01::100 . 3 : fd01::11", "FD01:0::100 . 69999 : fd01::11"],
        ["fd01::100 . 3 : fd01::12", "fd01::100 . 15 : fd01::11"],
    ),
    (
        "pub4",
        true,
        "type inet_proto . inet_service : ipv4_addr . inet_service",
        ["tcp . 8080 : 169.254.1.2 . 20080", "udp . 8080 : 169.254.1.2 . 20080"],
        ["tcp . 8080 : 169.254.1.2 . 20081", "icmp . 0 : 169.254.1.2 . 20080"],
    ),
    (
        "pub6",
        true,
        "type inet_proto . inet_service : ipv6_addr . inet_service",
        ["sctp . 8080 : fdff:1::2 . 20080", "ipv6-icmp . 1 : fdff:1::2 . 20080"],
        ["sctp . 8080 : fdff:1::3 . 20080", "dccp . 8080 : fdff:1::2 . 20080"],
    ),
    (
        "mark_of",
        true,
        "type ether_addr : mark",
        ["02:AA:00:00:00:01 : 0x10001", "02:aa:00:00:00:02 : 65538"],
        ["02:aa:00:00:00:01 : 1", "02:aa:00:00:00:03 : 0"],
    ),
    (
        "mac_of",
        true,
        "type mark : ether_addr",
        ["0x10001 : 02:aa:00:00:00:01", "7 : 02:aa:00:00:00:02"],
        ["0x10001 : 02:aa:00:00:00:09", "8 : 02:aa:00:00:00:02"],
    ),
    (
        "zones",
        true,
        "typeof meta mark : ct zone",
        ["0x10001 : 1", "2 : 2"],
        ["0x10001 : 3", "4 : 65535"],
    ),
    (
        "ports",
        false,
        "type ifname . ether_addr",
        ["\"p1\" . 02:aa:00:00:00:01", "p2 . 02:aa:00:00:00:01"],
        ["p1 . 02:aa:00:00:00:02", "fifteen-letters . 02:aa:00:00:00:01"],
    ),
    (
        "raw6",
        false,
        "typeof iifname . @th,64,128",
        ["p1 . 0xfd000000000000000000000000000001", "p1 . 0xfd"],
        ["p1 . 0x2", "p2 . 0xffffffffffffffffffffffffffffffff"],
    ),
    (
        "raw_mac",
        false,
        "typeof ip6 saddr . @th,176,48",
        ["fd00::1 . 0x0242000005", "fd00::1 . 0x1"],
        ["fd00::2 . 0xffffffffffff", "::ffff:1.2.3.4 . 3"],
    ),
    (
        "subnets",
        false,
        "type ifname . ipv4_addr; flags interval",
        ["\"ov-1\" . 10.0.1.7/24", "ov-1 . 10.0.2.0/24"],
        ["ov-1 . 10.0.3.7/32", "ov-2 . 10.0.2.0/24"],
    ),
    (
        "ranges",
        true,
        "type inet_proto . inet_service : ipv6_addr . inet_service; flags interval",
        ["tcp . 8000-8010 : fd00::1 . 20080", "udp . 53 : fd00::1 . 53"],
        ["tcp . 8000-8015 : fd00::1 . 20080", "udp . 1-53 : fd00::2 . 53"],
    ),
    (
        LEFT_TO_NFT,
        false,
        "type ipv4_addr; flags interval",
        ["10.0.0.0/9", "192.168.0.1-192.168.0.5"],
        ["10.0.0.0/10", "192.168.0.1"],
    ),
];

/// Elements that packets make, and a counter on each.
fn rules(changed: bool) -> Rules {
    let mut rules = Rules::default();
    for (name, map, spec, before, after) in CASES {
        let set = if *map { Set::map(*spec) } else { Set::of(*spec) };
        rules.ruleset.sets.insert(name.to_string(), set);
        let elements = if changed { after } else { before };
        rules.elements.insert(name.to_string(), elements.map(String::from).into());
    }
    rules.ruleset.sets.insert("seen".into(), Set::of("type ipv4_addr; flags dynamic; size 64"));
    rules.ruleset.sets.insert("counted".into(), Set::of("type ipv4_addr; counter"));
    rules.elements.insert("counted".into(), BTreeSet::from(["10.0.0.1".to_string()]));
    rules.ruleset.chains.insert("by_flow".into(), Chain::jumped_to(["accept"]));
    let see = "ip daddr 127.0.0.0/8 update @seen { ip saddr }";
    rules.ruleset.chains.insert(
        "out".into(),
        Chain::base("type filter hook output priority 10", [see, "ip daddr vmap @kind4"]),
    );
    rules
}

/// In the network's table all of them, so that it is read and changed by `nft`; in the sandbox's none that need it.
fn put(host: &mut Host, mut rules: Rules) {
    let tables = |rules: &Rules| BTreeMap::from([(Family::Inet, rules.clone())]).into();
    host.intent.rules.insert(NetnsKey::Network(APP), tables(&rules));
    rules.ruleset.sets.remove(LEFT_TO_NFT);
    rules.elements.remove(LEFT_TO_NFT);
    host.intent.rules.insert(NetnsKey::Sandbox(WEB.into()), tables(&rules));
}

#[tokio::test]
async fn every_type_of_element_is_found_as_it_was_written() {
    let Some(mut lab) = lab() else { return };
    let [host, _] = &mut lab.hosts;
    host.attach(APP, WEB, 5);
    put(host, rules(false));
    host.settle().await;
    assert_eq!(host.plan().await.to_string(), "");

    as_nft_lists_them(host).await;

    let web = host.sandbox(WEB);
    sh(&web, "ping -c1 -W1 127.0.0.1");
    assert!(sh(&web, "nft list set inet overlayd seen").contains("127.0.0.1"));
    assert_eq!(host.plan().await.to_string(), "", "what packets add is left alone");

    put(host, rules(true));
    let plan = host.settle().await.to_string();
    assert!(!plan.contains("write table"), "{plan}");
    assert_eq!(host.plan().await.to_string(), "");
    assert!(sh(&web, "nft list set inet overlayd seen").contains("127.0.0.1"), "not rewritten");
    as_nft_lists_them(host).await;

    // Who is root in there may add to our table: then it is written anew.
    sh(&web, "nft 'add set inet overlayd by_hand { type ipv4_addr; flags interval; }'");
    assert!(host.settle().await.to_string().contains("write table"));
    assert!(!sh(&web, "nft list table inet overlayd").contains("by_hand"));
}

/// The sandbox's elements by our own reading, against the network's by the program's.
async fn as_nft_lists_them(host: &Host) {
    let desired = NodeState::from_intent(&host.intent);
    let listed = host.kernel.observe(&desired).await.expect("observed");
    let listed = &listed.namespaces[&NetnsKey::Network(APP)].tables[&Family::Inet].elements;
    let key = NetnsKey::Sandbox(WEB.into());
    for (set, ..) in CASES.iter().filter(|case| case.0 != LEFT_TO_NFT) {
        let read = host.kernel.elements(&key, Family::Inet, set).await.expect("a set");
        assert_eq!(read.as_ref(), listed.get(*set), "{set}");
    }
}

#[tokio::test]
async fn a_sandbox_keeps_no_rules_that_nobody_wants_and_others_keep_theirs() {
    let Some(mut lab) = lab() else { return };
    let [host, _] = &mut lab.hosts;
    host.attach(APP, WEB, 5);
    let web = host.sandbox(WEB);
    sh(&web, "nft add table inet theirs");
    put(host, rules(false));
    host.settle().await;
    assert!(sh(&web, "nft list table inet overlayd").contains("by_flow"));

    host.intent.rules.clear();
    host.settle().await;
    assert_eq!(host.plan().await.to_string(), "");
    assert!(!try_sh(&web, "nft list table inet overlayd").0);
    let network = sh(&host.netns(&NetnsKey::Network(APP)), "nft list table inet overlayd");
    assert!(network.contains("nd-redirect") && !network.contains("by_flow"), "{network}");
    sh(&web, "nft list table inet theirs");
}

#[tokio::test]
async fn what_is_changed_by_hand_in_a_map_is_put_right() {
    let Some(mut lab) = lab() else { return };
    let [host, _] = &mut lab.hosts;
    host.attach(APP, WEB, 5);
    put(host, rules(false));
    host.settle().await;
    let web = host.sandbox(WEB);
    sh(
        &web,
        "nft 'delete element inet overlayd slots4 { 10.0.1.100 . 3 }
              add element inet overlayd slots4 { 10.0.1.100 . 3 : 10.9.9.9, 10.9.9.9 . 1 : 10.0.0.1 }
              delete element inet overlayd zones { 2 }'",
    );
    let plan = host.settle().await.to_string();
    assert!(plan.contains("-slots4 { 10.0.1.100 . 3 : 10.9.9.9 }"), "{plan}");
    assert_eq!(host.plan().await.to_string(), "");
    sh(&web, "nft flush chain inet overlayd out");
    let plan = host.settle().await.to_string();
    assert!(plan.contains("sb-web: write table inet overlayd"), "{plan}");
    assert_eq!(host.plan().await.to_string(), "");
}

/// Changes elements of one set, as a plan does.
fn change(set: &str, add: &[&str], remove: &[&str]) -> Plan {
    let of = |elements: &[&str]| {
        let elements = elements.iter().map(ToString::to_string).collect();
        Elements::from([(set.to_string(), elements)])
    };
    Plan {
        steps: vec![Step::ChangeElements {
            ns: NetnsKey::Sandbox(WEB.into()),
            family: Family::Inet,
            add: of(add),
            remove: of(remove),
        }],
    }
}

#[tokio::test]
async fn a_refused_element_is_named_and_leaves_the_others_of_its_transaction() {
    let Some(mut lab) = lab() else { return };
    let [host, _] = &mut lab.hosts;
    host.attach(APP, WEB, 5);
    put(host, rules(false));
    host.settle().await;
    let read = async |host: &Host, set: &str| {
        let key = NetnsKey::Sandbox(WEB.into());
        host.kernel.elements(&key, Family::Inet, set).await.expect("a set").expect("known types")
    };

    // One that is not there is as good as removed, and a key without its old value takes the new one.
    let plan = change("zones", &["2 : 9", "7 : 7"], &["3 : 3", "2 : 2", "0x55555 : 1"]);
    let report = host.kernel.apply(&plan).await;
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
    assert_eq!(
        read(host, "zones").await,
        ["0x10001 : 1", "2 : 9", "7 : 7"].map(String::from).into()
    );

    // A key that has another value by another hand.
    let plan = change("zones", &["0x10001 : 2", "8 : 8"], &[]);
    let report = host.kernel.apply(&plan).await;
    let said = format!("{:?}", report.failed.first().expect("refused").source);
    assert!(said.contains("ElementsError") && said.contains("0x10001 : 2"), "{said}");
    assert!(!read(host, "zones").await.contains("8 : 8"), "all of it or nothing");

    let report = host.kernel.apply(&change("kind4", &["10.0.1.1 : goto nowhere"], &[])).await;
    let said = format!("{:?}", report.failed.first().expect("refused").source);
    assert!(said.contains("goto nowhere"), "{said}");
    let report = host.kernel.apply(&change("no_such", &["10.0.1.1"], &[])).await;
    let said = format!("{:?}", report.failed.first().expect("refused").source);
    assert!(said.contains("no_such"), "{said}");
}

#[tokio::test]
async fn a_change_larger_than_a_batch_is_made_whole() {
    let Some(mut lab) = lab() else { return };
    let [host, _] = &mut lab.hosts;
    host.attach(APP, WEB, 5);
    let services = |backend: u8| {
        let mut rules = rules(false);
        let slots = (0..2500).map(|n| format!("fd01::{n:x} . {} : fd01::ffff:{backend:x}", n % 16));
        rules.elements.insert("slots6".into(), slots.collect());
        rules
    };
    put(host, services(1));
    host.settle().await;
    put(host, services(2));
    host.settle().await;
    assert_eq!(host.plan().await.to_string(), "");
    put(host, rules(false));
    host.settle().await;
    assert_eq!(host.plan().await.to_string(), "");
}

#[tokio::test]
async fn a_sandbox_that_comes_back_is_not_changed_where_it_was() {
    let Some(mut lab) = lab() else { return };
    let [host, _] = &mut lab.hosts;
    host.attach(APP, WEB, 5);
    put(host, rules(false));
    host.settle().await;
    put(host, rules(true));
    host.settle().await;

    // By another hand than this kernel handle's, which still has a socket in the old one.
    let key = NetnsKey::Sandbox(WEB.into());
    host.kernel.mounts().unmount(&key).expect("unmounted");
    host.kernel.mounts().create(&key).expect("a namespace");
    host.settle().await;
    put(host, rules(false));
    host.settle().await;
    assert_eq!(host.plan().await.to_string(), "");
    let slots = sh(&host.sandbox(WEB), "nft list map inet overlayd slots4");
    assert!(slots.contains("10.0.1.100 . 4 : 10.0.1.11"), "{slots}");
}

#[tokio::test]
async fn no_socket_of_ours_keeps_a_sandbox() {
    let Some(mut lab) = lab() else { return };
    let [host, _] = &mut lab.hosts;
    host.attach(APP, WEB, 5);
    put(host, rules(false));
    host.settle().await;
    put(host, rules(true));
    host.settle().await;
    // A veth ends with the namespace that its other end is in.
    let links = || sh(&host.netns(&NetnsKey::Network(APP)), "ip -br link");
    assert!(links().contains("p024200000105"));
    host.kernel.unmount_sandbox(WEB).expect("unmounted");
    eventually("the sandbox ends", || !links().contains("p024200000105")).await;
}

/// A map, a set that packets fill, and a set that an element comes to by our own batch.
#[tokio::test]
async fn elements_count_what_they_were_found_for() {
    let Some(mut lab) = lab() else { return };
    let [host, _] = &mut lab.hosts;
    host.attach(APP, WEB, 5);
    let counted = |ports: &[&str]| {
        let mut rules = Rules::default();
        let sets = &mut rules.ruleset.sets;
        sets.insert("to".into(), Set::map("type ipv4_addr . mark : verdict; counter"));
        sets.insert("ports".into(), Set::of("type inet_proto . inet_service; counter"));
        let flags = "flags dynamic; size 64";
        sets.insert("from".into(), Set::of(format!("type ipv4_addr; {flags}; counter")));
        let out = [
            "ip daddr 127.0.0.0/8 update @from { ip saddr counter }",
            "meta l4proto . th dport @ports",
            "ip daddr . meta mark vmap @to",
        ];
        let out = Chain::base("type filter hook output priority 10", out);
        rules.ruleset.chains.insert("out".into(), out);
        let set = |elements: &[&str]| elements.iter().map(ToString::to_string).collect();
        rules
            .elements
            .insert("to".into(), set(&["127.0.0.1 . 0 : accept", "127.0.0.1 . 1 : drop"]));
        rules.elements.insert("ports".into(), set(ports));
        BTreeMap::from([(Family::Inet, rules)])
    };
    let key = NetnsKey::Sandbox(WEB.into());
    host.intent.rules.insert(key.clone(), counted(&[]).into());
    host.settle().await;
    host.intent.rules.insert(key.clone(), counted(&["udp . 5353"]).into());
    assert_eq!(host.settle().await.steps.len(), 1);

    let web = host.sandbox(WEB);
    sh(&web, "ping -c2 -i0.2 -W1 127.0.0.1");
    let send = r#"import socket; socket.socket(2, 2).sendto(bytes(100), ("127.0.0.1", 5353))"#;
    sh(&web, &format!("python3 -c '{send}'"));
    let read = async |set: &str| {
        let counts = host.kernel.counters(&key, Family::Inet, set).await.expect("a set");
        let counts = counts.expect("known types").into_iter();
        counts.map(|(e, c)| (e, c.packets, c.bytes)).collect::<Vec<_>>()
    };
    // Four of an echo and its answer, one datagram, and one error about it.
    let all = 4 * 84 + 128 + 156;
    let to =
        [("127.0.0.1 . 0 : accept".to_string(), 6, all), ("127.0.0.1 . 1 : drop".into(), 0, 0)];
    assert_eq!(read("to").await, to);
    assert_eq!(read("ports").await, [("udp . 5353".to_string(), 1, 128)]);
    assert_eq!(read("from").await, [("127.0.0.1".to_string(), 6, all)]);
    assert_eq!(host.plan().await.to_string(), "", "counts are no difference");
    assert!(host.kernel.counters(&key, Family::Inet, "no_such").await.is_err());
}
