//! `service restart`, failed at every step.

use serde_json::Value;

use super::docker::Behaviour;
use super::execution::{run, run_unwatched, succeeds, up};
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
