//! Anti-spoofing and isolation rules.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use crate::common::{APP, Host, Lab, OTHER, TIMEOUT, eventually, lab, pings, reaches, sh, try_sh};
use overlay::kernel::netns::Netns;
use overlay::{NetnsKey, RemoteEndpoint};

/// Sends a frame with a VLAN tag, from the right MAC.
const TAGGED: &str = r#"python3 -c '
import socket
s = socket.socket(17, 3)
s.bind(("eth0", 0))
s.send(bytes.fromhex("024200000106" + "024200000105" + "81000001" + "0800") + bytes(60))'"#;

/// Sandboxes `c` and `d` on the first host and `e` on the second share a network. `o` is on the
/// first host, on another network.
async fn three() -> Lab {
    let mut lab = lab();
    let [a, b] = &mut lab.hosts;
    a.attach(APP, "c", 5);
    a.attach(APP, "d", 6);
    a.know(APP, 9);
    a.attach(OTHER, "o", 5);
    b.attach(APP, "e", 9);
    b.know(APP, 5);
    b.know(APP, 6);
    a.settle().await;
    b.settle().await;
    let c = lab.hosts[0].sandbox("c");
    eventually("ping", || pings(&c, "10.128.1.9") && pings(&c, "fd00:0:0:1::9")).await;
    lab
}

#[tokio::test]
#[ignore = "needs root"]
async fn sandbox_cannot_spoof_addresses() {
    let lab = three().await;
    let [a, _] = &lab.hosts;
    let (c, app) = (a.sandbox("c"), NetnsKey::Network(APP));
    assert!(reaches(&c, "10.128.1.6"), "a neighbour on the same host");

    assert_eq!(a.drops(app.clone(), "ip4_source").await, 0);
    sh(&c, "ip addr add 10.128.1.77/24 dev eth0");
    assert!(!try_sh(&c, "ping -c1 -W1 -I 10.128.1.77 10.128.1.6").0);
    assert!(a.drops(app.clone(), "ip4_source").await > 0);
    sh(&c, "ip neigh flush dev eth0");
    assert!(!try_sh(&c, "ping -c1 -W1 -I 10.128.1.77 10.128.1.6").0);
    assert!(a.drops(app.clone(), "arp_sender").await > 0);
    sh(&c, "ip addr del 10.128.1.77/24 dev eth0");

    sh(&c, "ip addr add fd00:0:0:1::77/64 dev eth0 nodad");
    assert!(!try_sh(&c, "ping -c1 -W1 -I fd00:0:0:1::77 fd00:0:0:1::6").0);
    assert!(a.drops(app.clone(), "ip6_source").await > 0);
    sh(&c, "ip addr del fd00:0:0:1::77/64 dev eth0");
    eventually("its own", || pings(&c, "10.128.1.6") && pings(&c, "fd00:0:0:1::6")).await;

    sh(&c, TAGGED);
    assert!(a.drops(app.clone(), "ethertype").await > 0);

    sh(&c, "ip link set eth0 address 02:42:00:00:01:99");
    assert!(!pings(&c, "10.128.1.6"));
    assert!(a.drops(app, "source_mac").await > 0);
}

