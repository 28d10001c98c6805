//! Pins the encoding of service records, which every later version must read.

use data_encoding::HEXLOWER;
use gossip::service::{
    Affinity, Drain, EndpointHealth, EndpointMode, Exposed, Health, HealthCheck, HealthGate,
    PinnedNode, PriorClaims, Probe, Protocol, PublishMode, PublishedPort, Selector, ServiceBody,
    ServiceNetwork, ServiceRemoval, ServiceSpec, SourceIp, Weight,
};
use gossip::{Body, EndpointId, Hlc, NetworkId, NodeId, ServiceId, wire};

fn service() -> ServiceBody {
    let node = NodeId::from_bytes([0x22; 16]);
    let network = NetworkId::from_bytes([0x33; 16]);
    let port = PublishedPort {
        count: 3,
        protocol: Protocol::Udp,
        mode: PublishMode::Host,
        host_ip: Some([192, 0, 2, 1].into()),
        interface: Some("eth0".into()),
        source_ip: SourceIp::Snat,
        nodes: [node].into(),
        name: Some("dns".into()),
        ..PublishedPort::new(53, 5353)
    };
    let health = HealthCheck {
        probe: Probe::Http { port: 80, path: "/up".into(), host: None },
        interval_ms: 30_000,
        timeout_ms: 1_000,
        retries: 3,
        start_period_ms: 0,
        start_interval_ms: 5_000,
    };
    let on = ServiceNetwork {
        vip4: Some([10, 0, 0, 9].into()),
        vip6: Some("fd00::9".parse().expect("an address")),
        aliases: ["www".to_owned()].into(),
    };
    ServiceBody {
        id: ServiceId::from_bytes([0x11; 16]),
        revision: 2,
        requested_by: node,
        spec: ServiceSpec {
            project: Some("shop".into()),
            labels: [("a".to_owned(), "b".to_owned())].into(),
            select: vec![Selector {
                service: Some("web".into()),
                labels: [("tier".to_owned(), "front".to_owned())].into(),
                ..Selector::default()
            }],
            mode: EndpointMode::Dnsrr,
            ports: vec![port],
            expose: [Exposed { first: 9000, last: 9001, protocol: Protocol::Sctp }].into(),
            weights: vec![Weight { backends: Selector::name("web-1"), weight: 2 }],
            affinity: Affinity::ClientIp,
            local_first: true,
            drain_grace_ms: 10_000,
            health: HealthGate::Check(health),
            ..ServiceSpec::new("web")
        },
        networks: [(network, on)].into(),
        nodes: [node].into(),
        since: PriorClaims {
            name: Some((Hlc(7), node)),
            networks: [(network, (Hlc(8), node))].into(),
            ports: vec![None],
            knew: None,
            checked: None,
        },
        is_retained: false,
    }
}

/// Asserts that `body` has this `kind` and `key`, encodes to `hex`, and decodes from it.
#[track_caller]
fn stays<B: Body + PartialEq + std::fmt::Debug>(body: &B, kind: u16, key: &[u8], hex: &str) {
    assert_eq!(HEXLOWER.encode(&wire::encode(body)), hex);
    let bytes = HEXLOWER.decode(hex.as_bytes()).expect("hex");
    assert_eq!(&wire::decode::<B, 65_536>(&bytes).expect("our own"), body);
    assert_eq!((B::KIND as u16, body.key().as_slice()), (kind, key));
}

#[test]
fn a_service_stays() {
    let hex = concat!(
        // id, revision, requested by
        "111111111111111111111111111111110222222222222222222222222222222222",
        // name, project, labels
        "03776562010473686f700101610162",
        // selectors, mode
        "010103776562000104746965720566726f6e7401",
        // ports
        "013503fbe91401010100c00002010104657468300101222222222222222222222222222222220103646e73",
        // exposed
        "01fb2823fb292302",
        // weights
        "010001057765622d310002",
        // affinity, local first, drain
        "0101fb1027",
        // health check
        "020150032f757000fb3075fbe8030300fb8813",
        // networks
        "0133333333333333333333333333333333010a00000901fd0000000000000000000000000000090103777777",
        // nodes
        "0122222222222222222222222222222222",
        // since
        "010722222222222222222222222222222222013333333333333333333333333333333308222222222222222222222222222222220100",
    );
    stays(&service(), 37, &[0x11; 16], hex);
}

#[test]
fn what_is_chosen_among_stays() {
    let hex = |bytes: Vec<u8>| HEXLOWER.encode(&bytes);
    let gates = (HealthGate::Engine, HealthGate::Disabled);
    assert_eq!(hex(wire::encode(&gates)), "0001");
    let tcp = Probe::Tcp { port: 80 };
    let exec = Probe::Exec { command: vec!["true".into()] };
    assert_eq!(hex(wire::encode(&(tcp, exec))), "005002010474727565");
    let small = (
        [EndpointMode::Vip, EndpointMode::Dnsrr],
        [Protocol::Tcp, Protocol::Udp, Protocol::Sctp],
        [PublishMode::Ingress, PublishMode::Host],
        [SourceIp::Keep, SourceIp::Snat],
        [Affinity::None, Affinity::ClientIp],
        [Health::Healthy, Health::Starting, Health::Unhealthy],
    );
    assert_eq!(hex(wire::encode(&small)), "0001000102000100010001000102");
}

#[test]
fn a_removal_a_drain_and_a_health_stay() {
    let removal = ServiceRemoval { service: ServiceId::from_bytes([0x11; 16]) };
    stays(&removal, 38, &[0x11; 16], "11111111111111111111111111111111");
    let drain = Drain {
        node: NodeId::from_bytes([0x22; 16]),
        revision: 3,
        draining: true,
        requested_by: NodeId::from_bytes([0x44; 16]),
    };
    let hex = "22222222222222222222222222222222030144444444444444444444444444444444";
    stays(&drain, 39, &[0x22; 16], hex);
    let pin = PinnedNode {
        service: "db".into(),
        revision: 3,
        node: Some(NodeId::from_bytes([0x22; 16])),
        others: [NodeId::from_bytes([0x33; 16])].into(),
    };
    let hex = "0264620301222222222222222222222222222222220133333333333333333333333333333333";
    stays(&pin, 45, b"db", hex);
    let health = EndpointHealth {
        endpoint: EndpointId::from_bytes([0x55; 16]),
        health: Health::Unhealthy,
        draining: false,
        since_unix_ms: 1_700_000_000_000,
        output: "refused".into(),
        never_passed: false,
    };
    let hex = "555555555555555555555555555555550200fd0068e5cf8b0100000772656675736564";
    stays(&health, 19, &[0x55; 16], hex);
}
