//! Examples of the planner's rules.

use compose::{Attribute, Constraint};

use super::simulation::{Cluster, hostname, stateful, stateless};
use super::{concerns, text};
use crate::model::{Container, Health, Kind, Plan, Service, Source, State};

pub(super) fn up(cluster: &mut Cluster) -> Plan {
    let plan = cluster.plan().expect("a plan");
    cluster.execute(&plan, usize::MAX).expect("a whole run");
    plan
}

pub(super) fn deployed(services: impl IntoIterator<Item = Service>) -> Cluster {
    let mut cluster = Cluster::new(services);
    up(&mut cluster);
    cluster
}

pub(super) fn refusal(cluster: &Cluster) -> String {
    format!("{:?}", cluster.plan().expect_err("a refusal"))
}

pub(super) fn nodes(cluster: &Cluster, key: &str) -> String {
    Vec::from_iter(cluster.running(key).into_iter().map(|container| container.node)).join(" ")
}

pub(super) fn database(key: &str) -> Service {
    stateful(key, 1, Source::Volume("shop_data".into()))
}

fn started_by_compose<'a>(cluster: &'a mut Cluster, key: &str, node: &str) -> &'a mut Container {
    let container = cluster.create(key, node);
    (container.state, container.by_up, container.version) = (State::Running, false, None);
    container
}

#[test]
fn one_replica_starts_here_and_others_go_to_the_emptiest_node() {
    let mut cluster = deployed([stateless("a", 1), stateless("b", 1), stateless("web", 2)]);
    assert_eq!(["a", "b", "web"].map(|key| nodes(&cluster, key)), ["h1", "h1", "h2 h3"]);
    cluster.service("web").deploy.replicas = 4;
    cluster.node("h2").drained = true;
    up(&mut cluster);
    assert_eq!(nodes(&cluster, "web"), "h1 h2 h3 h3");
    cluster.service("web").deploy.replicas = 3;
    up(&mut cluster);
    assert_eq!(nodes(&cluster, "web"), "h1 h2 h3");
}

#[test]
fn services_with_the_same_host_port_avoid_each_other() {
    let cluster =
        deployed(["a", "b"].map(|key| Service { host_ports: [80].into(), ..stateless(key, 1) }));
    assert_eq!(["a", "b"].map(|key| nodes(&cluster, key)), ["h1", "h2"]);
}

#[test]
fn a_global_service_follows_its_constraints() {
    let mut cluster = Cluster::new([stateless("agent", 1)]);
    cluster.service("agent").deploy.global = true;
    cluster.node("h2").labels.insert("zone".into(), "a".into());
    cluster.host("h3").hostname = "three".into();
    cluster.host("h2").hostname = "h1".into();
    cluster.host("h1").architecture = "aarch64".into();
    for (key, equal, value, expected) in [
        (Attribute::Role, true, "Worker", "h2 h3"),
        (Attribute::Label("zone".into()), true, "a", "h2"),
        (Attribute::Label("zone".into()), false, "a", "h1 h3"),
        (Attribute::Hostname, true, "three", "h3"),
        (Attribute::Hostname, true, "h1", "h1"),
        (Attribute::Architecture, true, "arm64", "h1"),
    ] {
        cluster.service("agent").deploy.constraints =
            vec![Constraint { key, equal, value: value.into() }];
        up(&mut cluster);
        assert_eq!(nodes(&cluster, "agent"), expected);
        assert_eq!(concerns(&cluster.project, &cluster.world, "h2"), expected.contains("h2"));
    }
}

#[test]
fn update_of_a_global_service_is_incomplete_while_one_of_its_nodes_is_down() {
    let mut proxy = stateless("proxy", 1);
    proxy.deploy.global = true;
    let mut cluster = deployed([proxy]);
    cluster.down = vec!["h3"];
    assert!(up(&mut cluster).blocked.is_empty());
    cluster.service("proxy").version = "2".into();
    let blocked = up(&mut cluster).blocked.concat();
    assert!(blocked.starts_with("proxy: h3 is down"), "{blocked}");
}

#[test]
fn impossible_requests_are_explained() {
    let mut cluster = Cluster::new([stateless("web", 4)]);
    cluster.service("web").deploy.max_per_node = Some(1);
    assert!(refusal(&cluster).contains("`max_replicas_per_node` is 1"));
    cluster.service("web").depends_on.insert("web".into(), "service_started");
    assert!(refusal(&cluster).contains("cycle"));
    cluster.scope.services.insert("wbe".into());
    assert!(refusal(&cluster).contains("no service wbe"));
}

