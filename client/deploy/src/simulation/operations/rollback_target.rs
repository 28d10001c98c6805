//! Sequences that end with `stack rollback`, and the releases that they keep.

use api::types::RunOutcome;
use serde_json::json;

use crate::simulation::execution::{run, run_unwatched, succeeds};
use crate::simulation::faults::Fault;
use crate::simulation::outcome::Command::{self, RemoveService, Rollback, Save, ScaleTo};
use crate::simulation::project::File;
use crate::simulation::stacks::{replicas, service, swarm, web, with};
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

/// Runs each command with the stack that serves its page. Only the page `broken` may fail.
async fn after(mut state: State, commands: &[(Command, &str)]) -> State {
    for (command, page) in commands {
        let outcome = run(&state, *command, &File::new(swarm(web(page))), None).await;
        let has_succeeded = matches!(outcome.result, Some(Ok(())));
        assert_eq!(has_succeeded, *page != "broken", "{}", outcome.output);
        state = outcome.state;
    }
    state
}

fn pages(state: &State) -> Vec<&str> {
    state.replicas().map(|(_, replica)| replica.page()).collect()
}

fn numbers(state: &State) -> Vec<u32> {
    state.records().project.releases.iter().map(|id| id.number).collect()
}

#[test]
fn rollback_after_an_automatic_one_keeps_the_current_release() {
    with_paused_clock(async {
        let state = after(State::new(), &[(Save, "one"), (Save, "two"), (Save, "broken")]).await;
        let outcomes = Vec::from_iter(state.runs.runs.iter().map(|run| run.outcome));
        assert_eq!(
            outcomes,
            [RunOutcome::Succeeded, RunOutcome::Succeeded, RunOutcome::RolledBack]
        );
        let state = after(state, &[(Rollback(None), "two")]).await;
        assert_eq!(pages(&state), ["two"; 2]);
        assert_eq!(pages(&after(state, &[(Rollback(None), "one")]).await), ["one"; 2]);
    });
}

/// Both commands leave the same containers, so only the record tells them apart.
#[test]
fn killed_deployment_is_undone_and_killed_rollback_is_resumed() {
    with_paused_clock(async {
        let start = after(State::new(), &[(Save, "one"), (Save, "two")]).await;
        let file = File::new(swarm(web("one")));
        for (command, expected) in [(Save, "two"), (Rollback(None), "one")] {
            let steps = run(&start, command, &file, None).await.steps;
            for name in ["run as Preparing", "Start", "record the project"] {
                let step = steps.iter().position(|(step, _)| step.contains(name)).expect(name);
                let killed = run(&start, command, &file, Some((step, Fault::Death))).await;
                assert!(killed.result.is_none());
                let state = after(killed.state, &[(Rollback(None), expected)]).await;
                assert_eq!(pages(&state), [expected; 2], "{command:?} was killed at {name}");
            }
        }
    });
}

#[test]
fn partly_deployed_releases_do_not_evict_the_last_finished_one() {
    with_paused_clock(async {
        let mut state = after(State::new(), &[(Save, "one")]).await;
        for attempt in 0..3 {
            let deploy = json!({"replicas": 2, "update_config": {"failure_action": "continue"}});
            let file = with(web("broken"), "deploy", deploy);
            let file = with(file, "labels", json!({"attempt": attempt.to_string()}));
            let outcome = run(&state, Save, &File::new(swarm(file)), None).await;
            assert!(outcome.output.contains("only partly deployed"), "{}", outcome.output);
            state = outcome.state;
        }
        assert_eq!(numbers(&state), [1, 3, 4]);
        assert_eq!(pages(&after(state, &[(Rollback(None), "one")]).await), ["one"; 2]);
    });
}

#[test]
fn scaling_or_removal_does_not_finish_a_partly_deployed_release() {
    with_paused_clock(async {
        let [good, broken, still_broken] = ["one", "broken", "still-broken"].map(|page| {
            let deploy = json!({"replicas": 2, "update_config": {"failure_action": "continue"}});
            let mut file = with(web(page), "deploy", deploy);
            file["services"]["api"] = service("one", json!({"deploy": replicas(1)}));
            File::new(swarm(file))
        });
        let start = succeeds(&State::new(), Save, &good).await.state;
        let partial = run_unwatched(&start, Save, &broken, None).await;
        assert!(partial.output.contains("only partly deployed"), "{}", partial.output);
        for edit in [ScaleTo("api", 2), RemoveService("api")] {
            let state = succeeds(&partial.state, edit, &broken).await.state;
            let state = run_unwatched(&state, Save, &still_broken, None).await.state;
            let output = succeeds(&state, Rollback(None), &good).await.output;
            assert!(output.contains("return to release 1"), "{edit:?}: {output}");
        }
    });
}

#[test]
fn scaling_keeps_the_previous_version_with_or_without_recorded_runs() {
    with_paused_clock(async {
        for has_runs in [false, true] {
            let mut state = after(State::new(), &[(Save, "one"), (Save, "two")]).await;
            if !has_runs {
                state.runs.runs.clear();
            }
            let state = after(state, &[3, 4, 1].map(|count| (ScaleTo("web", count), "two"))).await;
            assert_eq!(numbers(&state), [1, 4, 5]);
            assert_eq!(pages(&after(state, &[(Rollback(Some(1)), "one")]).await), ["one"; 2]);
        }
    });
}

#[test]
fn without_recorded_runs_containers_show_an_unfinished_deployment() {
    with_paused_clock(async {
        let start = after(State::new(), &[(Save, "one"), (Save, "two")]).await;
        let file = File::new(swarm(web("three")));
        let steps = run(&start, Save, &file, None).await.steps;
        let step = steps.iter().position(|(step, _)| step.contains("Start")).expect("a start");
        let mut killed = run(&start, Save, &file, Some((step, Fault::Death))).await;
        killed.state.runs.runs.clear();
        assert_eq!(pages(&after(killed.state, &[(Rollback(None), "two")]).await), ["two"; 2]);
    });
}
