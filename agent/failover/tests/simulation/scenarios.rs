//! One fault at a time, with the second at which each host acts. A record reaches the other hosts
//! one second after it is written.

use std::time::Duration;

use api::compose::{
    DRAIN_MS, PROJECT, RESTART_UNHEALTHY, SERVICE, STANDBY, STARTED_BY_UP, STATELESS, parking_mark,
};
use api::types::StandbyState;
use failover::Action::{Drain, Restart, Start, Stop, StopReplaced, Undrain};
use failover::Container;

use crate::world::{REPLICA_LABELS, STANDBY_LABELS, World};

/// One replica on host 0, and standbys on hosts 1 and 2.
fn three_hosts() -> World {
    World::new(3, &[0], &[1, 2])
}

/// As [`three_hosts`], after host 1 has taken over from host 0.
fn failed_over() -> World {
    let mut world = three_hosts();
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 1, Start)]);
    world
}

fn first_container(world: &mut World, host: usize) -> &mut Container {
    &mut world.hosts[host].workloads[0].container
}

fn states(world: &World, host: usize) -> Vec<StandbyState> {
    world.status(host).standbys.iter().map(|standby| standby.state).collect()
}

#[test]
fn standby_yields_to_a_returned_replica_and_waits_longer_when_it_flaps() {
    let mut world = failed_over();
    world.hosts[0].set_power(true);
    assert_eq!(world.run(100), [(33, 1, Drain), (47, 1, Stop)]);
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 1, Start)]);
    first_container(&mut world, 1).labels.insert(DRAIN_MS.into(), "20000".into());
    world.hosts[0].set_power(true);
    assert_eq!(world.run(100), [(63, 1, Drain), (97, 1, Stop)]);
    assert_eq!(states(&world, 0), [StandbyState::Idle; 2]);
}

#[test]
fn stop_that_takes_effect_late_is_repeated_and_is_no_failure() {
    let mut world = failed_over();
    world.hosts[1].workloads[0].ignores_stop = true;
    world.hosts[0].set_power(true);
    assert_eq!(world.run(49), [(33, 1, Drain), (47, 1, Stop), (48, 1, Stop)]);
    world.hosts[1].workloads[0].set_running(false);
    world.run(5);
    assert_eq!(states(&world, 0), [StandbyState::Idle; 2]);
}

#[test]
fn standby_keeps_serving_when_its_service_is_removed_and_applied_with_a_pin() {
    let mut world = failed_over();
    world.deployment.replicas = 0;
    world.publish(1);
    assert_eq!(world.run(100), []);
    let state = &world.hosts[1].state;
    let mut service = state.services.values().next().expect("there is one").clone();
    service.body.spec.one_replica = true;
    let backends = state.backends_of(&service);
    assert!(backends.iter().any(|own| own.endpoint.is_standby() && own.ineligible.is_none()));
}

#[test]
fn standby_stays_while_the_returned_replica_is_unhealthy() {
    let mut world = failed_over();
    first_container(&mut world, 0).is_unhealthy = true;
    world.hosts[0].set_power(true);
    assert_eq!(world.run(300), []);
}

#[test]
fn drained_standby_serves_again_if_it_is_needed_even_after_an_agent_restart() {
    for restarts_agent in [false, true] {
        let mut world = failed_over();
        world.hosts[0].set_power(true);
        assert_eq!(world.run(37), [(33, 1, Drain)]);
        world.hosts[0].set_power(false);
        if restarts_agent {
            world.hosts[1].set_agent(true);
        }
        assert_eq!(world.run(100), [(0, 1, Undrain)]);
    }
}

#[test]
fn dead_docker_and_deleted_container_count_as_missing() {
    let faults: [fn(&mut World); 2] =
        [|world| world.hosts[0].set_docker(false), |world| world.hosts[0].workloads.clear()];
    for fault in faults {
        let mut world = three_hosts();
        fault(&mut world);
        assert_eq!(world.run(100), [(11, 1, Start)]);
    }
}

#[test]
fn dead_agent_and_short_outages_start_nothing() {
    let mut world = three_hosts();
    world.hosts[0].set_agent(false);
    assert_eq!(world.run(100), []);
    for side in [1, 0, 1, 0] {
        world.hosts[0].side = side;
        assert_eq!(world.run(9), []);
    }
}

