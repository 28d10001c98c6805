//! Tests of the pure part, from records and invented facts to verdicts.

mod evidence;
mod lists;
mod replicas;

use api::types::{Event, LinkQuality, StageResult, WhyStage};
use desired::Unreachable;
use desired::testing::Cluster;
use gossip::NetworkId;

use super::facts::{
    ConntrackUsage, Direction, DnsFacts, DnsReply, ForwardDrop, HostFacts, InputDrop, Listener,
    Resolution, RuleDrop, ServerState, SourceFacts, Table, TraceFacts, TunnelFacts,
};
use super::*;

const CONNECTED: Outcome = Outcome::Connected { micros: 400 };

/// `web` on node 0 connects to `db` on node 1.
struct Case {
    cluster: Cluster,
    app: NetworkId,
    request: WhyRequest,
    dns: DnsReply,
    upstreams: Vec<(std::net::SocketAddr, DnsReply)>,
    resolution: Resolution,
    events: Vec<Event>,
}

impl Case {
    fn new() -> Self {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.endpoint(0, app, "web", "10.0.0.2");
        cluster.endpoint(1, app, "db", "10.0.0.3");
        let (from, to) = ("web".into(), "db".into());
        let request = WhyRequest { from, to, port: Some(5432), protocol: Protocol::Tcp };
        Self {
            cluster,
            app,
            request,
            dns: answer(&["10.0.0.3"]),
            upstreams: Vec::new(),
            resolution: Resolution::Direct,
            events: Vec::new(),
        }
    }

    /// Adds a second server behind the same name, on node 2.
    fn with_replica(mut self) -> Self {
        self.cluster.endpoint(2, self.app, "db2", "10.0.0.4");
        self.dns = answer(&["10.0.0.3", "10.0.0.4"]);
        self
    }

    fn path(&self) -> Path {
        self.path_after(DnsFacts::Lookup {
            reply: self.dns.clone(),
            upstreams: self.upstreams.clone(),
        })
    }

    fn path_after(&self, dns: DnsFacts) -> Path {
        let (state, this) = (&self.cluster.state, self.cluster.node(0));
        let client = Client::find(state, this, &self.request.from).expect("the client");
        let unreachable = &Unreachable::default();
        let client = client.toward(&path::endpoints_at(state, &self.request.to), this, unreachable);
        let source = SourceFacts {
            dns: Some(dns),
            resolution: Some(self.resolution.clone()),
            default_route: Some(client.endpoint.body.id),
            ..SourceFacts::default()
        };
        Planner { state, this, unreachable, request: &self.request, events: &self.events }.inside(
            &client,
            &Ok(source),
            false,
        )
    }

    /// Applies `change` to the facts of a working connection, and judges the result.
    fn judge(&self, change: impl FnOnce(&mut Facts)) -> (bool, Vec<WhyStage>) {
        self.judge_path(&self.path(), change)
    }

    fn judge_path(&self, path: &Path, change: impl FnOnce(&mut Facts)) -> (bool, Vec<WhyStage>) {
        shown(self.diagnose(path, change))
    }

    fn diagnose(&self, path: &Path, change: impl FnOnce(&mut Facts)) -> Diagnosis {
        let tunnel = TunnelFacts {
            micros: Some(300),
            mtu: 1450,
            large_answered: true,
            received_small: true,
            received_large: true,
            ..TunnelFacts::default()
        };
        let host = |node| {
            let tunnels = path.hosts().into_iter().map(|peer| (peer, tunnel)).collect();
            let listeners =
                path.servers.iter().map(|server| (server.id, Ok(listening("0.0.0.0:5432"))));
            (
                node,
                Ok(HostFacts {
                    tunnels,
                    listeners: listeners.collect(),
                    fast_flows: 1,
                    servers: path
                        .servers
                        .iter()
                        .map(|server| (server.id, ServerState::Running))
                        .collect(),
                    conntrack: filled(Table::Network, 0),
                    ..HostFacts::default()
                }),
            )
        };
        let hosts = path.hosts().into_iter().map(host).collect();
        let mut facts = Facts {
            hosts,
            connections: Ok(vec![CONNECTED; path.targets().len()]),
            traces: Vec::new(),
            has_recovered: false,
        };
        change(&mut facts);
        judge::all(&self.cluster.state, path, &facts)
    }

