//! Property tests of the planner. Generated projects are edited and deployed repeatedly, while runs
//! are killed and nodes go down and return.

use std::collections::BTreeSet;

use compose::Failover;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::{option, sample};

use super::simulation::{Cluster, NODES, hostname, stateful, stateless};
use super::text;
use crate::model::{Container, New, Plan, Service, ServicePlan, Source};

#[derive(Clone, Copy, Debug)]
enum Shape {
    Stateless,
    Global,
    HostPort,
    Anonymous,
    OwnVolume,
    SharedVolume,
    Bind,
    Nfs,
    Cache,
    CommonCache,
    Failover,
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    Version(u8),
    Replicas(u32),
    Cap(Option<u32>),
    Hostname(Option<(bool, &'static str)>),
}

/// What happens around one `overlayd up`.
#[derive(Clone, Debug)]
struct Round {
    edits: Vec<(usize, Edit)>,
    down: Option<&'static str>,
    drained: Option<&'static str>,
    killed_after: Option<usize>,
}

fn shapes() -> impl Strategy<Value = Shape> {
    use Shape::{Anonymous, Bind, Global, HostPort, OwnVolume, SharedVolume, Stateless};
    let plain = [Stateless, Global, HostPort, Anonymous, OwnVolume, SharedVolume, Bind];
    let movable = [Shape::Nfs, Shape::Cache, Shape::CommonCache, Shape::Failover];
    sample::select([&plain[..], &movable].concat())
}

fn rounds() -> impl Strategy<Value = Round> {
    let node = || sample::select(NODES.to_vec());
    let edit = prop_oneof![
        4 => (1..4_u8).prop_map(Edit::Version),
        2 => (0..5_u32).prop_map(Edit::Replicas),
        1 => option::of(1..3_u32).prop_map(Edit::Cap),
        1 => option::of((any::<bool>(), node())).prop_map(Edit::Hostname),
    ];
    let (down, drained) = (option::weighted(0.3, node()), option::weighted(0.2, node()));
    (vec((0..4_usize, edit), 0..3), down, drained, option::of(0..16_usize)).prop_map(
        |(edits, down, drained, killed_after)| Round { edits, down, drained, killed_after },
    )
}

fn service(index: usize, (shape, replicas, is_sidecar): (Shape, u32, bool)) -> Service {
    let key = &format!("s{index}");
    let mut service = match shape {
        Shape::Stateless | Shape::Global | Shape::Failover => stateless(key, replicas),
        Shape::HostPort => Service { exclusive: Some("a host port"), ..stateless(key, replicas) },
        Shape::Nfs => stateful(key, replicas, Source::Volume("nfs".into())),
        Shape::CommonCache => stateful(key, replicas, Source::Volume("cache".into())),
        Shape::Anonymous | Shape::Cache => stateful(key, replicas, Source::Anonymous),
        Shape::OwnVolume => stateful(key, replicas, Source::Volume(key.clone())),
        Shape::SharedVolume => stateful(key, replicas, Source::Volume("shared".into())),
        Shape::Bind => stateful(key, replicas, Source::Relative(format!("./{key}"))),
    };
    match shape {
        Shape::Global => service.deploy.global = true,
        Shape::Nfs => service.deploy.shared = ["/data".into()].into(),
        Shape::Cache | Shape::CommonCache => service.deploy.disposable = ["/data".into()].into(),
        Shape::Failover if !is_sidecar => service.deploy.failover = Some(Failover::default()),
        _ => {}
    }
    service.shares.extend((is_sidecar && index > 0).then(|| format!("s{}", index - 1)));
    service
}

fn prepare(cluster: &mut Cluster, round: &Round) {
    for (index, edit) in &round.edits {
        let key = format!("s{}", index % cluster.project.services.len());
        let service = cluster.service(&key);
        match *edit {
            Edit::Version(version) => service.version = version.to_string(),
            Edit::Replicas(replicas) => service.deploy.replicas = replicas,
            Edit::Cap(cap) => service.deploy.max_per_node = cap,
            Edit::Hostname(None) => service.deploy.constraints.clear(),
            Edit::Hostname(Some((equal, node))) => {
                service.deploy.constraints = hostname(equal, node)
            }
        }
    }
    cluster.down = Vec::from_iter(round.down);
    cluster.world.local = if round.down == Some("h1") { "h2" } else { "h1" }.into();
    for node in NODES {
        cluster.node(node).drained = round.drained == Some(node);
    }
}

/// A replica with data is given up only to scale down, never for one that starts empty.
fn assert_data_stays(cluster: &Cluster, plan: &ServicePlan) {
    let Some(mount) = cluster.project.services[&plan.key].data_mounts().next() else { return };
    let Some(before) = cluster.world.deployments.get(&plan.key) else { return };
    let mut running = cluster.running(&plan.key);
    running.retain(|it| before.nodes.contains_key(&it.node) && !before.replaced.contains(&it.node));
    let gains = plan.after.nodes.keys().any(|node| !before.data.contains_key(node));
    let loses = running.iter().any(|container| !plan.after.nodes.contains_key(&container.node));
    assert!(!(gains && loses), "{before:?} becomes {:?}", plan.after);
    assert!(plan.stop_first.is_some());
    for step in plan.steps.iter().filter(|_| mount.source == Source::Anonymous) {
        if let (Some(New::Create { inherit, .. }), Some(old)) = (&step.new, &step.old) {
            assert!(!inherit.is_empty() || !running.contains(old), "{step:?}");
        }
    }
}

fn assert_deployed(cluster: &Cluster, service: &Service, plan: &Plan) {
    let reachable = |key: &str| -> Vec<Container> {
        let all = cluster.running(key).into_iter();
        all.filter(|container| !cluster.down.contains(&container.node.as_str())).collect()
    };
    let (running, deploy) = (reachable(&service.key), &service.deploy);
    let cap =
        if deploy.global || service.exclusive.is_some() { Some(1) } else { deploy.max_per_node };
    for container in &running {
        assert_eq!(container.version.as_ref(), Some(&service.version));
        assert!(deploy.constraints.iter().all(|it| (it.value == container.node) == it.equal));
        let here = running.iter().filter(|other| other.node == container.node).count();
        assert!(cap.is_none_or(|cap| here <= cap as usize), "{running:?}");
        assert!(!cluster.world.deployments[&service.key].replaced.contains(&container.node));
        let is_named =
            plan.drained.get(&service.key).is_some_and(|nodes| nodes.contains(&container.node));
        assert_eq!(is_named, cluster.world.nodes[&container.node].drained, "{container:?}");
        for owner in &service.shares {
            let owners: BTreeSet<_> = reachable(owner).into_iter().map(|it| it.id).collect();
            assert!(!owners.is_disjoint(&container.shares), "{container:?}");
        }
    }
    let is_blocked = plan.blocked.iter().any(|line| line.starts_with(&service.key));
    assert!(!is_blocked || !cluster.down.is_empty(), "{:?}", plan.blocked);
    assert!(
        deploy.global || is_blocked || running.len() == deploy.replicas as usize,
        "{running:?}"
    );
}

proptest! {
    #[test]
    fn constraints_hold_data_stays_and_a_second_plan_is_empty(
        services in vec((shapes(), 1..4_u32, prop::bool::weighted(0.2)), 1..5),
        rounds in vec(rounds(), 1..12),
    ) {
        let mut cluster = Cluster::new(services.into_iter().enumerate().map(|(at, it)| service(at, it)));
        // `up` refuses `failover` for a service that has a sidecar.
        for owner in cluster.project.services.clone().values().flat_map(|service| &service.shares) {
            cluster.service(owner).deploy.failover = None;
        }
        for round in &rounds {
            let unedited = cluster.project.clone();
            prepare(&mut cluster, round);
            let Ok(plan) = cluster.plan() else {
                cluster.project = unedited;
                continue;
            };
            plan.waves.iter().flatten().for_each(|service| assert_data_stays(&cluster, service));
            if cluster.execute(&plan, round.killed_after.unwrap_or(usize::MAX)).is_none() {
                cluster.plan().expect("an interrupted run can be resumed");
                continue;
            }
            cluster.project.services.values().for_each(|it| assert_deployed(&cluster, it, &plan));
            let second = text(&cluster.plan().expect("a second plan"));
            let states = [": unchanged", ": stays on ", ": keep standby "];
            let is_idle = |line: &str| states.iter().any(|state| line.contains(state));
            assert!(second.lines().all(is_idle), "{}then\n{second}", text(&plan));
        }
    }
}
