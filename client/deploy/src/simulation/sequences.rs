//! Failed runs whose start takes several commands to reach.

use serde_json::json;
use tokio::time::Instant;

use super::docker::Behaviour;
use super::execution::up;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;

/// The services and versions of the containers that work.
fn working(state: &State) -> Vec<String> {
    let working = state.containers().filter(|(_, container)| container.works(Instant::now()));
    let mut found =
        Vec::from_iter(working.map(|(_, any)| format!("{} {}", any.service(), any.page())));
    found.sort();
    found
}

#[test]
fn tolerated_failure_keeps_the_version_that_it_has_restored() {
    with_paused_clock(async {
        let broken = |page: &str, action: &str| {
            with(database(page), "deploy", json!({"update_config": {"failure_action": action}}))
        };
        let deployed = up(&State::new(), database("one")).await;
        let paused = up(&deployed.state, broken("broken", "pause")).await;
        let continued = up(&paused.state, broken("still broken", "continue")).await;
        assert_eq!(working(&continued.state), ["db one"], "{}", continued.output);
    });
}

#[test]
fn rollback_that_keeps_a_fix_restores_a_renamed_database() {
    with_paused_clock(async {
        let file = |page: &str, key: &str| {
            let mut file = database(page);
            let web = service(page, json!({"x-overlayd": {"nodes": ["h1"]}}));
            file["services"] = json!({key: file["services"]["db"].take(), "web": web});
            file
        };
        let mut state = up(&State::new(), file("one", "db")).await.state;
        damage(&mut state, &["h1"], Behaviour::Crashes);
        let failed = up(&state, with_failure(file("two", "store"))).await;
        assert_eq!(working(&failed.state), ["db one", "web two"], "{}", failed.output);
    });
}
