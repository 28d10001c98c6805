//! Tests the host and network tables in the kernel: clients in every position, with source
//! addresses preserved.

use std::collections::BTreeMap;

use crate::common::mesh::{Mesh, inner, mesh};
use crate::common::{backend, network_elements, service, table_of};
use loadbalancer::{
    Backend, EndpointMode, Interface, PortMapping, Protocol, PublishMode, Service, SourceIp,
    TrafficCounter, sandbox,
};

/// The mappings that publish `port` for both TCP and UDP.
fn published(port: u16, target: u16) -> [PortMapping; 2] {
    [Protocol::Tcp, Protocol::Udp].map(|protocol| PortMapping {
        protocol,
        port,
        target,
        mode: PublishMode::Ingress,
        host_ip: None,
        source: SourceIp::Keep,
        held: true,
    })
}

fn one(name: &str, backend_of: (&'static str, Backend), port: u16) -> Service {
    let mode = EndpointMode::DnsRoundRobin;
    Service { mode, ports: published(port, 80).into(), ..service(name, 0, [backend_of]) }
}

/// Starts backends `E` on host B and `F` on host A, published at ports 8080 and 8081. Host A also
/// has client `c1` on the backends' network, and client `c2` on another network.
fn start() -> Mesh {
    let mut mesh = mesh();
    for host in ["A", "B", "C"] {
        mesh.network(host, 1);
    }
    mesh.network("A", 2);
    mesh.leg("E", ("B", 1, 9), "eth0");
    mesh.leg("F", ("A", 1, 7), "eth0");
    mesh.leg("c1", ("A", 1, 5), "eth0");
    mesh.leg("c2", ("A", 2, 5), "eth0");
    mesh.services =
        vec![one("on-b", ("E", backend(9)), 8080), one("on-a", ("F", backend(7)), 8081)];
    mesh.load();
    for sandbox in ["E", "F"] {
        mesh.lab.serve(sandbox, 80);
    }
    mesh
}

/// Asserts that `server` replies to `client` over TCP and UDP. `seen` pairs each destination with
/// the source address that the server must see.
#[track_caller]
fn assert_answers(mesh: &Mesh, client: &str, port: u16, server: &str, seen: &[(&str, &str)]) {
    let port = port.to_string();
    let addresses = seen.iter().map(|(address, _)| *address);
    let args: Vec<&str> = ["all", &port].into_iter().chain(addresses).collect();
    let expected: Vec<String> = seen
        .iter()
        .flat_map(|(a, source)| ["tcp", "udp"].map(|p| format!("{p} {a} {server} {source}")))
        .collect();
    assert_eq!(mesh.lab.client(client, &args), expected, "from {client} to {port}");
}

#[test]
#[ignore = "needs root"]
fn every_client_reaches_every_backend_and_is_seen_as_itself() {
    let mesh = start();
    let nodes = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];
    let nodes6 = ["2001:db8::1", "2001:db8::2", "2001:db8::3"];
    for (server, port) in [("E", 8080), ("F", 8081)] {
        for (client, n) in [("cl", 9), ("hA", 1), ("hB", 2), ("hC", 3)] {
            let (v4, v6) = (format!("192.0.2.{n}"), format!("2001:db8::{n}"));
            let mut seen: Vec<(&str, &str)> = nodes.map(|node| (node, v4.as_str())).into();
            seen.extend(nodes6.map(|node| (node, v6.as_str())));
            if client != "cl" {
                seen.extend([("127.0.0.1", v4.as_str()), ("::1", v6.as_str())]);
            }
            assert_answers(&mesh, client, port, server, &seen);
        }
        // A client on another network keeps its source address when it connects to its own node. It
        // is masqueraded when it connects to another node.
        let seen =
            [("192.0.2.1", "10.0.2.5"), ("2001:db8::1", "fd02::5"), ("192.0.2.3", "192.0.2.1")];
        assert_answers(&mesh, "c2", port, server, &seen);
        // A client on the same network, without a sandbox table.
        let seen = [("192.0.2.1", "169.254.1.1"), ("2001:db8::1", "fdff:1::1")];
        assert_answers(&mesh, "c1", port, server, &seen);
    }
    let services = mesh.seen_by("A");
    mesh.lab.load("c1", &table_of(&services, &mesh.nodes()));
    for (server, port) in [("E", 8080), ("F", 8081)] {
        let mut seen: Vec<(&str, &str)> = nodes.map(|node| (node, "10.0.1.5")).into();
        seen.extend(nodes6.map(|node| (node, "fd01::5")));
        assert_answers(&mesh, "c1", port, server, &seen);
    }
}