#[test]
fn time_in_which_the_agent_did_not_run_does_not_count() {
    let mut world = three_hosts();
    world.hosts[0].side = 1;
    world.run(2);
    world.now += Duration::from_secs(60);
    assert_eq!(world.run(2), []);
}

#[test]
fn each_missing_replica_has_its_own_delay() {
    let mut world = World::new(4, &[0, 1], &[2, 3]);
    world.hosts[0].set_power(false);
    world.run(6);
    world.hosts[1].set_power(false);
    assert_eq!(world.run(100), [(4, 2, Start), (10, 3, Start)]);
}

#[test]
fn pruned_standby_and_one_without_an_agent_cost_no_time() {
    let mut world = World::new(4, &[0], &[1, 2, 3]);
    world.hosts[1].workloads.clear();
    world.hosts[2].set_agent(false);
    world.run(2);
    assert_eq!(states(&world, 3)[..2], [StandbyState::Missing, StandbyState::Unavailable]);
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 3, Start)]);
}

#[test]
fn next_standby_takes_over_from_one_that_cannot_start() {
    let mut world = three_hosts();
    world.hosts[1].workloads[0].cannot_start = true;
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 1, Start), (22, 2, Start)]);
    world.hosts[1].set_agent(true);
    world.run(5);
    assert_eq!(states(&world, 2), [StandbyState::Failed, StandbyState::Running]);
}

#[test]
fn next_standby_takes_over_from_one_whose_host_sees_no_fault() {
    let mut world = three_hosts();
    world.detects_failures = false;
    world.hosts[2].unreachable.nodes = [world.hosts[0].id].into();
    assert_eq!(world.run(100), [(25, 2, Start)]);
}

#[test]
fn standby_that_a_restart_of_docker_stops_has_not_failed() {
    let mut world = failed_over();
    world.hosts[0].set_power(true);
    world.run(10);
    world.hosts[1].workloads[0].set_running(false);
    assert_eq!(world.run(100), []);
    assert_eq!(states(&world, 0), [StandbyState::Idle; 2]);
}

#[test]
fn unhealthy_standby_is_replaced_by_the_next() {
    let mut world = failed_over();
    first_container(&mut world, 1).is_unhealthy = true;
    assert_eq!(world.run(100), [(11, 2, Start), (46, 1, Drain), (60, 1, Stop)]);
}

#[test]
fn only_standby_is_retried_with_a_backoff() {
    let mut world = World::new(2, &[0], &[1]);
    world.hosts[1].workloads[0].cannot_start = true;
    world.hosts[0].set_power(false);
    assert_eq!(world.run(50), [10, 16, 27, 48].map(|second| (second, 1, Start)));
    world.hosts[1].workloads[0].cannot_start = false;
    assert_eq!(world.run(100), [(39, 1, Start)]);
    assert_eq!(states(&world, 1), [StandbyState::Running]);
}

#[test]
fn isolated_host_waits_longer_and_starts_nothing_after_a_boot() {
    let mut world = three_hosts();
    world.hosts[1].side = 1;
    assert_eq!(world.run(100), [(40, 1, Start)]);
    world.hosts[1].set_power(false);
    world.hosts[1].set_power(true);
    assert_eq!(world.run(300), []);
}

#[test]
fn update_explains_a_stopped_replica_for_ten_minutes_but_never_a_dead_host() {
    for (is_host_on, second) in [(true, 611), (false, 10)] {
        let mut world = three_hosts();
        world.failover().updating = true;
        world.publish(1);
        world.hosts[0].workloads.clear();
        world.hosts[0].set_power(is_host_on);
        assert_eq!(world.run(700), [(second, 1, Start)]);
    }
}

#[test]
fn host_that_dies_while_its_replica_moves_is_covered() {
    let mut world = three_hosts();
    world.failover().updating = true;
    world.deployment.nodes.insert(world.hosts[2].id, 1);
    world.publish(1);
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 1, Start)]);
}

#[test]
fn standby_that_exits_does_not_wait_for_the_delay_again() {
    let mut world = World::new(2, &[0], &[1]);
    world.hosts[0].set_power(false);
    world.run(30);
    world.hosts[1].workloads[0].exit(1);
    assert_eq!(world.run(30), [(5, 1, Start)]);
}