    fn host<'a>(&self, facts: &'a mut Facts, node: usize) -> &'a mut HostFacts {
        let host = facts.hosts.get_mut(&self.cluster.node(node)).expect("a host of the path");
        host.as_mut().expect("its facts")
    }
}

fn shown(diagnosis: Diagnosis) -> (bool, Vec<WhyStage>) {
    (diagnosis.works, diagnosis.stages.into_iter().map(Into::into).collect())
}

fn answer(addresses: &[&str]) -> DnsReply {
    DnsReply::Addresses(
        addresses.iter().map(|address| address.parse().expect("an address")).collect(),
    )
}

fn listening(address: &str) -> Vec<Listener> {
    vec![Listener { address: address.parse().expect("an address"), process: Some("pg".into()) }]
}

/// A table with `count` of at most 1,000 entries.
fn filled(table: Table, count: u64) -> Vec<(Table, Result<ConntrackUsage, String>)> {
    vec![(table, Ok(ConntrackUsage { count, max: 1000 }))]
}

fn lose_probes(host: &mut HostFacts) {
    host.tunnels.iter_mut().for_each(|(_, tunnel)| tunnel.micros = None);
}

/// The names of the stages whose verdict is `result`.
fn with(stages: &[WhyStage], result: StageResult) -> Vec<&str> {
    stages.iter().filter(|row| row.result == result).map(|row| row.stage.as_str()).collect()
}

fn message<'a>(stages: &'a [WhyStage], stage: &str) -> &'a str {
    &stages.iter().find(|row| row.stage == stage).expect("the stage").message
}

#[test]
fn healthy_facts_pass_every_stage() {
    let (ok, stages) = Case::new().judge(|_| {});
    assert!(ok && with(&stages, StageResult::Ok).len() == stages.len(), "{stages:#?}");
}

#[test]
fn a_full_conntrack_table_fails_only_if_the_connection_is_dropped() {
    let case = Case::new();
    for (table, count, outcome, expected) in [
        (Table::Network, 1000, Outcome::TimedOut, StageResult::Failed),
        (Table::Network, 1000, Outcome::Refused, StageResult::Warning),
        (Table::Network, 1000, CONNECTED, StageResult::Warning),
        (Table::Network, 900, Outcome::TimedOut, StageResult::Warning),
        (Table::Network, 899, Outcome::TimedOut, StageResult::Ok),
        (Table::Host, 1000, Outcome::TimedOut, StageResult::Ok),
    ] {
        let (_, stages) = case.judge(|facts| {
            case.host(facts, 1).conntrack = filled(table, count);
            facts.connections = Ok(vec![outcome]);
        });
        assert_eq!(
            with(&stages, expected).iter().filter(|stage| **stage == "conntrack").count(),
            1,
            "{stages:#?}"
        );
    }
}

#[test]
fn an_unreadable_conntrack_table_is_not_checked() {
    let case = Case::new();
    let (ok, stages) = case.judge(|facts| {
        case.host(facts, 1).conntrack.push((Table::Network, Err("no such file".into())));
    });
    assert!(ok && with(&stages, StageResult::NotChecked) == ["conntrack"], "{stages:#?}");
    assert!(message(&stages, "conntrack").ends_with("no such file"));
}

#[test]
fn a_full_table_fails_if_it_drops_the_connection_to_any_backend() {
    let case = Case::new().with_replica();
    let table = Table::Sandbox(case.path().servers[1].id);
    let (_, stages) = case.judge(|facts| {
        case.host(facts, 2).conntrack = filled(table, 1000);
        facts.connections = Ok(vec![CONNECTED, CONNECTED, Outcome::TimedOut]);
    });
    assert_eq!(with(&stages, StageResult::Failed), ["conntrack", "connection"]);
}

