//! The sandbox's table against the real kernel: a client and three backends on one bridge.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::{Lab, backend, lab, service, table_of};
use loadbalancer::{
    Affinity, Backend, EndpointMode, Node, PortMapping, Protocol, PublishMode, Rules, Service,
    SourceIp, TrafficCounter,
};

const LASTS: [(&str, u8); 4] = [("c", 5), ("b1", 11), ("b2", 12), ("b3", 13)];

/// Client `c` and backends `b1` to `b3`, each a server on port 80.
fn start() -> Lab {
    let mut lab = lab();
    lab.namespace("sw");
    lab.sh("sw", "ip link add br0 type bridge; ip link set br0 up");
    for (ns, last) in LASTS {
        lab.namespace(ns);
        lab.sh(
            "sw",
            &format!("ip link add {ns} type veth peer name eth0 netns @{ns}; ip link set {ns} master br0 up"),
        );
        lab.sh(
            ns,
            &format!(
                "ip addr add 10.0.1.{last}/24 dev eth0; ip addr add fd01::{last}/64 dev eth0 nodad; ip link set eth0 up"
            ),
        );
        lab.serve(ns, 80);
    }
    lab
}

fn web(vip: u8) -> Service {
    let heavy = Backend { weight: 2, ..backend(12) };
    service("web", vip, [("b1", backend(11)), ("b2", heavy), ("b3", backend(13))])
}

fn vip_table<'a>(services: impl IntoIterator<Item = &'a Service>) -> Rules {
    table_of(services, &[])
}

