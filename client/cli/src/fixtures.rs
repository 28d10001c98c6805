//! API responses for the snapshot tests.

#![expect(missing_docs, reason = "each function is named after the response that it returns")]

pub mod flows;
pub mod policies;
pub mod transcript;

use std::collections::BTreeMap;

use api::types::{
    Affinity, ApplyAnswer, Backend, Change, Cluster, Convergence, DataPlane, Encryption, Endpoint,
    EndpointMode, Exposed, FieldChange, HealthCheck, HealthGate, InitAnswer, MemberCounts,
    MintedToken, Network, NetworkDetail, Node, PendingJoin, PlanAnswer, Port, PortConflict,
    PortNotHeld, Probe, Problem, Protocol, PublishMode, RemovedNode, RingStatus, Selector, Service,
    ServiceDetail, ServiceNetwork, Share, SourceIp, Status, Token, Traffic, TrafficOfBackend,
    Tunnel, Weight,
};

pub fn nodes() -> Vec<Node> {
    let node = |letter: &str, name: &str| Node {
        id: letter.repeat(26),
        name: name.into(),
        this: false,
        role: "worker".into(),
        state: "alive".into(),
        address: Some("192.0.2.2:7947".into()),
        last_contact_seconds: Some(0),
        version: Some("0.1.0".into()),
        level: Some(6),
        admitted: "token".into(),
        ephemeral_seconds: None,
        written: gossip::Size { records: 120, bytes: 48_000 },
        may_write: gossip::Role::Worker.share(),
        labels: BTreeMap::new(),
        drained: false,
        relay_address: None,
        via: None,
    };
    vec![
        Node {
            this: true,
            role: "manager".into(),
            address: Some("192.0.2.1:7947".into()),
            last_contact_seconds: None,
            admitted: "genesis".into(),
            ..node("a", "h1")
        },
        node("b", "h2"),
        Node {
            state: "down".into(),
            address: None,
            last_contact_seconds: Some(10_900),
            version: None,
            level: None,
            admitted: "approval".into(),
            ..node("c", "h3")
        },
    ]
}

pub fn cluster() -> Cluster {
    Cluster { id: "k".repeat(52), name: "lab".into(), level: Some(6), pool: None }
}

pub fn status() -> Status {
    Status {
        version: "0.1.0".into(),
        phase: "joined".into(),
        node: nodes().into_iter().next(),
        cluster: Some(cluster()),
        workers_may: Some("networks=32,serve".into()),
        members: MemberCounts { alive: 3, suspect: 0, down: 0 },
        converged: Convergence { equal: 2, ..Convergence::default() },
        data_plane: DataPlane {
            in_sync: true,
            since_seconds: 300,
            networks: 1,
            endpoints: 2,
            ..DataPlane::default()
        },
        ..Status::default()
    }
}

pub fn unjoined() -> Status {
    Status {
        phase: "unjoined".into(),
        node: None,
        cluster: None,
        members: MemberCounts::default(),
        converged: Convergence::default(),
        data_plane: DataPlane::default(),
        ..status()
    }
}

pub fn with_problems() -> Status {
    Status {
        members: MemberCounts { alive: 1, suspect: 1, down: 1 },
        converged: Convergence {
            equal: 0,
            differing: vec!["h2".into()],
            unreachable: vec!["h3".into()],
        },
        data_plane: DataPlane {
            in_sync: false,
            since_seconds: 4,
            failed: vec!["host: create link ov-100001: no such device".into()],
            dropped: BTreeMap::from([
                ("foreign_mac".into(), 1),
                ("forged_tunnel".into(), 0),
                ("source_mac".into(), 12),
            ]),
            networks: 1,
            endpoints: 1,
        },
        encryption: Some(Encryption {
            backend: "userspace".into(),
            inner_port: 7950,
            tunnels: vec![tunnel("h2", Some("192.0.2.2:7949"), Some(70)), tunnel("h3", None, None)],
        }),
        problems: vec![
            Problem {
                code: "out_of_sync".into(),
                message: "1 step failed in the last pass".into(),
                hint: Some("overlayd plan".into()),
                ..Problem::default()
            },
            Problem {
                code: "few_managers".into(),
                message: "h1 is the only live manager".into(),
                hint: None,
                severity: Some("warning".into()),
                subject: Some("node/h1".into()),
                since: Some(1_795_528_925_120),
            },
        ],
        ..status()
    }
}

