//! Backend selection, and the reasons why a backend is ineligible.

use std::collections::BTreeMap;

use crate::support::three::{Three, health, id};
use crate::support::{endpoint, network};
use gossip::service::{
    Drain, EndpointHealth, Health, HealthCheck, HealthGate, Ineligibility, PinnedNode, Probe,
    Selector, ServiceBody, ServiceNetwork, ServiceRemoval, ServiceSpec, Weight,
};
use gossip::{Body, ClusterState, Deployment, EndpointBody, NodeLabels, ServiceId};

fn reasons(state: &ClusterState, service: ServiceId) -> Vec<(String, Option<String>)> {
    let name = |e: &gossip::Endpoint| e.body.name.clone().expect("a name");
    let backends = state.backends(service);
    backends.iter().map(|b| (name(b.endpoint), b.ineligible.map(|i| i.to_string()))).collect()
}

fn eligible(state: &ClusterState, service: ServiceId) -> Vec<String> {
    let reasons = reasons(state, service);
    reasons.into_iter().filter(|(_, reason)| reason.is_none()).map(|(name, _)| name).collect()
}

#[test]
fn a_service_selects_what_any_of_its_selectors_matches_and_weighs_by_the_first_rule() {
    let mut three = Three::new();
    let labels = |of: &[(&str, &str)]| -> BTreeMap<String, String> {
        of.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    };
    let labelled = |number, name: &str, of: &[(&str, &str)]| EndpointBody {
        labels: labels(of),
        ..three.endpoint(number, name, Some("other"))
    };
    let bodies = [
        three.endpoint(1, "said", Some("web")),
        three.endpoint(2, "in-full", Some("shop_web")),
        labelled(3, "front", &[("tier", "front")]),
        labelled(4, "front-b", &[("tier", "front"), ("zone", "b")]),
        three.endpoint(5, "said", Some("web")),
    ];
    for (hlc, body) in (20..).zip(&bodies) {
        three.worker.endpoint(hlc, body);
    }
    let front = [("tier", "front"), ("zone", "b")];
    let both = Selector { labels: labels(&front[..1]), ..Selector::name("front-b") };
    let selections = [
        vec![Selector::service("web"), Selector::service("shop_web")],
        vec![Selector::name("said"), Selector::name("none"), Selector::name("front")],
        vec![Selector::labels(labels(&front[..1]))],
        vec![Selector::labels(labels(&front)), Selector::service("shop_web")],
        vec![both],
        vec![Selector::default()],
        Vec::new(),
    ];
    for (number, select) in (1..).zip(&selections) {
        let mut body = three.service(number, "web");
        body.spec.select = select.clone();
        body.spec.weights = vec![
            Weight { backends: Selector::name("front"), weight: 0 },
            Weight { backends: Selector::labels(labels(&front[..1])), weight: 7 },
        ];
        three.founder.write(40, &body.draft());
    }
    let state = three.state();
    let selected = |number| {
        let backends = state.backends(id(number));
        let ends = backends.iter().map(|b| (b.endpoint.body.id.as_bytes()[0], b.weight));
        ends.collect::<Vec<_>>()
    };
    assert_eq!(selected(1), [(1, 1), (2, 1), (5, 1)]);
    assert_eq!(selected(2), [(1, 1), (3, 0)], "the name of the fifth is held by the first");
    assert_eq!(selected(3), [(3, 0), (4, 7)]);
    assert_eq!(selected(4), [(2, 1), (4, 7)]);
    assert_eq!(selected(5), [(4, 7)]);
    assert_eq!((selected(6), selected(7)), (vec![], vec![]), "nothing selects nothing");
    assert_eq!(state.backends(id(3))[0].ineligible, Some(Ineligibility::NoWeight));
}

#[test]
fn only_endpoints_on_its_networks_serve_it() {
    let mut three = Three::new();
    let other = network(&three.founder, 2);
    three.founder.network(13, &other, "other");
    three.founder.write(20, &three.service(1, "web").draft());
    let there = EndpointBody { service: Some("web".into()), ..endpoint(1, other.id(), "there") };
    three.worker.endpoint(21, &there);
    assert_eq!(reasons(&three.state(), id(1)), []);
    let two = [three.app(), other.id()].map(|network| (network, ServiceNetwork::default()));
    let both = ServiceBody { revision: 2, networks: two.into(), ..three.service(1, "web") };
    three.founder.write(22, &both.draft());
    assert_eq!(eligible(&three.state(), id(1)), ["there"]);
}

fn check(port: u16) -> HealthGate {
    HealthGate::Check(HealthCheck {
        probe: Probe::Tcp { port },
        interval_ms: 1_000,
        timeout_ms: 1_000,
        retries: 3,
        start_period_ms: 0,
        start_interval_ms: 1_000,
    })
}

