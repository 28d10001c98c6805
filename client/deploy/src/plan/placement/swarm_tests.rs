//! Examples of the rules of the Swarm dialect.

use compose::{Attribute, Constraint};
use serde_json::json;

use crate::model::{CONTRACT_LABEL, Container, Health, Service, State};
use crate::plan::simulation::{
    Cluster, NODES, cpus, hostname, stateless, swarm, with_default_failover, with_slot_volume,
};
use crate::plan::tests::{database, deployed, nodes, refusal, up};
use crate::plan::text;

/// The running containers as `NODE:SLOT`.
fn slots(cluster: &Cluster, key: &str) -> String {
    let running = cluster.running(key).into_iter();
    let slots = running.map(|own| format!("{}:{}", own.node, own.slot.expect("a slot")));
    Vec::from_iter(slots).join(" ")
}

fn scale(cluster: &mut Cluster, key: &str, replicas: u32) -> String {
    cluster.service(key).deploy.replicas = replicas;
    up(cluster);
    slots(cluster, key)
}

#[test]
fn replicas_spread_by_their_own_number_and_then_by_all_containers() {
    let mut cluster =
        Cluster::new([stateless("a", 1), stateless("b", 1), stateless("web", 3)].map(swarm));
    cluster.node("h1").capacity.other_containers = 9;
    up(&mut cluster);
    assert_eq!(["a", "b", "web"].map(|key| nodes(&cluster, key)), ["h2", "h3", "h1 h2 h3"]);
}

#[test]
fn a_stopped_slot_does_not_replace_the_parked_container_of_another() {
    let mut cluster = Cluster::new([with_slot_volume("db", 2)]);
    up(&mut cluster);
    cluster.host("h1").containers[0].state = State::Exited(0);
    let second = &mut cluster.host("h2").containers;
    second[0].health = Some(Health::Unhealthy);
    let stopped = Container { id: "parked".into(), state: State::Exited(0), ..second[0].clone() };
    second.push(Container { parked: true, ..stopped });

    let plan = cluster.plan().expect("a plan");
    let service = &plan.waves[0][0];
    for step in &service.steps {
        let node = step.new.as_ref().expect("no removal").place().0;
        assert!(step.old.iter().all(|old| old.node == node), "{step:?}");
    }
    assert_eq!(Vec::from_iter(service.garbage.iter().map(|old| &old.id)), ["parked"]);
}

#[test]
fn a_preference_spreads_over_the_values_of_a_label_and_its_absence() {
    let mut cluster = Cluster::new([swarm(stateless("web", 4))]);
    cluster.service("web").deploy.spread = vec![Attribute::Label("zone".into())];
    for node in ["h1", "h2"] {
        cluster.node(node).labels.insert("zone".into(), "a".into());
    }
    up(&mut cluster);
    assert_eq!(nodes(&cluster, "web"), "h1 h2 h3 h3");
}

#[test]
fn constraints_select_by_id_and_by_engine_label() {
    let disk = || Attribute::EngineLabel("disk".into());
    for (key, equal, value, expected) in [
        (Attribute::Id, true, "0123ABCD", "h3 h3"),
        (disk(), true, "SSD", "h2 h2"),
        (disk(), false, "ssd", "h1 h3"),
    ] {
        let mut cluster = Cluster::new([swarm(stateless("web", 2))]);
        cluster.node("h3").id = "0123abcdef".into();
        cluster.node("h2").capacity.engine_labels.insert("disk".into(), "ssd".into());
        cluster.service("web").deploy.constraints =
            vec![Constraint { key, equal, value: value.into() }];
        up(&mut cluster);
        assert_eq!(nodes(&cluster, "web"), expected);
    }
}