fn tunnel(node: &str, endpoint: Option<&str>, handshake_seconds: Option<u64>) -> Tunnel {
    Tunnel { node: node.into(), endpoint: endpoint.map(Into::into), handshake_seconds }
}

pub fn networks() -> Vec<Network> {
    let network = |letter: &str, name: &str, subnets: &[&str], gateways: &[&str]| Network {
        id: letter.repeat(26),
        name: name.into(),
        driver: "overlay".into(),
        mode: None,
        parent: None,
        parents: BTreeMap::new(),
        vni: 1_048_577,
        subnets: subnets.iter().map(|net| net.parse().expect("a subnet")).collect(),
        gateways: gateways.iter().map(|ip| ip.parse().expect("an address")).collect(),
        ip_ranges: Vec::new(),
        aux_addresses: BTreeMap::new(),
        routes: BTreeMap::new(),
        egress: Vec::new(),
        encrypted: false,
        internal: false,
        isolated: false,
        multicast: false,
        ipv4_only_dns: false,
        ipv4_only_hostname: false,
        discovery: false,
        discovery_labels: Default::default(),
        allow_to: None,
        hosts: false,
        labels: BTreeMap::new(),
        endpoints: 2,
        state: "active".into(),
    };
    vec![
        Network {
            internal: true,
            endpoints: 0,
            vni: 1_048_578,
            ..network("n", "db", &["10.128.1.0/24"], &["10.128.1.1"])
        },
        Network {
            labels: BTreeMap::from([("team".into(), "blue".into())]),
            ..network(
                "m",
                "app",
                &["10.128.0.0/24", "fd00:1:2:3::/64"],
                &["10.128.0.1", "fd00:1:2:3::1"],
            )
        },
    ]
}

pub fn detail() -> NetworkDetail {
    NetworkDetail {
        network: networks().swap_remove(1),
        mtu: Some(1450),
        created_by: "h1".into(),
        requested_by: "h3".into(),
        attached: endpoints(),
    }
}

pub fn endpoints() -> Vec<Endpoint> {
    let endpoint = Endpoint {
        id: "e".repeat(26),
        name: "web".into(),
        aliases: vec!["www".into()],
        network: "app".into(),
        node: "h3".into(),
        ips: vec!["10.128.0.2".parse().expect("v4"), "fd00:1:2:3::2".parse().expect("v6")],
        mac: "02:00:5e:00:00:01".into(),
        labels: BTreeMap::from([("tier".into(), "front".into())]),
        service: None,
        ports: vec![(&gossip::service::PublishedPort::new(8080, 80)).into()],
        state: "up".into(),
        detail: None,
        pid: Some(4242),
        ifname: Some("eth0".into()),
        netns: None,
    };
    let pending = Endpoint {
        id: "f".repeat(26),
        name: "ffffffff".into(),
        aliases: Vec::new(),
        node: "h2".into(),
        ips: vec!["10.128.0.130".parse().expect("v4")],
        labels: BTreeMap::new(),
        ports: Vec::new(),
        state: "pending".into(),
        detail: Some("its range grant has not arrived".into()),
        pid: None,
        ifname: None,
        ..endpoint.clone()
    };
    vec![pending, endpoint]
}

pub fn tokens() -> Vec<Token> {
    vec![
        Token {
            id: "tokenid2".into(),
            role: "worker".into(),
            expires_seconds: 0,
            uses_left: None,
            used: 1,
            minted_by: "h1".into(),
        },
        Token {
            id: "tokenid1".into(),
            role: "manager".into(),
            expires_seconds: 86_000,
            uses_left: Some(2),
            used: 0,
            minted_by: "h1".into(),
        },
    ]
}

pub fn minted() -> MintedToken {
    MintedToken { token: tokens().swap_remove(1), secret: "OVL1-cluster-seed".into() }
}

pub fn pending_join() -> PendingJoin {
    PendingJoin {
        name: "h3".into(),
        node: "c".repeat(26),
        address: "192.0.2.3:7947".into(),
        expires_seconds: 590,
    }
}

pub fn removed() -> RemovedNode {
    RemovedNode {
        node: nodes().swap_remove(2),
        endpoints: vec!["app/web".into(), "app/db".into()],
        admitted: vec!["h4".into()],
    }
}

