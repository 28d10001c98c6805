//! The data plane of two hosts, in the real kernel.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

use crate::common::{
    APP, Host, Lab, OTHER, TIMEOUT, eventually, lab, mac, pings, reaches, sh, try_sh,
};
use overlay::kernel::{ApplyError, TrafficReader};
use overlay::{NetnsKey, link_local};

/// Sandbox `c` on the first host and `e` on the second, both on one network.
async fn pair() -> Lab {
    let mut lab = lab();
    let [a, b] = &mut lab.hosts;
    a.attach(APP, "c", 5);
    a.know(APP, 9);
    b.attach(APP, "e", 9);
    b.know(APP, 5);
    a.settle().await;
    b.settle().await;
    lab
}

#[tokio::test]
#[ignore = "needs root"]
async fn sandboxes_on_two_hosts_reach_each_other_and_nothing_is_left_to_do() {
    let lab = pair().await;
    let [a, b] = &lab.hosts;
    let c = a.sandbox("c");
    eventually("ping over IPv4", || pings(&c, "10.128.1.9")).await;
    eventually("ping over IPv6", || pings(&c, "fd00:0:0:1::9")).await;
    assert!(reaches(&b.sandbox("e"), "10.128.1.5"));
    assert!(reaches(&c, "10.128.1.1"), "the gateway");
    sh(&c, "ping -c1 -W60 -M do -s 1422 10.128.1.9");
    assert_eq!(a.plan().await.to_string(), "");
    assert_eq!(b.plan().await.to_string(), "");
}

#[tokio::test]
#[ignore = "needs root"]
async fn bridge_records_remote_macs_of_workload_traffic_but_not_of_probes() {
    let mut lab = pair().await;
    for host in &mut lab.hosts {
        host.network(APP).records_traffic = true;
        host.settle().await;
    }
    let router = link_local(lab.hosts[1].network(APP).router_mac);
    let [a, b] = &lab.hosts;
    let networks = [a, b].map(|host| host.netns(&NetnsKey::Network(APP)));
    let mut readers = networks.each_ref().map(|ns| TrafficReader::open(ns).expect("a socket"));
    let mut recent = || readers.each_mut().map(|reader| reader.recent_macs().expect("a set"));
    eventually("a probe is answered", || pings(&networks[0], &format!("{router}%br0"))).await;
    assert_eq!(recent(), [[], []]);
    eventually("each host records the other's endpoint", || {
        pings(&a.sandbox("c"), "10.128.1.9") && recent() == [[mac(APP, 9)], [mac(APP, 5)]]
    })
    .await;
    assert_eq!(a.plan().await.to_string(), "");
}

#[tokio::test]
#[ignore = "needs root"]
async fn outbound_traffic_is_masqueraded() {
    let lab = pair().await;
    let [a, b] = &lab.hosts;
    eventually("ping from the sandbox to the other host", || pings(&a.sandbox("c"), "192.0.2.2"))
        .await;
    eventually("ping from the host to its sandbox", || pings(&a.ns, "10.128.1.5")).await;
    assert!(!b.sh("ip neigh show").contains("10.128."), "its own address must not be seen");
}

