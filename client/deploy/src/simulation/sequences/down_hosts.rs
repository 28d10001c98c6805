//! Commands that cannot finish while a host is down, however often they run.

use serde_json::{Value, json};

use crate::simulation::execution::{fault_points, run_unwatched, succeeds};
use crate::simulation::faults::Fault;
use crate::simulation::outcome::Command;
use crate::simulation::project::File;
use crate::simulation::stacks::*;
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

/// Deploys `file`, and takes h2 down.
async fn without_h2(command: Command, file: Value) -> State {
    let mut state = State::new();
    state.level = 7;
    state = succeeds(&state, command, &File::new(file)).await.state;
    state.down.insert("h2");
    state
}

/// Requires that `command` fails each time while h2 is down. Returns the state once it has reached h2.
async fn needs_h2(mut state: State, command: Command, file: Value) -> State {
    let file = File::new(file);
    for attempt in 1..=3 {
        let outcome = run_unwatched(&state, command, &file, None).await;
        let Some(Err(failure)) = outcome.result else {
            panic!("attempt {attempt} succeeds: {}", outcome.output);
        };
        assert!(failure.to_string().contains("h2"), "{failure}");
        state = outcome.state;
    }
    state.down.clear();
    state = succeeds(&state, command, &file).await.state;
    let mut down_again = state.clone();
    down_again.down.insert("h2");
    succeeds(&down_again, command, &file).await;
    state
}

fn global(page: &str, restart: &str) -> Value {
    let settings = json!({"restart": restart, "deploy": {"mode": "global"}});
    json!({"services": {"agent": service(page, settings)}})
}

#[test]
fn update_of_a_global_service_fails_until_every_host_has_it() {
    with_paused_clock(async {
        for restart in ["always", "no"] {
            let state = without_h2(Command::Up, global("one", restart)).await;
            succeeds(&state, Command::Up, &File::new(global("one", restart))).await;
            let state = needs_h2(state, Command::Up, global("two", restart)).await;
            assert!(state.containers().all(|(_, container)| container.page() == "two"));
        }
    });
}

#[test]
fn killed_update_of_a_global_service_does_not_hide_the_down_host() {
    with_paused_clock(async {
        let state = without_h2(Command::Up, global("one", "always")).await;
        let file = File::new(global("two", "always"));
        let whole = run_unwatched(&state, Command::Up, &file, None).await;
        for kill in fault_points(&whole).into_iter().filter(|(_, fault)| *fault == Fault::Death) {
            let killed = run_unwatched(&state, Command::Up, &file, Some(kill)).await;
            let rerun = run_unwatched(&killed.state, Command::Up, &file, None).await;
            assert!(rerun.output.contains("only partly deployed"), "{kill:?}: {}", rerun.output);
        }
    });
}

#[test]
fn prune_fails_until_the_host_with_the_data_is_back() {
    with_paused_clock(async {
        for restart in ["always", "no"] {
            let state =
                without_h2(Command::Up, with(database("one"), "restart", json!(restart))).await;
            let state = needs_h2(state, Command::Up, web("one")).await;
            assert!(state.containers().all(|(_, container)| container.service() == "web"));
        }
    });
}

#[test]
fn removal_fails_until_the_host_with_the_data_is_back() {
    with_paused_clock(async {
        let state = without_h2(Command::Up, database("one")).await;
        let state = needs_h2(state, Command::Remove, database("one")).await;
        assert_eq!(state.containers().count(), 0);
    });
}

#[test]
fn removal_fails_until_the_host_of_a_standby_is_back() {
    with_paused_clock(async {
        let state = without_h2(Command::Up, failing_over("one")).await;
        let state = needs_h2(state, Command::Down, failing_over("one")).await;
        assert_eq!(state.containers().count(), 0);
    });
}

#[test]
fn removal_fails_until_a_manager_with_releases_is_back() {
    with_paused_clock(async {
        let file = with(web("one"), "x-overlayd", json!({"nodes": ["h1"]}));
        let state = without_h2(Command::Save, file.clone()).await;
        let state = needs_h2(state, Command::Remove, file).await;
        assert!(state.hosts["h2"].releases.is_empty());
    });
}
