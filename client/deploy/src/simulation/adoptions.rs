//! `volume move --adopt` after the loss of several replicas of one service.

use std::rc::Rc;

use serde_json::json;
use tokio::time::Instant;

use super::execution::{fails, succeeds};
use super::histories::hosts::remove;
use super::outcome::Command;
use super::project::File;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;
use crate::model::SLOT_LABEL;

const HOSTS: [&str; 5] = ["h1", "h2", "h3", "h4", "h5"];

/// The write by which a test knows a restored volume.
const BACKUP: &str = "/data backup 0";

/// A Swarm file whose `db` mounts these volumes. Each slot has its own `data` and `log`.
fn database_with(volumes: &[&str], count: u32) -> Rc<File> {
    let mut mounts = Vec::new();
    let mut definitions = json!({});
    for &key in volumes {
        mounts.push(json!({"type": "volume", "source": key, "target": format!("/{key}")}));
        let suffix = if matches!(key, "data" | "log") { "-{{.Task.Slot}}" } else { "" };
        definitions[key] = json!({"name": format!("shop_{key}{suffix}")});
    }
    let db = service("one", json!({"volumes": mounts, "deploy": replicas(count)}));
    File::new(swarm(json!({"services": {"db": db}, "volumes": definitions})))
}

/// Five hosts, each with a directory for every slot.
fn cluster() -> State {
    let mut state = State::new();
    state.level = 7;
    for node in HOSTS {
        let docker = state.hosts.entry(node).or_default();
        docker.files.extend((1..=3).map(|slot| (format!("/srv/db-{slot}/.keep"), String::new())));
    }
    state
}

/// Deploys three slots on h1, h2 and h3, and removes the `lost` nodes.
async fn after_losing(lost: &[&str], file: &Rc<File>) -> State {
    let mut state = succeeds(&cluster(), Command::Save, file).await.state;
    assert_eq!(running(&state), ["1 on h1", "2 on h2", "3 on h3"]);
    for node in lost {
        remove(&mut state, node);
    }
    state
}

fn restore(state: &mut State, node: &str, volumes: &[&str]) {
    let docker = state.docker(node);
    for &name in volumes {
        docker.volumes.insert(name.to_owned());
        docker.contents.insert(name.to_owned(), [BACKUP.to_owned()].into());
    }
}

/// The running slots with their nodes, in order.
fn running(state: &State) -> Vec<String> {
    let active = state.containers().filter(|(_, own)| own.is_active(Instant::now()));
    let places = active.map(|(node, own)| format!("{} on {node}", own.spec.labels[SLOT_LABEL]));
    let mut places = Vec::from_iter(places);
    places.sort();
    places
}

/// Requires that `command` starts nothing, and that a deployment is still refused afterwards.
async fn starts_nothing(state: &State, command: Command, file: &Rc<File>, phrase: &str) -> State {
    let after = fails(state, command, file, &[phrase, "--start-empty db"]).await.state;
    assert_eq!(after.starts(), state.starts());
    assert!(!after.records().deployments["db"].lost_data.is_empty());
    fails(&after, Command::Save, file, &[]).await;
    after
}

/// Requires that `command` ends the loss, and leaves the slots in these `places`.
async fn completes(state: &State, command: Command, file: &Rc<File>, places: &[&str]) -> State {
    let adopted = succeeds(state, command, file).await;
    assert_eq!(running(&adopted.state), places, "{}", adopted.output);
    assert!(adopted.state.records().deployments["db"].lost_data.is_empty());
    let again = succeeds(&adopted.state, Command::Save, file).await;
    assert_eq!(again.state.starts(), adopted.state.starts(), "{}", again.output);
    adopted.state
}

#[test]
fn a_common_volume_does_not_stand_in_for_another_lost_slot() {
    with_paused_clock(async {
        let file = database_with(&["data", "common"], 3);
        let mut state = after_losing(&["h2", "h3"], &file).await;
        restore(&mut state, "h4", &["shop_data-2", "shop_common"]);
        let adopt = Command::AdoptData("db.2", "h4");
        let mut state = starts_nothing(&state, adopt, &file, "shop_db.3 is still lost").await;

        restore(&mut state, "h4", &["shop_data-3"]);
        let places = ["1 on h1", "2 on h4", "3 on h4"];
        completes(&state, Command::AdoptData("db.3", "h4"), &file, &places).await;
    });
}