#[tokio::test]
#[ignore = "needs root"]
async fn packets_that_nat_skips_do_not_leave_the_host() {
    let lab = pair().await;
    let [a, _] = &lab.hosts;
    let c = a.sandbox("c");
    a.sh("nft 'table ip test {
        chain early { type filter hook prerouting priority raw; udp dport 9 notrack; }
        chain tracked { type filter hook forward priority 0; ct state new accept; }
        chain late { type filter hook postrouting priority 200; }
    }'");
    let socket = c.run(|| UdpSocket::bind("0.0.0.0:0")).expect("entered").expect("bound");
    let send = |port: u16| socket.send_to(b"x", ("192.0.2.2", port)).expect("sent");
    a.sh("nft delete table inet overlayd");
    eventually("a flow is tracked without NAT", || {
        send(7);
        a.sh("conntrack -L -p udp").contains("dport=7 ")
    })
    .await;
    a.settle().await;
    a.sh("nft add rule ip test late ip saddr 10.128.1.5 counter");
    send(7);
    send(9);
    // An echo reply without a request is invalid, like the FIN of a forgotten connection.
    sh(
        &c,
        r#"python3 -c 'from socket import *
socket(AF_INET, SOCK_RAW, IPPROTO_ICMP).sendto(bytes.fromhex("0000ffff00000000"), ("192.0.2.2", 0))'"#,
    );
    assert!(reaches(&c, "192.0.2.2"));
    let leaked = a.sh("nft list chain ip test late");
    assert!(leaked.contains("packets 0 "), "{leaked}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn manual_changes_are_repaired() {
    let lab = pair().await;
    let [a, _] = &lab.hosts;
    let (c, hidden) = (a.sandbox("c"), a.netns(&NetnsKey::Network(APP)));
    for breakage in [
        "ip link del br0",
        "ip link del vx0",
        "ip link del up0",
        "ip link set br0 down",
        "ip addr flush dev br0",
        "bridge fdb del 02:42:00:00:01:09 dev vx0 self master",
        "bridge fdb append 00:00:00:00:00:00 dev vx0 dst 192.0.2.2 self permanent",
        "bridge link set dev vx0 neigh_suppress off learning on",
        "bridge link set dev vx0 flood on mcast_flood on bcast_flood on",
        "ip neigh del 10.128.1.9 dev br0",
        "nft flush chain bridge overlayd prerouting",
        "nft delete table inet overlayd",
        "sysctl -qw net.ipv4.ip_forward=0",
    ] {
        sh(&hidden, breakage);
        let plan = a.settle().await;
        assert!(!plan.is_empty(), "not seen: {breakage}");
        assert_eq!(a.plan().await.to_string(), "", "after {breakage}");
        eventually(breakage, || pings(&c, "10.128.1.9") && pings(&c, "fd00:0:0:1::9")).await;
    }
    for breakage in [
        "ip link del ov-100001",
        "ip route flush proto 111",
        "nft flush set inet overlayd members4",
        "nft flush chain inet overlayd input",
    ] {
        a.sh(breakage);
        a.settle().await;
        assert_eq!(a.plan().await.to_string(), "", "after {breakage}");
        eventually(breakage, || pings(&c, "10.128.1.9") && pings(&c, "192.0.2.2")).await;
    }
    sh(&c, "ip link del eth0");
    a.settle().await;
    eventually("the sandbox's link", || pings(&c, "10.128.1.9")).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn multicast_crosses_hosts_only_when_enabled() {
    let mut lab = pair().await;
    eventually("the way there", || pings(&lab.hosts[0].sandbox("c"), "10.128.1.9")).await;
    for to in ["239.1.2.3", "10.128.1.255"] {
        assert_eq!(received_from(&lab, to, Duration::from_secs(1)), None, "{to}");
    }
    for host in &mut lab.hosts {
        host.network(APP).multicast = true;
        host.settle().await;
        assert_eq!(host.plan().await.to_string(), "");
    }
    for to in ["239.1.2.3", "10.128.1.255"] {
        assert_eq!(received_from(&lab, to, TIMEOUT), Some(IpAddr::from([10, 128, 1, 5])), "{to}");
    }
    // Link-local unicast works. ARP requests from another host's router do not overwrite a
    // sandbox's entry for its gateway.
    let [a, b] = &lab.hosts;
    let (c, e) = (a.sandbox("c"), b.sandbox("e"));
    let local = sh(&e, "ip -o -6 addr show dev eth0 scope link | grep -o 'fe80[^/]*'");
    eventually("its link-local address", || pings(&c, &format!("{}%eth0", local.trim()))).await;
    let gateway = || {
        sh(&e, "ping -qc1 -W60 10.128.1.1 >/dev/null; ip -o neigh show 10.128.1.1 | cut -d' ' -f5")
    };
    let own = gateway();
    let tries = "ping -qc3 -W1 10.128.1.77";
    assert!(!try_sh(&c, tries).0 && !try_sh(&a.netns(&NetnsKey::Network(APP)), tries).0);
    assert_eq!(gateway(), own);
    let [a, _] = &mut lab.hosts;
    // Disabling multicast on the sender's host removes the flood entries.
    a.network(APP).multicast = false;
    a.settle().await;
    assert!(!sh(&a.netns(&NetnsKey::Network(APP)), "bridge fdb").contains("00:00:00:00:00:00"));
    assert_eq!(received_from(&lab, "239.1.2.3", Duration::from_secs(1)), None);
}

/// Sends from `c` to a multicast or broadcast address for up to `limit`. Returns the source of the
/// first datagram at `e`.
fn received_from(lab: &Lab, to: &str, limit: Duration) -> Option<IpAddr> {
    const INTERVAL: Duration = Duration::from_millis(100);
    let bind = |host: &Host, sandbox: &str| {
        let socket = host.sandbox(sandbox).run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)));
        socket.expect("entered").expect("bound")
    };
    let (sender, receiver) = (bind(&lab.hosts[0], "c"), bind(&lab.hosts[1], "e"));
    let port = receiver.local_addr().expect("bound").port();
    sender.set_broadcast(true).expect("a socket option");
    receiver
        .join_multicast_v4(&Ipv4Addr::new(239, 1, 2, 3), &Ipv4Addr::UNSPECIFIED)
        .expect("joined");
    receiver.set_read_timeout(Some(INTERVAL)).expect("a timeout");
    (0..limit.as_millis() / INTERVAL.as_millis()).find_map(|_| {
        sender.send_to(b"x", (to, port)).expect("sent");
        receiver.recv_from(&mut [0; 9]).ok().map(|(_, from)| from.ip())
    })
}

