//! Commands on a service with data and several replicas. `invariants` counts those that work.

use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::docker::{Behaviour, Docker, START_TIME};
use super::execution::{fails, run, run_unwatched, succeeds};
use super::exploration::Case;
use super::faults::Fault;
use super::invariants::count_working;
use super::outcome::{Command, Outcome};
use super::project::File;
use super::stacks::{damage, service, swarm, with};
use super::state::State;
use super::with_paused_clock;

const FLAG: &str = "--ignore-quorum";

/// A Swarm file whose service `db` has a volume for each slot.
pub(super) fn members(page: &str, replicas: u32, parallelism: u32) -> Value {
    let update = json!({"parallelism": parallelism, "monitor": "1s"});
    let db = json!({
        "volumes": [{"type": "volume", "source": "data", "target": "/data"}],
        "deploy": {"replicas": replicas, "update_config": update},
    });
    let volumes = json!({"data": {"name": "data-{{.Task.Slot}}"}});
    swarm(json!({"services": {"db": service(page, db)}, "volumes": volumes}))
}

fn three(page: &str) -> Rc<File> {
    File::new(members(page, 3, 1))
}

pub(super) fn add_host(state: &mut State) {
    state.level = 7;
    state.hosts.insert("h3", Docker::default());
}

/// Three hosts, after the deployment of `file`.
pub(super) async fn deployed(file: &Rc<File>) -> State {
    let mut state = State::new();
    add_host(&mut state);
    succeeds(&state, Command::Save, file).await.state
}

/// Runs a command, and requires that it keeps the invariants.
pub(super) async fn watched(state: &State, command: Command, file: &Rc<File>) -> Outcome {
    let outcome = run(state, command, file, None).await;
    assert!(outcome.violations.is_empty(), "{:?} in {}", outcome.violations, outcome.output);
    outcome
}

/// Requires a refusal that names `cause` and the flag, and changes nothing.
async fn assert_refused(state: &State, command: Command, file: &Rc<File>, cause: &str) {
    let refused = fails(state, command, file, &["nothing was changed", cause, FLAG]).await;
    assert_eq!(refused.state.starts(), state.starts(), "{command:?}");
    assert_eq!(refused.state.records(), state.records(), "{command:?}");
}

/// The version of the container that runs on each host, or "".
fn pages(state: &State) -> Vec<&str> {
    let hosts = state.hosts.values().map(|host| {
        let running = host.containers.iter().find(|own| own.is_active(Instant::now()));
        running.map_or("", |own| own.page())
    });
    hosts.collect()
}

/// The state after an update to `file` is killed, once it has started `count` replicas.
pub(super) async fn killed_after(state: &State, file: &Rc<File>, count: usize) -> State {
    let steps = succeeds(state, Command::Save, file).await.steps;
    let mut starts = steps.iter().enumerate().filter(|(_, (name, _))| name.contains(": Start "));
    let (step, _) = starts.nth(count - 1).expect("a start");
    run_unwatched(state, Command::Save, file, Some((step, Fault::Death))).await.state
}

/// Lets the last replica of version `page` exit two seconds from now, during the next drain.
fn stop_soon(state: &mut State, page: &str) {
    let all = state.hosts.values_mut().flat_map(|host| &mut host.containers);
    let running = all.filter(|own| own.page() == page && own.stopped.is_none()).last();
    running.expect("a replica").stopped = Some(Instant::now() + Duration::from_secs(2));
}

#[test]
fn update_with_a_fault_at_each_step() {
    let case = Case::update(members("one", 3, 1), members("two", 3, 1));
    Case { setup: add_host, command: Command::Save, ..case }.sample();
}

#[test]
fn no_command_stops_a_second_replica_while_a_host_is_down() {
    with_paused_clock(async {
        let state = deployed(&three("one")).await;
        let mut state = succeeds(&state, Command::Save, &three("two")).await.state;
        state.hosts.insert("h4", Docker::default());
        state.down.insert("h3");
        let next = three("three");
        let moved = Command::MoveDataFrom("db", "h1", "h4");
        for command in [Command::Save, Command::Restart, Command::Rollback(None), moved] {
            assert_refused(&state, command, &next, "h3 is down").await;
            let mut forced = state.clone();
            forced.ignores_quorum = true;
            let outcome = run_unwatched(&forced, command, &next, None).await;
            assert_ne!(outcome.state.starts(), state.starts(), "{}", outcome.output);
        }
        state.is_dry_run = true;
        assert_refused(&state, Command::Save, &next, "2 of 3 replicas").await;
    });
}

#[test]
fn a_rollout_counts_the_replicas_of_other_hosts() {
    let file = |page| {
        let volumes = json!([{"type": "volume", "target": "/data"}]);
        let db = service(page, json!({"volumes": volumes, "deploy": {"replicas": 3}}));
        File::new(json!({"services": {"db": db}}))
    };
    with_paused_clock(async {
        let mut state = deployed(&file("one")).await;
        let updated = succeeds(&state, Command::Rollout, &file("two")).await;
        assert_eq!(pages(&updated.state), ["two", "one", "one"]);
        damage(&mut state, &["h2"], Behaviour::IsUnhealthy);
        assert_refused(&state, Command::Rollout, &file("two"), "on h2 is not ready").await;
    });
}

