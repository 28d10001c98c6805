//! Which empty volumes need `--start-empty`.

use std::collections::BTreeSet;
use std::rc::Rc;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::execution::{fails, killed, run_unwatched, succeeds};
use super::outcome::Command;
use super::project::File;
use super::stacks::{replicas, service, swarm};
use super::state::State;
use super::with_paused_clock;

/// A file whose `db` has these named volumes, each with its target.
fn database(page: &str, count: u32, mounts: &[(&str, &str)]) -> Rc<File> {
    let entry = |(name, target): &_| json!({"type": "volume", "source": name, "target": target});
    let settings =
        json!({"volumes": Value::from_iter(mounts.iter().map(entry)), "deploy": replicas(count)});
    let volumes = Value::from_iter(mounts.iter().map(|(name, _)| (*name, json!({}))));
    File::new(json!({"services": {"db": service(page, settings)}, "volumes": volumes}))
}

async fn is_refused(state: &State, file: &Rc<File>) -> bool {
    let outcome = run_unwatched(state, Command::Save, file, None).await;
    let is_refused = !outcome.services_without_data().is_empty();
    assert!(is_refused || matches!(outcome.result, Some(Ok(()))), "{}", outcome.output);
    is_refused
}

const ROWS: (&str, &str) = ("rows", "/rows");
const LOGS: (&str, &str) = ("logs", "/logs");

#[test]
fn an_added_mount_starts_empty_but_a_renamed_one_does_not() {
    with_paused_clock(async {
        let file = database("one", 1, &[ROWS]);
        let deployed = succeeds(&State::new(), Command::Save, &file).await.state;
        let mut removed = succeeds(&deployed, Command::Down, &file).await.state;
        let added = database("one", 1, &[ROWS, LOGS]);
        assert!(!is_refused(&removed, &added).await);
        assert!(is_refused(&removed, &database("one", 1, &[("logs", "/rows")])).await);
        assert!(is_refused(&removed, &database("one", 1, &[LOGS])).await);

        // A record may lack the paths.
        removed.write(|records| {
            records.deployments.values_mut().for_each(|record| record.data_paths = None);
        });
        assert!(is_refused(&removed, &added).await);
    });
}

#[test]
fn a_mount_that_is_added_without_replicas_has_data_once_a_task_has_run() {
    with_paused_clock(async {
        let [idle, active] = [0, 1].map(|count| database("one", count, &[ROWS, LOGS]));
        let first = succeeds(&State::new(), Command::Save, &database("one", 1, &[ROWS])).await;
        let stopped = succeeds(&first.state, Command::Save, &database("one", 0, &[ROWS])).await;
        let added = succeeds(&stopped.state, Command::Save, &idle).await.state;
        assert!(!is_refused(&added, &active).await);

        let mut written = succeeds(&added, Command::RunOneOff("db"), &idle).await.state;
        written.docker("h1").volumes.remove("shop_logs");
        assert!(is_refused(&written, &active).await);
    });
}

#[test]
fn a_failed_deployment_neither_adds_nor_forgets_known_data() {
    with_paused_clock(async {
        let [broken, working] = ["broken", "one"].map(|page| database(page, 1, &[ROWS]));
        let deployed = succeeds(&State::new(), Command::Save, &working).await.state;
        let removed = succeeds(&deployed, Command::Down, &working).await.state;
        for (before, has_data) in [(State::new(), false), (removed, true)] {
            let mut failed = run_unwatched(&before, Command::Save, &broken, None).await;
            assert!(failed.output.contains("was rolled back"), "{}", failed.output);
            failed.state.docker("h1").volumes.clear();
            assert_eq!(is_refused(&failed.state, &working).await, has_data);
        }
    });
}

#[test]
fn a_killed_run_does_not_excuse_a_renamed_volume() {
    with_paused_clock(async {
        let file = database("one", 1, &[ROWS]);
        let deployed = succeeds(&State::new(), Command::Save, &file).await.state;
        let removed = succeeds(&deployed, Command::Down, &file).await.state;
        for state in killed(&removed, Command::Save, &file).await {
            assert!(is_refused(&state, &database("one", 1, &[("other", "/rows")])).await);
        }
    });
}

#[test]
fn a_killed_run_does_not_excuse_a_deleted_volume() {
    with_paused_clock(async {
        let file = database("one", 2, &[ROWS]);
        for level in [6, 7] {
            let mut start = State::new();
            start.level = level;
            let deployed = succeeds(&start, Command::Save, &file).await.state;
            let removed = succeeds(&deployed, Command::Down, &file).await.state;
            for mut state in killed(&removed, Command::Save, &file).await {
                let host = state.docker("h2");
                assert!(host.volumes.remove("shop_rows"));
                host.containers.clear();
                assert!(is_refused(&state, &file).await, "level {level}");
            }
        }
    });
}