#[test]
fn a_new_health_check_keeps_existing_backends_until_its_first_result() {
    let mut three = Three::new();
    let web = ServiceBody { requested_by: three.founder.id(), ..three.service(1, "web") };
    three.founder.write(20, &web.draft());
    let old = three.endpoint(1, "old", Some("web"));
    three.worker.endpoint(21, &old);
    let update = |three: &mut Three, hlc, port| {
        let state = three.state();
        let web = &state.services[&id(1)];
        let spec = ServiceSpec { health: check(port), ..web.body.spec.clone() };
        three.founder.write(hlc, &web.next(spec, web.body.networks.clone()).draft());
    };
    update(&mut three, 30, 80);
    let new = three.endpoint(2, "new", Some("web"));
    three.worker.endpoint(31, &new);
    assert_eq!(eligible(&three.state(), id(1)), ["old"], "one that comes later has to pass");
    update(&mut three, 40, 81);
    assert_eq!(eligible(&three.state(), id(1)), ["old"], "nor does the next update change that");
    three.worker.write(50, &health(&old, Health::Unhealthy).draft());
    three.worker.write(51, &health(&new, Health::Healthy).draft());
    assert_eq!(eligible(&three.state(), id(1)), ["new"]);
}

#[test]
fn every_backend_without_new_flows_has_its_reason() {
    let mut three = Three::new();
    let mut body = three.service(1, "web");
    body.spec.health = check(80);
    body.nodes = [three.worker.id(), three.manager.id()].into();
    body.requested_by = three.founder.id();
    three.founder.write(20, &body.draft());
    let made = ["up", "new", "starting", "sick", "leaving", "there", "forbidden"];
    let bodies: Vec<_> =
        (1..).zip(made).map(|(n, name)| three.endpoint(n, name, Some("web"))).collect();
    for (hlc, body) in (30..).zip(&bodies[..5]) {
        three.worker.endpoint(hlc, body);
    }
    three.manager.endpoint(36, &bodies[5]);
    three.founder.endpoint(37, &bodies[6]);
    for (body, as_is) in [
        (&bodies[0], Health::Healthy),
        (&bodies[2], Health::Starting),
        (&bodies[3], Health::Unhealthy),
    ] {
        three.worker.write(40, &health(body, as_is).draft());
    }
    let leaving = EndpointHealth { draining: true, ..health(&bodies[4], Health::Healthy) };
    three.worker.write(41, &leaving.draft());
    three.manager.write(42, &health(&bodies[5], Health::Healthy).draft());
    let drain = Drain {
        node: three.manager.id(),
        revision: 1,
        draining: true,
        requested_by: three.founder.id(),
    };
    three.founder.write(43, &drain.draft());

    let state = three.state();
    let expected = [
        ("up", None),
        ("new", Some("its health check has not passed yet")),
        ("starting", Some("its health check has not passed yet")),
        ("sick", Some("its health check is failing: connection refused")),
        ("leaving", Some("it is drained")),
        ("there", Some("its node is drained")),
        ("forbidden", Some("its node is not among the service's allowed nodes")),
    ];
    let expected: Vec<_> =
        expected.map(|(name, why)| (name.to_owned(), why.map(str::to_owned))).into();
    assert_eq!(reasons(&state, id(1)), expected);
    let why = state.backends(id(1))[3].ineligible;
    assert_eq!(why, Some(Ineligibility::Unhealthy { output: "connection refused" }));

    three.manager.write(44, &Drain { revision: 2, draining: false, ..drain }.draft());
    assert_eq!(eligible(&three.state(), id(1)), ["up", "there"]);
    assert_eq!(three.state().drain_revisions, [(three.manager.id(), 2)].into());
}

