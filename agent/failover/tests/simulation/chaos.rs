//! Random crashes, partitions, flapping, dead agents, exits and updates, with gossip that lags.
//! Each seed runs with a server, with a service that may complete, or with a single scheduler.

use api::compose::STANDBY;
use failover::Action;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::host::{Host, Workload};
use crate::world::{Invariant, STANDBY_LABELS, World};

#[test]
fn exactly_the_replicas_run_after_faults_on_a_few_hosts() {
    let starts = seeds(14, 400).map(|seed| simulate(seed, 2 + (seed % 7) as u8, false));
    assert!(starts.sum::<usize>() > 0, "no fault caused a failover");
}

#[test]
fn exactly_the_unfinished_replicas_of_a_batch_run_after_faults() {
    let starts = seeds(7, 140).map(|seed| simulate(seed, 2 + (seed % 7) as u8, true));
    assert!(starts.sum::<usize>() > 0, "no fault caused a failover");
}

#[test]
fn exactly_the_replicas_run_after_faults_on_100_hosts() {
    assert!(seeds(1, 10).map(|seed| simulate(seed, 100, seed % 2 == 1)).sum::<usize>() > 0);
}

/// A second copy may run only beyond a partition, or on a host whose agent is down or has old
/// records.
#[test]
fn connected_hosts_run_at_most_one_copy_of_a_scheduler() {
    let starts = seeds(12, 200).map(|seed| simulate_scheduler(seed, 2 + (seed % 4) as u8));
    assert!(starts.sum::<usize>() > 0, "no fault caused a failover");
}

fn seeds(default_count: u64, full_count: u64) -> std::ops::Range<u64> {
    match std::env::var("OVERLAYD_SIM_SEED") {
        Ok(seed) => seed.parse().map(|seed| seed..seed + 1).expect("the seed is a number"),
        Err(_) if std::env::var_os("OVERLAYD_TEST_FULL").is_some() => 0..full_count,
        Err(_) => 0..default_count,
    }
}

/// Returns the number of standbys that the faults have started.
fn simulate(seed: u64, size: u8, may_complete: bool) -> usize {
    println!("OVERLAYD_SIM_SEED={seed}");
    let (mut rng, hosts) = (StdRng::seed_from_u64(seed), usize::from(size));
    let replicas = rng.random_range(1..=3) + hosts / 5;
    let [placed, standbys] =
        [replicas, 4].map(|count| Vec::from_iter((0..count).map(|_| rng.random_range(0..hosts))));
    let mut world = World::new(size, &placed, &standbys);
    (world.rng, world.lag) = (rng, 0.3);
    if may_complete {
        world.list_tasks();
        world.publish(0);
        world.run(20);
    }
    let mut begun = Vec::new();
    for round in 1..=30 {
        inject(&mut world);
        let seconds = world.rng.random_range(1..45);
        begun.extend(world.run(seconds));
        if round % 6 == 0 {
            check_during_faults(&mut world);
        }
    }
    for host in &mut world.hosts {
        host.side = 0;
        host.set_power(true);
        host.set_docker(true);
        if host.agent.is_none() {
            host.set_agent(true);
        }
    }
    world.run(TAKEOVER_S);
    let expected = expected_copies(&world);
    // A standby that has flapped stays for up to 15 minutes.
    for _ in 0..960 {
        world.run(1);
        assert!(world.serving() >= expected, "too many copies were stopped");
    }
    assert_eq!(world.running().count(), expected);
    assert!(world.running().all(|own| own.version == world.version));
    lose_a_host(&mut world);
    begun.iter().filter(|(.., action)| *action == Action::Start).count()
}

/// Checks the upper bound in every second. Returns the number of standbys that have started.
fn simulate_scheduler(seed: u64, size: u8) -> usize {
    println!("OVERLAYD_SIM_SEED={seed}");
    let hosts = usize::from(size);
    let mut world = World::new(size, &[0], &Vec::from_iter(1..hosts));
    world.make_background_worker();
    world.rng = StdRng::seed_from_u64(seed);
    world.invariant = Some(at_most_one_copy());
    let mut begun = Vec::new();
    for _ in 0..30 {
        inject(&mut world);
        let seconds = world.rng.random_range(1..90);
        begun.extend(world.run(seconds));
    }
    begun.iter().filter(|(.., action)| *action == Action::Start).count()
}