#[test]
fn a_replica_that_killed_runs_have_not_created_has_no_data() {
    with_paused_clock(async {
        let [single, double] = [1, 2].map(|count| database("one", count, &[ROWS]));
        let deployed = succeeds(&State::new(), Command::Save, &single).await.state;
        for start in [State::new(), deployed] {
            let mut states = killed(&start, Command::Save, &double).await;
            let is_recorded = |state: &&State| {
                state.records().deployments.values().any(|record| record.data.len() == 2)
            };
            let first = states.iter().find(is_recorded).expect("a kill after the record");
            states.extend(killed(&first.clone(), Command::Save, &double).await);
            for state in states {
                assert!(!is_refused(&state, &double).await);
            }
        }
    });
}

#[test]
fn the_rollback_of_a_killed_run_does_not_leave_the_volume_that_has_served() {
    with_paused_clock(async {
        let file = database("one", 1, &[ROWS]);
        let mut deployed = succeeds(&State::new(), Command::Save, &file).await.state;
        deployed.start_empty.insert("db".into());
        let mut checked = 0;
        let renamed = database("two", 2, &[("other", "/rows")]);
        for mut state in killed(&deployed, Command::Save, &renamed).await {
            let works = |page: &str| {
                state.containers().any(|(_, own)| own.page() == page && own.works(Instant::now()))
            };
            if works("two") && !works("one") {
                checked += 1;
                state.start_empty.clear();
                let outcome = run_unwatched(&state, Command::Rollback(Some(1)), &file, None).await;
                assert!(!outcome.services_without_data().is_empty(), "{}", outcome.output);
            }
        }
        assert!(checked > 0);
    });
}

#[test]
fn a_service_without_containers_does_not_leave_its_volume() {
    with_paused_clock(async {
        let file = database("one", 1, &[ROWS]);
        let deployed = succeeds(&State::new(), Command::Save, &file).await.state;
        for stop in [Command::Down, Command::ScaleTo("db", 0)] {
            let mut stopped = succeeds(&deployed, stop, &file).await.state;
            stopped.docker("h1").volumes.insert("shop_other".into());
            for mounts in [&[("other", "/rows")][..], &[]] {
                let changed = database("one", 1, mounts);
                assert!(is_refused(&stopped, &changed).await, "{stop:?} {mounts:?}");

                let mut accepted = stopped.clone();
                accepted.start_empty.insert("db".into());
                accepted = succeeds(&accepted, Command::Save, &changed).await.state;
                accepted.start_empty.clear();
                let again = succeeds(&accepted, stop, &changed).await.state;
                assert!(!is_refused(&again, &changed).await, "{stop:?} {mounts:?}");
            }
            assert!(!is_refused(&stopped, &database("one", 1, &[("rows", "/moved")])).await);
        }
    });
}

#[test]
fn a_dropped_mount_is_refused_while_its_host_is_down() {
    with_paused_clock(async {
        let file = database("one", 1, &[ROWS]);
        let mut start = State::new();
        start.drained.insert("h1");
        let deployed = succeeds(&start, Command::Save, &file).await.state;
        let mut removed = succeeds(&deployed, Command::Down, &file).await.state;
        removed.drained.clear();
        removed.down.insert("h2");
        assert!(is_refused(&removed, &database("one", 1, &[])).await);
    });
}

#[test]
fn a_task_does_not_leave_the_volume_that_an_earlier_one_has_written() {
    with_paused_clock(async {
        let [first, second] = [ROWS, ("other", "/rows")].map(|mount| database("one", 0, &[mount]));
        let task = Command::RunOneOff("db");
        let mut state = succeeds(&State::new(), Command::Save, &first).await.state;
        state = succeeds(&state, task, &first).await.state;
        for host in state.hosts.values_mut().filter(|host| host.volumes.contains("shop_rows")) {
            host.volumes.insert("shop_other".into());
        }
        state = succeeds(&state, Command::Save, &second).await.state;
        let refused = run_unwatched(&state, task, &second, None).await;
        let expected = "/rows no longer mounts volume shop_rows";
        assert!(refused.output.contains(expected), "{}", refused.output);

        for host in state.hosts.values_mut() {
            host.volumes.remove("shop_rows");
        }
        succeeds(&state, task, &second).await;
    });
}