#[test]
fn a_full_table_does_not_explain_lost_tunnel_probes() {
    let mut case = Case::new();
    case.dns = answer(&[]);
    let (_, stages) = case.judge(|facts| {
        lose_probes(case.host(facts, 0));
        case.host(facts, 1).conntrack = filled(Table::Network, 1000);
    });
    assert_eq!(with(&stages, StageResult::Failed), ["tunnel"]);
}

#[test]
fn the_clients_full_table_is_the_cause_of_lost_dns_queries() {
    let mut case = Case::new();
    for to in ["db", "www.example"] {
        case.request.to = to.into();
        for (keeper_responds, cause) in [(true, "conntrack"), (false, "dns")] {
            let path = case.path_after(DnsFacts::NoResolver { keeper_responds });
            let table = Table::Sandbox(path.client.expect("an endpoint"));
            let (_, stages) =
                case.judge_path(&path, |facts| case.host(facts, 0).conntrack = filled(table, 1000));
            assert_eq!(with(&stages, StageResult::Failed), [cause], "{stages:#?}");
        }
    }
}

#[test]
fn the_firewall_is_not_ok_while_the_tunnel_is_down() {
    let case = Case::new();
    let judge = |input_drop| {
        let (_, stages) = case.judge(|facts| {
            lose_probes(case.host(facts, 0));
            case.host(facts, 1).input_drop = input_drop;
            facts.connections = Ok(vec![Outcome::TimedOut]);
        });
        stages
    };
    assert_eq!(with(&judge(None), StageResult::NotChecked), ["mtu", "firewall"]);
    let stages = judge(Some(InputDrop { chain: "chain in".into(), command: "ufw allow".into() }));
    assert_eq!(with(&stages, StageResult::Failed), ["tunnel", "firewall", "connection"]);
    let tunnel = stages.iter().find(|row| row.stage == "tunnel").expect("the stage");
    assert!(tunnel.hint.as_ref().is_some_and(|hint| hint.ends_with("ufw allow")), "{tunnel:?}");
}

#[test]
fn a_forward_chain_matters_only_in_its_direction_and_ip_family() {
    let case = Case::new();
    let path = Path { forwarder: Some((case.cluster.node(0), Direction::Outbound)), ..case.path() };
    for (outbound, ipv4) in [(true, true), (true, false), (false, true)] {
        let (chain, command) = (String::new(), String::new());
        let drop = ForwardDrop { chain, outbound, inbound: !outbound, ipv4, ipv6: !ipv4, command };
        let (_, stages) = case.judge_path(&path, |facts| {
            case.host(facts, 0).forward_drops = vec![drop];
            facts.connections = Ok(vec![Outcome::TimedOut]);
        });
        assert_eq!(with(&stages, StageResult::Failed).contains(&"firewall"), outbound && ipv4);
    }
}

#[test]
fn every_stage_after_an_unknown_name_is_not_checked() {
    let mut case = Case::new();
    (case.request.to, case.dns) = ("dbb".into(), DnsReply::NxDomain);
    assert_eq!(
        with(&case.judge(|_| {}).1, StageResult::NotChecked).join(" "),
        "network vip backends policy tunnel mtu firewall conntrack listener connection"
    );
}

#[test]
fn silence_over_udp_is_neither_success_nor_failure() {
    let mut case = Case::new();
    case.request.protocol = Protocol::Udp;
    let (ok, stages) = case.judge(|facts| facts.connections = Ok(vec![Outcome::TimedOut]));
    assert!(!ok && with(&stages, StageResult::Failed).is_empty(), "{stages:#?}");
    assert_eq!(with(&stages, StageResult::NotChecked), ["firewall", "connection"]);
}

