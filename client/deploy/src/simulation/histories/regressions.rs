//! Shrunk histories that have broken a rule.

use super::event::Event::{self, *};
use super::observation::Exit;
use super::player::play;
use super::stack::Setting::*;

fn check(events: &[Event]) {
    let playback = play(events);
    assert!(playback.violation.is_none(), "{playback}");
    assert!(playback.events == events, "an event is impossible\n{playback}");
}

#[test]
fn scale_down_keeps_the_data_of_a_replica_that_crashed() {
    check(&[Deploy(vec![Service("db", 0)]), Scale("db", 2), Crash("db"), Scale("db", 1)]);
}

#[test]
fn scale_down_keeps_the_data_of_an_unhealthy_replica() {
    check(&[
        Deploy(vec![Service("db", 0)]),
        Scale("db", 3),
        Unhealthy("db"),
        Deploy(vec![Service("db", 0)]),
    ]);
}

#[test]
fn scale_down_keeps_the_data_of_a_host_that_is_down() {
    check(&[Deploy(vec![Service("db", 0)]), HostFails("h1"), Scale("db", 2), Rollback]);
}

#[test]
fn scale_down_from_another_manager_keeps_the_oldest_data() {
    check(&[
        Deploy(vec![Service("db", 0)]),
        Scale("db", 3),
        UseManager("h2"),
        Deploy(vec![Service("db", 4)]),
    ]);
}

#[test]
fn database_that_is_added_again_gets_its_oldest_data() {
    check(&[
        Deploy(vec![Service("db", 0)]),
        Scale("db", 3),
        Deploy(vec![]),
        Deploy(vec![Service("db", 0)]),
    ]);
}

#[test]
fn automatic_rollback_restores_isolation() {
    check(&[Deploy(vec![Isolated]), Deploy(vec![Broken("web")])]);
}

#[test]
fn automatic_rollback_restores_the_list_of_a_network() {
    check(&[
        Deploy(vec![NetworkAllowTo("192.0.2.64/26")]),
        Deploy(vec![Service("import", 0), Broken("import")]),
    ]);
}

#[test]
fn automatic_rollback_lifts_new_isolation() {
    check(&[Deploy(vec![]), Deploy(vec![Service("seed", 0), Isolated, Broken("seed")])]);
}

#[test]
fn rollback_does_not_finish_a_killed_deployment() {
    check(&[
        Deploy(vec![]),
        Deploy(vec![Service("web", 3)]),
        Rollback,
        KillAt(": Start ", 0),
        Deploy(vec![Service("web", 3)]),
        Rollback,
    ]);
}

#[test]
fn rollback_after_a_failed_deployment_keeps_the_release() {
    check(&[
        Deploy(vec![]),
        Scale("web", 2),
        Deploy(vec![Service("migrate", 0), Broken("migrate")]),
        Rollback,
    ]);
}

#[test]
fn rebalance_does_not_rerun_a_pruned_job() {
    check(&[Deploy(vec![Service("import", 0)]), Prune, Rebalance]);
}

#[test]
fn rebalance_does_not_rerun_the_job_of_a_host_that_is_down() {
    check(&[Deploy(vec![Service("seed", 0)]), HostFails("h1"), Rebalance]);
}

#[test]
fn changed_job_does_not_make_a_rollback_partial() {
    check(&[Deploy(vec![Service("import", 0)]), Deploy(vec![Service("import", 4), Broken("web")])]);
}

#[test]
fn partial_deployment_keeps_the_record_of_lost_data() {
    check(&[
        Deploy(vec![Swarm, Service("db", 0), Service("queue", 0)]),
        HostJoins("h4"),
        Scale("queue", 2),
        Deploy(vec![]),
        HostRemoved("h2"),
        HostFails("h4"),
        Deploy(vec![Swarm, Service("queue", 6)]),
        RollbackBy(2),
    ]);
}

#[test]
fn crashing_job_of_a_killed_deployment_fails_the_next_one() {
    check(&[
        KillAt(": Remove ", 0),
        Deploy(vec![Service("import", 11), Broken("import")]),
        Deploy(vec![Service("import", 11), Broken("import")]),
    ]);
}

#[test]
fn scaling_saves_no_service_of_a_killed_deployment() {
    check(&[
        Deploy(vec![Service("db", 0)]),
        KillAt("agent: record web", 0),
        Deploy(vec![Service("import", 0)]),
        Scale("db", 1),
    ]);
}

#[test]
fn job_of_a_deployment_that_was_killed_in_its_clean_up_runs_once() {
    for kill in [KillAt(": Remove ", 0), KillAt("agent: apply", 1)] {
        check(&[
            Deploy(vec![Service("seed", 0)]),
            kill,
            Deploy(vec![Service("seed", 1)]),
            Rollback,
            Deploy(vec![Service("seed", 1)]),
        ]);
    }
}

#[test]
fn rollback_ends_the_drain_of_a_killed_scale_down() {
    check(&[
        Deploy(vec![Replicas("web", 2)]),
        KillAt("agent: drain", 0),
        Scale("web", 1),
        Rollback,
    ]);
}