#[test]
fn surplus_standby_that_exits_stays_failed_unless_it_has_served_during_a_stable_run() {
    for (seconds, is_unhealthy, expected) in [
        (30, false, StandbyState::Idle),
        (30, true, StandbyState::Failed),
        (12, false, StandbyState::Failed),
    ] {
        let mut world = World::new(2, &[0], &[1]);
        first_container(&mut world, 1).is_unhealthy = is_unhealthy;
        world.hosts[0].set_power(false);
        assert_eq!(world.run(seconds), [(10, 1, Start)]);
        world.hosts[0].set_power(true);
        world.run(5);
        world.hosts[1].workloads[0].exit(137);
        assert_eq!(world.run(3), []);
        assert_eq!(states(&world, 0), [StandbyState::Failed]);
        assert_eq!(world.run(100), []);
        assert_eq!(states(&world, 0), [expected], "after {seconds} s");
    }
}

#[test]
fn earlier_run_does_not_excuse_a_crash_after_a_manual_start() {
    let mut world = failed_over();
    world.hosts[0].set_power(true);
    world.run(100);
    world.hosts[1].workloads[0].set_running(true);
    world.run(2);
    world.hosts[1].workloads[0].exit(1);
    assert_eq!(world.run(100), []);
    assert_eq!(states(&world, 0), [StandbyState::Failed, StandbyState::Idle]);
}

#[test]
fn start_on_a_full_disk_is_excused_once_no_replica_is_missing_but_an_earlier_failure_is_not() {
    for (is_broken, expected) in [(false, StandbyState::Idle), (true, StandbyState::Failed)] {
        let mut world = World::new(2, &[0], &[1]);
        world.hosts[1].workloads[0].cannot_start = true;
        world.hosts[1].workloads[0].lacks_space = !is_broken;
        world.hosts[0].set_power(false);
        assert_eq!(world.run(14), [(10, 1, Start)]);
        world.hosts[1].workloads[0].lacks_space = true;
        world.run(25);
        assert_eq!(states(&world, 1), [StandbyState::Failed]);
        world.hosts[0].set_power(true);
        assert_eq!(world.run(100), []);
        assert_eq!(states(&world, 0), [expected]);
    }
}

#[test]
fn standby_is_usable_again_when_its_service_returns_to_its_networks() {
    let mut world = World::new(2, &[0], &[1]);
    for (network, expected) in [("other", StandbyState::Failed), ("app", StandbyState::Idle)] {
        first_container(&mut world, 1).networks = [network.into()].into();
        world.run(2);
        assert_eq!(states(&world, 0), [expected]);
    }
}

#[test]
fn unlisted_standby_serves_until_the_update_ends() {
    let mut world = failed_over();
    let is_fenced = |world: &World| {
        let state = &world.hosts[2].state;
        state.endpoints.values().any(|endpoint| state.is_replaced_by_up(endpoint))
    };
    world.failover().standbys.clear();
    world.failover().updating = true;
    world.publish(2);
    assert_eq!((world.run(700), is_fenced(&world)), (vec![], false));
    world.deployment.failover = None;
    world.publish(2);
    assert!(is_fenced(&world));
    assert_eq!(world.run(100), [(0, 1, Drain), (14, 1, Stop)]);
}

#[test]
fn drain_starts_a_standby_at_once_but_not_for_a_background_worker() {
    for (receives_connections, expected) in [(true, vec![(0, 2, Start)]), (false, vec![])] {
        let mut world = three_hosts();
        world.failover().receives_connections = receives_connections;
        world.publish(0);
        let drained = [world.hosts[0].id, world.hosts[1].id];
        world.hosts.iter_mut().for_each(|host| host.state.drained.extend(drained));
        assert_eq!(world.run(100), expected);
    }
}

#[test]
fn endpoints_beyond_the_placement_do_not_prevent_a_failover() {
    let mut world = World::new(4, &[0, 1], &[2]);
    for (host, labels) in [(1, REPLICA_LABELS), (3, REPLICA_LABELS), (3, &STANDBY_LABELS[1..])] {
        world.create(host, labels).set_running(true);
    }
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 2, Start)]);
}