/// Sends frames in hexadecimal past the host's own rules.
fn send_into_tunnel(host: &Host, frames: &str) {
    let script = "import socket, sys
s = socket.socket(17, 3)
s.bind((\"vx0\", 0))
for frame in sys.argv[1:]: s.send(bytes.fromhex(frame))";
    sh(&host.netns(&NetnsKey::Network(APP)), &format!("python3 -c '{script}' {frames}"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn another_host_cannot_claim_a_neighbours_address() {
    let lab = three().await;
    let [a, b] = &lab.hosts;
    let c = a.sandbox("c");
    assert!(reaches(&c, "10.128.1.6") && reaches(&c, "fd00:0:0:1::6"));
    // Linux ignores an update within a second of the last one.
    sh(&c, "sysctl -qw net.ipv4.neigh.eth0.locktime=0");
    // Each tells `c` that an address of `d` has the MAC of `e`.
    let (own, forged) = ("024200000105", "024200000109");
    let arp = format!("08060001080006040002{forged}0a800106{own}0a800105");
    let [from, to] = [6, 5].map(|n| format!("fd00000000000001000000000000000{n}"));
    let advert = format!("86dd6000000000203aff{from}{to}88005b4220000000{from}0201{forged}");
    let solicit = format!("86dd6000000000203aff{from}{to}87007d4300000000{to}0101{forged}");
    for claim in [arp, advert, solicit] {
        send_into_tunnel(b, &format!("{own}{forged}{claim}"));
        assert!(reaches(&b.sandbox("e"), "10.128.1.5"), "a later frame");
        let entries = sh(&c, "ip neigh show 10.128.1.6; ip -6 neigh show fd00:0:0:1::6");
        assert_eq!(entries.matches("02:42:00:00:01:06").count(), 2, "{claim}: {entries}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_unanswered_arp_probe_loses_no_packet() {
    let lab = three().await;
    let [a, b] = &lab.hosts;
    let server = b.sandbox("e").run(|| UdpSocket::bind("0.0.0.0:9")).flatten().expect("bound");
    server.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let c = a.sandbox("c");
    let client = c.run(|| UdpSocket::bind("0.0.0.0:0")).flatten().expect("bound");
    sh(
        &c,
        "sysctl -qw net.ipv4.neigh.eth0.delay_first_probe_time=0 net.ipv4.neigh.eth0.ucast_solicit=1
         ip neigh replace 10.128.1.9 dev eth0 lladdr 02:42:00:00:01:09 nud stale",
    );
    eventually("the address is resolved again", || {
        client.send_to(b"x", "10.128.1.9:9").expect("sent");
        server.recv(&mut [0]).expect("each datagram arrives");
        sh(&c, "ip neigh show 10.128.1.9").contains("REACHABLE")
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn unicast_probes_of_ipv6_neighbours_are_answered() {
    let lab = three().await;
    let c = lab.hosts[0].sandbox("c");
    // Only a unicast probe can now confirm a neighbour.
    sh(&c, "sysctl -qw net.ipv6.neigh.eth0.mcast_solicit=0");
    for (address, mac) in [
        ("fd00:0:0:1::1", "02:aa:00:00:01:01"),
        ("fd00:0:0:1::6", "02:42:00:00:01:06"),
        ("fd00:0:0:1::9", "02:42:00:00:01:09"),
    ] {
        sh(&c, &format!("ip neigh replace {address} dev eth0 lladdr {mac} nud probe"));
        let is_confirmed = || sh(&c, &format!("ip neigh show {address}")).contains("REACHABLE");
        eventually(address, is_confirmed).await;
    }
    sh(
        &c,
        "sysctl -qw net.ipv6.neigh.eth0.ucast_solicit=1
         ip neigh replace fd00:0:0:1::6 dev eth0 lladdr 02:42:00:00:01:09 nud probe",
    );
    let has_failed = || sh(&c, "ip neigh show fd00:0:0:1::6").contains("FAILED");
    eventually("an outdated MAC is not confirmed", has_failed).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn tagged_frames_from_another_host_are_dropped() {
    let lab = three().await;
    let [a, b] = &lab.hosts;
    let server = a.sandbox("c").run(|| UdpSocket::bind("0.0.0.0:9"));
    let server = server.expect("entered").expect("bound");
    server.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    // From `e` to port 9 of `c`, without its payload of one byte.
    let macs = "024200000105024200000109";
    let datagram = "08004500001d00010000401163c20a8001090a80010503e7000900090000";
    let tags = ["81000000", "88a80000", "8100000081000000"];
    let tagged = tags.map(|tag| format!("{macs}{tag}{datagram}01")).join(" ");
    send_into_tunnel(b, &format!("{tagged} {macs}{datagram}00"));
    let mut is_tagged = [0];
    server.recv(&mut is_tagged).expect("the untagged frame arrives");
    assert_eq!(is_tagged, [0]);
    assert_eq!(a.drops(NetnsKey::Network(APP), "ethertype").await, tags.len() as u64);
}

/// With hundreds of ports, flooding router solicitations and MLD reports would be the largest cost
/// of a new sandbox.
#[tokio::test]
#[ignore = "needs root"]
async fn router_solicitations_and_listener_reports_are_not_flooded() {
    let lab = three().await;
    let [c, d] = ["c", "d"].map(|name| lab.hosts[0].sandbox(name));
    // The echo request is sent last, so its arrival shows that the other two were processed.
    let kinds = ["mld2-listener-report", "nd-router-solicit", "echo-request"];
    // Match only the sandbox's MAC. The gateway is not a bridge port, so its own reports are
    // flooded.
    let from = "ether saddr 02:42:00:00:01:05 ip6 daddr ff02::1";
    let rules = kinds.map(|kind| format!("{from} icmpv6 type {kind} counter;")).concat();
    sh(
        &d,
        &format!(
            "nft 'table ip6 t {{ chain c {{ type filter hook prerouting priority 0; {rules} }}; }}'"
        ),
    );
    sh(
        &c,
        r#"python3 -c 'import socket
s = socket.socket(socket.AF_INET6, socket.SOCK_RAW, 58)
for kind in 143, 133, 128: s.sendto(bytes([kind]) + bytes(7), ("ff02::1", 0, 0, socket.if_nametoindex("eth0")))'"#,
    );
    let has = |kind: &str, packets: u8| {
        sh(&d, "nft list table ip6 t").contains(&format!("{kind} counter packets {packets} "))
    };
    eventually("the echo", || has(kinds[2], 1)).await;
    assert!(has(kinds[0], 0) && has(kinds[1], 0));
}

#[tokio::test]
#[ignore = "needs root"]
async fn two_networks_cannot_reach_each_other() {
    let lab = three().await;
    let [a, _] = &lab.hosts;
    for address in ["10.128.2.5", "fd00:0:0:2::5"] {
        let before = a.drops(NetnsKey::Host, "between_networks").await;
        let mut tries = 0..5;
        // Check the counter, because a ping also fails on a path that is not ready yet.
        while a.drops(NetnsKey::Host, "between_networks").await == before {
            assert!(tries.next().is_some(), "{address}: not dropped by the rule");
            assert!(!pings(&a.sandbox("c"), address));
        }
    }
    assert!(reaches(&a.sandbox("o"), "10.128.2.1"), "its own gateway");
}

#[tokio::test]
#[ignore = "needs root"]
async fn outside_host_cannot_route_into_a_network() {
    let lab = three().await;
    let [a, b] = &lab.hosts;
    assert!(reaches(&a.sandbox("c"), "192.0.2.2"), "the way out");
    for (address, via) in [("10.128.1.5", "192.0.2.1"), ("fd00:0:0:1::5", "fd99::1")] {
        a.sh("ip addr replace fd99::1/64 dev eth0 nodad");
        // Add the route to the local table, to override `b`'s own route to the subnet there.
        b.sh(&format!(
            "ip addr replace fd99::2/64 dev eth0 nodad; ip route add {address} via {via} table local"
        ));
        let before = a.drops(NetnsKey::Host, "from_outside").await;
        assert!(!pings(&b.ns, address));
        assert!(a.drops(NetnsKey::Host, "from_outside").await > before, "{address}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn vxlan_is_accepted_only_from_members_with_their_own_macs() {
    let mut lab = three().await;
    let [a, b] = &mut lab.hosts;
    let e = b.sandbox("e");
    let remote = std::mem::take(&mut a.network(APP).remotes).into_iter().next().expect("a remote");
    a.settle().await;
    assert!(!pings(&e, "10.128.1.5"));
    assert!(a.drops(NetnsKey::Host, "foreign_mac").await > 0);

    a.network(APP).remotes.extend([remote]);
    let members = std::mem::take(&mut a.intent.members);
    a.settle().await;
    assert!(!pings(&e, "10.128.1.5"));
    assert!(a.drops(NetnsKey::Host, "not_a_member").await > 0);

    a.intent.members = members;
    a.settle().await;
    assert!(reaches(&e, "10.128.1.5"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_mac_belongs_to_one_host_in_each_network() {
    let mut lab = three().await;
    let [a, b] = &mut lab.hosts;
    let (e, third) = (b.sandbox("e"), IpAddr::from([192, 0, 2, 3]));
    let (mac, at_b) = a.network(APP).remotes.get_min().cloned().expect("a remote");
    let at_third = RemoteEndpoint { vtep: third, ..at_b.clone() };
    let without_addresses =
        |remote: &RemoteEndpoint| RemoteEndpoint { addresses: Vec::new(), ..remote.clone() };
    a.intent.members = [vec![at_b.vtep], vec![third]].into();

    a.network(OTHER).remotes.insert(mac, without_addresses(&at_third));
    a.settle().await;
    assert!(reaches(&e, "10.128.1.5"), "another host has the same MAC in another network");

    a.network(OTHER).remotes.insert(mac, without_addresses(&at_b));
    a.network(APP).remotes.insert(mac, at_third);
    a.settle().await;
    let before = a.drops(NetnsKey::Host, "foreign_mac").await;
    assert!(!pings(&e, "10.128.1.5"));
    assert!(a.drops(NetnsKey::Host, "foreign_mac").await > before);
}

#[tokio::test]
#[ignore = "needs root"]
async fn sandbox_can_advertise_only_its_own_addresses() {
    let lab = three().await;
    let [a, _] = &lab.hosts;
    let script = "import socket, sys
s = socket.socket(17, 3)
s.bind((\"eth0\", 0))
s.send(bytes.fromhex(sys.argv[1]))";
    // The sandbox's two addresses, then a local neighbour's, a remote endpoint's and an unused one.
    for (target, drops) in [
        ("fd00:0:0:1::5", 0),
        ("fe80::42:ff:fe00:105", 0),
        ("fd00:0:0:1::6", 1),
        ("fd00:0:0:1::9", 2),
        ("fd00:0:0:1::77", 3),
    ] {
        let octets = target.parse::<std::net::Ipv6Addr>().expect("an address").octets();
        let advert = frame(true, 58, &[&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &octets].concat());
        sh(&a.sandbox("c"), &format!("python3 -c '{script}' {advert}"));
        assert_eq!(a.drops(NetnsKey::Network(APP), "nd_target").await, drops, "{target}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn local_processes_and_sandboxes_cannot_forge_vxlan() {
    let lab = three().await;
    let [a, b] = &lab.hosts;
    let send = |port: u16| {
        format!(
            "python3 -c 'import socket; socket.socket(2,2).sendto(bytes(60),(\"192.0.2.2\",{port}))'"
        )
    };
    let before = a.drops(NetnsKey::Host, "forged_tunnel").await;
    let (sent, said) = try_sh(&a.ns, &send(7948));
    assert!(!sent && said.contains("not permitted"), "a local process: {said}");
    sh(&a.sandbox("c"), &send(7948));
    eventually("a sandbox", || {
        let list = a.sh("nft list counter inet overlayd forged_tunnel");
        list.contains(&format!("packets {}", before + 2))
    })
    .await;
    assert!(!try_sh(&a.ns, &send(7950)).0, "the encrypted port, out");
    assert!(a.drops(NetnsKey::Host, "encrypted_in_clear").await > 0);

    // Flush the sender's output chain to test the receiver's input rules.
    a.sh("nft flush chain inet overlayd output");
    a.sh(&send(7950));
    eventually("the encrypted port, in", || {
        !b.sh("nft list counter inet overlayd encrypted_in_clear").contains("packets 0")
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn nothing_is_flooded_to_other_hosts() {
    let lab = three().await;
    let [a, b] = &lab.hosts;
    let counts = "ip -s link show vx0 | awk '/RX:/ { getline; print $2 }'";
    let received = || sh(&b.netns(&NetnsKey::Network(APP)), counts);
    let before = received();
    let c = a.sandbox("c");
    // Unknown addresses, the gateway, broadcast, multicast and duplicate address detection.
    for address in ["10.128.1.200", "10.128.1.1", "fd00:0:0:1::200", "-b 10.128.1.255"] {
        let _ = try_sh(&c, &format!("ping -c1 -W1 {address}"));
    }
    let _ = try_sh(&c, "ping -c1 -W1 ff02::1%eth0; ip addr add fd00:0:0:1::55/64 dev eth0");
    assert_eq!(received(), before);
    // ARP is answered locally, so the echo request is the first frame in the tunnel.
    sh(&c, "ip neigh flush dev eth0; ping -c1 -W60 10.128.1.9");
    let after: u64 = received().trim().parse().expect("a number");
    assert_eq!(after, before.trim().parse::<u64>().expect("a number") + 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn vxlan_is_not_tracked() {
    let lab = three().await;
    let [a, _] = &lab.hosts;
    assert!(reaches(&a.sandbox("c"), "10.128.1.9"));
    let tracked =
        a.sh("cat /proc/self/net/nf_conntrack 2>/dev/null || conntrack -L 2>/dev/null || true");
    assert!(!tracked.contains("dport=7948"), "{tracked}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn probes_between_routers_need_no_conntrack_entry() {
    let lab = three().await;
    let routers = lab.hosts.each_ref().map(|host| host.netns(&NetnsKey::Network(APP)));
    for router in &routers {
        // Any `ct` expression turns tracking on, as the rules of published ports and policies do.
        sh(router, "nft 'table inet ovt-track { chain c { ct state new; }; }'");
    }
    let entries = |router| sh(router, "cat /proc/sys/net/netfilter/nf_conntrack_count");
    let peer = sh(&routers[1], "ip -o -6 addr show dev br0 scope link | grep -o 'fe80[^/]*'");
    eventually("a probe", || pings(&routers[0], &format!("{}%br0", peer.trim()))).await;
    assert_eq!(routers.each_ref().map(entries), ["0\n", "0\n"]);
    eventually("a ping", || pings(&lab.hosts[0].sandbox("c"), "fd00:0:0:1::1")).await;
    assert_ne!(entries(&routers[0]), "0\n", "other traffic is tracked");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_sandbox_does_not_get_what_is_sent_to_a_server_of_its_host() {
    let lab = three().await;
    let [a, b] = &lab.hosts;
    a.sh("ip addr replace fd99::1/64 dev eth0 nodad");
    b.sh("ip addr replace fd99::2/64 dev eth0 nodad");
    let bind = |ns: &Netns, at: (IpAddr, u16)| {
        let socket = ns.run(|| UdpSocket::bind(at)).expect("entered").expect("bound");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        socket
    };
    let heard = |socket: &UdpSocket| socket.recv_from(&mut [0; 9]).map(|(_, from)| from);
    // The gossip port, and the port of an unrelated server.
    for port in [7947, 514] {
        for [any, here, there] in
            [["0.0.0.0", "192.0.2.1", "192.0.2.2"], ["::", "fd99::1", "fd99::2"]]
        {
            let at = |address: &str| (address.parse::<IpAddr>().expect("an address"), port);
            let (server, peer) = (bind(&a.ns, at(here)), bind(&b.ns, at(there)));
            let thief = bind(&a.sandbox("c"), at(any));
            thief.send_to(b"x", at(there)).expect("sent");
            let from = heard(&peer).expect("the sandbox has outbound connectivity");
            peer.send_to(b"x", at(here)).expect("sent");
            let sender = heard(&server).expect("the host server receives its traffic");
            assert_eq!(sender, SocketAddr::from(at(there)));
            peer.send_to(b"x", from).expect("sent");
            heard(&thief).expect("an answer comes back");
            server.send_to(b"x", at(there)).expect("sent");
            heard(&peer).expect("heard");
        }
    }
    let tracked = a.sh("cat /proc/self/net/nf_conntrack 2>/dev/null || conntrack -L 2>/dev/null");
    assert!(
        tracked.contains("sport=514")
            && !tracked.contains("src=192.0.2.1 dst=192.0.2.2 sport=7947"),
        "{tracked}"
    );
}

/// An IPv4 or IPv6 frame from sandbox `c` to all endpoints.
fn frame(v6: bool, protocol: u8, payload: &[u8]) -> String {
    let length = u16::try_from(payload.len()).expect("short");
    let mut bytes = vec![0xff; 6];
    bytes.extend([2, 0x42, 0, 0, 1, 5]);
    if v6 {
        bytes.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
        bytes.extend(length.to_be_bytes());
        bytes.extend([protocol, 255]);
        bytes.extend(
            "fe80::42:ff:fe00:105".parse::<std::net::Ipv6Addr>().expect("an address").octets(),
        );
        bytes.extend("ff02::1".parse::<std::net::Ipv6Addr>().expect("an address").octets());
    } else {
        bytes.extend([8, 0, 0x45, 0]);
        bytes.extend((length + 20).to_be_bytes());
        bytes.extend([0, 1, 0, 0, 64, protocol, 0, 0, 10, 128, 1, 5, 255, 255, 255, 255]);
    }
    bytes.extend(payload);
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The first fragment of an IPv6 packet, with more to come.
fn first_fragment(protocol: u8, payload: &[u8]) -> String {
    frame(true, 44, &[&[protocol, 0, 0, 1, 0, 0, 0, 7], payload].concat())
}

fn udp(source: u16, destination: u16) -> Vec<u8> {
    let ports = [source.to_be_bytes(), destination.to_be_bytes()].concat();
    [&ports[..], &[0, 16, 0, 0], &[0; 8]].concat()
}

#[tokio::test]
#[ignore = "needs root"]
async fn sandbox_cannot_act_as_router_or_dhcp_server_even_in_fragments() {
    let lab = three().await;
    let [a, _] = &lab.hosts;
    let c = a.sandbox("c");
    let (options, icmp) = (60, 58);
    // A destination options header whose next header is in the following fragment.
    let options_before = |protocol| [protocol, 0, 1, 4, 0, 0, 0, 0];
    let message = |kind| [&[kind][..], &[0; 23]].concat();
    let forged = [
        ("dhcp", frame(false, 17, &udp(67, 68))),
        ("dhcp", frame(false, 17, &udp(6767, 68))),
        ("dhcp", frame(true, 17, &udp(547, 546))),
        ("dhcp", frame(true, 17, &udp(5470, 546))),
        ("router_role", frame(false, 1, &message(5))),
        ("router_role", frame(false, 1, &message(9))),
        ("router_role", frame(false, 2, &message(0x11))),
        ("router_role", frame(true, icmp, &message(130))),
        ("router_role", frame(true, icmp, &message(134))),
        ("router_role", frame(true, options, &[&options_before(icmp)[..], &message(134)].concat())),
        ("hidden_header", first_fragment(icmp, &message(134)[..8])),
        ("hidden_header", first_fragment(icmp, &message(136)[..8])),
        ("hidden_header", first_fragment(options, &options_before(icmp))),
        ("hidden_header", first_fragment(options, &options_before(17))),
        ("hidden_header", first_fragment(options, &[icmp, 9, 1, 4, 0, 0, 0, 0])),
    ];
    let frames: Vec<&str> = forged.iter().map(|(.., frame)| frame.as_str()).collect();
    let script = "import socket, sys
s = socket.socket(17, 3)
s.bind((\"eth0\", 0))
for frame in sys.argv[1:]: s.send(bytes.fromhex(frame))";
    sh(&c, &format!("python3 -c '{script}' {}", frames.join(" ")));
    for reason in ["dhcp", "router_role", "hidden_header"] {
        let expected = forged.iter().filter(|(by, _)| *by == reason).count() as u64;
        assert_eq!(a.drops(NetnsKey::Network(APP), reason).await, expected, "{reason}");
    }
    sh(
        &c,
        "echo 1 > /proc/sys/net/ipv6/conf/eth0/accept_dad; ip addr add fd00:0:0:1::6/64 dev eth0",
    );
    eventually("the duplicate address probe for a foreign address is dropped", || {
        !sh(&a.netns(&NetnsKey::Network(APP)), "nft list counter bridge overlayd nd_target")
            .contains("packets 0")
    })
    .await;
    sh(&c, "ip addr del fd00:0:0:1::6/64 dev eth0");
    for address in ["10.128.1.6", "fd00:0:0:1::6", "10.128.1.9", "fd00:0:0:1::9"] {
        assert!(
            try_sh(&c, &format!("ping -c1 -W60 -s 4000 {address}")).0,
            "honest fragments to {address}"
        );
    }
}