#[test]
fn rollback_ends_the_drain_of_a_killed_prune() {
    check(&[Deploy(vec![Service("db", 0)]), KillAt("agent: drain", 0), Deploy(vec![]), Rollback]);
}

#[test]
fn killed_rollback_is_no_change_of_a_job() {
    check(&[
        Deploy(vec![Swarm, Service("migrate", 1)]),
        Deploy(vec![Swarm, Service("web", 2), Service("queue", 0)]),
        KillAt(": Stop ", 1),
        Rollback,
        Deploy(vec![Swarm, Service("migrate", 1)]),
    ]);
}

#[test]
fn deployment_lifts_the_list_that_a_partial_rollback_has_retained() {
    check(&[
        Deploy(vec![Service("db", 0)]),
        Unhealthy("db"),
        Deploy(vec![Swarm, Service("db", 0), NetworkAllowTo("192.0.2.64/26"), Broken("web")]),
        Deploy(vec![Swarm, Service("db", 0)]),
    ]);
}

#[test]
fn scale_down_onto_a_drained_node_leaves_no_pin_on_the_idle_copy() {
    check(&[
        Deploy(vec![Service("db", 0)]),
        HostRemoved("h1"),
        Scale("db", 2),
        Crash("db"),
        Vacate("h2"),
        Rollback,
        Deploy(vec![Service("db", 0)]),
    ]);
}

#[test]
fn partial_rollback_does_not_finish_its_release() {
    check(&[
        Deploy(vec![Swarm, Service("queue", 0)]),
        HostFails("h1"),
        Deploy(vec![Swarm, Service("queue", 0), Service("web", 1)]),
        RollbackBy(0),
        HostReturns("h1"),
        Rollback,
    ]);
}

#[test]
fn scaling_gives_a_new_manager_the_key_of_a_job() {
    check(&[
        Deploy(vec![Service("seed", 0)]),
        HostRemoved("h1"),
        HostJoins("h4"),
        HostFails("h3"),
        Scale("web", 1),
        HostFails("h2"),
        Rebalance,
    ]);
}

#[test]
fn scale_down_drops_the_slot_that_has_lost_its_data() {
    check(&[
        Deploy(vec![Swarm, Service("db", 0), Replicas("queue", 3), Service("queue", 2)]),
        HostRemoved("h2"),
        Vacate("h3"),
        Scale("queue", 1),
    ]);
}

#[test]
fn scale_down_leaves_no_pin_on_a_replica_that_it_gives_up() {
    check(&[
        Deploy(vec![]),
        Deploy(vec![Service("db", 0)]),
        HostFails("h1"),
        Scale("db", 3),
        RollbackBy(2),
        Rollback,
        HostFails("h3"),
        Deploy(vec![Service("db", 0)]),
        HostReturns("h3"),
        Deploy(vec![Service("db", 0)]),
    ]);
}

#[test]
fn rollback_names_the_retained_list_that_its_run_has_lifted() {
    check(&[
        Deploy(vec![Replicas("web", 2), Service("db", 0)]),
        Deploy(vec![Swarm, NetworkAllowTo("192.0.2.64/26"), Service("queue", 0)]),
        HostFails("h1"),
        Rollback,
        Deploy(vec![Swarm, Service("queue", 0), Broken("web")]),
        HostReturns("h1"),
    ]);
}

#[test]
fn failed_addition_leaves_a_stranded_container_restricted() {
    check(&[
        Deploy(vec![Replicas("web", 2), Service("migrate", 0)]),
        Deploy(vec![Swarm, NetworkAllowTo("192.0.2.64/26"), Service("queue", 0)]),
        HostFails("h1"),
        Rollback,
        Deploy(vec![Swarm, NetworkAllowTo("192.0.2.64/26"), Service("queue", 0), Broken("web")]),
        HostReturns("h1"),
    ]);
}

#[test]
fn tasks_of_a_second_project_follow_a_move() {
    let playback = play(&[
        Deploy(vec![Service("db", 0)]),
        DeployTools,
        RunOneOff("backup"),
        RunOneOff("archive"),
        MoveData("db", "h2"),
        RunOneOff("backup"),
        UseManager("h3"),
        RunOneOff("archive"),
    ]);
    assert!(playback.violation.is_none() && playback.exits == [Exit::Succeeded; 7], "{playback}");
}

#[test]
fn added_manager_rolls_back_with_the_current_secret_by_itself() {
    check(&[
        SetSecret(0),
        Deploy(vec![Secret("web")]),
        SetSecret(1),
        Deploy(vec![Secret("web"), Service("web", 1)]),
        HostRemoved("h2"),
        HostRemoved("h3"),
        AddManager("h4"),
        HostRemoved("h1"),
        RemoveSecret,
        Rollback,
    ]);
}

#[test]
fn refused_removal_of_a_secret_outdates_no_managers_copy() {
    check(&[SetSecret(0), Deploy(vec![Secret("web")]), HostFails("h2"), RemoveSecret]);
}