#[test]
fn reservations_add_up_and_one_that_fits_nowhere_is_refused() {
    let reserving = |service| Service { reservation: cpus(2), ..swarm(service) };
    let mut cluster = Cluster::new([database("db"), stateless("web", 1)].map(reserving));
    cluster.node("h1").capacity.unreserved = cpus(1);
    up(&mut cluster);
    assert_eq!(["db", "web"].map(|key| nodes(&cluster, key)), ["h2", "h3"]);
    cluster.service("web").deploy.replicas = 2;
    assert!(refusal(&cluster).contains("reserves 2 CPUs and 0 MiB, but h1 has 1 CPUs"));
    cluster.service("web").deploy.global = true;
    assert!(cluster.plan().expect("a plan").notices.concat().contains("does not fit on h1"));
    cluster.service("web").reservation = cpus(3);
    assert!(refusal(&cluster).contains("web does not fit on h3"));
}

#[test]
fn services_with_one_volume_go_to_a_node_that_fits_them_all() {
    let reserving = |key| Service { reservation: cpus(1), ..swarm(database(key)) };
    let mut cluster = Cluster::new(["app", "db"].map(reserving));
    cluster.node("h1").capacity.unreserved = cpus(1);
    cluster.node("h2").capacity.unsuited.insert("db".into());
    up(&mut cluster);
    assert_eq!(["app", "db"].map(|key| nodes(&cluster, key)), ["h3", "h3"]);
}

#[test]
fn a_raised_reservation_moves_only_a_stateless_replica() {
    let [mut stateless, stateful] = [stateless("app", 1), database("app")].map(|service| {
        let mut cluster = deployed([Service { reservation: cpus(1), ..swarm(service) }]);
        cluster.node("h1").capacity.unreserved = cpus(0);
        cluster.service("app").version = "2".into();
        up(&mut cluster);
        assert_eq!(nodes(&cluster, "app"), "h1");
        let app = cluster.service("app");
        (app.version, app.reservation) = ("3".into(), cpus(2));
        cluster
    });
    up(&mut stateless);
    assert_eq!(nodes(&stateless, "app"), "h2");
    assert!(refusal(&stateful).contains("app does not fit on h1, where it has data"));
}

#[test]
fn a_replacement_inherits_its_slot_and_an_addition_takes_the_lowest_free_one() {
    let mut cluster = deployed([swarm(stateless("web", 3))]);
    cluster.service("web").version = "2".into();
    assert_eq!(scale(&mut cluster, "web", 3), "h1:1 h2:2 h3:3");
    cluster.host("h1").containers.clear();
    cluster.node("h3").drained = true;
    assert_eq!(scale(&mut cluster, "web", 2), "h1:3 h2:2");
    assert_eq!(scale(&mut cluster, "web", 3), "h1:3 h1:1 h2:2");
}

#[test]
fn a_slot_returns_to_its_volume() {
    let mut cluster = Cluster::new([with_slot_volume("db", 3)]);
    cluster.host("h3").volumes.extend(["db-1".into(), "db-3".into()]);
    cluster.host("h2").volumes.insert("db-1".into());
    assert!(refusal(&cluster).contains("each have a volume of slot 1"));
    cluster.host("h2").volumes.clear();
    assert_eq!(scale(&mut cluster, "db", 3), "h1:2 h3:1 h3:3");
    assert_eq!(scale(&mut cluster, "db", 1), "h3:1");
    cluster.down = vec!["h1"];
    assert_eq!(scale(&mut cluster, "db", 3), "h3:1 h3:3");
    cluster.down.clear();
    assert_eq!(scale(&mut cluster, "db", 3), "h1:2 h3:1 h3:3");
    cluster.service("db").deploy.max_per_node = Some(1);
    assert!(refusal(&cluster).contains("away from its data on h3"));
}