#[test]
fn record_starts_only_an_unparked_standby_of_its_service_on_that_services_networks() {
    let changes: [fn(&mut Container); 6] = [
        |container| _ = container.labels.remove(STANDBY),
        |container| _ = container.labels.remove(STARTED_BY_UP),
        |container| _ = container.labels.insert(PROJECT.into(), "bank".into()),
        |container| _ = container.labels.insert(SERVICE.into(), "db".into()),
        |container| container.name += &parking_mark(&container.id),
        |container| _ = container.networks.insert("other".into()),
    ];
    for change in changes {
        let mut world = World::new(2, &[0], &[1]);
        change(first_container(&mut world, 1));
        world.hosts[0].set_power(false);
        assert_eq!(world.run(100), []);
        assert!(matches!(states(&world, 1)[0], StandbyState::Missing | StandbyState::Failed));
    }
}

#[test]
fn record_stops_only_the_named_containers_of_its_service_that_have_no_data() {
    let mut world = World::new(7, &[0, 1, 2, 3, 4, 5, 6], &[]);
    for host in &world.hosts[..6] {
        let id = host.workloads[0].container.short_id().to_owned();
        world.deployment.replaced_containers.insert(host.id, [id].into());
    }
    world.deployment.replaced.insert(world.hosts[6].id);
    first_container(&mut world, 1).labels.insert(STATELESS.into(), "true".into());
    first_container(&mut world, 1).has_writable_mount = true;
    first_container(&mut world, 2).has_writable_mount = true;
    first_container(&mut world, 3).labels.remove(STARTED_BY_UP);
    first_container(&mut world, 4).labels.insert(PROJECT.into(), "bank".into());
    first_container(&mut world, 5).labels.insert(SERVICE.into(), "db".into());
    world.publish(0);
    assert_eq!(world.run(100), [(0, 0, StopReplaced), (0, 1, StopReplaced)]);
}

/// Two replicas, of which the one on host 0 is unhealthy and has `restart_unhealthy`.
fn unhealthy() -> World {
    let mut world = World::new(2, &[0, 1], &[]);
    first_container(&mut world, 0).labels.insert(RESTART_UNHEALTHY.into(), "true".into());
    first_container(&mut world, 0).is_unhealthy = true;
    world
}

#[test]
fn unhealthy_container_restarts_with_a_backoff_that_recovery_resets() {
    let mut world = unhealthy();
    assert_eq!(world.run(100), [10, 34, 78].map(|second| (second, 0, Restart)));
    first_container(&mut world, 0).is_unhealthy = false;
    assert_eq!(world.run(700), []);
    first_container(&mut world, 0).is_unhealthy = true;
    assert_eq!(world.run(20), [(10, 0, Restart)]);
}

#[test]
fn next_agent_undoes_the_drain_of_a_restart_or_completes_its_stop() {
    for (has_stopped, expected) in [(false, Undrain), (true, Restart)] {
        let mut world = unhealthy();
        assert_eq!(world.run(12), [(10, 0, Restart)]);
        if has_stopped {
            world.hosts[0].workloads[0].set_running(false);
            first_container(&mut world, 0).is_restart_pending = true;
        }
        world.hosts[0].set_agent(true);
        assert_eq!(world.run(10), [(0, 0, expected)]);
    }
}

#[test]
fn container_that_up_is_replacing_is_not_restarted() {
    let mut world = unhealthy();
    world.create(0, REPLICA_LABELS);
    assert_eq!(world.run(100), []);
}

#[test]
fn status_names_the_hosts_whose_failure_no_standby_covers() {
    assert_eq!(World::new(3, &[0, 1, 2], &[0]).status(1).critical_nodes, ["host0"]);
    let mut world = World::new(3, &[0, 1, 2], &[0, 1]);
    assert_eq!(world.status(1).critical_nodes, [""; 0]);
    world.hosts[0].set_power(false);
    world.run(30);
    assert_eq!(states(&world, 1), [StandbyState::Unavailable, StandbyState::Running]);
    assert_eq!(world.status(1).critical_nodes.len(), 2);
}

#[test]
fn idle_standbys_cause_no_write_and_no_timer() {
    let mut world = World::new(2, &[0], &[1; 100]);
    let writes = world.hosts[1].writes;
    assert_eq!(world.run(10), []);
    assert_eq!((world.hosts[1].writes, world.hosts[1].is_waiting), (writes, false));
}
