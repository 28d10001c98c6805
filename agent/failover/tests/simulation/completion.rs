//! Services whose containers may complete.

use failover::Action::{RetryStart, Start};
use failover::Event;
use gossip::TaskState::{self, Completed, Pending, Stopped};
use requests::deployments::shortfall;
use requests::jobs::task_state;

use crate::world::World;

/// Replicas and standbys on three hosts, of which only host 2 is a worker.
fn batch(replicas: &[usize], standbys: &[usize]) -> World {
    let mut world = World::new(3, replicas, standbys);
    world.list_tasks();
    world.publish(0);
    assert_eq!(world.run(5), []);
    world
}

/// The state of the first replica, as host 1 sees it.
fn first_task(world: &World) -> TaskState {
    let (id, task) = world.deployment.job_versions[0].tasks.first_key_value().expect("a task");
    task_state(&world.hosts[1].state, id, task)
}

fn missing(world: &World) -> u32 {
    let host = &world.hosts[1];
    let service = host.state.services.values().next();
    shortfall(&host.state, &host.unreachable, &world.deployment, service).missing
}

#[test]
fn completion_outlasts_a_prune_a_reboot_and_the_removal_of_its_host() {
    let mut world = batch(&[2], &[1]);
    let steps: [fn(&mut World); 7] = [
        |world| world.hosts[2].workloads[0].exit(0),
        |world| world.hosts[2].workloads.clear(),
        |world| world.hosts[2].set_power(false),
        |world| world.hosts[2].set_power(true),
        |world| world.hosts[2].set_docker(false),
        |world| {
            world.hosts[2].set_power(false);
            let removed = world.hosts[2].id;
            world.hosts.iter_mut().for_each(|host| _ = host.state.nodes.remove(&removed));
        },
        |world| world.hosts[1].set_agent(true),
    ];
    for (index, step) in steps.into_iter().enumerate() {
        step(&mut world);
        assert_eq!(world.run(100), [], "step {index}");
        assert_eq!((first_task(&world), missing(&world)), (Completed, 0), "step {index}");
    }
    assert!(!world.hosts[1].is_waiting);
}

#[test]
fn exit_with_0_fails_over_after_a_stop_or_a_shutdown() {
    let causes: [fn(&mut World); 4] = [
        |world| world.hosts[0].workloads[0].set_running(false),
        |world| {
            world.hosts[0].workloads[0].events.push(Event::Kill(10));
            world.hosts[0].workloads[0].exit(0);
        },
        |world| [false, true].into_iter().for_each(|runs| world.hosts[0].set_docker(runs)),
        |world| [false, true].into_iter().for_each(|is_on| world.hosts[0].set_power(is_on)),
    ];
    for (index, cause) in causes.into_iter().enumerate() {
        let mut world = batch(&[0], &[1]);
        world.hosts[0].workloads[0].has_restart_policy = false;
        cause(&mut world);
        assert!(matches!(world.run(100)[..], [(_, 1, Start)]), "cause {index}");
        assert_eq!(first_task(&world), Stopped, "cause {index}");
        assert!(!world.hosts[0].is_waiting);
    }
}

#[test]
fn server_that_exits_with_0_fails_over() {
    let mut world = World::new(3, &[0], &[1]);
    world.hosts[0].workloads[0].exit(0);
    assert_eq!(world.run(100), [(11, 1, Start)]);
}

#[test]
fn standby_completes_for_one_replica_and_the_other_still_fails_over() {
    let mut world = batch(&[0, 0], &[1, 2]);
    world.hosts[0].workloads[0].exit(1);
    assert_eq!(world.run(100), [(11, 1, Start)]);
    world.hosts[1].workloads[0].exit(0);
    assert_eq!(world.run(1_000), []);
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 2, Start)]);
}

#[test]
fn replica_does_not_repeat_the_work_that_a_standby_has_completed() {
    for replicas in [&[0][..], &[0, 0]] {
        let mut world = batch(replicas, &[1]);
        let host = &world.hosts[0];
        let ids = host.workloads.iter().map(|own| own.container.short_id().to_owned());
        world.deployment.containers = [(host.id, ids.collect())].into();
        world.publish(0);
        world.run(5);

        world.hosts[0].workloads.iter_mut().for_each(|own| own.has_restart_policy = false);
        world.hosts[0].set_power(false);
        assert_eq!(world.run(100), [(10, 1, Start)]);
        world.hosts[1].workloads[0].exit(0);
        world.run(5);

        world.hosts[0].set_power(true);
        for replica in &mut world.hosts[0].workloads {
            replica.container.is_down_since_shutdown = true;
        }
        let actions = Vec::from_iter(world.run(100).into_iter().map(|(.., action)| action));
        assert_eq!(actions, vec![RetryStart; replicas.len() - 1]);
    }
}

#[test]
fn earlier_reload_and_a_restart_of_the_agent_do_not_hide_a_completion() {
    let mut world = batch(&[0], &[1]);
    world.hosts[0].workloads[0].events.push(Event::Kill(1));
    world.run(100);
    world.hosts[0].set_agent(false);
    world.hosts[0].workloads[0].exit(0);
    world.run(3);
    world.hosts[0].set_agent(true);
    assert_eq!(world.run(100), []);
    assert_eq!(first_task(&world), Completed);
}

#[test]
fn completed_container_that_is_started_again_is_protected_again() {
    let mut world = batch(&[0], &[1]);
    world.hosts[0].workloads[0].exit(0);
    let tasks = &mut world.deployment.job_versions[0].tasks;
    tasks.values_mut().next().expect("a task").state = Completed;
    world.publish(0);
    assert_eq!(world.run(100), []);
    world.hosts[0].workloads[0].set_running(true);
    world.run(5);
    assert_eq!(first_task(&world), Pending);
    world.hosts[0].set_power(false);
    assert_eq!(world.run(100), [(10, 1, Start)]);
}

#[test]
fn worker_cannot_complete_the_task_of_another_host() {
    let mut world = batch(&[0], &[1]);
    let victim = world.hosts[0].id;
    let id = world.hosts[0].workloads[0].container.short_id().to_owned();
    let forged = gossip::FailoverReport {
        tasks: [(id.clone(), Completed)].into(),
        peer_tasks: [((victim, id), Completed)].into(),
        ..Default::default()
    };
    let worker = world.hosts[2].id;
    world.hosts[1].state.nodes.get_mut(&worker).expect("a member").reports.failover = forged.into();
    assert_eq!(first_task(&world), Pending);
    world.hosts[1].state.nodes.remove(&victim);
    assert_eq!(first_task(&world), Pending);
}