#[test]
fn task_refuses_to_run_without_a_lost_anonymous_volume() {
    check(&[Deploy(vec![Service("uploads", 0)]), HostRemoved("h1"), RunOneOff("uploads")]);
}

#[test]
fn task_gets_the_oldest_copy_or_refuses() {
    let scaled = [Deploy(vec![Service("db", 0)]), Scale("db", 3), Scale("db", 1), Scale("db", 0)];
    for incident in [UseManager("h2"), HostFails("h1")] {
        check(&[&scaled[..], &[incident, RunOneOff("db")]].concat());
    }
}

#[test]
fn task_of_a_second_project_reads_no_idle_copy() {
    let scaled = [Deploy(vec![Service("db", 0)]), DeployTools, Scale("db", 2), Scale("db", 1)];
    for incident in [UseManager("h2"), UseManager("h3"), HostFails("h1"), HostRemoved("h1")] {
        check(&[&scaled[..], &[incident, RunOneOff("backup")]].concat());
    }
}

#[test]
fn anonymous_volume_returns_with_the_host_on_which_it_was_given_up() {
    let given_up = [Deploy(vec![Service("uploads", 0)]), HostFails("h1"), Scale("uploads", 0)];
    let scale = Scale("uploads", 1);
    for rest in [
        vec![HostReturns("h1"), scale.clone()],
        vec![HostReturns("h1"), Scale("uploads", 0), scale.clone()],
        vec![scale.clone(), HostReturns("h1"), Rebalance],
    ] {
        check(&[&given_up[..], &rest].concat());
    }
}

#[test]
fn replica_of_a_killed_run_stops_when_its_replaced_host_returns() {
    check(&[
        Deploy(vec![Replicas("web", 2)]),
        Scale("web", 1),
        KillAt(": Start ", 0),
        Rollback,
        HostFails("h2"),
        Deploy(vec![]),
        HostReturns("h2"),
    ]);
}

#[test]
fn rollback_restores_sources_for_the_containers_of_a_killed_run() {
    check(&[
        KillAt(": Start ", 0),
        Deploy(vec![Replicas("web", 2), Service("db", 0), Sources("192.0.2.128/26")]),
        HostFails("h1"),
        ErrorAt(": Create ", 1),
        Deploy(vec![Standbys, Replicas("web", 2)]),
    ]);
}

#[test]
fn rollback_of_a_killed_scale_up_returns_to_the_parked_replicas_data() {
    check(&[
        Deploy(vec![Service("db", 0)]),
        KillAt(": Stop ", 0),
        Deploy(vec![Replicas("db", 2), Service("db", 8)]),
        Rollback,
    ]);
}

#[test]
fn old_copy_of_an_anonymous_volume_does_not_keep_a_replica_from_starting() {
    check(&[
        Deploy(vec![Replicas("web", 2), Service("uploads", 0)]),
        MoveData("uploads", "h3"),
        Scale("uploads", 2),
        HostRemoved("h3"),
        Deploy(vec![Service("uploads", 0)]),
        Scale("web", 3),
        RollbackBy(2),
    ]);
}

#[test]
fn database_that_never_had_a_container_has_no_data_to_lose() {
    check(&[
        Deploy(vec![]),
        KillAt("agent: record web", 0),
        Deploy(vec![Service("db", 0)]),
        Rollback,
        Deploy(vec![Service("db", 0)]),
    ]);
}

#[test]
fn replica_may_leave_a_host_on_which_another_keeps_their_volume() {
    check(&[
        HostRemoved("h2"),
        Deploy(vec![Service("db", 1)]),
        Vacate("h3"),
        Scale("db", 2),
        HostJoins("h4"),
        HostFails("h1"),
        Deploy(vec![]),
        Rollback,
        Deploy(vec![]),
        HostReturns("h1"),
        Rollback,
    ]);
}

#[test]
fn task_of_a_second_project_reads_no_copy_that_a_killed_run_has_created() {
    let killed =
        [DeployTools, Deploy(vec![Service("db", 0)]), KillAt(": Create ", 0), Scale("db", 2)];
    for between in [vec![], vec![Prune], vec![Rollback], vec![Prune, Rollback]] {
        check(&[&killed[..], &between, &[HostFails("h1"), RunOneOff("backup")]].concat());
    }
}

#[test]
fn parked_container_elsewhere_does_not_hide_the_data_of_a_removed_node() {
    check(&[
        Deploy(vec![Service("db", 0), Replicas("db", 3)]),
        HostJoins("h4"),
        SetSecret(9),
        KillAt(": Start ", 0),
        Deploy(vec![Service("db", 0), Secret("db"), Replicas("db", 3)]),
        HostRemoved("h3"),
        Rollback,
    ]);
}

#[test]
fn prune_is_unfinished_while_a_given_up_replica_with_data_is_down() {
    check(&[
        Deploy(vec![Service("uploads", 0)]),
        Scale("uploads", 2),
        HostFails("h2"),
        Deploy(vec![Service("uploads", 0)]),
        Deploy(vec![]),
        Deploy(vec![]),
    ]);
}