#[test]
fn a_down_node_loses_its_stateless_replicas_and_keeps_its_data() {
    let mut cluster = deployed([database("db"), stateless("web", 3)]);
    (cluster.down, cluster.world.local) = (vec!["h1"], "h2".into());
    let plan = up(&mut cluster);
    assert!(matches!(&plan.blocked[..], [line] if line.starts_with("db: its data is on h1")));
    assert_eq!([nodes(&cluster, "db"), nodes(&cluster, "web")], ["h1", "h1 h2 h2 h3"]);
    assert!(cluster.world.deployments["web"].replaced.contains("h1"));
    cluster.down.clear();
    let expected =
        "db: unchanged\nweb: remove shop_web.h1.4 on h1, replaced while its node was down\n";
    assert_eq!(text(&up(&mut cluster)), expected);
}

#[test]
fn data_holds_a_service_until_its_containers_and_volumes_are_gone() {
    let mut cluster = deployed([database("db")]);
    cluster.world.local = "h3".into();
    cluster.host("h1").containers.clear();
    cluster.world.deployments.clear();
    assert_eq!(text(&up(&mut cluster)), "db: add a container on h1\n");
    cluster.service("db").deploy.constraints = hostname(true, "h2");
    assert!(refusal(&cluster).contains("its data on h1"));
    cluster.host("h1").containers.clear();
    assert!(refusal(&cluster).contains("its data on h1"));
    cluster.host("h1").volumes.clear();
    assert_eq!(text(&up(&mut cluster)), "db: add a container on h2\n");
}

#[test]
fn an_update_that_is_killed_anywhere_resumes_with_one_database() {
    for (commands, source) in
        (0..6).flat_map(|at| [(at, Source::Anonymous), (at, Source::Volume("v".into()))])
    {
        let mut cluster = deployed([stateful("db", 1, source)]);
        let volumes = cluster.running("db")[0].volumes.clone();
        cluster.service("db").version = "2".into();
        let plan = cluster.plan().expect("a plan");
        let expected =
            "db: stops first, because it writes to a volume\ndb: replace shop_db.h1.1 on h1\n";
        assert_eq!(text(&plan), expected);
        assert!(cluster.execute(&plan, commands).is_none());
        let resumed = up(&mut cluster);
        assert!(matches!(&resumed.waves[0][0].steps[..], [step]
                if step.new.is_some() && step.old.is_some()));
        assert!(matches!(&cluster.host("h1").containers[..], [container]
                if container.number == 2 && container.volumes == volumes));
    }
}

#[test]
fn services_with_a_common_volume_stay_together_unless_placed_apart() {
    let (mut app, mut backup) = (database("app"), database("backup"));
    app.deploy.replicas = 2;
    backup.deploy.constraints = hostname(true, "h3");
    assert_eq!(nodes(&deployed([app.clone(), database("backup")]), "app"), "h1 h1");
    let mut cluster = deployed([stateless("app", 2), backup.clone()]);
    cluster.define([Service { version: "2".into(), ..app.clone() }, backup.clone()]);
    up(&mut cluster);
    assert_eq!(nodes(&cluster, "app"), "h3 h3");
    app.deploy.constraints = hostname(false, "h3");
    assert!(up(&mut Cluster::new([app, backup])).notices[0].contains("keeps them apart"));
}

#[test]
fn a_sidecar_is_replaced_after_its_owner() {
    let sidecar = Service { shares: ["vpn".into()].into(), ..stateless("app", 1) };
    let mut cluster = deployed([sidecar, stateless("vpn", 1)]);
    cluster.service("vpn").version = "2".into();
    cluster.scope.services.insert("vpn".into());
    assert!(refusal(&cluster).contains("add app to the command"));
    cluster.scope.services.clear();
    assert!(text(&up(&mut cluster)).ends_with("app: replace shop_app.h1.2 on h1\n"));
}