#[test]
fn one_bad_backend_fails_although_the_first_connection_succeeds() {
    let case = Case::new().with_replica();
    let outcomes = vec![CONNECTED, CONNECTED, Outcome::TimedOut];
    let (ok, stages) = case.judge(|facts| facts.connections = Ok(outcomes));
    assert!(!ok);
    assert_eq!(message(&stages, "connection"), "1 of 2 backends fail: db2 timed out");
}

#[test]
fn a_dead_host_that_is_already_avoided_is_a_warning() {
    let case = Case::new().with_replica();
    let dead = case.cluster.node(2);
    let (ok, stages) = case.judge(|facts| {
        let origin = case.host(facts, 0);
        origin.avoided.insert(dead);
        origin
            .tunnels
            .iter_mut()
            .filter(|(peer, _)| *peer == dead)
            .for_each(|tunnel| tunnel.1.micros = None);
        facts.hosts.insert(dead, Err(Missing { reason: String::new(), agent_is_down: true }));
        facts.connections = Ok(vec![CONNECTED, CONNECTED, Outcome::TimedOut]);
    });
    assert!(ok, "{stages:#?}");
    assert_eq!(with(&stages, StageResult::Warning), ["tunnel"]);
    assert!(message(&stages, "connection").ends_with("reached 1 of 2 backends"));
}

#[test]
fn a_name_without_records_is_blamed_on_the_tunnel_if_that_is_down() {
    let mut case = Case::new();
    case.dns = answer(&[]);
    let (_, stages) = case.judge(|facts| {
        lose_probes(case.host(facts, 0));
    });
    assert_eq!(with(&stages, StageResult::Failed), ["tunnel"]);
    assert_eq!(with(&case.judge(|_| {}).1, StageResult::Failed), ["dns"]);
}

#[test]
fn a_stopped_keeper_is_not_mistaken_for_a_blocked_wireguard_port() {
    let case = Case::new();
    let (_, stages) = case.judge(|facts| {
        lose_probes(case.host(facts, 0));
        case.host(facts, 1).wireguard_is_stopped = true;
    });
    let host = case.cluster.state.node_name(case.cluster.node(1));
    assert!(message(&stages, "tunnel").starts_with(&format!("the keeper on {host},")));
}

#[test]
fn a_dead_upstream_behind_a_working_one_is_a_warning() {
    let mut case = Case::new();
    case.upstreams = vec![("192.0.2.53:53".parse().expect("an address"), DnsReply::NoResponse)];
    let (ok, stages) = case.judge(|_| {});
    assert!(ok && with(&stages, StageResult::Warning) == ["dns"], "{stages:#?}");
    assert!(message(&stages, "dns").contains("192.0.2.53:53 does not respond"));
}

#[test]
fn an_unknown_name_with_a_dead_upstream_gets_both_hints() {
    let mut case = Case::new();
    case.request.to = "cache".into();
    case.dns = DnsReply::Error(2);
    case.upstreams = vec![("192.0.2.53:53".parse().expect("an address"), DnsReply::NoResponse)];
    let (_, stages) = case.judge(|_| {});
    let dns = stages.iter().find(|row| row.stage == "dns").expect("the stage");
    let hint = dns.hint.as_deref().expect("a hint");
    assert!(hint.contains("endpoint ls") && hint.contains("dns.upstreams"), "{hint}");
}

#[test]
fn a_successful_connection_overrules_the_socket_table() {
    let case = Case::new();
    let (ok, stages) = case.judge(|facts| case.host(facts, 1).listeners[0].1 = Ok(Vec::new()));
    assert!(ok && with(&stages, StageResult::Warning) == ["listener"], "{stages:#?}");
}