#[tokio::test]
#[ignore = "needs root"]
async fn manual_change_wakes_subscribers() {
    let lab = pair().await;
    let [a, _] = &lab.hosts;
    let mut notices = a.kernel.notices().await;
    for (ns, change) in [
        (a.netns(&NetnsKey::Network(APP)), "ip link set vx0 down"),
        (a.netns(&NetnsKey::Network(APP)), "bridge fdb del 02:42:00:00:01:09 dev vx0 self master"),
        (a.sandbox("c"), "ip addr del 10.128.1.5/24 dev eth0"),
    ] {
        // Drain earlier notifications.
        while tokio::time::timeout(Duration::from_millis(1_200), notices.changed()).await.is_ok() {}
        sh(&ns, change);
        let woken = tokio::time::timeout(TIMEOUT, notices.changed()).await;
        assert!(woken.is_ok(), "not woken by {change}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn removing_an_endpoint_removes_only_its_objects() {
    let mut lab = pair().await;
    let [a, b] = &mut lab.hosts;
    a.attach(APP, "d", 6);
    a.settle().await;
    b.know(APP, 6);
    b.settle().await;
    eventually("the second sandbox", || pings(&a.sandbox("d"), "10.128.1.9")).await;
    a.network(APP).endpoints.remove("d");
    let plan = a.settle().await;
    assert!(plan.steps.len() <= 8, "{plan}");
    assert!(!try_sh(&a.sandbox("d"), "ip link show eth0").0);
    assert!(reaches(&a.sandbox("c"), "10.128.1.9"));
    assert_eq!(a.plan().await.to_string(), "");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_sandbox_that_is_not_there_fails_alone() {
    let mut lab = pair().await;
    let [a, b] = &mut lab.hosts;
    b.know(APP, 7);
    b.settle().await;
    a.attach(APP, "d", 6);
    a.kernel.mounts().unmount(&NetnsKey::Sandbox("d".into())).expect("unmounted");
    a.attach(APP, "f", 7);
    let report = a.kernel.apply(&a.plan().await).await;
    assert!(report.failed.iter().any(|f| matches!(f.source, ApplyError::Netns { .. })));
    eventually("the others", || pings(&a.sandbox("f"), "10.128.1.9")).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn new_mac_is_announced_to_sandboxes() {
    let mut lab = pair().await;
    let [a, _] = &mut lab.hosts;
    let c = a.sandbox("c");
    eventually("ping", || pings(&c, "10.128.1.9") && pings(&c, "fd00:0:0:1::9")).await;
    let remotes = &mut a.network(APP).remotes;
    let remote = std::mem::take(remotes).into_iter().next().expect("a remote").1;
    remotes.insert(overlay::MacAddr([2, 0x42, 0, 0, 1, 0xf]), remote);
    a.settle().await;
    eventually("both addresses with the new MAC", || {
        sh(&c, "ip neigh show").matches("02:42:00:00:01:0f").count() == 2
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn returning_address_is_announced_only_if_it_may_be_cached() {
    let mut lab = pair().await;
    let [a, _] = &mut lab.hosts;
    let c = a.sandbox("c");
    eventually("ping", || pings(&c, "10.128.1.9") && pings(&c, "fd00:0:0:1::9")).await;
    let remote = std::mem::take(&mut a.network(APP).remotes).into_iter().next();
    a.settle().await;
    a.restart();
    for _ in 0..4 {
        a.kernel.next_round();
        a.settle().await;
    }
    let rule =
        "type filter hook input priority 0; arp operation reply arp saddr ip 10.128.1.77 counter;";
    sh(&c, &format!("nft 'table arp t {{ chain c {{ {rule} }}; }}'"));
    a.know(APP, 77);
    a.settle().await;
    let other = overlay::MacAddr([2, 0x42, 0, 0, 1, 0xf]);
    a.network(APP).remotes.insert(other, remote.expect("a remote").1);
    a.settle().await;
    eventually("both addresses with the new MAC", || {
        sh(&c, "ip neigh show").matches("02:42:00:00:01:0f").count() == 2
    })
    .await;
    assert!(sh(&c, "nft list table arp t").contains("packets 0 "));
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_underlay_address_moves_in_place() {
    let mut lab = pair().await;
    let [a, b] = &mut lab.hosts;
    a.sh("ip addr add 192.0.2.11/24 dev eth0");
    a.intent.underlay.address = "192.0.2.11".parse().expect("an address");
    let plan = a.settle().await.to_string();
    assert!(plan.contains("set link vx0 local 192.0.2.11") && !plan.contains("remove"), "{plan}");
    let moved = "192.0.2.11".parse().expect("an address");
    b.intent.members = [vec![moved]].into();
    for network in b.intent.networks.values_mut() {
        for mac in network.remotes.clone().keys() {
            network.remotes[mac].vtep = moved;
        }
        for mac in network.routers.clone().keys() {
            network.routers[mac].vtep = moved;
        }
    }
    b.settle().await;
    eventually("ping", || pings(&a.sandbox("c"), "10.128.1.9")).await;

    // With an unspecified underlay address, routing selects the source. Here that is the first
    // address, while the peer sends to the second.
    a.intent.underlay.address = "0.0.0.0".parse().expect("an address");
    a.settle().await;
    b.intent.members = [vec![moved, "192.0.2.1".parse().expect("an address")]].into();
    b.settle().await;
    eventually("ping", || pings(&a.sandbox("c"), "10.128.1.9")).await;
    assert_eq!(b.plan().await.to_string(), "");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_new_agent_finds_everything_in_place() {
    let mut lab = pair().await;
    let [a, _] = &mut lab.hosts;
    a.restart();
    assert_eq!(a.plan().await.to_string(), "");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_sandbox_that_comes_back_gets_a_new_link() {
    let lab = pair().await;
    let [a, _] = &lab.hosts;
    // An open descriptor keeps the old namespace alive, with our link in it.
    let old = a.sandbox("c");
    a.kernel.unmount_sandbox("c").expect("unmounted");
    let new = a.kernel.create_sandbox("c").expect("created");
    a.settle().await;
    eventually("the new one", || pings(&new, "10.128.1.9")).await;
    assert!(!try_sh(&old, "ip link show eth0").0);
    assert_eq!(a.plan().await.to_string(), "");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_sandbox_may_be_on_two_networks() {
    let mut lab = pair().await;
    let [a, b] = &mut lab.hosts;
    let second = |host: &mut Host, n: u8, sandbox: &str| {
        let mut endpoint = host.endpoint(OTHER, sandbox, n);
        endpoint.ifname = "eth1".into();
        endpoint.default_route = false;
        host.network(OTHER).endpoints.insert(sandbox.into(), endpoint);
    };
    second(a, 5, "c");
    second(b, 9, "e");
    a.know(OTHER, 9);
    b.know(OTHER, 5);
    a.settle().await;
    b.settle().await;
    let c = a.sandbox("c");
    for address in ["10.128.1.9", "10.128.2.9", "fd00:0:0:1::9", "fd00:0:0:2::9"] {
        eventually(address, || pings(&c, address)).await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_underlay_may_be_ipv6() {
    let mut lab = pair().await;
    let address = |n: usize| format!("fd99::{}", n + 1).parse().expect("an address");
    for (n, host) in lab.hosts.iter_mut().enumerate() {
        host.sh(&format!("ip addr add fd99::{}/64 dev eth0 nodad", n + 1));
        host.intent.underlay.address = address(n);
        host.intent.members = [vec![address(1 - n)]].into();
        for network in host.intent.networks.values_mut() {
            for mac in network.remotes.clone().keys() {
                network.remotes[mac].vtep = address(1 - n);
            }
            for mac in network.routers.clone().keys() {
                network.routers[mac].vtep = address(1 - n);
            }
        }
        host.settle().await;
        assert_eq!(host.plan().await.to_string(), "");
    }
    let [a, _] = &lab.hosts;
    let c = a.sandbox("c");
    eventually("ping", || pings(&c, "10.128.1.9") && pings(&c, "fd00:0:0:1::9")).await;
    lab.hosts[1].intent.members = Default::default();
    lab.hosts[1].settle().await;
    assert!(!pings(&c, "10.128.1.9"));
    assert!(lab.hosts[1].drops(NetnsKey::Host, "not_a_member").await > 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_vni_that_is_taken_is_named() {
    let mut lab = lab();
    let [a, _] = &mut lab.hosts;
    a.sh("ip link add vxother type vxlan id 1048577 dstport 7948 local 192.0.2.1");
    a.attach(APP, "c", 5);
    let report = a.kernel.apply(&a.plan().await).await;
    let taken = |e: &ApplyError| matches!(e, ApplyError::VniTaken { vni: APP, port: 7948 });
    assert!(report.failed.iter().any(|f| taken(&f.source)), "{:?}", report.failed);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_port_that_is_taken_is_named() {
    let mut lab = lab();
    let [a, _] = &mut lab.hosts;
    let bind = || UdpSocket::bind("0.0.0.0:7948");
    let _socket = a.ns.run(bind).expect("entered").expect("bound");
    a.attach(APP, "c", 5);
    let report = a.kernel.apply(&a.plan().await).await;
    let owner = report.failed.iter().find_map(|f| match &f.source {
        ApplyError::PortTaken { port: 7948, owner } => Some(owner.clone()),
        _ => None,
    });
    let pid = format!("(pid {})", std::process::id());
    assert!(owner.is_some_and(|o| o.ends_with(&pid)), "{:#?}", report.failed);
    let port = a.intent.underlay.ports.vxlan;
    a.kernel.teardown().await.map(|report| assert!(report.failed.is_empty())).expect("observed");
    let lacks = a.kernel.probe(port).await;
    assert_eq!(lacks.len(), 1, "{lacks:?}");
    assert!(lacks[0].to_string().contains(&pid), "{}", lacks[0]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn probes_at_once_do_not_take_the_port_from_each_other() {
    let lab = lab();
    let [a, _] = &lab.hosts;
    let probes = (0..100).map(|_| a.kernel.probe(a.intent.underlay.ports.vxlan));
    for lacks in futures_util::future::join_all(probes).await {
        assert!(lacks.is_empty(), "{lacks:?}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn teardown_leaves_nothing_and_needs_no_state() {
    let lab = pair().await;
    let [a, _] = &lab.hosts;
    let report = a.kernel.teardown().await.expect("observed");
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
    assert!(!a.sh("ip link").contains("ov-"));
    assert_eq!(a.sh("ip route show proto 111; ip -6 route show proto 111"), "");
    assert_eq!(a.sh("nft list ruleset"), "");
    assert_eq!(a.kernel.mounts().list().expect("listed"), []);
    assert!(!a.sh("ss -lun").contains(":7948"));
    let again = a.kernel.teardown().await;
    assert!(again.is_ok_and(|report| report.done == 0 && report.failed.is_empty()));
}

#[tokio::test]
#[ignore = "needs root"]
async fn unwanted_networks_are_removed() {
    let mut lab = pair().await;
    let [a, _] = &mut lab.hosts;
    a.intent.networks.remove(&OTHER);
    a.settle().await;
    assert!(!a.kernel.mounts().list().expect("mounts").contains(&NetnsKey::Network(OTHER)));
    assert!(reaches(&a.sandbox("c"), "10.128.1.9"));
    assert!(!a.sh("ip link").contains("ov-100002"));
    assert_eq!(a.plan().await.to_string(), "");
}
