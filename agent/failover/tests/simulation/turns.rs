//! The order in which the unhealthy replicas of a service restart.

use std::collections::BTreeSet;

use api::compose::RESTART_UNHEALTHY;

use crate::world::{Begun, World};

/// A service with `restart_unhealthy`, whose replicas on these hosts stay unhealthy.
fn all_unhealthy(replicas: &[usize]) -> World {
    let mut world = World::new(3, replicas, &[]);
    for own in world.hosts.iter_mut().flat_map(|host| &mut host.workloads) {
        own.container.labels.insert(RESTART_UNHEALTHY.into(), "true".into());
        own.container.is_unhealthy = true;
    }
    world
}

fn hosts(restarts: &[Begun]) -> BTreeSet<usize> {
    restarts.iter().map(|(_, host, _)| *host).collect()
}

/// Requires that each restart begins after the drain and the start of the one before it.
#[track_caller]
fn assert_apart(restarts: &[Begun]) {
    assert!(restarts.windows(2).all(|pair| pair[1].0 - pair[0].0 >= 7), "{restarts:?}");
}

#[test]
fn replicas_restart_one_at_a_time_and_each_gets_its_turn() {
    for replicas in [&[0, 1, 2][..], &[0, 0, 1, 1, 2]] {
        let restarts = all_unhealthy(replicas).run(2000);
        assert_apart(&restarts);
        assert_eq!(restarts[0].0, 10);
        for round in restarts.chunks_exact(replicas.len()) {
            assert_eq!(hosts(round).len(), 3, "{restarts:?}");
        }
    }
}

#[test]
fn a_replica_that_does_not_restart_or_return_only_delays_the_others() {
    for stuck in 0..3 {
        let mut world = all_unhealthy(&[0, 1, 2]);
        world.hosts[stuck].workloads[0].container.labels.remove(RESTART_UNHEALTHY);
        let restarts = world.run(300);
        assert_apart(&restarts);
        assert!(hosts(&restarts).len() == 2 && !hosts(&restarts).contains(&stuck), "{restarts:?}");

        let mut world = all_unhealthy(&[0, 1, 2]);
        world.hosts[stuck].workloads[0].exit(1);
        let restarts = world.run(300);
        assert_apart(&restarts);
        assert_eq!(hosts(&restarts).len(), 2, "{restarts:?}");
    }
}

#[test]
fn a_host_that_is_down_delays_no_restart() {
    let mut world = all_unhealthy(&[0, 1, 2]);
    world.run(3);
    world.hosts[0].set_power(false);
    assert_eq!(hosts(&world.run(20)), [1, 2].into());
}

#[test]
fn replicas_without_health_records_are_staggered() {
    let mut world = all_unhealthy(&[0, 1, 2]);
    for host in &mut world.hosts {
        host.state.services = Default::default();
    }
    let restarts = world.run(72);
    let first = |host| restarts.iter().find(|begun| begun.1 == host).map(|begun| begun.0);
    assert_eq!(BTreeSet::from_iter((0..3).filter_map(first)), [10, 40, 70].into());
}