#[test]
#[ignore = "needs root"]
fn one_client_port_through_two_nodes_makes_two_flows() {
    let mesh = start();
    for (protocol, source) in [("tcp", "5555"), ("udp", "5556")] {
        let args = ["same", protocol, source, "8080", "192.0.2.1", "192.0.2.3"];
        assert_eq!(mesh.lab.client("cl", &args), ["E 192.0.2.9"; 4], "{protocol}");
    }
}

/// The counters of connections, sent traffic and received traffic in network 1 on host A.
fn counted(mesh: &Mesh) -> [BTreeMap<String, (u64, u64)>; 3] {
    TrafficCounter::ALL.map(|what| mesh.lab.counted(&inner(1, "A"), &what.in_network()[0]))
}

#[test]
#[ignore = "needs root"]
fn backends_come_and_go_behind_a_port() {
    let mut mesh = start();
    mesh.services =
        vec![Service { backends: BTreeMap::new(), ..one("web", ("E", backend(9)), 8080) }];
    let both = [("E", Backend { weight: 3, ..backend(9) }), ("F", backend(7))];
    mesh.services[0].backends = both.map(|(key, b)| (key.to_string(), b)).into();
    mesh.load();
    let [both, _] = mesh.tables("A");
    let answers = mesh.lab.ask("cl", "tcp", "192.0.2.1", 8080, 400);
    let e = f64::from(answers["E 192.0.2.9"]);
    assert!((e - 300.0).abs() < 45.0 && answers.len() == 2, "{answers:?}");

    let mut held = mesh.lab.hold("cl", "192.0.2.1", 8080, 12);
    let assigned = held.ask();
    assert!(assigned.contains_key("tcp E"), "{assigned:?}");
    mesh.services[0].backends.get_mut("E").expect("E").draining = true;
    let [drained, _] = mesh.tables("A");
    mesh.lab.change(&inner(1, "A"), &both, &drained);
    let f = [("F 192.0.2.9".to_string(), 60)];
    let before = counted(&mesh);
    assert_eq!(mesh.lab.ask("cl", "tcp", "192.0.2.1", 8080, 60), f.into());
    let after = counted(&mesh);
    let f = "10.0.1.7 . tcp . 80";
    assert_eq!(after[0][f].0, before[0][f].0 + 60, "connections");
    assert!((1..3).all(|way| after[way][f].1 > before[way][f].1 + 60 * 100), "{after:?}");
    let e = "10.0.1.9 . tcp . 80";
    assert_eq!(after.map(|c| c[e]), before.map(|c| c[e]), "others have nothing");
    assert_eq!(held.ask(), assigned, "old flows stay");

    mesh.services[0].backends.get_mut("F").expect("F").healthy = false;
    let [none, _] = mesh.tables("A");
    mesh.lab.change(&inner(1, "A"), &drained, &none);
    let refused = [("ConnectionRefusedError".to_string(), 2)];
    for node in ["192.0.2.1", "2001:db8::1"] {
        for protocol in ["tcp", "udp"] {
            let answers = mesh.lab.ask("cl", protocol, node, 8080, 2);
            assert_eq!(answers, refused.clone().into(), "{protocol} {node}");
        }
    }
    assert_eq!(held.ask(), assigned, "old flows still stay");
}