#[test]
fn a_task_reads_another_stacks_volume_unless_its_own_service_is_new_there() {
    with_paused_clock(async {
        let mount = json!({"type": "volume", "source": "rows", "target": "/r", "read_only": true});
        let settings = json!({"volumes": [mount], "network_mode": "none", "deploy": replicas(0)});
        let tools = File::for_project(
            "tools",
            json!({
                "services": {"backup": service("one", settings)},
                "volumes": {"rows": {"name": "shop_rows", "external": true}},
            }),
        );
        let mut deployed = State::new();
        for file in [&database("one", 1, &[ROWS]), &tools] {
            deployed = succeeds(&deployed, Command::Save, file).await.state;
        }
        for (key, is_refused) in [("db", true), ("uploads", false)] {
            let mut state = deployed.clone();
            state.write(|records| {
                let mut growing = records.deployments["db"].clone();
                growing.service = key.into();
                growing.unfinished = true;
                growing.containers.clear();
                growing.data.insert("h2".into(), String::new());
                records.deployments.insert(key.into(), growing);
            });
            let output =
                run_unwatched(&state, Command::RunOneOff("backup"), &tools, None).await.output;
            assert_eq!(output.contains("may be an idle copy"), is_refused, "{key}: {output}");
        }
    });
}

#[test]
fn a_killed_run_does_not_excuse_the_volume_of_a_later_task() {
    with_paused_clock(async {
        let [idle, active] = [0, 1].map(|count| database("one", count, &[ROWS]));
        let mut start = State::new();
        start.level = 7;
        let deployed = succeeds(&start, Command::Save, &idle).await.state;
        let mut states = killed(&deployed, Command::Save, &active).await;
        states.retain(|state| state.containers().next().is_none());
        assert!(!states.is_empty());
        for state in states {
            let mut written = succeeds(&state, Command::RunOneOff("db"), &idle).await.state;
            assert!(written.docker("h1").volumes.remove("shop_rows"));
            assert!(is_refused(&written, &active).await);
        }
    });
}

#[test]
fn a_killed_adoption_does_not_rank_a_new_copy_before_the_adopted_one() {
    with_paused_clock(async {
        let [single, double] = [1, 2].map(|count| database("one", count, &[ROWS]));
        let mut adopted = succeeds(&State::new(), Command::Up, &single).await.state;
        adopted.write(|records| records.deployments.clear());
        let updated = database("two", 2, &[ROWS]);
        for mut state in killed(&adopted, Command::Up, &updated).await {
            for file in [&double, &single] {
                state = succeeds(&state, Command::Up, file).await.state;
            }
            assert_eq!(Vec::from_iter(state.replicas().map(|(node, _)| node)), ["h1"]);
        }
    });
}

/// A Swarm file whose `db` mounts `source` at `/rows`. An empty one is an anonymous volume.
fn swarm_database(page: &str, source: &str) -> Rc<File> {
    let mount = match source {
        "" => json!({"type": "volume", "target": "/rows"}),
        "./missing" => json!({"type": "bind", "source": source, "target": "/rows"}),
        _ => json!({"type": "volume", "source": source, "target": "/rows"}),
    };
    let db = service(page, json!({"volumes": [mount], "deploy": replicas(1)}));
    let config = json!({"services": {"db": db}, "volumes": {"rows": {}, "renamed": {}}});
    File::new(swarm(config))
}

/// The writes in the volume that the only container serves.
fn served_rows(state: &State) -> &BTreeSet<String> {
    let [(node, db)] = state.containers_of("db")[..] else { panic!("db has no single container") };
    assert!(db.works(Instant::now()));
    &state.hosts[node].contents[&db.spec.volumes["/rows"]]
}

#[test]
fn a_swarm_service_does_not_start_without_its_data() {
    const REFUSAL: &[&str] = &["nothing was changed", "--start-empty db"];
    let [anonymous, named, renamed, path] =
        ["", "rows", "renamed", "./missing"].map(|source| swarm_database("one", source));
    with_paused_clock(async {
        // A first deployment that has failed leaves no data to protect.
        let mut state = State::new();
        for page in ["broken", "still broken"] {
            let broken = swarm_database(page, "rows");
            state = fails(&state, Command::Save, &broken, &["rolled back"]).await.state;
            assert!(state.docker("h1").volumes.remove("shop_rows"));
        }
        state = succeeds(&state, Command::Save, &anonymous).await.state;
        let drafts = served_rows(&state).clone();
        for removal in [Command::ScaleTo("db", 0), Command::RemoveService("db"), Command::Remove] {
            state = succeeds(&state, removal, &anonymous).await.state;
            state = succeeds(&state, Command::Save, &anonymous).await.state;
            assert!(served_rows(&state).is_superset(&drafts), "{removal:?}");
        }

        state.start_empty.insert("shop_db".into());
        state = succeeds(&state, Command::Save, &named).await.state;
        state.start_empty.clear();
        let orders = served_rows(&state).clone();
        for file in [&renamed, &path] {
            state = fails(&state, Command::Save, file, REFUSAL).await.state;
            assert_eq!(served_rows(&state), &orders);
        }

        state.docker("h1").volumes.insert("shop_renamed".into());
        state = fails(&state, Command::Save, &renamed, REFUSAL).await.state;
        state.start_empty.insert("db".into());
        state = succeeds(&state, Command::Save, &renamed).await.state;
        state.start_empty.clear();
        fails(&state, Command::Rollback(None), &named, REFUSAL).await;
    });
}
