//! `service rm`, and `service update --force` of a job.

use std::rc::Rc;

use serde_json::json;

use super::execution::{fault_points, run_unwatched, succeeds};
use super::outcome::Command;
use super::project::File;
use super::stacks::{database, replicas, service, swarm};
use super::state::State;
use super::with_paused_clock;

/// A stack in which `web` and `api` have a standby, `db` has data on h2, and `job` has completed.
async fn deployed() -> (State, Rc<File>) {
    let mut file = database("one");
    file["services"]["db"].as_object_mut().expect("a service").remove("configs");
    file["configs"] = json!({});
    file["services"]["db"]["x-overlayd"]["allow_from"] = json!(["api"]);
    file["services"]["api"] = service("one", json!({"deploy": replicas(1)}));
    file["services"]["web"] = service("one", json!({"deploy": replicas(1), "depends_on": ["job"]}));
    let job = json!({"deploy": {"mode": "global-job"}, "healthcheck": {"disable": true}});
    file["services"]["job"] = service("job 1", job);
    let file = File::new(swarm(file));
    (succeeds(&State::new(), Command::Save, &file).await.state, file)
}

fn ids(state: &State, key: &str) -> Vec<String> {
    let own = state.containers().filter(|(_, container)| container.service() == key);
    own.map(|(_, container)| container.id.clone()).collect()
}

fn is_gone(state: &State, key: &str) -> bool {
    let records = state.records();
    ids(state, key).is_empty()
        && !records.services.contains_key(key)
        && records.deployments[key].nodes.is_empty()
}

#[test]
fn removed_service_returns_only_with_a_deployment() {
    with_paused_clock(async {
        let (before, file) = deployed().await;
        for key in ["api", "db", "job"] {
            let mut state = succeeds(&before, Command::RemoveService(key), &file).await.state;
            assert_eq!(ids(&state, "web"), ids(&before, "web"));
            assert_eq!(state.hosts["h2"].volumes, before.hosts["h2"].volumes);
            for command in [Command::ScaleTo("web", 2), Command::Rebalance, Command::Vacate] {
                state = succeeds(&state, command, &file).await.state;
                assert!(is_gone(&state, key), "{key} after {command:?}");
            }
            state = succeeds(&state, Command::Save, &file).await.state;
            assert_eq!(ids(&state, key).len(), ids(&before, key).len(), "{key}");
        }
    });
}

#[test]
fn rollback_undoes_even_the_removal_of_the_last_service() {
    with_paused_clock(async {
        let (mut state, file) = deployed().await;
        for key in ["db", "job", "web", "api"] {
            state = succeeds(&state, Command::RemoveService(key), &file).await.state;
        }
        state = succeeds(&state, Command::Rebalance, &file).await.state;
        assert_eq!(state.containers().count(), 0);
        state = succeeds(&state, Command::Rollback(None), &file).await.state;
        assert_eq!(ids(&state, "api").len(), 2);
        assert!(is_gone(&state, "web"));
    });
}

#[test]
fn interrupted_removal_can_be_repeated() {
    with_paused_clock(async {
        let (before, file) = deployed().await;
        let removal = Command::RemoveService("api");
        for fault in fault_points(&succeeds(&before, removal, &file).await) {
            let outcome = run_unwatched(&before, removal, &file, Some(fault)).await;
            let mut state = outcome.state;
            if !matches!(outcome.result, Some(Ok(()))) {
                state = succeeds(&state, removal, &file).await.state;
            }
            state = succeeds(&state, Command::Rebalance, &file).await.state;
            assert!(is_gone(&state, "api"), "{fault:?}: {}", outcome.output);
        }
    });
}

#[test]
fn removal_fails_until_the_host_of_a_writer_is_back() {
    with_paused_clock(async {
        let (mut state, file) = deployed().await;
        state.skipped = Some("h2");
        for _ in 0..2 {
            let outcome = run_unwatched(&state, Command::RemoveService("db"), &file, None).await;
            assert!(outcome.output.contains("error: the removal of db"), "{}", outcome.output);
            state = outcome.state;
        }
        state.skipped = None;
        assert!(is_gone(&succeeds(&state, Command::RemoveService("db"), &file).await.state, "db"));
    });
}

#[test]
fn removal_of_a_stack_fails_while_a_manager_keeps_its_releases() {
    with_paused_clock(async {
        let web = service("one", json!({"deploy": replicas(1)}));
        let file = File::new(json!({"services": {"web": web}}));
        let mut state = succeeds(&State::new(), Command::Save, &file).await.state;
        state.skipped = Some("h2");
        let partial = run_unwatched(&state, Command::Remove, &file, None).await;
        let error = "error: the saved releases of shop and their secrets stay on h2";
        assert!(partial.output.contains(error), "{}", partial.output);
        state = partial.state;
        assert_eq!(state.containers().count(), 0);
        state.skipped = None;
        succeeds(&state, Command::Remove, &file).await;
    });
}

#[test]
fn forced_job_runs_once_more() {
    with_paused_clock(async {
        let (before, file) = deployed().await;
        let forced = succeeds(&before, Command::Rerun("job"), &file).await.state;
        let new = ids(&forced, "job");
        assert_eq!(new.len(), 2);
        assert!(ids(&before, "job").iter().all(|old| !new.contains(old)));
        assert_eq!(ids(&forced, "web"), ids(&before, "web"));
        assert_eq!(forced.records().project, before.records().project);
        assert_eq!(ids(&succeeds(&forced, Command::Save, &file).await.state, "job"), new);
    });
}

#[test]
fn periodic_task_is_refused_before_any_change() {
    with_paused_clock(async {
        let backup = service("job 1", json!({"deploy": {"restart_policy": {"delay": "24h0m0s"}}}));
        let file = File::new(swarm(json!({"services": {"backup": backup}})));
        let refused = run_unwatched(&State::new(), Command::Save, &file, None).await;
        assert!(refused.output.contains("error: backup cannot wait"), "{}", refused.output);
        assert_eq!(refused.state.containers().count(), 0);
    });
}