#[test]
#[ignore = "needs root"]
fn publish_mode_host_ip_and_source_nat() {
    let mut mesh = start();
    let mut web = one("web", ("E", backend(9)), 8080);
    web.backends.insert("F".into(), backend(7));
    let with = |port, change: fn(&mut PortMapping)| {
        let mut ports = published(port, 80);
        ports.iter_mut().for_each(change);
        ports
    };
    web.ports = [
        with(8080, |p| p.mode = PublishMode::Host),
        with(8081, |p| p.source = SourceIp::Snat),
        with(8082, |p| p.host_ip = Some([192, 0, 2, 1].into())),
        with(8083, |p| p.host_ip = Some([127, 0, 0, 1].into())),
        with(8083, |p| p.host_ip = Some([192, 0, 2, 2].into())),
        with(8084, |p| p.host_ip = Some([0, 0, 0, 0].into())),
        with(8086, |p| p.held = false),
    ]
    .concat();
    mesh.services = vec![web];
    mesh.load();
    let refused = |client: &str, port: u16, addresses: &[&str]| {
        for address in addresses {
            let answers = mesh.lab.ask(client, "tcp", address, port, 1);
            let expected = [("ConnectionRefusedError".to_string(), 1)];
            assert_eq!(answers, expected.into(), "{client} to {address}:{port}");
        }
    };
    let by = |client: &str, port: u16, address: &str| -> Vec<String> {
        mesh.lab.ask(client, "tcp", address, port, 40).into_keys().collect()
    };
    // `mode: host` uses the node's local backend. A node without one refuses the connection.
    assert_answers(&mesh, "cl", 8080, "F", &[("192.0.2.1", "192.0.2.9")]);
    assert_answers(&mesh, "cl", 8080, "E", &[("192.0.2.2", "192.0.2.9")]);
    refused("cl", 8080, &["192.0.2.3", "2001:db8::3"]);
    assert_eq!(by("cl", 8081, "192.0.2.1"), ["E 192.0.2.1", "F 192.0.2.1"]);
    assert_eq!(by("cl", 8081, "2001:db8::1"), ["E 2001:db8::1", "F 2001:db8::1"]);
    let kept = ["E 192.0.2.9", "F 192.0.2.9"];
    assert_eq!(by("cl", 8082, "192.0.2.1"), kept);
    refused("cl", 8082, &["192.0.2.2", "2001:db8::1"]);
    refused("hA", 8082, &["127.0.0.1"]);
    // The same port on two host addresses.
    assert_eq!(by("hA", 8083, "127.0.0.1"), ["E 192.0.2.1", "F 192.0.2.1"]);
    assert_eq!(by("cl", 8083, "192.0.2.2"), kept);
    refused("cl", 8083, &["192.0.2.1"]);
    assert_eq!(by("cl", 8084, "192.0.2.3"), kept);
    refused("cl", 8084, &["2001:db8::3"]);
    // A port that the keeper does not hold is not forwarded.
    refused("cl", 8086, &["192.0.2.1", "2001:db8::1"]);
}

/// ICMP errors cross both NAT steps and the tunnel, and the MSS fits the overlay.
#[test]
#[ignore = "needs root"]
fn errors_and_sizes_come_through() {
    let mut mesh = start();
    mesh.services[0].ports.extend(published(8085, 9));
    mesh.load();
    for node in ["192.0.2.1", "2001:db8::1"] {
        let refused = [("ConnectionRefusedError".to_string(), 1)];
        assert_eq!(mesh.lab.ask("cl", "udp", node, 8085, 1), refused.clone().into(), "{node}");
        assert_eq!(mesh.lab.ask("cl", "tcp", node, 8085, 1), refused.into(), "{node}");
    }
    // The MSS is clamped even if the backend's MTU exceeds the overlay's.
    mesh.lab.sh("E", "ip link set eth0 mtu 1500");
    let segments = || {
        ["192.0.2.1", "2001:db8::1"]
            .map(|node| mesh.lab.client("cl", &["segment", node, "8080"]).concat())
    };
    let timestamps = 12;
    assert_eq!(segments(), [1410 - timestamps, 1390 - timestamps].map(|n| n.to_string()));
    // A datagram with DF set that fits the underlay's MTU but not the overlay's.
    for (node, mtu) in [("192.0.2.1", "1450"), ("2001:db8::1", "1450")] {
        assert_eq!(mesh.lab.client("cl", &["mtu", node, "8080"]), [mtu], "{node}");
    }
}

/// The host routes loopback addresses to networks, so that `localhost` works. The reverse direction
/// is blocked.
#[test]
#[ignore = "needs root"]
fn loopback_of_the_host_is_closed_to_networks() {
    let mut mesh = start();
    mesh.lab.serve("hA", 9000);
    let network = inner(1, "A");
    mesh.lab.sh(
        &network,
        "sysctl -qw net.ipv4.conf.up0.route_localnet=1 net.ipv4.conf.all.route_localnet=1
         ip route flush table local 127.0.0.0/8; ip route del local 127.0.0.1 dev lo table local 2>/dev/null || true
         ip route add 127.0.0.1 via 169.254.1.1 dev up0 src 169.254.1.2",
    );
    let uplink = mesh.lab.client(&network, &["all", "9000", "169.254.1.1"]);
    assert_eq!(uplink, ["tcp 169.254.1.1 hA 169.254.1.2", "udp 169.254.1.1 hA 169.254.1.2"]);
    let loopback = mesh.lab.client(&network, &["--may-drop", "all", "9000", "127.0.0.1"]);
    assert_eq!(loopback, ["tcp 127.0.0.1 TimeoutError", "udp 127.0.0.1 TimeoutError"]);
}