/// No isolated host starts a standby, and outside an update, two copies overlap only briefly.
fn at_most_one_copy() -> Invariant {
    let mut overlap_s = 0;
    Box::new(move |world, begun| {
        let hosts = world.hosts.len();
        for (_, host, _) in begun.iter().filter(|(.., action)| *action == Action::Start) {
            let is_isolated = hosts >= 3 && reachable(world, *host).count() == 1;
            assert!(!is_isolated, "the isolated host {host} has started a standby");
        }
        let is_updating = world.deployment.is_updating();
        let copies = (0..hosts).map(|host| copies_known_to(world, host)).max();
        overlap_s = if copies > Some(1) && !is_updating { overlap_s + 1 } else { 0 };
        assert!(overlap_s <= MAX_OVERLAP_S, "{copies:?} copies have run for {overlap_s} s");
    })
}

/// The hosts on one side of a partition, including `host`.
fn reachable(world: &World, host: usize) -> impl Iterator<Item = &Host> {
    let side = world.hosts[host].side;
    world.hosts.iter().filter(move |other| other.is_on && other.side == side)
}

/// The running copies that `host` reaches, and whose agents can report and stop them.
fn copies_known_to(world: &World, host: usize) -> usize {
    let current = reachable(world, host).filter(|other| has_current_records(world, other));
    current.flat_map(|other| &other.workloads).filter(|own| own.runs()).count()
}

fn has_current_records(world: &World, host: &Host) -> bool {
    host.agent.is_some()
        && !host.is_alone
        && host.state.deployment("shop", "web") == Some(&world.deployment)
}

/// The number of copies that have work left.
fn unfinished(world: &World) -> usize {
    let all = world.hosts.iter().flat_map(|host| &host.workloads);
    let finished = all.filter(|own| own.version == world.version && has_completed(world, own));
    (world.deployment.replicas as usize).saturating_sub(finished.count())
}

fn has_completed(world: &World, workload: &Workload) -> bool {
    world.may_complete() && workload.has_finished
}

/// Whether a container of the current version runs, or its agent could start it.
fn is_usable(world: &World, workload: &Workload) -> bool {
    let can_start = workload.has_label(STANDBY) && !has_completed(world, workload);
    workload.version == world.version && (workload.runs() || can_start)
}

/// How many copies run in a settled cluster. No agent stops a current replica.
fn expected_copies(world: &World) -> usize {
    let alive = world.hosts.iter().filter(|host| host.is_on).flat_map(|host| &host.workloads);
    let usable = Vec::from_iter(alive.filter(|own| is_usable(world, own)));
    let replicas = usable.iter().filter(|own| !own.has_label(STANDBY)).count();
    usable.len().min(unfinished(world)).max(replicas)
}

/// Checks that each side of a partition runs as many copies as it can, while the faults last.
fn check_during_faults(world: &mut World) {
    world.run(TAKEOVER_S);
    for side in [0, 1] {
        let hosts = || world.hosts.iter().filter(|host| host.side == side && host.is_on);
        let (current, stale): (Vec<_>, Vec<_>) =
            hosts().partition(|host| has_current_records(world, host));
        let working = current.iter().filter(|host| host.has_docker);
        let workloads = working.flat_map(|host| &host.workloads);
        let usable = Vec::from_iter(workloads.filter(|own| is_usable(world, own)));
        // The copies of a reachable host without an agent count as they were last reported.
        let unknown = stale.iter().flat_map(|host| &host.workloads);
        let unknown = unknown.filter(|own| own.version == world.version).count();
        let least = unfinished(world).saturating_sub(unknown).min(usable.len());
        let running = usable.iter().filter(|own| own.runs()).count();
        assert!(running >= least, "side {side} runs {running} of {least} copies");
    }
}

