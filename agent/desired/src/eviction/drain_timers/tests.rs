use std::net::IpAddr;

use crate::local::{LocalEndpoint, LocalNode, PersistentState};
use crate::testing::{Cluster, health_record};
use gossip::Hlc;
use gossip::service::{ClaimStatus, EndpointHealth, Health, Protocol, Selector};
use overlay::Flow;

use super::super::rules::{DueCache, SweepScope};
use super::*;
use keeper_types::HostPort;

const VIP: &str = "10.0.0.100";
const GRACE: Duration = Duration::from_secs(10);

struct Scene {
    cluster: Cluster,
    unreachable: Unreachable,
    local: LocalNode,
    clocks: DrainTimers,
    start: Instant,
    web: ServiceId,
    /// `10.0.0.2` on this node, `10.0.0.3` on another.
    backends: [EndpointId; 2],
}

/// A service with two backends, and a client on this node.
fn scene() -> Scene {
    let mut cluster = Cluster::new(2);
    let app = cluster.network(0, "app", "10.0.0.0/24");
    let backends = [(0, "10.0.0.2"), (1, "10.0.0.3")]
        .map(|(node, address)| cluster.endpoint(node, app, &format!("web{node}"), address));
    let client = cluster.endpoint(0, app, "client", "10.0.0.4");
    for id in backends {
        cluster.body(id).service = Some("web".into());
    }
    let web = cluster.service(0, app, "web", VIP);
    let place = LocalEndpoint {
        sandbox: "client".into(),
        ifname: "eth0".into(),
        default_route: true,
        process: None,
    };
    let local = LocalNode {
        persisted: Arc::new(PersistentState {
            endpoints: imbl::OrdMap::unit(client, place).into(),
            uplinks: [(cluster.state.networks[&app].body.vni, 0)].into(),
            ..PersistentState::default()
        }),
        ..cluster.local_node()
    };
    let start = Instant::now();
    let clocks = DrainTimers::new(start);
    let mut scene =
        Scene { cluster, unreachable: Unreachable::default(), local, clocks, start, web, backends };
    // The first evaluation records the initial backends.
    scene.rules_after(Duration::ZERO);
    scene
}

impl Scene {
    fn ruled_after(&mut self, since: Duration) -> EvictionPlan {
        let inputs = Inputs {
            state: Arc::new(self.cluster.state.clone()),
            peers: [(self.cluster.node(1), vec![ip("192.0.2.2")])].into_iter().collect(),
            direct: Default::default(),
            plain: Default::default(),
            through_nat: Default::default(),
            unreachable: Arc::new(self.unreachable.clone()),
            local: self.local.clone(),
        };
        self.clocks.evaluate(&inputs, self.start + since)
    }

    fn rules_after(&mut self, since: Duration) -> Rules {
        let ruled = self.ruled_after(since);
        ruled.rules.get(&NetnsKey::Sandbox("client".into())).expect("the client's")
    }

    /// The evicted flows: `t` and `u` are TCP and UDP to the first backend, `T` and `U` to the
    /// second.
    fn ended_after(&mut self, since: Duration) -> String {
        let rules = self.rules_after(since);
        let flows = [("10.0.0.2", ['t', 'u']), ("10.0.0.3", ['T', 'U'])];
        let flows = flows.iter().flat_map(|(backend, letters)| {
            letters.iter().zip([6, 17]).map(|(letter, protocol)| (*letter, to(backend, protocol)))
        });
        flows.filter(|(_, flow)| rules.evicts(flow)).map(|(letter, _)| letter).collect()
    }

    fn drain(&mut self, backend: usize, draining: bool, health: Health) {
        let endpoint = self.backends[backend];
        let record = EndpointHealth { draining, ..health_record(endpoint, health) };
        self.cluster.state.health.insert(endpoint, record);
    }
}