#[test]
fn default_failover_is_off_and_silent_where_no_standby_can_run() {
    let limits: [fn(&mut Cluster); 5] = [
        |cluster| cluster.world.nodes.retain(|name, _| name == "h1"),
        |cluster| cluster.service("web").deploy.constraints = hostname(true, "h2"),
        |cluster| cluster.host("h1").architecture = "aarch64".into(),
        |cluster| cluster.service("web").deploy.replicas = 0,
        |cluster| {
            for node in &NODES[1..] {
                cluster.node(node).capacity.unsuited.insert("web".into());
            }
        },
    ];
    let web = || [with_default_failover(stateless("web", 1))];
    assert_eq!(deployed(web()).world.listed_standbys("web").len(), 1);
    for limit in limits {
        let mut cluster = Cluster::new(web());
        limit(&mut cluster);
        let plan = up(&mut cluster);
        assert_eq!([plan.warnings, plan.notices, plan.blocked].concat().concat(), "");
        assert_eq!(cluster.world.deployments["web"].failover, None);
    }
}

#[test]
fn the_plan_names_each_service_that_is_tied_to_a_host() {
    let mut proxy = stateless("proxy", 1);
    proxy.deploy.constraints = hostname(true, "h3");
    let cluster = deployed([database("db"), proxy, stateless("web", 1)].map(swarm));
    let expected = "db: unchanged\n\
        db: is tied to h1, because it has data in volume shop_data at /data\n\
        proxy: unchanged\n\
        proxy: is tied to h3, because its placement allows no other node\n\
        web: unchanged\n";
    assert_eq!(text(&cluster.plan().expect("a plan")), expected);
}

#[test]
fn an_update_stops_first_unless_that_would_stop_all_replicas_at_once() {
    for (replicas, contract, stops_first) in
        [(2, None, true), (1, Some("new"), true), (2, Some("new"), false)]
    {
        let mut cluster = deployed([swarm(stateless("web", replicas))]);
        let web = cluster.service("web");
        (web.version, web.body) = ("2".into(), json!({"labels": {CONTRACT_LABEL: contract}}));
        assert_eq!(up(&mut cluster).waves[0][0].stop_first.is_some(), stops_first);
    }
}

#[test]
fn a_slot_that_a_returning_node_repeats_stops_before_any_start() {
    for (version, replicas) in [("2", 2), ("2", 3), ("1", 2)] {
        let mut cluster = deployed([Service { uses_slot: true, ..swarm(stateless("web", 2)) }]);
        cluster.down = vec!["h2"];
        cluster.execute(&cluster.plan().expect("a plan"), 3);
        cluster.down.clear();
        assert_eq!(slots(&cluster, "web"), "h1:1 h2:2 h3:2");
        cluster.service("web").version = version.into();
        assert_eq!(scale(&mut cluster, "web", replicas).matches(":2").count(), 1);
    }
}

#[test]
fn a_move_after_an_interrupted_update_runs_no_slot_twice() {
    let mut cluster = deployed([Service { uses_slot: true, ..swarm(stateless("web", 2)) }]);
    cluster.service("web").version = "2".into();
    cluster.execute(&cluster.plan().expect("a plan"), 7);
    cluster.service("web").deploy.constraints = hostname(true, "h2");
    assert_eq!(scale(&mut cluster, "web", 2), "h2:2 h2:1");
}

#[test]
fn replicas_avoid_a_cpu_that_their_image_lacks() {
    for global in [false, true] {
        let mut cluster = Cluster::new([swarm(stateless("web", 2))]);
        cluster.service("web").deploy.global = global;
        cluster.node("h1").capacity.wrong_platform.insert("web".into());
        up(&mut cluster);
        assert_eq!(nodes(&cluster, "web"), "h2 h3");
    }
}

#[test]
fn replicas_are_emulated_only_if_no_native_host_fits() {
    let mut cluster = Cluster::new([swarm(stateless("web", 2))]);
    cluster.node("h1").capacity.emulated.insert("web".into());
    up(&mut cluster);
    assert_eq!(nodes(&cluster, "web"), "h2 h3");
    cluster.service("web").deploy.constraints = hostname(true, "h1");
    up(&mut cluster);
    assert_eq!(nodes(&cluster, "web"), "h1 h1");
}
