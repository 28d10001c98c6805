//! Random crashes, partitions, flapping, dead agents and updates, with gossip that lags.

use api::compose::{STANDBY, STARTED_BY_UP};
use failover::Action;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::host::Workload;
use crate::world::{STANDBY_LABELS, World};

#[test]
fn exactly_the_replicas_run_after_faults_on_a_few_hosts() {
    let starts = seeds(40).map(|seed| simulate(seed, 2 + (seed % 7) as u8));
    assert!(starts.sum::<usize>() > 0, "no fault caused a failover");
}

#[test]
fn exactly_the_replicas_run_after_faults_on_100_hosts() {
    assert!(seeds(1).map(|seed| simulate(seed, 100)).sum::<usize>() > 0);
}

fn seeds(count: u64) -> std::ops::Range<u64> {
    match std::env::var("OVERLAYD_SIM_SEED") {
        Ok(seed) => seed.parse().map(|seed| seed..seed + 1).expect("the seed is a number"),
        Err(_) if std::env::var_os("OVERLAYD_TEST_FULL").is_some() => 0..count * 10,
        Err(_) => 0..count,
    }
}

/// Returns the number of standbys that the faults have started.
fn simulate(seed: u64, size: u8) -> usize {
    println!("OVERLAYD_SIM_SEED={seed}");
    let (mut rng, hosts) = (StdRng::seed_from_u64(seed), usize::from(size));
    let replicas = rng.random_range(1..=3) + hosts / 5;
    let [placed, standbys] =
        [replicas, 4].map(|count| Vec::from_iter((0..count).map(|_| rng.random_range(0..hosts))));
    let mut world = World::new(size, &placed, &standbys);
    (world.rng, world.lag) = (rng, 0.3);
    let mut begun = Vec::new();
    for _ in 0..30 {
        inject(&mut world);
        let seconds = world.rng.random_range(1..45);
        begun.extend(world.run(seconds));
    }
    for host in &mut world.hosts {
        host.side = 0;
        host.set_power(true);
        host.set_docker(true);
        if host.agent.is_none() {
            host.set_agent(true);
        }
    }
    world.run(30);
    // A standby that has flapped stays for up to 15 minutes.
    for _ in 0..960 {
        world.run(1);
        assert!(world.serving() >= replicas, "too many copies were stopped");
    }
    assert_eq!(world.running().count(), replicas);
    assert!(world.running().all(|own| own.version == world.version && !own.has_label(STANDBY)));
    lose_a_host(&mut world, replicas);
    begun.iter().filter(|(.., action)| *action == Action::Start).count()
}

/// Checks that the history has left the standbys able to replace a host, with no extra copy.
fn lose_a_host(world: &mut World, replicas: usize) {
    let victim = world.hosts.iter_mut().find(|host| host.workloads.iter().any(Workload::runs));
    victim.expect("a replica runs").set_power(false);
    let alive = world.hosts.iter().filter(|host| host.is_on).flat_map(|host| &host.workloads);
    let usable = alive.filter(|own| own.version == world.version && own.has_label(STARTED_BY_UP));
    let expected = usable.count().min(replicas);
    world.run(60);
    assert_eq!((world.running().count(), world.serving()), (expected, expected));
}

fn inject(world: &mut World) {
    // Faults on hosts without containers would change little.
    let used = (0..world.hosts.len()).filter(|host| !world.hosts[*host].workloads.is_empty());
    let used = Vec::from_iter(used);
    let host = used[world.rng.random_range(0..used.len())];
    let is_up = world.rng.random_bool(0.5);
    match world.rng.random_range(0..9) {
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
    world.failover().updating = false;
    world.publish(manager);
}
