//! Property tests of the planner. Generated projects are edited and deployed repeatedly, while runs
//! are killed, containers fail, and nodes go down and return.

mod copies;
mod jobs;
mod refusals;

use std::collections::BTreeSet;

use compose::Failover;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::{option, sample};

use self::copies::Copies;
use super::simulation::{
    Cluster, NODES, cpus, hostname, stateful, stateless, swarm, with_default_failover,
    with_slot_volume,
};
use super::tests::{nodes, up};
use super::text;
use crate::model::{
    Container, Health, Kind, New, Plan, Service, ServiceName, ServicePlan, Source, State,
};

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
    Job,
    /// A service that may exit with 0, and does.
    OneOff,
    /// The shapes from here on exist only in the Swarm dialect.
    DefaultFailover,
    SlotVolume,
    SlotIdentity,
    Reserving,
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    Version(u8),
    Replicas(u32),
    Cap(Option<u32>),
    Hostname(Option<(bool, &'static str)>),
}

/// What happens to the containers of a node.
#[derive(Clone, Copy, Debug)]
enum Damage {
    Restarted,
    Unhealthy,
    Stopped,
    JobsPruned,
}

/// What happens around one `overlayd up`.
#[derive(Clone, Debug, Default)]
struct Round {
    edits: Vec<(usize, Edit)>,
    down: Option<&'static str>,
    drained: Option<&'static str>,
    killed_after: Option<usize>,
    damage: Option<(&'static str, Damage)>,
    rebalances: bool,
    vacates: bool,
}

fn shapes(is_swarm: bool) -> impl Strategy<Value = Shape> {
    use Shape::{Anonymous, Bind, Global, HostPort, OwnVolume, SharedVolume, Stateless};
    let plain = [Stateless, Global, HostPort, Anonymous, OwnVolume, SharedVolume, Bind];
    let movable = [Shape::Nfs, Shape::Cache, Shape::CommonCache, Shape::Failover];
    let of_swarm =
        [Shape::DefaultFailover, Shape::SlotVolume, Shape::SlotIdentity, Shape::Reserving];
    let jobs = [Shape::Job, Shape::OneOff];
    sample::select([&plain[..], &movable, &jobs, if is_swarm { &of_swarm } else { &[] }].concat())
}

fn rounds() -> impl Strategy<Value = Round> {
    let node = || sample::select(NODES.to_vec());
    let edit = prop_oneof![
        4 => (1..4_u8).prop_map(Edit::Version),
        4 => (0..5_u32).prop_map(Edit::Replicas),
        1 => option::of(1..3_u32).prop_map(Edit::Cap),
        1 => option::of((any::<bool>(), node())).prop_map(Edit::Hostname),
    ];
    let (down, drained) = (option::weighted(0.3, node()), option::weighted(0.2, node()));
    let moves = (prop::bool::weighted(0.25), any::<bool>());
    let damage = sample::select(vec![
        Damage::Restarted,
        Damage::Unhealthy,
        Damage::Stopped,
        Damage::JobsPruned,
    ]);
    let damage = option::weighted(0.3, (node(), damage));
    (vec((0..4_usize, edit), 0..3), down, drained, option::of(0..16_usize), damage, moves).prop_map(
        |(edits, down, drained, killed_after, damage, (rebalances, vacates))| Round {
            edits,
            down,
            drained,
            killed_after,
            damage,
            rebalances,
            vacates,
        },
    )
}

fn service(index: usize, (shape, replicas, is_sidecar): (Shape, u32, bool)) -> Service {
    let key = &format!("s{index}");
    let mut service = match shape {
        Shape::Stateless | Shape::Global | Shape::Failover => stateless(key, replicas),
        Shape::HostPort => Service { exclusive: Some("a host port"), ..stateless(key, replicas) },
        Shape::Job => return Service { kind: Kind::Job, ..stateless(key, replicas) },
        Shape::OneOff => return Service { kind: Kind::MayExit, ..stateless(key, replicas) },
        Shape::DefaultFailover => with_default_failover(stateless(key, replicas)),
        Shape::SlotVolume => with_slot_volume(key, replicas),
        Shape::SlotIdentity => Service { uses_slot: true, ..stateless(key, replicas) },
        Shape::Reserving => Service { reservation: cpus(1), ..stateless(key, replicas) },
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
    cluster.scope.rebalance = round.rebalances;
    cluster.scope.vacate = round.drained.filter(|_| round.vacates).map(str::to_owned);
    cluster.world.local = if round.down == Some("h1") { "h2" } else { "h1" }.into();
    for node in NODES {
        cluster.node(node).drained = round.drained == Some(node);
    }
    let Some((node, damage)) = round.damage else { return };
    let jobs = BTreeSet::from_iter(cluster.world.jobs.keys().cloned());
    let containers = &mut cluster.host(node).containers;
    let running = containers.iter_mut().filter(|container| container.state == State::Running);
    match damage {
        Damage::Restarted => running.for_each(|container| container.restarts += 1),
        Damage::Unhealthy => {
            running.for_each(|container| container.health = Some(Health::Unhealthy))
        }
        Damage::Stopped => running.for_each(|container| container.state = State::Exited(1)),
        Damage::JobsPruned => {
            containers.retain(|container| !jobs.contains(&ServiceName::new(&container.service)))
        }
    }
}

/// Whether the service's constraints allow `node`.
fn allows(service: &Service, node: &str) -> bool {
    let mut constraints = service.deploy.constraints.iter();
    constraints.all(|constraint| (constraint.value == node) == constraint.equal)
}

/// A replica with data is given up only to scale down, never for one that starts empty.
fn assert_data_stays(cluster: &Cluster, plan: &ServicePlan) {
    let Some(mount) = cluster.project.services[&plan.key].data_mounts().next() else { return };
    let Some(before) = cluster.world.deployments.get(&plan.key) else { return };
    let mut running = cluster.running(&plan.key);
    running.retain(|container| {
        before.nodes.contains_key(&container.node) && !before.replaced.contains(&container.node)
    });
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
        assert!(allows(service, &container.node));
        let here = running.iter().filter(|other| other.node == container.node).count();
        assert!(cap.is_none_or(|cap| here <= cap as usize), "{running:?}");
        assert!(!cluster.world.deployments[&service.key].replaced.contains(&container.node));
        let is_named =
            plan.drained.get(&service.key).is_some_and(|nodes| nodes.contains(&container.node));
        assert_eq!(is_named, cluster.world.nodes[&container.node].drained, "{container:?}");
        let recorded = &cluster.world.deployments[&service.key].slots;
        assert!(container.slot.is_none_or(|slot| recorded[&slot] == container.node));
        let stays = format!("{}: stays on {}", service.key, container.node);
        let is_left = cluster.scope.vacate.as_ref() == Some(&container.node) && !deploy.global;
        assert_eq!(plan.blocked.iter().any(|line| line.starts_with(&stays)), is_left);
        for owner in &service.shares {
            let owners: BTreeSet<_> =
                reachable(owner).into_iter().map(|container| container.id).collect();
            assert!(!owners.is_disjoint(&container.shares), "{container:?}");
        }
    }
    let slots = BTreeSet::from_iter(running.iter().filter_map(|container| container.slot));
    assert_eq!(slots.len(), if service.has_slots() { running.len() } else { 0 }, "{running:?}");
    let is_blocked = plan
        .blocked
        .iter()
        .any(|line| line.starts_with(&service.key) && !line.contains(": stays on "));
    assert!(!is_blocked || !cluster.down.is_empty(), "{:?}", plan.blocked);
    let is_complete = match service.kind {
        Kind::Server => running.len() == deploy.replicas as usize,
        Kind::Job | Kind::MayExit => jobs::unfinished(cluster, service) == 0,
    };
    assert!(deploy.global || is_blocked || is_complete, "{running:?}");
}

/// A volume that is named by slot never starts empty on a second host.
fn assert_slot_volumes_are_unique(cluster: &Cluster) {
    let hosts = cluster.world.nodes.values().flat_map(|node| &node.inventory);
    let volumes =
        Vec::from_iter(hosts.flat_map(|host| &host.volumes).filter(|name| name.contains('-')));
    assert_eq!(BTreeSet::from_iter(&volumes).len(), volumes.len(), "{volumes:?}");
}

fn check_rounds(mut cluster: Cluster, rounds: &[Round]) {
    let mut copies = Copies::default();
    for (number, round) in rounds.iter().enumerate() {
        let unedited = cluster.project.clone();
        prepare(&mut cluster, round);
        jobs::record(&mut cluster, false);
        let plan = match cluster.plan() {
            Ok(plan) => plan,
            Err(refusal) => {
                refusals::assert_justified(&cluster, &refusal);
                cluster.project = unedited;
                continue;
            }
        };
        for planned in plan.waves.iter().flatten() {
            assert_data_stays(&cluster, planned);
            jobs::assert_none_repeats(&cluster, planned);
            copies.check(&cluster, &plan, planned);
        }
        let finished = cluster.execute(&plan, round.killed_after.unwrap_or(usize::MAX));
        jobs::record(&mut cluster, finished.is_some());
        assert_slot_volumes_are_unique(&cluster);
        if finished.is_none() {
            cluster.plan().expect("an interrupted run can be resumed");
            continue;
        }
        cluster.project.services.values().for_each(|own| assert_deployed(&cluster, own, &plan));
        copies.observe(&cluster, number);
        let second = text(&cluster.plan().expect("a second plan"));
        let states =
            ["unchanged", "skip ", "stays on ", "keep standby ", "is tied to ", "has no failover"];
        let is_idle = |line: &str| states.iter().any(|state| line.contains(&format!(": {state}")));
        assert!(second.lines().all(is_idle), "{}then\n{second}", text(&plan));
    }
}

/// The replicas of each service on each node.
fn shares(cluster: &Cluster) -> Vec<[usize; 3]> {
    let keys = cluster.project.services.keys();
    keys.map(|key| NODES.map(|node| nodes(cluster, key).matches(node).count())).collect()
}

/// Tries every layout in which each service is even, and so is their sum with `load`.
fn fewest_moves(shares: &[[usize; 3]], load: [usize; 3]) -> Option<usize> {
    let Some((own, others)) = shares.split_first() else {
        return (load.iter().max()? - load.iter().min()? <= 1).then_some(0);
    };
    let layouts = (0..3).filter_map(|turn| {
        let even = [0, 1, 2].map(|node| (own.iter().sum::<usize>() + (node + turn) % 3) / 3);
        let moves: usize = (0..3).map(|node| even[node].saturating_sub(own[node])).sum();
        Some(moves + fewest_moves(others, [0, 1, 2].map(|node| load[node] + even[node]))?)
    });
    layouts.min()
}

fn check_rebalance(counts: Vec<u32>) {
    let service = |(at, count)| swarm(stateless(&format!("s{at}"), count));
    let mut cluster = Cluster::new(counts.into_iter().enumerate().map(service));
    cluster.node("h3").drained = true;
    up(&mut cluster);
    let least = fewest_moves(&shares(&cluster), [0; 3]);
    (cluster.node("h3").drained, cluster.scope.rebalance) = (false, true);
    let plan = up(&mut cluster);
    let moves = plan.waves.iter().flatten().flat_map(ServicePlan::creations).count();
    assert_eq!((Some(moves), fewest_moves(&shares(&cluster), [0; 3])), (least, Some(0)));
}

#[test]
fn a_rebalance_makes_forced_moves_first() {
    check_rebalance(vec![3, 1, 4, 3]);
}

#[test]
fn a_down_node_without_data_displaces_no_slot() {
    let shapes = [Shape::HostPort, Shape::SlotVolume].into_iter().enumerate();
    let services = shapes.map(|(at, shape)| swarm(service(at, (shape, 2, false))));
    let outage = Round { down: Some("h3"), ..Round::default() };
    let rounds = [
        Round { killed_after: Some(5), ..Round::default() },
        outage.clone(),
        Round { edits: vec![(1, Edit::Replicas(1))], ..Round::default() },
        outage,
    ];
    check_rounds(Cluster::new(services), &rounds);
}

#[test]
fn a_scaled_up_owner_leaves_a_vacated_node_while_its_sidecars_wait_for_a_down_one() {
    let shapes = [
        (Shape::Nfs, 1, false),
        (Shape::Nfs, 2, true),
        (Shape::HostPort, 2, false),
        (Shape::Cache, 1, false),
    ];
    let services = shapes.into_iter().enumerate().map(|(at, shape)| service(at, shape));
    let rounds = [
        Round { down: Some("h3"), ..Round::default() },
        Round {
            edits: vec![(0, Edit::Hostname(Some((false, "h1"))))],
            killed_after: Some(5),
            ..Round::default()
        },
        Round {
            edits: vec![(0, Edit::Replicas(2))],
            down: Some("h1"),
            drained: Some("h3"),
            vacates: true,
            ..Round::default()
        },
    ];
    check_rounds(Cluster::new(services), &rounds);
}

#[test]
fn a_completed_replica_makes_no_room_for_another() {
    let edits = vec![(0, Edit::Cap(Some(1))), (0, Edit::Replicas(3))];
    let rounds = [Round::default(), Round { edits, down: Some("h2"), ..Round::default() }];
    check_rounds(Cluster::new([service(0, (Shape::Job, 1, false))]), &rounds);
}

#[test]
fn sidecars_follow_an_owner_that_left_while_their_node_was_down() {
    let shapes = [(Shape::Stateless, 2), (Shape::Global, 1), (Shape::Nfs, 1), (Shape::HostPort, 1)];
    let services = shapes
        .into_iter()
        .enumerate()
        .map(|(at, (shape, count))| service(at, (shape, count, true)));
    let outage = Round { down: Some("h1"), ..Round::default() };
    check_rounds(Cluster::new(services), &[Round::default(), outage, Round::default()]);
}

proptest! {
    #[test]
    fn constraints_hold_data_stays_and_a_second_plan_is_empty(
        services in vec((shapes(false), 1..4_u32, prop::bool::weighted(0.2)), 1..5),
        rounds in vec(rounds(), 1..12),
    ) {
        let mut cluster =
            Cluster::new(services.into_iter().enumerate().map(|(at, spec)| service(at, spec)));
        // `up` refuses `failover` for a service that has a sidecar, and a sidecar needs a running owner.
        for owner in cluster.project.services.clone().values().flat_map(|service| &service.shares) {
            cluster.service(owner).deploy.failover = None;
            cluster.service(owner).kind = Kind::Server;
        }
        check_rounds(cluster, &rounds);
    }

    /// The other laws seldom scale one service up and down again.
    #[test]
    fn repeated_scaling_keeps_the_older_data(
        shape in sample::select(vec![Shape::OwnVolume, Shape::Bind, Shape::Anonymous]),
        is_swarm in any::<bool>(),
        counts in vec((1..4_u32, rounds()), 4..12),
    ) {
        let db = service(0, (shape, 1, false));
        let rounds = counts.into_iter().map(|(count, round)| Round {
            edits: vec![(0, Edit::Replicas(count))],
            ..round
        });
        let cluster = Cluster::new([if is_swarm { swarm(db) } else { db }]);
        check_rounds(cluster, &Vec::from_iter(rounds));
    }

    /// Swarm has no sidecars.
    #[test]
    fn the_swarm_dialect_also_keeps_slots_unique_and_with_their_volumes(
        services in vec((shapes(true), 1..4_u32, Just(false)), 1..5),
        rounds in vec(rounds(), 1..12),
    ) {
        let services = services.into_iter().enumerate().map(|(at, shape)| service(at, shape));
        check_rounds(Cluster::new(services.map(swarm)), &rounds);
    }

    #[test]
    fn a_rebalance_onto_a_new_node_is_even_with_the_fewest_moves(counts in vec(1..6_u32, 1..6)) {
        check_rebalance(counts);
    }
}
