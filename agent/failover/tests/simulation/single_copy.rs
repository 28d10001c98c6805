//! A scheduler: one replica that receives no connections, with the default failover.

use failover::Action::{Drain, Start, Stop};

use crate::world::World;

/// The replica is on host 0.
fn scheduler(size: u8, standbys: &[usize]) -> World {
    let mut world = World::new(size, &[0], standbys);
    world.make_background_worker();
    world
}

#[test]
fn isolated_host_starts_no_standby_and_waits_a_full_delay_afterwards() {
    let mut world = scheduler(3, &[1]);
    world.hosts[1].side = 1;
    assert_eq!(world.run(1_000), []);
    world.hosts[2].side = 1;
    assert_eq!(world.run(100), [(10, 1, Start)]);
}

#[test]
fn stated_failover_or_a_listener_accepts_extra_copies() {
    let changes: [fn(&mut World); 3] = [
        |world| world.deployment.is_failover_stated = true,
        |world| world.failover().receives_connections = true,
        |world| world.hosts[1].state.projects = Default::default(),
    ];
    for change in changes {
        let mut world = scheduler(3, &[1]);
        change(&mut world);
        world.publish(1);
        world.hosts[1].side = 1;
        assert_eq!(world.run(100), [(40, 1, Start)]);
        world.hosts[1].side = 0;
        assert_eq!(world.run(100), [(30, 1, Drain), (44, 1, Stop)]);
    }
}

#[test]
fn standby_stops_as_soon_as_the_replica_runs_again() {
    for size in [2, 3] {
        let mut world = scheduler(size, &[1]);
        // Flapping adds no wait.
        for _ in 0..3 {
            world.hosts[0].set_docker(false);
            assert_eq!(world.run(100), [(11, 1, Start)]);
            world.hosts[0].set_docker(true);
            assert_eq!(world.run(100), [(1, 1, Stop)]);
        }
    }
}

#[test]
fn no_standby_runs_beside_an_unhealthy_replica() {
    let mut world = scheduler(3, &[1]);
    world.hosts[0].workloads[0].container.is_unhealthy = true;
    assert_eq!(world.run(1_000), []);
    world.hosts[0].set_docker(false);
    assert_eq!(world.run(100), [(11, 1, Start)]);
    world.hosts[0].set_docker(true);
    assert_eq!(world.run(1_000), [(1, 1, Stop)]);
}

#[test]
fn no_standby_runs_beside_an_unhealthy_standby() {
    let mut world = scheduler(4, &[1, 2]);
    world.hosts[1].workloads[0].container.is_unhealthy = true;
    world.hosts[0].set_power(false);
    assert_eq!(world.run(1_000), [(10, 1, Start)]);
}

#[test]
fn other_delay_than_the_default_shows_a_stated_failover() {
    let mut world = scheduler(3, &[1]);
    world.failover().delay_ms = 15_000;
    world.publish(1);
    world.hosts[1].side = 1;
    assert_eq!(world.run(100), [(60, 1, Start)]);
}

#[test]
fn delay_that_an_update_has_left_shows_no_stated_failover() {
    let mut world = scheduler(3, &[1]);
    world.failover().delay_ms = api::types::Failover::TAKE_OVER_DELAY_MS;
    world.publish(1);
    world.hosts[1].side = 1;
    assert_eq!(world.run(3_000), []);
}

#[test]
fn one_of_two_hosts_takes_over_from_the_other() {
    let mut world = scheduler(2, &[1]);
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 1, Start)]);
}

#[test]
fn later_standby_yields_at_once_to_an_earlier_one() {
    let mut world = scheduler(4, &[1, 2]);
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 1, Start)]);
    world.hosts[1].side = 1;
    assert_eq!(world.run(100), [(10, 2, Start)]);
    world.hosts[1].side = 0;
    assert_eq!(world.run(100), [(0, 2, Stop)]);
}