#[test]
fn adoption_keeps_the_pinned_container_and_its_directory() {
    let mut cluster = Cluster::new([stateful("db", 1, Source::Relative("./data".into()))]);
    cluster.service("db").compose_hash = Some("hash".into());
    started_by_compose(&mut cluster, "db", "h1");
    let container = started_by_compose(&mut cluster, "db", "h2");
    (container.directory, container.compose_hash) = ("/srv/shop".into(), "hash".into());
    assert!(refusal(&cluster).contains("both h2 and h1 have a copy"));
    cluster.world.pins.insert("db", "h2".into());
    assert_eq!(text(&up(&mut cluster)), "db: remove shop_db.h1.1 on h1\n");
    cluster.host("h2").containers.clear();
    up(&mut cluster);
    assert_eq!(cluster.host("h2").containers[0].directory, "/srv/shop");
}

#[test]
fn the_pin_follows_a_stateless_replica() {
    let mut cluster = deployed([stateless("web", 1)]);
    cluster.world.pins.insert("web", "h1".into());
    cluster.service("web").deploy.nodes.insert("id-h3".into());
    let expected =
        "web: replace shop_web.h1.1 on h1 with a container on h3\nweb: move the pin to h3\n";
    assert_eq!(text(&up(&mut cluster)), expected);
}

#[test]
fn a_job_runs_again_only_after_a_failure() {
    let mut cluster = deployed([Service { kind: Kind::Job, ..stateless("job", 1) }]);
    assert_eq!(text(&up(&mut cluster)), "job: unchanged\n");
    assert_eq!(cluster.world.deployments["job"].replicas, 0);
    cluster.host("h1").containers[0].state = State::Running;
    assert_eq!(text(&up(&mut cluster)), "job: wait for it to finish\n");
    cluster.host("h1").containers[0].state = State::Exited(1);
    assert!(text(&up(&mut cluster)).ends_with("job: replace shop_job.h1.1 on h1\n"));
}

#[test]
fn a_renamed_database_needs_prune_and_stays_with_its_data() {
    let mut cluster = deployed([database("db"), stateless("web", 1)]);
    cluster.define([database("db")]);
    assert!(up(&mut cluster).notices[0].starts_with("web: no longer"));
    cluster.define([database("postgres")]);
    assert!(refusal(&cluster).contains("--prune"));
    (cluster.scope.prune, cluster.world.local) = (true, "h2".into());
    let orphans = up(&mut cluster).orphans;
    let orphans: Vec<_> =
        orphans.iter().map(|orphan| (orphan.key.as_str(), orphan.early)).collect();
    assert_eq!(orphans, [("db", true), ("web", false)]);
    assert_eq!(nodes(&cluster, "postgres"), "h1");
}

#[test]
fn rollout_keeps_the_count_of_this_host() {
    let mut cluster = Cluster::new([database("db"), stateless("web", 3)]);
    cluster.scope.local_only = true;
    assert!(refusal(&cluster).contains("no containers on this host"));
    started_by_compose(&mut cluster, "web", "h1");
    started_by_compose(&mut cluster, "web", "h2");
    assert_eq!(text(&cluster.plan().expect("a plan")), "web: replace shop_web.h1.1 on h1\n");
    cluster.create("web", "h1");
    assert_eq!(
        text(&cluster.plan().expect("a plan")),
        "web: finish replacing shop_web.h1.1 on h1\n"
    );
}

#[test]
fn a_renamed_database_neither_starts_empty_nor_beside_its_other_name() {
    let mut cluster = deployed([database("db")]);
    cluster.define([database("postgres")]);
    (cluster.down, cluster.world.local) = (vec!["h1"], "h2".into());
    assert!(refusal(&cluster).contains("the data of db on h1"));
    cluster.down.clear();
    let old = &mut cluster.host("h1").containers[0];
    (old.state, old.restart_policy) = (State::Exited(0), "always".into());
    assert!(refusal(&cluster).contains("data that db is using"));
    cluster.host("h1").containers[0].parked = true;
    up(&mut cluster);
    cluster.define([database("db")]);
    assert!(refusal(&cluster).contains("data that postgres is using"));
}

#[test]
fn a_host_that_is_reached_under_two_names_keeps_its_containers() {
    let mut cluster = deployed([database("db")]);
    let twin = Container { node: "h2".into(), ..cluster.running("db").remove(0) };
    cluster.host("h2").containers.push(twin);
    assert!(refusal(&cluster).contains("h1 and h2 report the same container"));
}