#[test]
fn a_remote_hosts_text_is_bounded_and_escaped() {
    let case = Case::new();
    let mut hostile = listening("127.0.0.1:5432");
    hostile[0].process = Some("\x1b[2J\n".repeat(10_000));
    let (_, stages) = case.judge(|facts| {
        case.host(facts, 1).listeners[0].1 = Ok(vec![hostile[0].clone(); 1000]);
    });
    let text = message(&stages, "listener");
    assert!(text.len() < 1000 && !text.contains(char::is_control), "{text}");
}

#[test]
fn a_peer_that_refuses_leaves_its_stages_unchecked() {
    let case = Case::new();
    let node = case.cluster.node(1);
    let refusal = Failure::unavailable(ErrorCode::Ending, "the agent is shutting down");
    let refused = missing(&case.cluster.state, node, &refusal);
    let (ok, stages) = case.judge(|facts| drop(facts.hosts.insert(node, Err(refused))));
    assert!(ok);
    assert_eq!(with(&stages, StageResult::NotChecked), ["path", "conntrack", "server", "listener"]);
    assert!(message(&stages, "listener").contains("host1: the agent is shutting down"));
}

#[test]
fn a_container_on_two_networks_is_one_client_but_two_sandboxes_are_ambiguous() {
    let Case { mut cluster, .. } = Case::new();
    let back = cluster.network(0, "back", "10.0.1.0/24");
    cluster.endpoint(0, back, "web", "10.0.1.2");
    let state = &cluster.state;
    let find = || Client::find(state, cluster.node(0), "web").expect("one host");
    let endpoints = find().endpoints.iter().map(|endpoint| endpoint.body.id).collect();
    let both = SourceFacts { endpoints, ..SourceFacts::default() };
    assert_eq!(find().with_sandbox(Some(&both)).expect("one sandbox").endpoints.len(), 2);
    let error = find().with_sandbox(Some(&SourceFacts::default())).expect_err("two");
    assert_eq!(error.code, "ambiguous");
}

#[test]
fn only_events_about_the_path_are_kept() {
    let case = Case::new();
    let state = &case.cluster.state;
    let [server_host, other_host] = [1, 2].map(|n| state.node_name(case.cluster.node(n)));
    let all = [
        ("node", server_host.as_str(), true),
        ("node", &other_host, false),
        ("network", "app", true),
        ("network", "other", false),
        ("policy", "app: web to db:5432/tcp", true),
        ("policy", "app: web to cache", false),
        ("policy", "other: web to db", false),
        ("service", "db", true),
        ("service", "blog_db", false),
        ("service", "shop_mongodb", false),
        ("endpoint", "app/web", true),
        ("endpoint", "app/shop-db-1", true),
        ("endpoint", "app/cache", false),
        ("endpoint", "other/db", false),
        ("backend", "app/db", true),
        ("backend", "app/cache", false),
        ("agent", &server_host, true),
        ("port", "5432/tcp", false),
    ];
    let event = |(at, (subject, name, _)): (usize, &(&str, &str, bool))| -> Event {
        let event =
            serde_json::json!({"at_unix_ms": at, "subject": subject, "name": name, "action": ""});
        serde_json::from_value(event).expect("an event")
    };
    let events: Vec<_> = all.iter().enumerate().map(event).collect();
    let select = |path: &Path, events| {
        events::concerning(state, case.cluster.node(0), &case.request, path, events)
    };
    let kept = select(&case.path(), events.clone());
    let expected = all.iter().filter(|(_, _, is_kept)| *is_kept).map(|(_, name, _)| *name);
    assert_eq!(
        kept.iter().map(|event| &event.name).collect::<Vec<_>>(),
        expected.collect::<Vec<_>>()
    );
    let many = select(&case.path(), [&events[..]; 5].concat());
    assert!(many.len() == 8 && many.last() == kept.last());
    let published = Path { is_published: true, ..case.path() };
    assert_eq!(select(&published, events.clone()).last(), events.last());
}