pub fn init_answer() -> InitAnswer {
    InitAnswer {
        cluster: cluster(),
        node: nodes().swap_remove(0),
        advertise: "192.0.2.1:7947".into(),
        manager_token: "OVL1-cluster-manager".into(),
        worker_token: "OVL1-cluster-worker".into(),
    }
}

pub fn rings() -> Vec<RingStatus> {
    let share = |node: &str, owned: &str, used, range: &str| Share {
        node: node.into(),
        owned: owned.into(),
        used,
        ranges: vec![range.into()],
        removed: (node == "h3")
            .then(|| "it is taken back once h2 is there again, or removed".into()),
    };
    vec![
        RingStatus {
            ring: "vnis".into(),
            shares: vec![share("h1", "15728640", 2, "1048576-16777215")],
        },
        RingStatus {
            ring: "app/4".into(),
            shares: vec![
                share("h1", "128", 1, "10.128.0.0-10.128.0.127"),
                share("h3", "128", 0, "10.128.0.128-10.128.0.255"),
            ],
        },
    ]
}

pub fn plan() -> PlanAnswer {
    PlanAnswer {
        steps: vec!["host: create link ov-100001".into(), "net 1048577: create bridge br0".into()],
        failed: Vec::new(),
    }
}

pub fn services() -> Vec<Service> {
    let on = |network: &str, vips: &[&str], aliases: &[&str]| ServiceNetwork {
        network: network.into(),
        vips: vips.iter().map(|vip| vip.parse().expect("an address")).collect(),
        aliases: aliases.iter().map(|alias| (*alias).into()).collect(),
        name_held_by: None,
    };
    let db = Service {
        id: "s".repeat(26),
        name: "shop_db".into(),
        project: Some("shop".into()),
        networks: vec![on("db", &[], &[])],
        mode: EndpointMode::Dnsrr,
        select: vec![
            Selector { name: Some("db1".into()), ..Selector::default() },
            Selector { labels: [("role".into(), "db".into())].into(), ..Selector::default() },
        ],
        nodes: vec!["h2".into(), "h3".into()],
        ports: vec![Port {
            published: 5432,
            target: 5432,
            mode: PublishMode::Host,
            conflicts: vec![PortConflict { service: "blog_db".into(), nodes: vec!["h3".into()] }],
            ..port()
        }],
        expose: [Exposed { first: 5432, last: 5433, protocol: Protocol::Tcp }].into(),
        affinity: Affinity::None,
        drain_grace_ms: 90_000,
        health: HealthGate::Engine,
        allow_from: Some(vec!["web".into(), "tier=back".into()]),
        state: "conflicted".into(),
        detail: Some("its name on network db is held by blog_db".into()),
        revision: 1,
        requested_by: "h1".into(),
        ..Service::default()
    };
    let web = Service {
        id: "t".repeat(26),
        name: "shop_web".into(),
        networks: vec![
            on("app", &["10.128.0.9", "fd00:1:2:3::9"], &["www"]),
            on("db", &["10.128.1.9"], &[]),
        ],
        mode: EndpointMode::Vip,
        select: vec![Selector { service: Some("web".into()), ..Selector::default() }],
        weights: vec![Weight { backends: Selector::default(), weight: 3 }],
        nodes: Vec::new(),
        ports: vec![
            port(),
            Port {
                published: 8443,
                target: 8000,
                count: 10,
                host_ip: Some("2001:db8::1".parse().expect("an address")),
                source_ip: SourceIp::Snat,
                nodes: vec!["h1".into(), "h2".into()],
                name: Some("tls".into()),
                ..port()
            },
        ],
        expose: Default::default(),
        port_names: Default::default(),
        links: Default::default(),
        affinity: Affinity::ClientIp,
        local_first: true,
        prefer_same: None,
        health: HealthGate::Check(HealthCheck {
            probe: Probe::Http { port: 80, path: "/up".into(), host: None },
            interval_ms: 10_000,
            timeout_ms: 2_500,
            retries: 3,
            start_period_ms: 60_000,
            start_interval_ms: 1_000,
        }),
        labels: BTreeMap::from([("tier".into(), "front".into())]),
        backends: 2,
        ready: 1,
        state: "active".into(),
        detail: None,
        revision: 4,
        ..db.clone()
    };
    vec![db, web]
}

fn port() -> Port {
    Port {
        published: 8080,
        target: 80,
        count: 1,
        protocol: Protocol::Tcp,
        mode: PublishMode::Ingress,
        host_ip: None,
        interface: None,
        source_ip: SourceIp::Keep,
        nodes: Vec::new(),
        name: None,
        conflicts: Vec::new(),
        sources: None,
    }
}

