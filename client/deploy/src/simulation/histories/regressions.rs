//! Shrunk histories that have broken a rule.

use super::event::Event::{self, *};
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
fn partial_deployment_keeps_the_warning_about_lost_data() {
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