#[test]
fn a_rollout_takes_no_replica_of_unknown_health_for_healthy() {
    let file = |page| {
        let volumes = json!([{"type": "volume", "target": "/data"}]);
        let deploy = json!({"replicas": 3});
        let mut db = service(page, json!({"volumes": volumes, "deploy": deploy}));
        db["network_mode"] = "host".into();
        db.as_object_mut().expect("a service").remove("networks");
        File::new(json!({"services": {"db": db}}))
    };
    with_paused_clock(async {
        let state = deployed(&file("one")).await;
        assert_refused(&state, Command::Rollout, &file("two"), "only `overlayd up` can read").await;
    });
}

#[test]
fn parallelism_includes_the_missing_replicas() {
    with_paused_clock(async {
        for parallelism in [2, 0] {
            let [one, two] = ["one", "two"].map(|page| File::new(members(page, 3, parallelism)));
            let mut state = deployed(&one).await;
            state.down.insert("h3");
            let updated = watched(&state, Command::Save, &two).await;
            assert_eq!(pages(&updated.state), ["two", "two", "one"], "{}", updated.output);
            fails(&state, Command::Restart, &one, &["not on hosts that are down"]).await;
        }
    });
}

#[test]
fn a_global_service_is_exempt() {
    let file = |page| {
        let volumes = json!([{"type": "volume", "target": "/data"}]);
        let global = with(members(page, 3, 1), "deploy", json!({"mode": "global"}));
        File::new(with(global, "volumes", volumes))
    };
    with_paused_clock(async {
        let mut state = deployed(&file("one")).await;
        state.down.insert("h3");
        fails(&state, Command::Restart, &file("one"), &["not on hosts that are down"]).await;
        let updated = fails(&state, Command::Save, &file("two"), &["partly deployed"]).await;
        assert_eq!(pages(&updated.state), ["two", "two", "one"]);
    });
}

#[test]
fn an_unhealthy_replica_is_repaired_while_a_host_is_down() {
    with_paused_clock(async {
        let mut state = deployed(&three("one")).await;
        state.down.insert("h3");
        damage(&mut state, &["h2"], Behaviour::IsUnhealthy);
        assert_refused(&state, Command::Save, &three("two"), "on h2 is not healthy").await;
        let repaired = watched(&state, Command::Save, &three("one")).await;
        assert_eq!(count_working(&repaired.state, "db"), 2, "{}", repaired.output);
    });
}

#[test]
fn replicas_start_together_if_none_is_healthy() {
    with_paused_clock(async {
        let mut state = deployed(&three("one")).await;
        damage(&mut state, &["h1", "h2", "h3"], Behaviour::IsUnhealthy);
        for own in state.hosts.values_mut().flat_map(|host| &mut host.containers) {
            own.next_behaviour = Some(Behaviour::Serves);
        }
        let mut pruned = state.clone();
        pruned.docker("h2").containers.clear();
        for (state, command) in
            [(&state, Command::Save), (&pruned, Command::Save), (&state, Command::Restart)]
        {
            let outcome = succeeds(state, command, &three("two")).await;
            let mut starts = Vec::from_iter(outcome.state.starts().iter().flat_map(|own| own.1));
            starts.sort();
            assert!(starts[2] < starts[0] + START_TIME, "{}", outcome.output);
        }
    });
}

#[test]
fn a_replica_that_fails_during_the_update_is_replaced_next() {
    with_paused_clock(async {
        let mut state = deployed(&three("one")).await;
        stop_soon(&mut state, "one");
        let updated = watched(&state, Command::Save, &three("two")).await;
        assert_eq!(pages(&updated.state), ["two"; 3], "{}", updated.output);
    });
}

#[test]
fn the_update_pauses_if_a_replaced_replica_fails() {
    with_paused_clock(async {
        let next = three("two");
        let mut state = killed_after(&deployed(&three("one")).await, &next, 2).await;
        stop_soon(&mut state, "two");
        let paused = fails(&state, Command::Save, &next, &["is paused", FLAG]).await;
        let backends = paused.state.backends("db", "h1");
        assert_eq!(backends.iter().filter(|seen| seen.is_ready).count(), 2, "{}", paused.output);
        assert!(!paused.output.contains(": stopped"), "{}", paused.output);

        let finished = watched(&paused.state, Command::Save, &next).await;
        assert_eq!(pages(&finished.state), ["two"; 3], "{}", finished.output);
    });
}

#[test]
fn the_update_rolls_back_if_its_only_new_replica_fails() {
    with_paused_clock(async {
        let next = three("two");
        let mut state = killed_after(&deployed(&three("one")).await, &next, 1).await;
        stop_soon(&mut state, "two");
        let failed = fails(&state, Command::Save, &next, &["Rolling back"]).await;
        assert!(!failed.output.contains("is paused"), "{}", failed.output);
    });
}

#[test]
fn a_restart_stops_no_replica_after_another_has_failed() {
    with_paused_clock(async {
        let file = three("one");
        let mut state = deployed(&file).await;
        stop_soon(&mut state, "one");
        let stopped = fails(&state, Command::Restart, &file, &["was stopped", FLAG]).await;
        assert_eq!(stopped.state.starts(), state.starts());
    });
}
