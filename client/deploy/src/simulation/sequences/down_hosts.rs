//! Commands that cannot finish while a host is down, however often they run.

use serde_json::{Value, json};

use crate::simulation::docker::Behaviour;
use crate::simulation::execution::{killed, run_unwatched, succeeds};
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
    down_again.level = 7;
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
fn update_of_a_global_service_fails_again_at_level_6() {
    with_paused_clock(async {
        for restart in ["always", "no"] {
            let mut state = without_h2(Command::Save, global("one", restart)).await;
            state.level = 6;
            let file = File::new(global("two", restart));
            let state = run_unwatched(&state, Command::Save, &file, None).await.state;
            // Otherwise the agents would neither recreate the replicas, nor retry their starts.
            let record = &state.records().deployments["agent"];
            assert!(!record.unfinished && record.nodes["h2"] == 1);

            let pinned = with(global("two", restart), "x-overlayd", json!({"nodes": ["h1"]}));
            let moved = succeeds(&state, Command::Save, &File::new(pinned)).await.state;
            assert!(moved.records().deployments["agent"].replaced.contains("h2"));

            let state = succeeds(&state, Command::Rebalance, &file).await.state;
            let state = needs_h2(state, Command::Save, global("two", restart)).await;
            assert!(state.containers().all(|(_, container)| container.page() == "two"));
        }
    });
}

#[test]
fn update_of_a_global_service_that_has_exited_fails_until_every_host_has_it() {
    with_paused_clock(async {
        let file = |page| with(global(page, "no"), "healthcheck", json!({"disable": true}));
        let state = without_h2(Command::Up, file("job one")).await;
        needs_h2(state, Command::Up, file("job two")).await;
    });
}

#[test]
fn new_global_service_fails_until_every_host_has_it() {
    with_paused_clock(async {
        for restart in ["always", "no"] {
            let mut state = State::new();
            state.down.insert("h2");
            let mut drained = state.clone();
            drained.drained.insert("h2");
            succeeds(&drained, Command::Up, &File::new(global("one", restart))).await;

            let state = needs_h2(state, Command::Up, global("one", restart)).await;
            assert_eq!(state.containers().count(), 2);
        }
    });
}

#[test]
fn global_job_fails_until_it_has_run_on_every_host() {
    with_paused_clock(async {
        let job = |page| {
            let job = json!({"deploy": {"mode": "global-job"}, "healthcheck": {"disable": true}});
            swarm(json!({"services": {"task": service(page, job)}}))
        };
        let state = without_h2(Command::Save, job("job one")).await;
        succeeds(&state, Command::Save, &File::new(job("job one"))).await;
        needs_h2(state, Command::Save, job("job two")).await;
    });
}

#[test]
fn killed_update_of_a_global_service_does_not_hide_the_down_host() {
    with_paused_clock(async {
        for restart in ["always", "no"] {
            let state = without_h2(Command::Up, global("one", restart)).await;
            let file = File::new(global("two", restart));
            for state in killed(&state, Command::Up, &file).await {
                let rerun = run_unwatched(&state, Command::Up, &file, None).await;
                assert!(
                    rerun.output.contains("only partly deployed"),
                    "{restart}: {}",
                    rerun.output
                );
            }
        }
    });
}

#[test]
fn repair_of_a_global_replica_outdates_no_down_host() {
    with_paused_clock(async {
        let mut state = without_h2(Command::Up, global("one", "always")).await;
        damage(&mut state, &["h1"], Behaviour::IsUnhealthy);
        succeeds(&state, Command::Up, &File::new(global("one", "always"))).await;
    });
}

#[test]
fn pruned_service_may_still_be_the_former_name_of_a_new_one() {
    with_paused_clock(async {
        let state = without_h2(Command::Up, database("one")).await;
        let pruned = run_unwatched(&state, Command::Up, &File::new(web("one")), None).await;
        let mut renamed = with(database("one"), "x-overlayd", json!({}));
        renamed["services"] = json!({"store": renamed["services"]["db"].take()});
        let refused = run_unwatched(&pruned.state, Command::Up, &File::new(renamed), None).await;
        assert!(refused.output.contains("may need the data of db"), "{}", refused.output);
    });
}

#[test]
fn prune_forgets_a_container_that_is_gone_when_its_host_returns() {
    with_paused_clock(async {
        let file = File::new(web("one"));
        let state = without_h2(Command::Up, database("one")).await;
        let mut state = run_unwatched(&state, Command::Up, &file, None).await.state;
        state.docker("h2").containers.clear();
        state.down.clear();
        state = succeeds(&state, Command::Up, &file).await.state;
        state.down.insert("h2");
        succeeds(&state, Command::Up, &file).await;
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

#[test]
fn killed_removal_does_not_hide_a_manager_with_releases() {
    with_paused_clock(async {
        let file = with(web("one"), "x-overlayd", json!({"nodes": ["h1"]}));
        let state = without_h2(Command::Save, file.clone()).await;
        let file = File::new(file);
        for state in killed(&state, Command::Remove, &file).await {
            let rerun = run_unwatched(&state, Command::Remove, &file, None).await;
            assert!(matches!(rerun.result, Some(Err(_))), "{}", rerun.output);
        }
    });
}

#[test]
fn removal_fails_until_the_host_of_an_unlisted_replica_is_back() {
    with_paused_clock(async {
        let mut states = killed(&State::new(), Command::Up, &File::new(database("one"))).await;
        states.retain(|state| !state.hosts["h2"].containers.is_empty());
        assert!(!states.is_empty());
        for mut state in states {
            state.down.insert("h2");
            needs_h2(state.clone(), Command::Up, web("one")).await;
            let state = needs_h2(state, Command::Down, database("one")).await;
            assert_eq!(state.containers().count(), 0);
        }
    });
}