/// Checks that the history has left the standbys able to replace a host, with no extra copy.
fn lose_a_host(world: &mut World) {
    let victim = world.hosts.iter().position(|host| host.workloads.iter().any(Workload::runs));
    world.hosts[victim.unwrap_or(0)].set_power(false);
    let expected = expected_copies(world);
    world.run(60);
    assert_eq!((world.running().count(), world.serving()), (expected, expected));
}

/// Lets one of a host's containers succeed or fail by itself, or stops it.
fn exit(world: &mut World, host: usize) {
    let cause = world.rng.random_range(0..3);
    let host = &mut world.hosts[host];
    // A success is lost if no agent reports it before Docker restarts.
    let is_observed = host.agent.is_some() && !host.is_alone;
    let Some(workload) = host.workloads.iter_mut().find(|workload| workload.runs()) else { return };
    match cause {
        0 if is_observed => workload.exit(0),
        1 => workload.set_running(false),
        _ => workload.exit(1),
    }
    // A host knows its own report only after gossip's lag.
    world.run(15);
}

fn inject(world: &mut World) {
    // Faults on hosts without containers would change little.
    let used = (0..world.hosts.len()).filter(|host| !world.hosts[*host].workloads.is_empty());
    let used = Vec::from_iter(used);
    let host = used[world.rng.random_range(0..used.len())];
    let is_up = world.rng.random_bool(0.5);
    match world.rng.random_range(0..12) {
        0 | 1 => world.hosts[host].set_power(is_up),
        2 => world.hosts[host].set_agent(is_up),
        3 => world.hosts[host].set_docker(is_up),
        4 => world.hosts.iter_mut().for_each(|host| host.side = world.rng.random_range(0..2)),
        5 => world.hosts.iter_mut().for_each(|host| host.side = 0),
        6 => world.hosts.iter_mut().for_each(|host| host.set_power(true)),
        7 => {
            for _ in 0..4 {
                world.hosts[host].side ^= 2;
                let seconds = world.rng.random_range(1..50);
                world.run(seconds);
            }
        }
        8..=10 => exit(world, host),
        _ => update(world, host),
    }
}

/// Deploys a new version from `manager` on the hosts that it reaches, as `overlayd up` does.
fn update(world: &mut World, manager: usize) {
    let usable = Vec::from_iter((0..world.hosts.len()).filter(|index| {
        let host = &world.hosts[*index];
        host.side == world.hosts[manager].side && host.agent.is_some() && host.has_docker
    }));
    if !usable.contains(&manager) {
        return;
    }
    world.failover().updating = true;
    world.publish(manager);
    world.run(5);
    world.version += 1;
    world.deployment.nodes.clear();
    world.deployment.replaced.clear();
    world.failover().standbys.clear();
    let pick = |world: &mut World| usable[world.rng.random_range(0..usable.len())];
    for _ in 0..world.deployment.replicas {
        let host = pick(world);
        world.add_replica(host);
    }
    // The first entry is forged: `up` has not labelled its container.
    for labels in [&STANDBY_LABELS[..2], STANDBY_LABELS, STANDBY_LABELS, STANDBY_LABELS] {
        let host = pick(world);
        world.add_standby(host, labels);
    }
    world.run(15);
    for (index, host) in world.hosts.iter_mut().enumerate() {
        if usable.contains(&index) {
            host.workloads.retain(|workload| workload.version == world.version);
            continue;
        }
        let replicas = host.workloads.iter().filter(|workload| workload.has_restart_policy);
        let ids = replicas.map(|replica| replica.container.short_id().to_owned());
        world.deployment.replaced_containers.insert(host.id, ids.collect());
        world.deployment.replaced.insert(host.id);
    }
    if world.may_complete() {
        world.list_tasks();
    }
    world.failover().updating = false;
    world.publish(manager);
}

/// Covers the delay of an isolated host, and the turns of all standbys.
const TAKEOVER_S: u32 = 120;
/// How long two copies of a scheduler may run once their hosts reach each other.
const MAX_OVERLAP_S: u32 = 3;
