//! Follows the hints of the deployer: sets the keys and runs the commands that they name.

use api::error::report;
use serde_json::{Value, json};

use super::execution::{run, up};
use super::outcome::{Command, Outcome};
use super::project::File;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;

async fn execute(state: &State, command: Command, file: &Value) -> Outcome {
    run(state, command, &File::new(file.clone()), None).await
}

fn succeeded(outcome: &Outcome) -> bool {
    matches!(outcome.result, Some(Ok(())))
}

fn refusal(outcome: &Outcome) -> String {
    report(&outcome.result.clone().expect("no death").expect_err("a refusal").into())
}

#[test]
fn failover_is_advised_on_a_drained_node_only_if_it_is_accepted() {
    with_paused_clock(async {
        let single = with(web("one"), "deploy", replicas(1));
        for file in [single.clone(), with(single, "container_name", json!("fixed"))] {
            let mut state = up(&State::new(), file.clone()).await.state;
            state.drained.insert("h1");
            let notice = up(&state, file.clone()).await.output;

            let keyed = with(file.clone(), "x-overlayd", json!({"failover": true}));
            let is_accepted = succeeded(&up(&state, keyed).await);
            assert_eq!(notice.contains("x-overlayd.failover"), is_accepted, "{notice}");

            assert!(notice.contains("`node.hostname != h1`"), "{notice}");
            let placement = json!({"placement": {"constraints": ["node.hostname != h1"]}});
            let mut moved = up(&state, with(file, "deploy", placement)).await;
            assert!(succeeded(&moved) && moved.state.docker("h1").containers.is_empty());
        }
    });
}

#[test]
fn failover_is_advised_for_a_possible_job_only_if_it_is_accepted() {
    with_paused_clock(async {
        for hostname in ["worker", "worker-{{.Task.Slot}}"] {
            let deploy = json!({"restart_policy": {"condition": "on-failure"}});
            let worker = service("one", json!({"hostname": hostname, "deploy": deploy}));
            let file = swarm(unchecked(json!({"services": {"web": worker}})));
            let plan = up(&State::new(), file.clone()).await.output;
            let keyed = with(file, "x-overlayd", json!({"failover": true}));
            let is_accepted = succeeded(&up(&State::new(), keyed).await);
            assert_eq!(plan.contains("set `x-overlayd.failover`"), is_accepted, "{plan}");
        }
    });
}

#[test]
fn refusals_after_a_paused_update_name_commands_that_end_it() {
    with_paused_clock(async {
        let pauses = json!({"replicas": 2, "update_config": {"failure_action": "pause"}});
        let broken = with(web("broken"), "deploy", pauses);
        for (good, broken, deploy) in [
            (web("one"), broken.clone(), "run `overlayd up`"),
            (swarm(web("one")), swarm(broken), "run `overlayd stack deploy`"),
        ] {
            let deployed = execute(&State::new(), Command::Save, &good).await;
            let paused = execute(&deployed.state, Command::Save, &broken).await;
            for command in [Command::Rebalance, Command::Restart] {
                let text = refusal(&execute(&paused.state, command, &good).await);
                assert!(text.contains(&format!("{deploy} again")), "{text}");
                let repaired = execute(&paused.state, Command::Save, &good).await;
                assert!(succeeded(&execute(&repaired.state, command, &good).await));
            }

            let text = refusal(&execute(&paused.state, Command::Scale, &good).await);
            assert!(text.contains("`overlayd stack rollback shop --to 1`"), "{text}");
            let restored = execute(&paused.state, Command::Rollback(Some(1)), &good).await;
            assert!(succeeded(&execute(&restored.state, Command::Scale, &good).await));
        }
    });
}