fn ends_more(now: &Rules, before: &Rules) -> bool {
    DueCache::default().due(now, before).is_some()
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn to(backend: &str, protocol: u8) -> Flow {
    Flow {
        destination: ip(VIP),
        reply_address: ip(backend),
        protocol,
        port: Some(80),
        reply_port: Some(80),
        is_dnat: true,
        seen_reply: true,
        reply_destination: None,
    }
}

#[test]
fn healthy_backends_keep_their_flows() {
    let mut scene = scene();
    assert_eq!(scene.ended_after(GRACE * 2), "");
    let rules = scene.rules_after(GRACE * 2);
    for flow in [
        // Flows that are not addressed to the service.
        Flow { destination: ip("10.0.0.3"), is_dnat: false, ..to("10.0.0.3", 17) },
        Flow { destination: ip("192.0.2.9"), ..to("192.0.2.9", 17) },
        Flow { destination: ip("127.0.0.11"), ..to("127.0.0.11", 17) },
    ] {
        assert!(!rules.evicts(&flow), "{flow:?}");
    }
}

#[test]
fn datagrams_of_a_drained_backend_end_at_once_and_connections_after_the_grace() {
    let mut scene = scene();
    scene.drain(1, true, Health::Healthy);
    let seen = Duration::from_secs(60);
    assert_eq!(scene.ended_after(seen), "U");
    assert_eq!(scene.ended_after(seen + GRACE / 2), "U");
    let ruled = scene.ruled_after(seen + GRACE / 2);
    let over = scene.start + seen + GRACE;
    assert_eq!(ruled.next, Some(over));
    assert_eq!(ruled.draining, [((scene.web, scene.backends[1]), over)].into());
    assert_eq!(scene.ended_after(seen + GRACE), "TU");
    assert_eq!(scene.ruled_after(seen + GRACE).next, None);

    // Draining a backend again restarts its grace period.
    scene.drain(1, false, Health::Healthy);
    assert_eq!(scene.ended_after(seen + GRACE), "");
    scene.drain(1, true, Health::Healthy);
    assert_eq!(scene.ended_after(seen + GRACE), "U");
}

#[test]
fn a_drained_node_drains_all_of_its_backends_and_an_unselected_one_drains_too() {
    let mut first = scene();
    let node = first.cluster.node(1);
    first.cluster.state.drained.insert(node);
    assert_eq!(first.ended_after(GRACE), "U");
    assert_eq!(first.ended_after(GRACE * 2), "TU");

    let mut second = scene();
    let web = second.cluster.state.services.get_mut(&second.web).expect("made");
    web.body.spec.select = vec![Selector::name("web1")];
    assert_eq!(second.ended_after(GRACE * 3), "u");
    assert_eq!(second.ended_after(GRACE * 4), "tu");
    // A restarted agent has no drain history, so the grace period runs from its start.
    second.clocks = DrainTimers::new(second.start + GRACE * 5);
    assert_eq!(second.ended_after(GRACE * 5), "u");
    assert_eq!(second.ended_after(GRACE * 6), "tu");
}

#[test]
fn removed_backend_loses_all_flows_and_unhealthy_one_keeps_connections() {
    let mut first = scene();
    first.cluster.state.endpoints.remove(&first.backends[1]);
    assert_eq!(first.ended_after(GRACE), "TU");

    let mut second = scene();
    second.drain(1, false, Health::Unhealthy);
    assert_eq!(second.ended_after(GRACE * 9), "U");
    second.drain(1, false, Health::Starting);
    assert_eq!(second.ended_after(GRACE * 9), "");

    let mut third = scene();
    let node = third.cluster.node(1);
    third.unreachable.nodes.insert(node);
    assert_eq!(third.ended_after(GRACE * 9), "U");
    // Flows to an unreachable backend are kept if no other backend is usable.
    third.drain(0, true, Health::Healthy);
    assert_eq!(third.ended_after(GRACE * 9), "u");
}

#[test]
fn connections_to_a_dead_host_are_evicted_after_a_delay_if_another_backend_is_eligible() {
    let mut scene = scene();
    let (node, network) = (scene.cluster.node(1), scene.cluster.body(scene.backends[1]).network);
    let (failed, over) = (GRACE * 2, GRACE * 2 + RESET_AFTER);
    scene.unreachable.nodes.insert(node);
    scene.unreachable.down_since.insert((node, network), scene.start + failed);
    assert_eq!(scene.ended_after(failed), "U");
    assert_eq!(scene.ruled_after(failed).next, Some(scene.start + over));
    let before = scene.rules_after(failed);
    assert!(ends_more(&scene.rules_after(over), &before));
    assert_eq!(scene.ended_after(over), "TU");

    scene.drain(0, false, Health::Unhealthy);
    assert_eq!(scene.ended_after(over), "u");
    scene.drain(0, false, Health::Starting);
    assert_eq!(scene.ended_after(over), "U");
    scene.drain(0, false, Health::Healthy);
    scene.drain(1, true, Health::Healthy);
    assert_eq!(scene.ended_after(over), "TU", "a drain does not delay the reset");
}

#[test]
fn starting_backends_keep_their_flows() {
    let mut scene = scene();
    scene.drain(0, false, Health::Starting);
    scene.drain(1, false, Health::Unhealthy);
    scene.cluster.state.health[&scene.backends[1]].never_passed = true;
    assert_eq!(scene.ended_after(GRACE * 9), "");
    scene.drain(0, false, Health::Healthy);
    assert_eq!(scene.ended_after(GRACE * 9), "U", "datagrams move from a failing backend");
    scene.drain(1, false, Health::Starting);
    assert_eq!(scene.ended_after(GRACE * 9), "");

    scene.drain(0, false, Health::Starting);
    scene.drain(1, false, Health::Healthy);
    scene.unreachable.nodes.insert(scene.cluster.node(1));
    assert_eq!(scene.ended_after(GRACE * 9), "U", "and from an unreachable one");
}

#[test]
fn flows_from_before_the_first_backend_are_evicted() {
    let mut scene = scene();
    let early = Flow { is_dnat: false, seen_reply: false, ..to(VIP, 17) };
    assert!(scene.rules_after(GRACE).evicts(&early));
    assert!(!scene.rules_after(GRACE).evicts(&Flow { seen_reply: true, ..early }));
    // A flow through a node's published port gets replies, but hides the client's address.
    let udp = PublishedPort { protocol: Protocol::Udp, ..PublishedPort::new(80, 80) };
    let web = scene.cluster.state.services.get_mut(&scene.web).expect("made");
    web.body.spec.ports = vec![udp];
    let to_node = Flow { is_dnat: false, ..to("192.0.2.2", 17) };
    let to_node = Flow { destination: ip("192.0.2.2"), ..to_node };
    assert!(scene.rules_after(GRACE).evicts(&to_node));
    for other in [
        Flow { port: Some(81), ..to_node },
        Flow { protocol: 6, ..to_node },
        Flow { destination: ip("192.0.2.9"), ..to_node },
    ] {
        assert!(!scene.rules_after(GRACE).evicts(&other), "{other:?}");
    }
    for backend in [0, 1] {
        scene.drain(backend, true, Health::Healthy);
    }
    let before = scene.rules_after(GRACE);
    assert!(before.evicts(&early) && !before.evicts(&to_node));
    scene.drain(0, false, Health::Healthy);
    assert_eq!(DueCache::default().due(&scene.rules_after(GRACE), &before), Some(SweepScope::Any));
}

#[test]
fn published_port_flows_are_evicted_in_the_network_namespace() {
    let mut scene = scene();
    let web = scene.cluster.state.services.get_mut(&scene.web).expect("made");
    let network = *web.body.networks.keys().next().expect("one");
    let udp = PublishedPort { protocol: Protocol::Udp, ..PublishedPort::new(8080, 80) };
    web.body.spec.ports = vec![PublishedPort::new(8080, 80), udp];
    scene.drain(1, true, Health::Healthy);
    let ns = NetnsKey::Network(scene.cluster.state.networks[&network].body.vni);
    let ruled =
        |scene: &mut Scene, since| scene.ruled_after(since).rules.get(&ns).expect("the network's");
    let by = |port, backend, protocol| Flow {
        destination: ip("169.254.240.1"),
        port: Some(port),
        ..to(backend, protocol)
    };
    let rules = ruled(&mut scene, GRACE);
    assert!(rules.evicts(&by(8080, "10.0.0.3", 17)) && !rules.evicts(&by(8080, "10.0.0.3", 6)));
    assert!(!rules.evicts(&by(8080, "10.0.0.2", 17)));
    // The flow uses an earlier target port.
    let moved = |protocol| Flow { reply_port: Some(8000), ..by(8080, "10.0.0.2", protocol) };
    assert!(rules.evicts(&moved(17)) && !rules.evicts(&moved(6)));
    let rules = ruled(&mut scene, GRACE * 2);
    assert!(rules.evicts(&by(8080, "10.0.0.3", 6)) && !rules.evicts(&by(8080, "10.0.0.2", 6)));

    // Flows to a port that is no longer published are evicted, unless that port may be an alias of
    // another port.
    assert!(rules.evicts(&by(9090, "10.0.0.2", 6)));
    assert!(!rules.evicts(&to("10.0.0.2", 6)), "the host reaches a VIP on any port");
    let publish = |scene: &mut Scene, ports: &[PublishedPort]| {
        let web = scene.cluster.state.services.get_mut(&scene.web).expect("made");
        web.body.spec.ports = ports.to_vec();
        ruled(scene, GRACE * 2)
    };
    let port =
        |address| PublishedPort { host_ip: Some(ip(address)), ..PublishedPort::new(8080, 80) };
    let both = publish(&mut scene, &[port("192.0.2.1"), port("127.0.0.1")]);
    assert!(!both.evicts(&by(65_535, "10.0.0.2", 6)) && both.evicts(&by(65_535, "10.0.0.3", 6)));
    let none = publish(&mut scene, &[]);
    assert!(none.evicts(&by(8080, "10.0.0.2", 6)) && ends_more(&none, &rules));
}

#[test]
fn endpoint_port_flows_last_as_long_as_the_endpoint() {
    let mut scene = scene();
    let [here, _] = scene.backends;
    scene.cluster.body(here).ports = vec![PublishedPort::new(8080, 80)];
    let network = scene.cluster.state.endpoints[&here].body.network;
    let place = scene.local.persisted.endpoints.values().next().expect("the client").clone();
    Arc::make_mut(&mut scene.local.persisted).endpoints.insert(here, place);
    // Draining the endpoint as a service backend does not affect its own ports.
    scene.drain(0, true, Health::Healthy);
    let ns = NetnsKey::Network(scene.cluster.state.networks[&network].body.vni);
    let flow =
        |port| Flow { destination: ip("169.254.240.1"), port: Some(port), ..to("10.0.0.2", 6) };
    scene.rules_after(GRACE);
    let rules = scene.ruled_after(GRACE * 3).rules.get(&ns).expect("the network's");
    assert!(!rules.evicts(&flow(8080)) && rules.evicts(&flow(8081)));
    scene.cluster.state.endpoints.remove(&here);
    let rules = scene.ruled_after(GRACE * 3).rules.get(&ns).expect("the network's");
    assert!(rules.evicts(&flow(8080)));
}

#[test]
fn datagrams_to_a_port_from_before_it_was_published_end() {
    let mut scene = scene();
    let held =
        |protocol, address: Option<&str>| HostPort { protocol, port: 53, address: address.map(ip) };
    let host = |scene: &mut Scene, held| {
        Arc::make_mut(&mut scene.local.persisted).held = [held].into();
        scene.local.interfaces = [("eth0".into(), [ip("192.0.2.1"), ip("fd09::1")].into())].into();
        scene.ruled_after(GRACE).rules.get(&NetnsKey::Host).expect("the host's")
    };
    let early = |to: &str| Flow {
        destination: ip(to),
        reply_address: ip(to),
        protocol: 17,
        port: Some(53),
        reply_port: Some(53),
        is_dnat: false,
        seen_reply: true,
        reply_destination: None,
    };
    let all = host(&mut scene, held(Protocol::Udp, None));
    for own in ["192.0.2.1", "fd09::1", "127.0.0.1", "::1"] {
        assert!(all.evicts(&early(own)), "{own}");
    }
    let own = early("192.0.2.1");
    for other in [early("192.0.2.9"), Flow { port: Some(54), ..own }, Flow { protocol: 6, ..own }] {
        assert!(!all.evicts(&other), "{other:?}");
    }
    // A flow with DNAT to a stale uplink address is evicted. A flow with DNAT to an address outside
    // the uplink subnets is kept.
    let inside = |answers| Flow { is_dnat: true, reply_address: ip(answers), ..own };
    assert!(all.evicts(&inside("169.254.240.9")) && !all.evicts(&inside("198.51.100.9")));
    let app = *scene.cluster.state.networks.keys().next().expect("one");
    let web = scene.cluster.state.services.get_mut(&scene.web).expect("made");
    let udp = PublishedPort { protocol: Protocol::Udp, ..PublishedPort::new(53, 53) };
    web.ports = vec![ClaimStatus { at: (Hlc(1), scene.local.id), conflict: None }];
    web.body.spec.ports = vec![udp];
    let published = host(&mut scene, held(Protocol::Udp, Some("0.0.0.0")));
    let network = &scene.cluster.state.networks[&app];
    let way = crate::uplink(&scene.cluster.state, network, &scene.local, 0);
    let way = way.inner[0].addr().to_string();
    assert!(!published.evicts(&inside(&way)) && published.evicts(&inside("169.254.240.9")));
    let one = host(&mut scene, held(Protocol::Udp, Some("192.0.2.1")));
    assert!(one.evicts(&own) && !one.evicts(&early("127.0.0.1")));
    let v6 = host(&mut scene, held(Protocol::Udp, Some("::")));
    assert!(v6.evicts(&early("fd09::1")) && !v6.evicts(&own));
    let tcp = host(&mut scene, held(Protocol::Tcp, None));
    assert!(!tcp.evicts(&own) && ends_more(&all, &tcp) && !ends_more(&tcp, &tcp));
}

#[test]
fn sweep_is_due_only_when_rules_evict_more() {
    let mut scene = scene();
    let before = scene.rules_after(GRACE);
    let network = scene.cluster.state.endpoints[&scene.backends[0]].body.network;
    let another = scene.cluster.endpoint(1, network, "another", "10.0.0.9");
    let with_another = scene.rules_after(GRACE);
    assert!(!ends_more(&with_another, &before));
    scene.cluster.state.endpoints.remove(&another);
    assert!(!ends_more(&scene.rules_after(GRACE), &with_another));
    scene.drain(1, true, Health::Healthy);
    let draining = scene.rules_after(GRACE);
    assert!(ends_more(&draining, &before));
    assert!(!ends_more(&scene.rules_after(GRACE + GRACE / 2), &draining));
    assert!(ends_more(&scene.rules_after(GRACE * 2), &draining));
    scene.cluster.state.endpoints.remove(&scene.backends[0]);
    assert!(ends_more(&scene.rules_after(GRACE), &before));
}

#[test]
fn a_sandbox_is_swept_when_more_ends_on_its_networks_or_it_joins_another() {
    let mut scene = scene();
    let other = scene.cluster.network(0, "other", "10.0.1.0/24");
    scene.cluster.service(0, other, "db", "10.0.1.100");
    let vni = scene.cluster.state.networks[&other].body.vni;
    Arc::make_mut(&mut scene.local.persisted).uplinks.insert(vni, 1);
    let mut last = None;
    let mut due = |scene: &mut Scene| {
        let now = scene.ruled_after(GRACE).rules;
        let due = now.due(last.as_ref()).into_keys();
        last = Some(now);
        due.filter(|ns| matches!(ns, NetnsKey::Sandbox(_))).collect::<Vec<_>>()
    };
    let attach = |scene: &mut Scene, sandbox: &str, address| {
        let id = scene.cluster.endpoint(0, other, sandbox, address);
        let places = &mut Arc::make_mut(&mut scene.local.persisted).endpoints;
        let like = places.values().next().expect("the client's").clone();
        places.insert(id, LocalEndpoint { sandbox: sandbox.into(), ..like });
    };
    let client = [NetnsKey::Sandbox("client".into())];
    assert_eq!(due(&mut scene), client, "at the start");
    attach(&mut scene, "new", "10.0.1.2");
    assert_eq!(due(&mut scene), []);
    attach(&mut scene, "client", "10.0.1.3");
    assert_eq!(due(&mut scene), client);
    scene.cluster.state.endpoints.remove(&scene.backends[1]);
    assert_eq!(due(&mut scene), client);
}

#[test]
fn endpoint_changes_sweep_only_flows_to_those_endpoints() {
    let mut scene = scene();
    let mut before = scene.rules_after(GRACE);
    let mut due = |scene: &mut Scene| {
        let now = scene.rules_after(GRACE);
        DueCache::default().due(&now, &std::mem::replace(&mut before, now.clone()))
    };
    let to = |backends: &[&str]| {
        Some(SweepScope::To(Arc::new(backends.iter().map(|at| ip(at)).collect())))
    };
    scene.drain(1, false, Health::Unhealthy);
    assert_eq!(due(&mut scene), to(&["10.0.0.3"]));
    scene.cluster.state.endpoints.remove(&scene.backends[0]);
    assert_eq!(due(&mut scene), to(&["10.0.0.2"]));
    scene.drain(1, false, Health::Healthy);
    assert_eq!(due(&mut scene), to(&[]), "the first that serves");
    let client = *scene.local.persisted.endpoints.keys().next().expect("the client");
    scene.cluster.body(client).ports = vec![PublishedPort::new(8080, 80)];
    assert_eq!(due(&mut scene), to(&[]), "a port of its own");

    let network = scene.cluster.state.endpoints[&client].body.network;
    let db = scene.cluster.service(0, network, "db", "10.0.0.101");
    assert_eq!(due(&mut scene), Some(SweepScope::Any));
    scene.cluster.publish(db, vec![PublishedPort::new(5432, 5432)]);
    assert_eq!(due(&mut scene), Some(SweepScope::Any));
    scene.cluster.state.services.remove(&db);
    assert_eq!(due(&mut scene), Some(SweepScope::Any));
}