/// The backend's default route is on the other network, so replies need policy routing.
#[test]
#[ignore = "needs root"]
fn a_backend_on_two_networks_answers_by_the_right_one() {
    let mut mesh = start();
    mesh.network("B", 2);
    mesh.leg("c3", ("A", 2, 6), "eth0");
    mesh.leg("M", ("B", 2, 8), "eth0");
    mesh.leg("M", ("B", 1, 8), "eth1");
    mesh.services = vec![one("web", ("M", backend(8)), 8090)];
    mesh.load();
    mesh.lab.serve("M", 80);
    let leg = |ifname: &str, index, default, net: u8| Interface {
        ifname: ifname.into(),
        index,
        default,
        marked: !default,
        routes: Vec::new(),
        addresses: [format!("10.0.{net}.8/24"), format!("fd0{net}::8/64")]
            .map(|a| a.parse().expect("an address"))
            .into(),
    };
    let legs = [leg("eth0", 1, true, 2), leg("eth1", 2, false, 1)];
    let (mark, mask) = (legs[1].mark(), Interface::MASK);
    let lost = mesh.lab.client("cl", &["--may-drop", "all", "8090", "192.0.2.1"]);
    assert!(lost.iter().all(|line| !line.contains(" M ")), "not without: {lost:?}");
    mesh.lab.load("M", &sandbox(&legs));
    mesh.lab.sh("M", &format!(
        "ip rule add fwmark {mark}/{mask} lookup 201; ip route add default via 10.0.1.1 dev eth1 table 201
         ip -6 rule add fwmark {mark}/{mask} lookup 201; ip -6 route add default via fd01::1 dev eth1 table 201"
    ));
    for node in ["1", "2", "3"] {
        let (v4, v6) = (format!("192.0.2.{node}"), format!("2001:db8::{node}"));
        let seen = [(v4.as_str(), "192.0.2.9"), (v6.as_str(), "2001:db8::9")];
        assert_answers(&mesh, "cl", 8090, "M", &seen);
    }
    // Direct connections within either network use no NAT.
    for (client, address, source) in [
        ("c1", "10.0.1.8", "10.0.1.5"),
        ("c1", "fd01::8", "fd01::5"),
        ("c3", "10.0.2.8", "10.0.2.6"),
    ] {
        assert_answers(&mesh, client, 80, "M", &[(address, source)]);
    }

    // A client behind the sandbox reaches a port that is published through the second network.
    mesh.lab.nest_in("M");
    let mut table = sandbox(&legs);
    table.elements.extend(network_elements([&one("on-b", ("E", backend(9)), 8080)], &mesh.nodes()));
    mesh.lab.load("M", &table);
    let seen = [("192.0.2.1", "10.0.1.8"), ("2001:db8::1", "fd01::8")];
    assert_answers(&mesh, "nested", 8080, "E", &seen);
    // A server behind the sandbox replies through the second network too.
    mesh.lab.serve("nested", 80);
    let forward = "table inet workload {
        chain inbound {
            type nat hook prerouting priority dstnat - 1
            ip daddr 10.0.1.8 dnat ip to 198.51.100.2
            ip6 daddr fd01::8 dnat ip6 to fd51::2
        }
    }\n";
    mesh.lab.nft("M", forward);
    for (node, client) in [("192.0.2.1", "192.0.2.9"), ("2001:db8::1", "2001:db8::9")] {
        let answers = mesh.lab.ask("cl", "tcp", node, 8090, 1);
        assert_eq!(answers, BTreeMap::from([(format!("nested {client}"), 1)]));
    }
}

#[test]
#[ignore = "needs root"]
fn a_refusal_by_a_withdrawn_backend_is_retried() {
    let mut mesh = start();
    let [before, _] = mesh.tables("A");
    mesh.services[0] = one("on-b", ("F", backend(7)), 8080);
    let [after, _] = mesh.tables("A");
    let withdraw = || mesh.lab.change(&inner(1, "A"), &before, &after);
    let to = ("cl", ["192.0.2.1", "2001:db8::1"], 8080);
    for mut held in mesh.lab.hold_across_restart(to, "E", withdraw) {
        assert_eq!(held.ask().get("tcp F"), Some(&1));
    }
}
