//! Replicas that Docker has failed to restart, or has left stopped after a shutdown.

use api::compose::{STANDBY, STARTED_BY_UP, parking_mark};
use failover::{Action, Container};
use gossip::TaskState;

use crate::world::{REPLICA_LABELS, World};

fn one_recorded_replica() -> World {
    let mut world = World::new(1, &[0], &[]);
    let id = replica(&mut world).short_id().to_owned();
    world.deployment.containers = [(world.hosts[0].id, [id].into())].into();
    world.publish(0);
    world
}

/// One recorded replica, which has crashed and whose restart has failed.
pub(crate) fn after_a_failed_start() -> World {
    let mut world = one_recorded_replica();
    world.hosts[0].workloads[0].exit(1);
    replica(&mut world).has_failed_start = true;
    world
}

fn replica(world: &mut World) -> &mut Container {
    &mut world.hosts[0].workloads[0].container
}

#[test]
fn start_is_retried_with_a_backoff_until_it_succeeds() {
    let mut world = after_a_failed_start();
    world.hosts[0].workloads[0].cannot_start = true;
    // Each attempt takes a second.
    let attempts = [2, 7, 16, 33, 64, 95].map(|second| (second, 0, Action::RetryStart));
    assert_eq!(world.run(100), attempts);
    world.hosts[0].workloads[0].cannot_start = false;
    assert_eq!(world.run(100), [(26, 0, Action::RetryStart)]);
    assert_eq!(world.serving(), 1);
    assert!(!world.hosts[0].is_waiting);

    world.hosts[0].workloads[0].exit(1);
    replica(&mut world).has_failed_start = true;
    assert_eq!(world.run(10), [(2, 0, Action::RetryStart)]);
}

#[test]
fn next_agent_restarts_the_sidecars_once_their_owner_runs() {
    let mut world = after_a_failed_start();
    replica(&mut world).may_have_stale_sidecars = true;
    assert_eq!(world.run(3), [(2, 0, Action::RetryStart)]);
    world.hosts[0].workloads[0].set_running(true);
    world.hosts[0].set_agent(true);
    assert_eq!(world.run(10), [(0, 0, Action::RestartSidecars)]);
}

#[test]
fn only_a_wanted_replica_is_retried() {
    let stays_stopped = |reason: &str, change: fn(&mut World)| {
        let mut world = after_a_failed_start();
        change(&mut world);
        world.publish(0);
        assert_eq!(world.run(60), [], "{reason}");
    };
    stays_stopped("a user has stopped it", |world| replica(world).has_failed_start = false);
    stays_stopped("it is not listed", |world| world.deployment.containers.clear());
    stays_stopped("a run is unfinished", |world| world.deployment.is_unfinished = true);
    stays_stopped("a restart runs", |world| world.failover().updating = true);
    stays_stopped("the records may be old", |world| world.hosts[0].is_alone = true);
    stays_stopped("its service is removed", |world| {
        world.hosts[0].state.services = Default::default();
    });
    stays_stopped("its service has left a network", |world| {
        replica(world).networks.insert("other".into());
    });
    stays_stopped("down has begun", |world| {
        world.deployment.nodes.insert(world.hosts[0].id, 0);
    });
    stays_stopped("its node was given up", |world| {
        world.deployment.replaced.insert(world.hosts[0].id);
    });
    stays_stopped("it was not deployed", |world| {
        replica(world).labels.remove(STARTED_BY_UP);
    });
    stays_stopped("it is a standby", |world| {
        replica(world).labels.insert(STANDBY.into(), "true".into());
    });
    stays_stopped("it is parked", |world| {
        let parked = replica(world);
        parked.name += &parking_mark(&parked.id);
    });
    stays_stopped("its replacement exists", |world| {
        world.create(0, REPLICA_LABELS);
    });
    stays_stopped("it has completed", |world| {
        world.list_tasks();
        for task in world.deployment.job_versions[0].tasks.values_mut() {
            task.state = TaskState::Completed;
        }
        world.hosts[0].set_docker(false);
        world.hosts[0].set_docker(true);
    });
}

/// Restarts Docker, which leaves an `on-failure` replica stopped after its exit with 0.
fn restart_docker(world: &mut World) {
    world.hosts[0].workloads[0].has_restart_policy = false;
    world.hosts[0].set_docker(false);
    world.run(5);
    world.hosts[0].set_docker(true);
    replica(world).is_down_since_shutdown = true;
}

#[test]
fn server_or_unfinished_job_starts_after_a_shutdown() {
    // The owner of a sidecar's namespaces is no task, even if it may be a job.
    for (replicas, is_task) in [(1, false), (1, true), (0, true), (0, false)] {
        let mut world = one_recorded_replica();
        world.deployment.replicas = replicas;
        if is_task {
            world.list_tasks();
        }
        world.publish(0);
        let host = &world.hosts[0];
        let is_server_or_task = host.workloads[0].container.is_server_or_task(&host.state);
        assert_eq!(is_server_or_task, replicas > 0 || is_task);
        restart_docker(&mut world);
        assert_eq!(world.run(60), [(2, 0, Action::RetryStart)]);
        assert_eq!(world.serving(), 1);
    }
}

#[test]
fn shutdown_repeats_no_completed_task() {
    let mut world = one_recorded_replica();
    world.deployment.replicas = 0;
    world.list_tasks();
    world.publish(0);
    world.hosts[0].workloads[0].exit(0);
    world.run(5);
    restart_docker(&mut world);
    assert_eq!(world.run(60), []);
}
