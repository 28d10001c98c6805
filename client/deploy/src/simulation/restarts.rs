//! `service restart`, failed at every step.

use serde_json::{Value, json};

use super::docker::Behaviour;
use super::execution::{assert_up_to_date, fails, run, run_unwatched, succeeds, up};
use super::exploration::Case;
use super::faults::Fault;
use super::outcome::{Command, Outcome};
use super::project::File;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;

fn case(file: Value) -> Case {
    Case { command: Command::Restart, ..Case::update(file.clone(), file) }
}

async fn restart(state: &State, file: Value) -> Outcome {
    run(state, Command::Restart, &File::new(file), None).await
}

#[test]
fn two_replicas() {
    case(restricted(web("one"))).explore();
}

#[test]
fn without_a_health_check() {
    case(unchecked(web("one"))).sample();
}

#[test]
fn with_data() {
    case(database("one")).sample();
}

#[test]
fn owner_of_a_sidecar() {
    case(with_sidecar("one", "one")).sample();
}

#[test]
fn with_standbys() {
    case(with(failing_over("one"), "deploy", replicas(2))).sample();
}

#[test]
fn a_replica_that_stays_unhealthy_spares_the_others() {
    with_paused_clock(async {
        let mut state = up(&State::new(), web("one")).await.state;
        damage(&mut state, &["h2"], Behaviour::IsUnhealthy);
        let Outcome { output, state: after, .. } = restart(&state, web("one")).await;
        assert!(output.contains("on h2 is unhealthy") && !output.contains("on h1"), "{output}");
        assert_eq!(after.records(), state.records());
    });
}

#[test]
fn a_rollback_after_a_failed_restart_keeps_the_current_release() {
    with_paused_clock(async {
        let current = File::new(web("two"));
        let state = succeeds(&State::new(), Command::Save, &File::new(web("one"))).await.state;
        let state = succeeds(&state, Command::Save, &current).await.state;
        let steps = succeeds(&state, Command::Restart, &current).await.steps;
        let step = steps.iter().position(|(name, _)| name.contains("Restart")).expect("that step");
        let failed =
            run_unwatched(&state, Command::Restart, &current, Some((step, Fault::Error))).await;
        let output = succeeds(&failed.state, Command::Rollback(None), &current).await.output;
        assert!(output.contains("return to release 2"), "{output}");
    });
}

#[test]
fn an_unfinished_update_is_refused() {
    with_paused_clock(async {
        for (file, last) in [(database as fn(&str) -> Value, "Stop"), (web, "Start")] {
            let state = up(&State::new(), file("one")).await.state;
            let steps = up(&state, file("two")).await.steps;
            let step = steps.iter().position(|(name, _)| name.contains(last)).expect("that step");
            let next = File::new(file("two"));
            let fault = Some((step, Fault::Death));
            let killed = run(&state, Command::Up, &next, fault).await.state;
            let Outcome { output, has_changed, .. } = restart(&killed, file("one")).await;
            assert!(output.contains("update is unfinished") && !has_changed, "{output}");
        }
    });
}

/// Requires that `web` has this many ready backends, and that none is held or drained.
#[track_caller]
fn assert_settled(Outcome { state, output, .. }: &Outcome, ready: usize) {
    let backends = state.backends("web", state.local);
    assert_eq!(backends.iter().filter(|seen| seen.is_ready).count(), ready, "{output}");
    assert!(state.records().services["web"].weights.is_empty(), "{output}");
}

/// A file whose two replicas have lists, but neither a health check nor a restart policy.
fn fragile() -> Value {
    with(restricted(unchecked(web("one"))), "restart", json!("no"))
}

#[test]
fn a_deployment_or_a_rerun_ends_the_drain_of_a_killed_restart() {
    with_paused_clock(async {
        let file = File::new(fragile());
        let mut state = succeeds(&State::new(), Command::Up, &file).await.state;
        for recovery in [Command::Up, Command::Restart] {
            let steps = succeeds(&state, Command::Restart, &file).await.steps;
            let drain = steps.iter().position(|(name, _)| name.contains(": drain "));
            let death = Some((drain.expect("a drain"), Fault::Death));
            let killed = run_unwatched(&state, Command::Restart, &file, death).await.state;
            assert!(killed.backends("web", "h1").iter().any(|seen| seen.is_draining));
            let recovered = succeeds(&killed, recovery, &file).await;
            assert_settled(&recovered, 2);
            state = recovered.state;
        }
        assert_up_to_date(&state, &file).await;
    });
}

#[test]
fn a_restart_stops_at_a_replica_that_exits_and_can_leave_its_host_out() {
    with_paused_clock(async {
        let file = File::new(fragile());
        let mut state = succeeds(&State::new(), Command::Up, &file).await.state;
        state.docker("h1").containers[0].next_behaviour = Some(Behaviour::Crashes);
        let failed = fails(&state, Command::Restart, &file, &["was stopped", "on h1 exited"]).await;
        assert_eq!(failed.state.starts()[1], state.starts()[1], "the last replica was restarted");
        assert_settled(&failed, 1);

        state = failed.state;
        state.local = "h2";
        state.skipped = Some("h1");
        state = succeeds(&state, Command::Restart, &file).await.state;
        state.skipped = None;
        state.down.insert("h1");
        for (liveness, absence) in [("down", "down"), ("agent-lost", "up without its agent")] {
            state.down_liveness = liveness;
            let omission = format!("not on hosts that are {absence}: h1");
            fails(&state, Command::Restart, &file, &["ready", &omission]).await;
        }
    });
}