#[test]
fn a_single_replica_service_uses_only_its_pinned_node() {
    let mut three = Three::new();
    let mut body = three.service(1, "db");
    body.spec.one_replica = true;
    body.requested_by = three.founder.id();
    three.founder.write(20, &body.draft());
    let [first, second] =
        [(2, "first"), (1, "second")].map(|(n, name)| three.endpoint(n, name, Some("db")));
    three.worker.endpoint(21, &first);
    assert_eq!(eligible(&three.state(), id(1)), ["first"]);
    three.manager.endpoint(22, &second);
    let host = three.state().node_name(three.worker.id());
    let why = format!("the service has one replica, which is first on {host}");
    assert_eq!(
        reasons(&three.state(), id(1)),
        [("second".into(), Some(why)), ("first".into(), None)]
    );
    three.worker.write(23, &health(&first, Health::Unhealthy).draft());
    assert_eq!(eligible(&three.state(), id(1)), [""; 0], "the other has other data");

    // Once a manager has pinned the service, the endpoints' self-reported timestamps are ignored.
    let at = |node, revision| PinnedNode {
        service: "db".into(),
        revision,
        node: Some(node),
        others: Default::default(),
    };
    three.founder.write(24, &at(three.manager.id(), 1).draft());
    assert_eq!(eligible(&three.state(), id(1)), ["second"]);
    three.worker.write(25, &at(three.worker.id(), 2).draft());
    assert_eq!(eligible(&three.state(), id(1)), ["second"], "a worker has no say");
    three.manager.write(26, &second.tombstone());
    let name = three.state().node_name(three.manager.id());
    let why = format!("the service has one replica, which is pinned to {name}");
    let unhealthy = "its health check is failing: connection refused".to_owned();
    assert_eq!(reasons(&three.state(), id(1)), [("first".into(), Some(unhealthy))]);
    three.worker.write(27, &health(&first, Health::Healthy).draft());
    assert_eq!(reasons(&three.state(), id(1)), [("first".into(), Some(why))]);
    three.founder.write(28, &at(three.worker.id(), 2).draft());
    assert_eq!(eligible(&three.state(), id(1)), ["first"]);

    body.revision = 2;
    body.spec.external = ["192.0.2.9:5432".parse().expect("outside")].into();
    three.founder.write(29, &body.draft());
    assert_eq!(eligible(&three.state(), id(1)), [""; 0], "it has moved out");
    three.founder.write(30, &ServiceBody { revision: 3, ..three.service(1, "db") }.draft());
    assert_eq!(eligible(&three.state(), id(1)), ["first"]);

    // A new service with the same name keeps the pinned node. A record that only extends `others`
    // does not move the pin.
    three.founder.write(31, &at(three.manager.id(), 3).draft());
    let others = [three.founder.id(), three.manager.id()].into();
    three.manager.write(32, &PinnedNode { others, ..at(three.worker.id(), 2) }.draft());
    three.founder.write(33, &ServiceRemoval { service: id(1) }.draft());
    let mut again = three.service(2, "db");
    again.spec.one_replica = true;
    three.founder.write(34, &again.draft());
    assert_eq!(eligible(&three.state(), id(2)), [""; 0]);
    let others = [three.founder.id(), three.manager.id()].into();
    three.manager.write(35, &PinnedNode { others, ..at(three.manager.id(), 3) }.draft());
    let pin = three.state().services[&id(2)].pin.clone().expect("it has one");
    assert_eq!((pin.node, pin.others), (Some(three.manager.id()), [three.founder.id()].into()));
}

#[test]
fn an_endpoint_without_any_check_is_ready_unless_its_node_says_it_is_not() {
    let mut three = Three::new();
    three.founder.write(20, &three.service(1, "web").draft());
    let body = three.endpoint(1, "web1", Some("web"));
    three.worker.endpoint(21, &body);
    assert_eq!(eligible(&three.state(), id(1)), ["web1"]);
    three.worker.write(22, &health(&body, Health::Unhealthy).draft());
    assert_eq!(eligible(&three.state(), id(1)), [""; 0]);
    three.worker.write(23, &health(&body, Health::Healthy).tombstone());
    assert_eq!(eligible(&three.state(), id(1)), ["web1"]);

    let mut careless = ServiceBody { revision: 2, ..three.service(1, "web") };
    careless.spec.health = HealthGate::Disabled;
    three.founder.write(24, &careless.draft());
    three.worker.write(25, &health(&body, Health::Unhealthy).draft());
    assert_eq!(eligible(&three.state(), id(1)), ["web1"], "what is said does not matter");
    let leaving = EndpointHealth { draining: true, ..health(&body, Health::Healthy) };
    three.worker.write(26, &leaving.draft());
    assert_eq!(eligible(&three.state(), id(1)), [""; 0], "leaving does");
}

#[test]
fn health_is_accepted_only_from_the_endpoints_node_and_its_output_is_truncated() {
    let mut three = Three::new();
    let body = three.endpoint(1, "web1", Some("web"));
    three.worker.endpoint(21, &body);
    let long = EndpointHealth { output: "x".repeat(5_000), ..health(&body, Health::Healthy) };
    three.worker.write(22, &long.draft());
    three.manager.write(23, &health(&body, Health::Unhealthy).draft());
    let state = three.state();
    assert_eq!(state.health[&body.id].health, Health::Healthy);
    assert_eq!(state.health[&body.id].output.len(), EndpointHealth::MAX_OUTPUT);
    assert_eq!(state.refused.len(), 1);
    assert_eq!(state.refused[0].reason, "it reports the health of another node's endpoint");
}

#[test]
fn the_highest_revision_of_a_manager_decides_placement() {
    let mut three = Three::new();
    let node = three.worker.id();
    let labels = |revision| NodeLabels { node, revision, labels: BTreeMap::new() };
    let web = Deployment { project: "shop".into(), service: "web".into(), ..Default::default() };
    let deployment = |revision| Deployment { revision, ..web.clone() };
    for (writer, hlc, revision) in
        [(&mut three.founder, 20, 2), (&mut three.manager, 30, 1), (&mut three.worker, 40, 3)]
    {
        writer.write(hlc, &labels(revision).draft());
        writer.write(hlc + 1, &deployment(revision).draft());
    }
    let state = three.state();
    assert_eq!(state.node_labels.get(&node), Some(&labels(2)));
    assert_eq!(state.deployment("shop", "Web"), Some(&deployment(2)));
}