#[test]
fn a_host_path_is_adopted_only_for_the_named_slot() {
    with_paused_clock(async {
        let mounts =
            json!([{"type": "bind", "source": "/srv/db-{{.Task.Slot}}", "target": "/data"}]);
        let db = service("one", json!({"volumes": mounts, "deploy": replicas(3)}));
        let file = File::new(swarm(json!({"services": {"db": db}})));
        let state = after_losing(&["h2", "h3"], &file).await;
        let adopt = Command::AdoptData("db.2", "h4");
        let state = starts_nothing(&state, adopt, &file, "shop_db.3 is still lost").await;

        let places = ["1 on h1", "2 on h4", "3 on h5"];
        completes(&state, Command::AdoptData("db.3", "h5"), &file, &places).await;
    });
}

#[test]
fn a_slot_is_adopted_only_with_all_of_its_volumes() {
    with_paused_clock(async {
        let file = database_with(&["data", "log"], 3);
        let mut state = after_losing(&["h2"], &file).await;
        let adopt = Command::AdoptData("db.2", "h1");
        restore(&mut state, "h1", &["shop_data-2"]);
        let mut state = starts_nothing(&state, adopt, &file, "with all of its volumes").await;

        restore(&mut state, "h1", &["shop_log-2"]);
        completes(&state, adopt, &file, &["1 on h1", "2 on h1", "3 on h3"]).await;
    });
}

#[test]
fn an_adoption_is_complete_although_slot_numbers_have_a_gap() {
    with_paused_clock(async {
        let state = after_losing(&["h2"], &database_with(&["data"], 3)).await;
        let file = database_with(&["data"], 2);
        let mut state = succeeds(&state, Command::Save, &file).await.state;
        assert_eq!(running(&state), ["1 on h1", "3 on h3"]);
        remove(&mut state, "h3");
        restore(&mut state, "h4", &["shop_data-3"]);
        completes(&state, Command::AdoptData("db.3", "h4"), &file, &["1 on h1", "3 on h4"]).await;
    });
}

#[test]
fn two_lost_slots_are_adopted_one_by_one_on_any_nodes() {
    for (second, third) in [("h4", "h5"), ("h4", "h4"), ("h1", "h1"), ("h1", "h4")] {
        with_paused_clock(async {
            let file = database_with(&["data"], 3);
            let mut state = after_losing(&["h2", "h3"], &file).await;
            restore(&mut state, second, &["shop_data-2"]);
            restore(&mut state, third, &["shop_data-3"]);
            let hint = "`overlayd volume move shop_db.3 --to NODE --adopt`";
            let adopt = Command::AdoptData("db.2", second);
            let state = starts_nothing(&state, adopt, &file, hint).await;

            let places = [format!("2 on {second}"), format!("3 on {third}")];
            let places = ["1 on h1", places[0].as_str(), places[1].as_str()];
            let state = completes(&state, Command::AdoptData("db.3", third), &file, &places).await;
            for (node, volume) in [(second, "shop_data-2"), (third, "shop_data-3")] {
                let writes = &state.hosts[node].contents[volume];
                assert!(writes.contains(BACKUP) && writes.len() > 1, "{writes:?}");
            }
        });
    }
}

#[test]
fn an_adoption_leaves_the_old_copy_of_another_slot_marked() {
    with_paused_clock(async {
        let file = database_with(&["data"], 3);
        let state = after_losing(&[], &file).await;
        let mut state = succeeds(&state, Command::MoveData("db.3", "h4"), &file).await.state;
        remove(&mut state, "h2");
        restore(&mut state, "h3", &["shop_data-2"]);
        let places = ["1 on h1", "2 on h3", "3 on h4"];
        let state = completes(&state, Command::AdoptData("db.2", "h3"), &file, &places).await;
        assert!(state.records().moves.is_old("h3", "shop_data-3"));
    });
}

#[test]
fn a_dry_run_records_no_adoption() {
    with_paused_clock(async {
        let file = database_with(&["data"], 3);
        let mut state = after_losing(&["h2", "h3"], &file).await;
        restore(&mut state, "h4", &["shop_data-2"]);
        state.is_dry_run = true;
        let adopt = Command::AdoptData("db.2", "h4");
        let after = fails(&state, adopt, &file, &["would be adopted"]).await.state;
        assert_eq!(after.records(), state.records());
    });
}

#[test]
fn one_copy_of_a_common_volume_does_not_start_further_replicas_empty() {
    with_paused_clock(async {
        let file = database_with(&["common"], 3);
        let mut state = after_losing(&["h2", "h3"], &file).await;
        state.local = "h5";
        state.docker("h5").has_image = true;
        remove(&mut state, "h1");
        restore(&mut state, "h4", &["shop_common"]);
        starts_nothing(&state, Command::AdoptData("db", "h4"), &file, "which were removed").await;
    });
}
