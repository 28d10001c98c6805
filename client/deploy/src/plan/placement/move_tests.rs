//! Examples of rebalancing a project and of vacating a node, in both dialects.

use std::convert::identity;

use compose::Failover;

use crate::model::{FIXED_ADDRESS, Kind, Plan, Service, ServicePlan, Source, State};
use crate::plan::simulation::{Cluster, hostname, stateful, stateless, swarm};
use crate::plan::tests::{database, deployed, nodes, up};

const DIALECTS: [fn(Service) -> Service; 2] = [identity, swarm];

/// Deploys the services while only h1 takes replicas.
fn crowded(services: impl IntoIterator<Item = Service>) -> Cluster {
    let mut cluster = Cluster::new(services);
    (cluster.node("h2").drained, cluster.node("h3").drained) = (true, true);
    up(&mut cluster);
    (cluster.node("h2").drained, cluster.node("h3").drained) = (false, false);
    cluster
}

fn creations(plan: &Plan) -> usize {
    plan.waves.iter().flatten().flat_map(ServicePlan::creations).count()
}

fn single_writer(key: &str) -> Service {
    let mut service = stateful(key, 1, Source::Volume("nfs".into()));
    service.deploy.shared.insert("/data".into());
    service
}

#[test]
fn only_a_rebalance_evens_out_replicas_and_single_services() {
    for dialect in DIALECTS {
        let services = [stateless("a", 1), stateless("b", 1), database("db"), stateless("web", 3)];
        let mut cluster = crowded(services.map(dialect));
        assert_eq!(creations(&up(&mut cluster)), 0);
        cluster.scope.rebalance = true;
        assert_eq!(creations(&up(&mut cluster)), 4);
        let layout = ["a", "b", "db", "web"].map(|key| nodes(&cluster, key));
        assert_eq!(layout, ["h2", "h3", "h1", "h1 h2 h3"]);
        assert_eq!(creations(&up(&mut cluster)), 0);
    }
}

#[test]
fn a_rebalance_leaves_what_a_move_would_interrupt() {
    let port = Service { exclusive: Some("a host port"), ..stateless("port", 1) };
    let sidecar = Service { shares: ["owner".into()].into(), ..stateless("sidecar", 1) };
    let job = Service { kind: Kind::Job, ..stateless("job", 1) };
    let mut cluster = crowded([port, stateless("owner", 1), sidecar, job, single_writer("writer")]);
    cluster.scope.rebalance = true;
    assert_eq!(creations(&up(&mut cluster)), 0);
}

#[test]
fn a_service_that_may_exit_moves_only_while_it_runs() {
    for vacate in [None, Some("h1".to_owned())] {
        let worker = Service { kind: Kind::MayExit, ..stateless("a", 1) };
        let mut cluster = crowded([worker, database("db")]);
        (cluster.scope.rebalance, cluster.scope.vacate) = (vacate.is_none(), vacate);
        assert_eq!(creations(&up(&mut cluster)), 0);
        cluster.host("h1").containers[0].state = State::Running;
        assert_eq!(creations(&up(&mut cluster)), 1);
    }
}

#[test]
fn a_rebalance_avoids_busy_and_unsuited_nodes() {
    let mut cluster = crowded([stateless("a", 1), stateless("b", 1)]);
    cluster.scope.rebalance = true;
    cluster.node("h2").capacity.other_containers = 1;
    cluster.node("h3").capacity.unsuited.insert("a".into());
    cluster.host("h3").architecture = "aarch64".into();
    assert_eq!(creations(&up(&mut cluster)), 0);
    cluster.host("h3").architecture.clear();
    up(&mut cluster);
    assert_eq!(["a", "b"].map(|key| nodes(&cluster, key)), ["h1", "h3"]);
}

#[test]
fn vacating_moves_the_stateless_replicas_and_names_the_rest() {
    for dialect in DIALECTS {
        let (mut agent, mut fixed) = (stateless("agent", 1), stateless("fixed", 1));
        (agent.deploy.global, fixed.deploy.constraints) = (true, hostname(true, "h1"));
        let job = Service { kind: Kind::Job, ..stateless("job", 1) };
        let services =
            [agent, database("db"), fixed, job, stateless("old", 1), stateless("web", 2)];
        let mut cluster = crowded(services.map(dialect));
        up(&mut cluster);
        cluster.project.services.remove("old");
        cluster.project.defined.remove("old");
        cluster.scope.vacate = Some("h1".into());
        let plan = up(&mut cluster);
        assert_eq!((nodes(&cluster, "web"), creations(&plan)), ("h2 h3".into(), 2));
        let [old, db, fixed] = &plan.blocked[..] else { panic!("{:?}", plan.blocked) };
        assert!(old.starts_with("old: stays on h1") && old.contains("--prune"), "{old}");
        assert!(db.starts_with("db: stays on h1; db has data in volume shop_data"), "{db}");
        assert!(fixed.starts_with("fixed: stays on h1; no other node has room"), "{fixed}");
        assert!(plan.notices.concat().contains("agent: stays on h1"));
    }
}

#[test]
fn a_replica_stays_on_the_only_node_with_its_mounts() {
    let mut cluster = crowded([stateless("web", 1)]);
    for node in ["h2", "h3"] {
        cluster.node(node).capacity.unsuited.insert("web".into());
    }
    cluster.scope.vacate = Some("h1".into());
    let plan = up(&mut cluster);
    assert!(creations(&plan) == 0 && plan.blocked[0].contains("the paths"), "{plan:?}");
}

#[test]
fn vacating_moves_a_standby() {
    let mut web = stateless("web", 1);
    web.deploy.failover = Some(Failover::default());
    let mut cluster = deployed([web]);
    assert_eq!(cluster.host("h2").standbys.len(), 1);
    cluster.scope.vacate = Some("h2".into());
    up(&mut cluster);
    assert_eq!(["h2", "h3"].map(|node| cluster.host(node).standbys.len()), [0, 1]);
}

#[test]
fn a_move_starts_first_unless_two_copies_would_conflict() {
    let web = || stateless("web", 1);
    let (mut stated, mut cache) = (web(), stateful("web", 1, Source::Anonymous));
    stated.deploy.update.start_first = Some(false);
    cache.deploy.disposable.insert("/data".into());
    for (service, starts_first) in [
        (swarm(web()), true),
        (cache, true),
        (Service { exclusive: Some("a host port"), ..web() }, true),
        (Service { exclusive: Some(FIXED_ADDRESS), ..web() }, false),
        (Service { uses_slot: true, ..swarm(web()) }, false),
        (single_writer("web"), false),
        (stated, false),
    ] {
        let mut cluster = crowded([service.clone()]);
        cluster.scope.vacate = Some("h1".into());
        assert_eq!(up(&mut cluster).waves[0][0].stop_first.is_none(), starts_first, "{service:?}");
        assert_eq!(nodes(&cluster, "web"), "h2");
    }
}
