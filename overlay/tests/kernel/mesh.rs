//! Published ports on two hosts: the rules of services together with the anti-spoofing rules.

use std::time::Duration;

use crate::common::mesh::{ask, assert_answers, serve, service};
use crate::common::python::Python;
use crate::common::{APP, Lab, OTHER, TIMEOUT, eventually, lab, pings, reaches, sh};
use loadbalancer::Interface;
use overlay::kernel::netns::Netns;
use overlay::{Fwmark, NetnsKey};

/// Backend `c` on the first host at port 8081, backend `e` on the second at 8080, `o` on another
/// network of the first host, and an external client.
async fn published() -> (Lab, Netns, [Python; 2]) {
    let mut lab = lab();
    let client = lab.outside();
    let [a, b] = &mut lab.hosts;
    a.attach(APP, "c", 5);
    a.attach(OTHER, "o", 5);
    a.know(APP, 9);
    b.attach(APP, "e", 9);
    b.know(APP, 5);
    lab.publish(&[service("e", 8080, 9), service("c", 8081, 5)]).await;
    let [a, b] = &lab.hosts;
    let servers = [serve(&a.sandbox("c"), "c"), serve(&b.sandbox("e"), "e")];
    (lab, client, servers)
}

#[tokio::test]
#[ignore = "needs root"]
async fn client_address_is_preserved_through_every_host() {
    let (mut lab, client, _servers) = published().await;
    // The client reaches the second host through the first, which must therefore be a router.
    let router = &mut lab.hosts[0];
    router.sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
    router.intent.forwarding = router.ns.run(overlay::kernel::host_forwarding).expect("entered");
    router.settle().await;
    let [a, b] = &lab.hosts;
    // Only the first host has a route to the client, so replies from `e` must return through it.
    assert!(!pings(&b.ns, "198.51.100.9"));
    let (v4, v6) = ("198.51.100.9", "2001:db8:1::9");
    for (port, server) in [(8080, "e"), (8081, "c")] {
        let seen = [v4, v6].map(|source| format!("{server} {source}"));
        assert_answers(&client, port, &[("192.0.2.1", &seen[0]), ("2001:db8::1", &seen[1])]);
    }
    b.sh("ip route add 198.51.100.0/24 via 192.0.2.1; ip -6 route add 2001:db8:1::/64 via 2001:db8::1");
    for (port, server) in [(8080, "e"), (8081, "c")] {
        let seen = [v4, v6].map(|source| format!("{server} {source}"));
        assert_answers(&client, port, &[("192.0.2.2", &seen[0]), ("2001:db8::2", &seen[1])]);
    }
    for host in [a, b] {
        assert_eq!(host.plan().await.to_string(), "");
        for ((ns, reason), n) in host.kernel.drops().await.expect("counters") {
            assert_eq!(n, 0, "{ns}: {reason}");
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_host_itself_and_localhost_reach_a_published_port() {
    let (lab, _client, _servers) = published().await;
    let [a, _] = &lab.hosts;
    for (port, server) in [(8080, "e"), (8081, "c")] {
        let seen = ["192.0.2.1", "2001:db8::1"].map(|source| format!("{server} {source}"));
        let [v4, v6] = &seen;
        assert_answers(
            &a.ns,
            port,
            &[
                ("127.0.0.1", v4),
                ("::1", v6),
                ("192.0.2.1", v4),
                ("192.0.2.2", v4),
                ("2001:db8::1", v6),
                ("2001:db8::2", v6),
            ],
        );
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn another_network_reaches_a_published_port_and_nothing_else() {
    let (lab, _client, _servers) = published().await;
    let [a, _] = &lab.hosts;
    let o = a.sandbox("o");
    for (port, server) in [(8080, "e"), (8081, "c")] {
        let seen = ["10.128.2.5", "fd00:0:0:2::5"].map(|source| format!("{server} {source}"));
        assert_answers(&o, port, &[("192.0.2.1", &seen[0]), ("2001:db8::1", &seen[1])]);
        // Through the other node, `o` is an external client with its host's address.
        assert_answers(&o, port, &[("192.0.2.2", &format!("{server} 192.0.2.1"))]);
    }
    for address in ["10.128.1.5", "fd00:0:0:1::5"] {
        let before = a.drops(NetnsKey::Host, "between_networks").await;
        assert!(!pings(&o, address), "{address}");
        assert!(a.drops(NetnsKey::Host, "between_networks").await > before, "{address}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn internal_network_replies_but_cannot_connect_out() {
    let (mut lab, client, _servers) = published().await;
    for host in &mut lab.hosts {
        host.network(APP).internal = true;
        host.settle().await;
        assert_eq!(host.plan().await.to_string(), "");
    }
    let a = &lab.hosts[0];
    for (port, server) in [(8080, "e"), (8081, "c")] {
        let seen = ["198.51.100.9", "2001:db8:1::9"].map(|source| format!("{server} {source}"));
        assert_answers(&client, port, &[("192.0.2.1", &seen[0]), ("2001:db8::1", &seen[1])]);
    }
    let c = a.sandbox("c");
    for address in ["192.0.2.1", "192.0.2.2", "198.51.100.9", "169.254.240.2", "2001:db8::1"] {
        let before = a.drops(NetnsKey::Network(APP), "leaves_internal").await;
        assert!(!pings(&c, address), "{address}");
        assert!(a.drops(NetnsKey::Network(APP), "leaves_internal").await > before, "{address}");
    }
    assert!(reaches(&c, "10.128.1.9"), "its own network");
    for address in ["10.128.1.5", "fd00:0:0:1::5"] {
        assert!(!pings(&a.ns, address), "from the host to {address}");
    }
}

/// `e` is on two networks, and its default routes use the one without the published port.
#[tokio::test]
#[ignore = "needs root"]
async fn backend_on_two_networks_replies_on_the_incoming_interface() {
    let (mut lab, client, _servers) = published().await;
    let b = &mut lab.hosts[1];
    let e = b.sandbox("e");
    sh(&e, "sysctl -qw net.ipv4.conf.all.rp_filter=1");
    let leg = |ifname: &str, index, default, net: u8| Interface {
        ifname: ifname.into(),
        index,
        default,
        marked: !default,
        routes: Vec::new(),
        addresses: [format!("10.128.{net}.9/24"), format!("fd00:0:0:{net}::9/64")]
            .map(|a| a.parse().expect("an address"))
            .into(),
    };
    let legs = vec![leg("eth0", 1, false, 1), leg("eth1", 2, true, 2)];
    let mark = Fwmark { mark: legs[0].mark(), mask: Interface::MASK };
    let mut second = b.endpoint(OTHER, "e", 9);
    second.ifname = "eth1".into();
    b.network(OTHER).endpoints.insert("e".into(), second);
    b.network(APP).endpoints.get_mut("e").expect("the endpoint").default_route = false;
    b.settle().await;
    let lost = ask(&client, &["--may-drop"], 8080, &["192.0.2.1"]);
    assert!(lost.values().all(|answer| !answer.contains("e ")), "not without: {lost:?}");

    b.network(APP).endpoints.get_mut("e").expect("the endpoint").fwmark = Some(mark);
    b.bring(NetnsKey::Sandbox("e".into()), [loadbalancer::sandbox(&legs)]);
    b.settle().await;
    assert_eq!(b.plan().await.to_string(), "");
    let answers = [("192.0.2.1", "e 198.51.100.9"), ("2001:db8::1", "e 2001:db8:1::9")];
    assert_answers(&client, 8080, &answers);

    sh(&e, "ip rule del pref 1110; ip -6 route flush table 0x6f100001");
    assert_eq!(b.settle().await.steps.len(), 2);
    assert_answers(&client, 8080, &answers);

    b.network(APP).endpoints.get_mut("e").expect("the endpoint").fwmark = None;
    b.settle().await;
    assert!(!sh(&e, "ip rule; ip -6 rule").contains("fwmark"));
    assert!(!sh(&e, "ip route show table all; ip -6 route show table all").contains("0x6f10"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn routing_state_of_published_ports_is_repaired() {
    let (lab, client, _servers) = published().await;
    let [a, b] = &lab.hosts;
    let answers = [("192.0.2.1", "e 198.51.100.9"), ("2001:db8::1", "e 2001:db8:1::9")];
    // The return path is programmed on the backend's host.
    let inside = b.netns(&NetnsKey::Network(APP));
    let mut notices = b.kernel.notices().await;
    for breakage in [
        "ip rule del pref 1110",
        "ip -6 rule del pref 1110",
        "ip route flush table 0x6f100001",
        "ip -6 route flush table 0x6f100001",
        "ip neigh del fe80::fe dev br0",
        "bridge fdb del 02:00:00:00:00:fe dev vx0 master",
        "ip link set br0 down",
        "ip link del br0",
    ] {
        while tokio::time::timeout(Duration::from_millis(200), notices.changed()).await.is_ok() {}
        sh(&inside, breakage);
        // Do not require a wakeup for a deleted neighbour. The kernel may report it like an
        // unreachable neighbour, and then only the periodic pass detects the deletion.
        if !breakage.contains("neigh") {
            let woken = tokio::time::timeout(TIMEOUT, notices.changed()).await;
            assert!(woken.is_ok(), "not woken by {breakage}");
        }
        let plan = b.settle().await;
        assert!(!plan.is_empty(), "not seen: {breakage}");
        assert_eq!(b.plan().await.to_string(), "", "after {breakage}");
        assert_answers(&client, 8080, &answers);
    }
    for breakage in [
        "ip -6 route del local ::1 dev ov-100001 table local",
        "sysctl -qw net.ipv4.conf.ov-100001.route_localnet=0",
        "ip link del ov-100001",
    ] {
        a.sh(breakage);
        assert!(!a.settle().await.is_empty(), "not seen: {breakage}");
        assert_eq!(a.plan().await.to_string(), "", "after {breakage}");
        assert_answers(&a.ns, 8080, &[("127.0.0.1", "e 192.0.2.1"), ("::1", "e 2001:db8::1")]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_last_published_port_and_a_teardown_leave_nothing() {
    let (mut lab, _client, _servers) = published().await;
    let list = "ip rule; ip -6 rule; ip route show table all; ip -6 route show table all";
    let a = &mut lab.hosts[0];
    let (host, inside) = (a.sh(list), sh(&a.netns(&NetnsKey::Network(APP)), list));
    assert!(host.contains("local ::1 dev ov-100001") && !host.contains("fwmark"), "{host}");
    assert!(inside.contains("fwmark"), "{inside}");
    a.intent.rules.clear();
    a.network(APP).mesh = None;
    a.settle().await;
    assert_eq!(a.plan().await.to_string(), "");
    let inside = sh(&a.netns(&NetnsKey::Network(APP)), list);
    assert!(!inside.contains("fwmark") && !inside.contains("fe80::fe"), "{inside}");
    assert!(!a.sh(list).contains("local ::1 dev ov"));
    assert_eq!(a.sh("cat /proc/sys/net/ipv4/conf/ov-100001/route_localnet").trim(), "0");

    let b = &mut lab.hosts[1];
    let e = b.sandbox("e");
    b.network(APP).endpoints.get_mut("e").expect("the endpoint").fwmark =
        Some(Fwmark { mark: 0x201, mask: Interface::MASK });
    b.settle().await;
    assert!(sh(&e, list).contains("fwmark 0x201/0x2ff"));
    let report = b.kernel.teardown().await.expect("observed");
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
    for left in [b.sh(list), sh(&e, list)] {
        let ours = ["proto 111", "ov-", "fwmark", "1110:"].into_iter().find(|o| left.contains(o));
        assert_eq!(ours, None, "{left}");
    }
}

/// While an interface's link-local address is tentative, the kernel sends no neighbour
/// solicitations for forwarded packets.
#[tokio::test]
#[ignore = "needs root"]
async fn ipv6_addresses_are_never_tentative() {
    let mut lab = lab();
    let a = &mut lab.hosts[0];
    a.attach(APP, "c", 5);
    a.settle().await;
    let inside = a.netns(&NetnsKey::Network(APP));
    for (ns, device) in
        [(&a.ns, "ov-100001"), (&inside, "up0"), (&inside, "br0"), (&a.sandbox("c"), "eth0")]
    {
        eventually(&format!("the link-local address of {device}"), || {
            let list = sh(ns, &format!("ip -6 addr show dev {device}"));
            assert!(!list.contains("tentative"), "{list}");
            list.contains("inet6 fe80::")
        })
        .await;
    }
}