/// Asserts that only the listed backends replied, each within five standard deviations of its
/// expected fraction.
#[track_caller]
fn assert_shares(answers: &BTreeMap<String, u32>, source: &str, shares: &[(&str, f64)]) {
    let total: u32 = answers.values().sum();
    assert_eq!(answers.len(), shares.len(), "{answers:?}");
    for (name, share) in shares {
        let expected = f64::from(total) * share;
        let deviation = (expected * (1.0 - share)).sqrt();
        let got = f64::from(answers.get(&format!("{name} {source}")).copied().unwrap_or_default());
        assert!((got - expected).abs() <= 5.0 * deviation, "{name}: {expected} of {answers:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn flows_are_spread_by_weight_and_keep_their_source() {
    let lab = start();
    let web = web(100);
    lab.load("c", &vip_table([&web]));
    let shares = [("b1", 0.25), ("b2", 0.5), ("b3", 0.25)];
    assert_shares(&lab.ask("c", "tcp", "10.0.1.100", 80, 2000), "10.0.1.5", &shares);
    assert_shares(&lab.ask("c", "udp", "10.0.1.100", 80, 500), "10.0.1.5", &shares);
    assert_shares(&lab.ask("c", "tcp", "fd01::100", 80, 500), "fd01::5", &shares);
    assert_shares(&lab.ask("c", "udp", "fd01::100", 80, 500), "fd01::5", &shares);

    // The counters show 2,500 IPv4 flows and 1,000 IPv6 flows.
    for (ip, net, asked) in [(0, "10.0.1.", 2500), (1, "fd01::", 1000)] {
        let counted = TrafficCounter::ALL.map(|what| lab.counted("c", &what.in_sandbox()[ip]));
        let key = |last: u8| format!("{net}100 . {net}{last}");
        for counts in &counted {
            assert_eq!(counts.keys().cloned().collect::<Vec<_>>(), [11, 12, 13].map(key));
        }
        let [new, sent, received] = counted.map(|counts| counts.values().map(|c| c.0).sum::<u64>());
        // A UDP source port that is reused while its conntrack entry exists is not a new flow.
        assert!(new <= asked && new > asked - asked / 20, "{new} of {asked}");
        assert!(sent >= new && received > new, "{sent} {received}");
    }
}

#[test]
#[ignore = "needs root"]
fn affinity_hairpin_and_icmp() {
    let lab = start();
    let sticky = Service { affinity: Affinity::ClientIp, ..web(101) };
    let own = service("own", 102, [("c", backend(5))]);
    lab.load("c", &vip_table([&sticky, &own]));
    for protocol in ["tcp", "udp"] {
        for vip in ["10.0.1.101", "fd01::101"] {
            assert_eq!(lab.ask("c", protocol, vip, 80, 50).len(), 1, "one backend for {vip}");
        }
        let own = [("c 10.0.1.5".to_string(), 20)];
        assert_eq!(lab.ask("c", protocol, "10.0.1.102", 80, 20), own.into());
        let own = [("c fd01::5".to_string(), 20)];
        assert_eq!(lab.ask("c", protocol, "fd01::102", 80, 20), own.into());
    }
    for vip in ["10.0.1.101", "fd01::101", "10.0.1.102"] {
        let said = lab.sh("c", &format!("ping -c2 -i 0.1 -W60 {vip}"));
        assert_eq!(said.matches(&format!("bytes from {vip}")).count(), 2, "{said}");
    }
    // A backend's ICMP error returns through the NAT.
    let refused = [("ConnectionRefusedError".to_string(), 1)];
    assert_eq!(lab.ask("c", "udp", "10.0.1.101", 99, 1), refused.clone().into());
    assert_eq!(lab.ask("c", "udp", "fd01::101", 99, 1), refused.into());
}

#[test]
#[ignore = "needs root"]
fn draining_backends_keep_old_flows_only() {
    let lab = start();
    let mut web = web(100);
    let before = vip_table([&web]);
    lab.load("c", &before);
    let mut held = lab.hold("c", "10.0.1.100", 80, 30);
    let assigned = held.ask();
    assert!(assigned.keys().any(|who| who.ends_with("b1")), "{assigned:?}");
    for key in ["b1", "b2"] {
        web.backends.get_mut(key).expect("a backend").draining = true;
    }
    let after = vip_table([&web]);
    lab.change("c", &before, &after);
    let b3 = [("b3 10.0.1.5".to_string(), 100)];
    assert_eq!(lab.ask("c", "tcp", "10.0.1.100", 80, 100), b3.into());
    assert_eq!(held.ask(), assigned, "old flows stay");
    for protocol in ["tcp", "udp"] {
        for last in [11, 12] {
            lab.sh(
                "c",
                &format!(
                    "conntrack -D -p {protocol} --orig-dst 10.0.1.100 --reply-src 10.0.1.{last} 2>&1 || true"
                ),
            );
        }
    }
    let ended = held.ask();
    let reset = 30 - assigned.get("tcp b3").copied().unwrap_or_default();
    assert_eq!(ended.get("tcp ConnectionResetError"), Some(&reset), "{ended:?}");
    assert_eq!(ended.get("udp b3"), Some(&30), "{ended:?}");
}

#[test]
#[ignore = "needs root"]
fn service_without_backends_rejects_at_once() {
    let lab = start();
    let mut web = web(100);
    let before = vip_table([&web]);
    lab.load("c", &before);
    for backend in web.backends.values_mut() {
        backend.healthy = false;
    }
    lab.change("c", &before, &vip_table([&web]));
    for vip in ["10.0.1.100", "fd01::100"] {
        let refused = [("ConnectionRefusedError".to_string(), 3)];
        assert_eq!(lab.ask("c", "tcp", vip, 80, 3), refused.into());
        let udp = lab.ask("c", "udp", vip, 80, 3);
        assert!(
            udp.keys().all(|error| error.ends_with("Error") && error != "TimeoutError"),
            "{udp:?}"
        );
    }
    // Connections succeed again as soon as the backends are healthy.
    lab.change("c", &vip_table([&web]), &before);
    assert_eq!(lab.ask("c", "tcp", "10.0.1.100", 80, 200).len(), 3);
}

#[test]
#[ignore = "needs root"]
fn published_ports_of_the_own_network_are_translated_here() {
    let lab = start();
    let mut web = Service { mode: EndpointMode::DnsRoundRobin, ..web(100) };
    let published = |port, mode, host_ip: Option<&str>| PortMapping {
        protocol: Protocol::Tcp,
        port,
        target: 80,
        mode,
        host_ip: host_ip.map(|ip| ip.parse().expect("an address")),
        source: SourceIp::Keep,
        held: true,
    };
    web.ports = vec![
        published(8080, PublishMode::Ingress, None),
        published(8081, PublishMode::Ingress, Some("192.0.2.2")),
        published(8082, PublishMode::Host, None),
        published(8083, PublishMode::Ingress, Some("127.0.0.1")),
        PortMapping { protocol: Protocol::Udp, ..published(8080, PublishMode::Ingress, None) },
    ];
    let node = |address: &str, keys: &[&str]| Node {
        address: address.parse().expect("an address"),
        backends: keys.iter().map(ToString::to_string).collect::<BTreeSet<_>>(),
    };
    let nodes = vec![
        node("192.0.2.1", &["b1", "b2"]),
        node("192.0.2.2", &[]),
        node("192.0.2.3", &["b3"]),
        node("2001:db8::3", &["b3"]),
    ];
    let table = table_of([&web], &nodes);
    // Packets that match no NAT rule take this route and get no reply.
    lab.sh("c", "ip route add 192.0.2.0/24 dev eth0; ip -6 route add 2001:db8::/64 dev eth0");
    lab.load("c", &table);
    let shares = [("b1", 0.25), ("b2", 0.5), ("b3", 0.25)];
    for node in ["192.0.2.1", "192.0.2.2"] {
        assert_shares(&lab.ask("c", "tcp", node, 8080, 400), "10.0.1.5", &shares);
        assert_shares(&lab.ask("c", "udp", node, 8080, 400), "10.0.1.5", &shares);
    }
    assert_shares(&lab.ask("c", "tcp", "2001:db8::3", 8080, 400), "fd01::5", &shares);
    assert_shares(&lab.ask("c", "tcp", "192.0.2.2", 8081, 400), "10.0.1.5", &shares);
    let here = [("b1", 1.0 / 3.0), ("b2", 2.0 / 3.0)];
    assert_shares(&lab.ask("c", "tcp", "192.0.2.1", 8082, 400), "10.0.1.5", &here);
    assert_shares(&lab.ask("c", "tcp", "192.0.2.3", 8082, 50), "10.0.1.5", &[("b3", 1.0)]);
    assert_shares(&lab.ask("c", "tcp", "2001:db8::3", 8082, 50), "fd01::5", &[("b3", 1.0)]);
    for (node, port) in [("192.0.2.1", 8081), ("192.0.2.2", 8082), ("192.0.2.1", 8083)] {
        let answers = lab.client("c", &["--may-drop", "ask", "tcp", node, &port.to_string(), "1"]);
        assert!(answers.iter().all(|a| !a.starts_with("1 b")), "{node}:{port} {answers:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn forwarded_connections_are_balanced_counted_refused_and_retried() {
    let lab = start();
    lab.nest_in("c");
    let own = service("own", 102, [("c", backend(5))]);
    lab.load("c", &vip_table([&web(100), &own, &service("empty", 103, [])]));
    let shares = [("b1", 0.25), ("b2", 0.5), ("b3", 0.25)];
    let refused = BTreeMap::from([("ConnectionRefusedError".to_string(), 1)]);
    for (ip, net, client) in [(0, "10.0.1.", "198.51.100.2"), (1, "fd01::", "fd51::2")] {
        let ask = |protocol: &str, vip: u8, count| {
            lab.ask("nested", protocol, &format!("{net}{vip}"), 80, count)
        };
        for protocol in ["tcp", "udp"] {
            assert_shares(&ask(protocol, 100, 100), &format!("{net}5"), &shares);
        }
        assert_shares(&ask("tcp", 102, 1), client, &[("c", 1.0)]);
        assert_eq!(ask("tcp", 103, 1), refused);
        // Conntrack eviction relies on these keys to find the sandboxes that use a backend.
        let keys = [(100, 11), (100, 12), (100, 13), (102, 5)];
        let keys = keys.map(|(vip, last)| format!("{net}{vip} . {net}{last}"));
        for what in TrafficCounter::ALL {
            let counted = lab.counted("c", &what.in_sandbox()[ip]);
            assert_eq!(counted.into_keys().collect::<Vec<_>>(), keys, "{what:?}");
        }
    }
    assert_eq!(lab.ask("nested", "tcp", "10.0.1.100", 99, 1), refused);
    assert_eq!(retried(&lab), 1);
}

/// The number of connection attempts whose reset the client's table has dropped.
fn retried(lab: &Lab) -> usize {
    let list = "for set in seen moved; do nft list set inet overlayd vip_retry_$set; done";
    lab.sh("c", list).matches("expires").count()
}

#[test]
#[ignore = "needs root"]
fn a_refusal_is_delayed_only_if_another_backend_may_accept() {
    let lab = start();
    let single = service("single", 102, [("c", backend(5))]);
    lab.load("c", &vip_table([&web(100), &single]));
    let refused = BTreeMap::from([("ConnectionRefusedError".to_string(), 1)]);
    let workload = "table ip workload {
        chain output { type nat hook output priority -100; ip daddr 10.0.1.200 dnat to 127.0.0.1; }
    }\n";
    lab.nft("c", workload);
    // There is no retry for a service with a single backend, for a port that never accepted IPv6,
    // for a connection without NAT, or for the workload's own NAT.
    for address in ["10.0.1.102", "fd01::100", "10.0.1.11", "10.0.1.200"] {
        assert_eq!(lab.ask("c", "tcp", address, 99, 1), refused);
        assert_eq!(retried(&lab), 0, "{address}");
    }
    assert_eq!(lab.ask("c", "tcp", "10.0.1.100", 99, 1), refused);
    assert_eq!(retried(&lab), 1);
}

#[test]
#[ignore = "needs root"]
fn a_refused_connection_is_retried_in_both_families() {
    let lab = start();
    lab.load("c", &vip_table([&web(100)]));
    lab.ask("c", "tcp", "fd01::100", 80, 1);
    // Each backend refuses the first SYN from each port.
    let refuse_once = "table inet test {
        set ports { type nf_proto . inet_service; flags dynamic; size 64; }
        chain input {
            type filter hook input priority 0
            meta nfproto . tcp sport @ports accept
            tcp flags == syn add @ports { meta nfproto . tcp sport } reject with tcp reset
        }
    }\n";
    for ns in ["b1", "b2", "b3"] {
        lab.nft(ns, refuse_once);
    }
    for vip in ["10.0.1.100", "fd01::100"] {
        let answers = lab.ask("c", "tcp", vip, 80, 1);
        assert!(answers.keys().all(|answer| answer.starts_with('b')), "{vip}: {answers:?}");
    }
    assert_eq!(retried(&lab), 2);
}

#[test]
#[ignore = "needs root"]
fn a_refusal_by_a_withdrawn_backend_is_retried() {
    let lab = start();
    let [before, after] = [("b1", 11), ("b2", 12)]
        .map(|(key, last)| vip_table([&service("web", 100, [(key, backend(last))])]));
    lab.load("c", &before);
    let to = ("c", ["10.0.1.100", "fd01::100"], 80);
    for mut held in lab.hold_across_restart(to, "b1", || lab.change("c", &before, &after)) {
        assert_eq!(held.ask().get("tcp b2"), Some(&1));
    }
}

#[test]
#[ignore = "needs root"]
fn a_packet_whose_slot_was_just_deleted_gets_a_backend() {
    let lab = start();
    // The packet reads the class of three backends, and then the slots of one.
    let mut table = vip_table([&service("web", 100, [("b1", backend(11))])]);
    let before = vip_table([&web(100)]).elements;
    table.elements.extend(before.into_iter().filter(|(set, _)| set.starts_with("vip_pick")));
    lab.load("c", &table);
    for (vip, source) in [("10.0.1.100", "10.0.1.5"), ("fd01::100", "fd01::5")] {
        assert_shares(&lab.ask("c", "tcp", vip, 80, 10), source, &[("b1", 1.0)]);
    }
}
