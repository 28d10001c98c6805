//! Tests of the moves that drains cause, and that shared and disposable mounts allow.

use compose::Failover;

use crate::model::{Kind, Service};
use crate::plan::simulation::{Cluster, hostname, stateless};
use crate::plan::tests::{database, deployed, nodes, refusal, up};
use crate::plan::text;

fn failing_over(mut service: Service) -> Service {
    service.deploy.failover = Some(Failover::default());
    service
}

fn shared(mut service: Service) -> Service {
    service.deploy.shared.insert("/data".into());
    service
}

fn disposable(mut service: Service) -> Service {
    service.deploy.disposable.insert("/data".into());
    service
}

fn lose_h1(cluster: &mut Cluster) {
    (cluster.down, cluster.world.local) = (vec!["h1"], "h2".into());
}

fn assert_names_mount_and_safe_remedy(message: &str) {
    for part in ["volume shop_data at /data", "docs/reference/x-overlayd.md"] {
        assert!(message.contains(part), "{message}");
    }
    assert!(!message.contains("shared") && !message.contains("disposable"), "{message}");
}

#[test]
fn listing_a_mount_lets_a_deployed_service_move() {
    for list in [shared, disposable] {
        let mut cluster = deployed([database("db")]);
        cluster.service("db").deploy.constraints = hostname(true, "h2");
        assert_names_mount_and_safe_remedy(&refusal(&cluster));
        *cluster.service("db") = list(cluster.service("db").clone());
        assert!(text(&up(&mut cluster)).starts_with("db: stops first"));
        assert_eq!(nodes(&cluster, "db"), "h2");
        assert!(cluster.world.deployments["db"].data.is_empty());
    }
}

#[test]
fn a_disposable_mount_releases_a_service_and_its_sidecar_from_a_down_node() {
    let sidecar = Service { shares: ["db".into()].into(), ..stateless("exporter", 1) };
    let mut cluster = deployed([database("db"), sidecar.clone()]);
    lose_h1(&mut cluster);
    let blocked = up(&mut cluster).blocked;
    assert_eq!(blocked.len(), 2);
    blocked.iter().for_each(|line| assert_names_mount_and_safe_remedy(line));
    cluster.define([disposable(database("db")), sidecar]);
    assert!(up(&mut cluster).blocked.is_empty());
    assert_eq!(["db", "exporter"].map(|key| nodes(&cluster, key)), ["h1 h2", "h1 h2"]);
}

#[test]
fn a_writer_to_a_shared_mount_leaves_a_down_node_only_with_start_first() {
    let mut reader = shared(database("reader"));
    reader.mounts[0].writable = false;
    let mut cluster = deployed([reader, shared(database("writer"))]);
    lose_h1(&mut cluster);
    let blocked = up(&mut cluster).blocked.concat();
    assert!(blocked.contains("shop_data at /data") && blocked.contains("start-first"), "{blocked}");
    assert_eq!(["reader", "writer"].map(|key| nodes(&cluster, key)), ["h1 h2", "h1"]);
    cluster.service("writer").deploy.update.start_first = Some(true);
    assert!(up(&mut cluster).blocked.is_empty());
    assert_eq!(nodes(&cluster, "writer"), "h1 h2");
}

#[test]
fn a_removed_or_renamed_writer_on_a_down_node_gets_no_successor() {
    let mut cluster = deployed([shared(database("db"))]);
    lose_h1(&mut cluster);
    cluster.define([shared(database("postgres"))]);
    assert!(refusal(&cluster).contains("second writer"));
    cluster.define([shared(database("db"))]);
    cluster.service("db").deploy.replicas = 0;
    up(&mut cluster);
    cluster.service("db").deploy.replicas = 1;
    assert!(refusal(&cluster).contains("second writer"));
}

#[test]
fn a_running_standby_prevents_a_single_writer() {
    let mut cluster = deployed([shared(database("db"))]);
    let host = cluster.host("h1");
    host.standbys = std::mem::take(&mut host.containers);
    let standbys = vec![host.standbys[0].as_standby()];
    cluster.world.deployments.get_mut("db").expect("it is deployed").failover =
        Some(api::types::Failover { standbys, ..Default::default() });
    assert!(refusal(&cluster).contains("its standby"));
    cluster.define([shared(database("postgres"))]);
    cluster.project.defined.insert("db".into());
    assert!(refusal(&cluster).contains("data that db is using"));
}