pub fn backends() -> Vec<Backend> {
    let web = Backend {
        id: "e".repeat(26),
        name: "web1".into(),
        network: "app".into(),
        node: "h3".into(),
        ips: vec!["10.128.0.2".parse().expect("v4"), "fd00:1:2:3::2".parse().expect("v6")],
        health: "healthy".into(),
        weight: 1,
        ready: true,
        reason: None,
        connections_end_ms: None,
        container: None,
        draining: false,
    };
    let sick = Backend {
        id: "f".repeat(26),
        name: "web2".into(),
        node: "h2".into(),
        ips: vec!["10.128.0.130".parse().expect("v4")],
        health: "unhealthy".into(),
        weight: 3,
        ready: false,
        reason: Some("its health check fails: connection refused".into()),
        ..web.clone()
    };
    let leaving = Backend {
        id: "g".repeat(26),
        name: "web3".into(),
        ready: false,
        reason: Some("it is drained".into()),
        connections_end_ms: Some(7_200),
        ..web.clone()
    };
    vec![web, sick, leaving]
}

pub fn traffic() -> Traffic {
    let web1 = TrafficOfBackend {
        service: "app_web".into(),
        service_id: "s".repeat(26),
        backend: "web1".into(),
        backend_id: Some("e".repeat(26)),
        network: Some("app".into()),
        node: Some("h3".into()),
        connections: 1_204,
        sent_bytes: 96_320,
        received_bytes: 12_040_000,
    };
    let web2 = TrafficOfBackend {
        backend: "web2".into(),
        backend_id: Some("f".repeat(26)),
        node: Some("h2".into()),
        connections: 0,
        sent_bytes: 0,
        received_bytes: 0,
        ..web1.clone()
    };
    let gone = TrafficOfBackend {
        backend: "10.128.0.9".into(),
        backend_id: None,
        network: None,
        node: None,
        connections: 17,
        sent_bytes: 1_360,
        received_bytes: 999,
        ..web1.clone()
    };
    Traffic {
        at_unix_ms: 1_800_000_000_000,
        backends: vec![web1, web2, gone],
        silent: vec!["h3".into()],
        not_asked: Vec::new(),
        truncated: Vec::new(),
    }
}

pub fn service_detail() -> ServiceDetail {
    let not_held =
        PortNotHeld { port: "8080/tcp".into(), reason: "taken by nginx (pid 123)".into() };
    ServiceDetail {
        service: services().swap_remove(1),
        serving: backends(),
        not_held: vec![not_held],
    }
}

pub fn planned() -> ApplyAnswer {
    let field = |field: &str, before: Option<&str>, after: Option<&str>| FieldChange {
        field: field.into(),
        before: before.map(Into::into),
        after: after.map(Into::into),
    };
    let change = |action: &str, subject: &str, name: &str, fields| Change {
        action: action.into(),
        subject: subject.into(),
        name: name.into(),
        id: None,
        fields,
    };
    let db = Change {
        id: Some("s".repeat(26)),
        ..change(
            "update",
            "service",
            "shop_db",
            vec![
                field("affinity", Some("client-ip"), None),
                field(
                    "health",
                    Some("tcp 5432 every 30s, timeout 30s, 3 tries"),
                    Some("exec pg_isready every 5s, timeout 30s, 3 tries"),
                ),
            ],
        )
    };
    let old =
        Change { id: Some("o".repeat(26)), ..change("remove", "service", "shop_old", Vec::new()) };
    ApplyAnswer {
        applied: false,
        changes: vec![
            old,
            change("create", "network", "shop_back", vec![field("internal", None, Some("true"))]),
            change(
                "create",
                "service",
                "shop_web",
                vec![
                    field("label tier", None, Some("front")),
                    field("network shop_back", None, Some("a new vip, alias www")),
                ],
            ),
            db,
        ],
        notices: vec![
            "network shop_old is of project shop and is not asked for any more; --prune removes it"
                .into(),
        ],
        unretained: Vec::new(),
    }
}

/// The response for an applied plan.
pub fn applied() -> ApplyAnswer {
    let mut answer = planned();
    answer.applied = true;
    for (change, letter) in answer.changes.iter_mut().zip(["o", "n", "t", "s"]) {
        change.id = Some(letter.repeat(26));
    }
    answer
}