#[test]
fn a_namesakes_events_are_kept_only_if_it_may_be_the_destination() {
    let is_kept = |case: &Case, path: &Path, subject: &str, name: &str| {
        let event =
            serde_json::json!({"at_unix_ms": 0, "subject": subject, "name": name, "action": ""});
        let log = vec![serde_json::from_value(event).expect("an event")];
        let cluster = &case.cluster;
        !events::concerning(&cluster.state, cluster.node(0), &case.request, path, log).is_empty()
    };
    let mut case = Case::new();
    let mut path = Path { servers: Vec::new(), ..case.path() };
    assert!(is_kept(&case, &path, "service", "shop_db"));

    let id = case.cluster.service(0, case.app, "db", "10.0.0.200");
    let service = case.cluster.state.services.get_mut(&id).expect("the service");
    service.body.spec.project = Some("shop".into());
    assert!(!is_kept(&case, &path, "service", "shop_db"));

    path.service = Some(id);
    assert!(is_kept(&case, &path, "endpoint", "app/shop-db-1"));
    assert!(!is_kept(&case, &path, "endpoint", "app/blog-db-1"));
}

#[test]
fn invalid_requests_are_rejected() {
    let valid = Case::new().request;
    assert!(validate(&WhyRequest { to: "shop_db.app.".into(), ..valid.clone() }).is_ok());
    for to in ["", ".", "a b", "a..b", "a\n", &"a".repeat(64), &"a.".repeat(200)] {
        assert!(validate(&WhyRequest { to: to.into(), ..valid.clone() }).is_err(), "{to}");
    }
    assert!(validate(&WhyRequest { port: Some(0), ..valid.clone() }).is_err());
    assert!(validate(&WhyRequest { protocol: Protocol::Sctp, ..valid }).is_err());
}

#[test]
fn only_an_address_that_a_member_has_proved_is_verified() {
    let node = NodeId::from_bytes([1; 16]);
    let [proved, claimed] = [[192, 0, 2, 2], [198, 51, 100, 9]].map(IpAddr::from);
    let member = desired::testing::member(MemberState::Alive);
    let members = Members::from_iter([(node, gossip::Member { address: Some(proved), ..member })]);
    assert!(is_verified(&members, node, proved));
    assert!(!is_verified(&members, node, claimed));
    assert!(!is_verified(&members, NodeId::from_bytes([2; 16]), proved));
}

#[test]
fn a_clients_alias_or_service_takes_precedence_over_the_prefix_of_an_id() {
    let Case { mut cluster, app, .. } = Case::new();
    let find = |cluster: &Cluster, text: &str| {
        Client::find(&cluster.state, cluster.node(0), text).map(|client| client.name())
    };
    let endpoint = cluster.endpoint(0, app, "other", "10.0.0.4").short();
    let service = cluster.service(0, app, "api", "10.0.0.200").short();
    assert_eq!(find(&cluster, &endpoint).expect("an ID"), "other");

    let aliased = cluster.endpoint(0, app, "aliased", "10.0.0.5");
    for prefix in [&endpoint, &service] {
        cluster.body(aliased).aliases = vec![prefix.clone()];
        assert_eq!(find(&cluster, prefix).expect("an alias"), "aliased");
    }
    cluster.service(0, app, &endpoint, "10.0.0.201");
    let refused = find(&cluster, &endpoint).expect_err("a service without backends");
    assert!(refused.message.contains("has no backend"), "{refused}");
}

#[test]
fn a_published_service_takes_precedence_over_the_prefix_of_a_nodes_id() {
    let Case { mut cluster, app, request, .. } = Case::new();
    let request = WhyRequest { to: cluster.node(1).short(), port: None, ..request };
    let service = cluster.service(0, app, &request.to, "10.0.0.200");
    cluster.publish(service, vec![gossip::service::PublishedPort::new(8080, 80)]);
    let (state, this, unreachable) = (&cluster.state, cluster.node(0), &Unreachable::default());
    let path = Planner { state, this, unreachable, request: &request, events: &[] }.outside(&[]);
    assert_eq!(path.expect("only a node needs a port").port, Some(8080));
}