/// The ways in which a container can be broken while Docker does not report it as exited.
const FAULTS: [fn(&mut Container); 4] = [
    |container| container.state = State::Restarting,
    |container| container.health = Some(Health::Unhealthy),
    |container| (container.health, container.restarts) = (Some(Health::Starting), 3),
    |container| container.is_stuck = true,
];

/// Deploys `web` with all of its replicas on h1 if they are `together`, or else one on each node.
fn replicas(count: u32, together: bool) -> Cluster {
    let mut web = stateless("web", count);
    if together {
        web.deploy.constraints = hostname(true, "h1");
    }
    deployed([web])
}

fn container<'a>(cluster: &'a mut Cluster, name: &str) -> &'a mut Container {
    let hosts = cluster.world.nodes.values_mut().flat_map(|node| &mut node.inventory);
    let mut all = hosts.flat_map(|host| &mut host.containers);
    all.find(|container| container.name == name).expect("the container exists")
}

#[test]
fn the_working_replica_survives_a_scale_down() {
    for (fault, together) in FAULTS.into_iter().flat_map(|fault| [(fault, true), (fault, false)]) {
        for version in ["1", "2"] {
            let mut cluster = replicas(2, together);
            fault(container(&mut cluster, "web-1"));
            cluster.service("web").deploy.replicas = 1;
            cluster.service("web").version = version.into();
            let plan = text(&cluster.plan().expect("a plan"));
            assert!(plan.ends_with("web: remove shop_web.h1.1 on h1\n"), "{plan}");
        }
    }
}

#[test]
fn the_working_replica_is_replaced_last() {
    for (fault, together) in FAULTS.into_iter().flat_map(|fault| [(fault, true), (fault, false)]) {
        let mut cluster = replicas(3, together);
        fault(container(&mut cluster, "web-2"));
        fault(container(&mut cluster, "web-3"));
        cluster.service("web").version = "2".into();
        let plan = text(&cluster.plan().expect("a plan"));
        assert!(plan.ends_with("web: replace shop_web.h1.1 on h1\n"), "{plan}");
    }
}

#[test]
fn a_paused_or_dead_container_of_the_current_version_is_replaced() {
    for state in [State::Running, State::Exited(137)] {
        let mut cluster = replicas(1, true);
        let web = container(&mut cluster, "web-1");
        (web.state, web.is_stuck) = (state, true);
        assert_eq!(text(&up(&mut cluster)), "web: replace shop_web.h1.1 on h1\n");
    }
}

#[test]
fn of_two_parked_containers_the_one_that_worked_is_kept_for_the_rollback() {
    let mut cluster = replicas(1, true);
    cluster.create("web", "h1");
    for (name, had_failed) in [("web-1", true), ("web-2", false)] {
        let web = container(&mut cluster, name);
        (web.state, web.parked, web.had_failed) = (State::Exited(0), true, had_failed);
    }
    let expected = "web: replace shop_web.h1.2 on h1\nweb: remove stopped shop_web.h1.1 on h1\n";
    assert_eq!(text(&up(&mut cluster)), expected);
}

#[test]
fn a_volume_that_was_pruned_with_its_container_is_a_data_loss() {
    let mut cluster = deployed([stateful("db", 1, Source::Anonymous)]);
    let db = container(&mut cluster, "db-1");
    (db.state, db.parked) = (State::Exited(0), true);
    cluster.host("h1").volumes.clear();
    let plan = up(&mut cluster);
    assert!(
        plan.data_losses["db"][0]
            .starts_with("the volume at /data of shop_db.h1.1 on h1 was removed")
    );
    assert_eq!(cluster.running("db")[0].volumes["/data"], "anonymous2");
}

#[test]
fn interrupted_scale_down_keeps_the_replicas_that_it_chose_beside_sidecars() {
    let with_data = |key: &str, count| stateful(key, count, Source::Volume(key.into()));
    for (replicas, down) in [(2, "h2"), (3, "h3")] {
        for commands in 0..8 {
            let sidecar = Service { shares: ["db".into()].into(), ..with_data("sidecar", 2) };
            let mut cluster = deployed([with_data("db", replicas), sidecar]);
            cluster.down = vec![down];
            let db = cluster.service("db");
            (db.deploy.replicas, db.version) = (replicas - 1, "2".into());
            let first = cluster.plan().expect("a plan");
            cluster.execute(&first, commands);
            assert_eq!(up(&mut cluster).waves[0][0].after.nodes, first.waves[0][0].after.nodes);
        }
    }
}