#[test]
fn the_record_keeps_the_data_until_a_move_to_a_shared_mount_succeeds() {
    let mut cluster = deployed([database("db")]);
    cluster.define([shared(database("db"))]);
    let planned = cluster.plan().expect("a plan").waves.remove(0).remove(0);
    assert!(planned.during.data.contains_key("h1") && planned.after.data.is_empty());
}

#[test]
fn an_interrupted_move_starts_no_second_writer() {
    let mut cluster = deployed([shared(database("db"))]);
    cluster.service("db").deploy.constraints = hostname(true, "h2");
    assert!(cluster.execute(&cluster.plan().expect("a plan"), 1).is_none());
    lose_h1(&mut cluster);
    assert_eq!(up(&mut cluster).blocked.len(), 1);
    assert_eq!(nodes(&cluster, "db"), "h1");
}

#[test]
fn scaling_a_writer_down_during_an_outage_takes_one_run() {
    let mut writer = Service { shares: ["app".into()].into(), ..shared(database("writer")) };
    writer.deploy.replicas = 3;
    let mut cluster = deployed([stateless("app", 3), writer]);
    lose_h1(&mut cluster);
    cluster.service("writer").deploy.replicas = 1;
    up(&mut cluster);
    assert_eq!(text(&up(&mut cluster)), "app: unchanged\nwriter: unchanged\n");
}

#[test]
fn only_a_shared_volume_lets_its_services_run_apart() {
    let place = |list: fn(Service) -> Service| {
        let mut cluster = deployed([list(database("app")), list(database("proxy"))]);
        cluster.service("proxy").deploy.constraints = hostname(true, "h3");
        up(&mut cluster);
        ["app", "proxy"].map(|key| nodes(&cluster, key))
    };
    assert_eq!([place(shared), place(disposable)], [["h1", "h3"], ["h3", "h3"]]);
}

#[test]
fn a_drain_moves_services_with_failover_and_names_the_others() {
    let job = Service { kind: Kind::Job, ..stateless("job", 1) };
    let web = failing_over(stateless("web", 3));
    let plain = Service { suits_failover: true, ..stateless("plain", 1) };
    let mut cluster = deployed([database("db"), job, plain, web]);
    cluster.node("h1").drained = true;
    let plan = up(&mut cluster);
    assert_eq!(["db", "plain", "web"].map(|key| nodes(&cluster, key)), ["h1", "h1", "h2 h2 h3"]);
    assert!(plan.drained.keys().eq(["db", "plain"]) && plan.blocked.is_empty());
    let expected = "db: stays on h1, which is drained\njob: unchanged\nplain: stays on h1, which";
    assert!(text(&plan).starts_with(expected), "{}", text(&plan));
    assert_names_mount_and_safe_remedy(&plan.notices[0]);
    assert!(plan.notices[1].contains("`x-overlayd.failover`"));
    cluster.scope.services.insert("web".into());
    assert_eq!(up(&mut cluster).drained, plan.drained);
}

#[test]
fn replicas_without_room_stay_on_a_drained_node() {
    let mut web = failing_over(stateless("web", 5));
    web.deploy.max_per_node = Some(2);
    let mut cluster = deployed([web]);
    let before = cluster.running("web");
    assert_eq!(nodes(&cluster, "web"), "h1 h1 h2 h2 h3");
    cluster.node("h1").drained = true;
    let plan = up(&mut cluster);
    assert_eq!(nodes(&cluster, "web"), "h1 h2 h2 h3 h3");
    assert!(before.contains(&cluster.running("web")[0]));
    assert!(plan.blocked.is_empty() && plan.notices[0].contains("no other node has room"));
}

#[test]
fn an_interrupted_update_on_a_drained_node_resumes() {
    let mut web = stateless("web", 2);
    (web.deploy.constraints, web.deploy.update.start_first) = (hostname(true, "h2"), Some(false));
    for commands in 0..8 {
        let mut cluster = deployed([web.clone()]);
        cluster.node("h2").drained = true;
        cluster.service("web").version = "2".into();
        assert!(cluster.execute(&cluster.plan().expect("a plan"), commands).is_none());
        up(&mut cluster);
        assert_eq!(nodes(&cluster, "web"), "h2 h2");
    }
}
