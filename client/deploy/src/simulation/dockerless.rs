//! Members without Docker, and hosts whose Docker is merely down.

use serde_json::{Value, json};

use super::docker::Docker;
use super::execution::{fails, succeeds};
use super::outcome::Command;
use super::project::File;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;

fn global(page: &str) -> Value {
    with(web(page), "deploy", json!({"mode": "global"}))
}

/// A cluster whose manager h3 has no Docker.
fn with_office() -> State {
    let mut state = State::new();
    state.hosts.insert("h3", Docker::default());
    state.without_docker.insert("h3");
    state
}

fn nodes(state: &State) -> Vec<&str> {
    state.containers().map(|(node, _)| node).collect()
}

#[test]
fn a_member_without_docker_gets_no_replica_and_no_login() {
    with_paused_clock(async {
        for file in [global("one"), swarm(global("one")), web("one")].map(File::new) {
            let mut state = with_office();
            for command in [Command::Save, Command::Restart, Command::Rebalance, Command::Remove] {
                let outcome = succeeds(&state, command, &file).await;
                assert!(outcome.output.contains("no Docker runs on h3"), "{}", outcome.output);
                assert!(outcome.steps.iter().all(|(step, _)| !step.starts_with("h3")));
                state = outcome.state;
                let expected: &[&str] = if command.removes() { &[] } else { &["h1", "h2"] };
                assert_eq!(nodes(&state), expected);
            }
        }
    });
}

#[test]
fn a_member_without_docker_blocks_nothing_while_it_is_down_and_may_get_docker_later() {
    with_paused_clock(async {
        let [one, two] = ["one", "two"].map(|page| File::new(global(page)));
        let mut state = succeeds(&with_office(), Command::Save, &one).await.state;
        state.down.insert("h3");
        state = succeeds(&state, Command::Save, &two).await.state;

        state.down.clear();
        state.without_docker.clear();
        state = succeeds(&state, Command::Save, &two).await.state;
        assert_eq!(nodes(&state), ["h1", "h2", "h3"]);
        assert!(state.labels["h3"].is_empty());
    });
}

#[test]
fn a_stopped_docker_blocks_without_any_record() {
    with_paused_clock(async {
        let mut state = State::new();
        state.stopped_docker.insert("h2");
        let file = File::new(with(database("one"), "x-overlayd", json!({})));
        let refusal = ["cannot use Docker on h2", "--skip-host h2"];
        let refused = fails(&state, Command::Save, &file, &refusal).await;
        assert!(nodes(&refused.state).is_empty());
        assert!(refused.state.labels.is_empty());
    });
}

#[test]
fn a_member_loses_its_label_even_if_its_new_docker_is_stopped() {
    with_paused_clock(async {
        let file = File::new(global("one"));
        let mut state = succeeds(&with_office(), Command::Save, &file).await.state;
        state.without_docker.clear();
        state.stopped_docker.insert("h3");
        let refused = fails(&state, Command::Save, &file, &["cannot use Docker on h3"]).await;
        assert!(refused.state.labels["h3"].is_empty());
    });
}

#[test]
fn a_host_with_containers_or_data_blocks_even_if_its_agent_finds_no_docker() {
    with_paused_clock(async {
        let refusal = ["cannot use Docker on h2", "--skip-host h2"];
        for file in [web("one"), failing_over("one")].map(File::new) {
            let mut state = succeeds(&State::new(), Command::Save, &file).await.state;
            state.without_docker.insert("h2");
            fails(&state, Command::Save, &file, &refusal).await;
            fails(&state, Command::Remove, &file, &refusal).await;
        }

        let file = File::new(database("one"));
        let deployed = succeeds(&State::new(), Command::Save, &file).await.state;
        let mut state = succeeds(&deployed, Command::Remove, &file).await.state;
        state.without_docker.insert("h2");
        let anywhere = File::new(with(database("one"), "x-overlayd", json!({})));
        fails(&state, Command::Save, &anywhere, &refusal).await;
    });
}
