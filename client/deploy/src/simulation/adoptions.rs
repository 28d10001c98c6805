//! `volume move --adopt` after the loss of several replicas of one service.

use std::rc::Rc;

use serde_json::json;
use tokio::time::Instant;

use super::execution::{fails, run_unwatched, succeeds};
use super::faults::Fault;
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

/// A Swarm file whose `db` mounts these volumes. Each slot has its own `data` and `log`, and
/// `anonymous` has no name.
fn database_with(volumes: &[&str], count: u32) -> Rc<File> {
    let mut mounts = Vec::new();
    let mut definitions = json!({});
    for &key in volumes {
        if key == "anonymous" {
            mounts.push(json!({"type": "volume", "target": "/anonymous"}));
            continue;
        }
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
    let earlier = state.starts();
    assert!(after.starts().iter().all(|start| earlier.contains(start)), "{:?}", after.starts());
    assert!(!after.records().deployments["db"].lost_data.is_empty());
    fails(&after, Command::Save, file, &["--start-empty db"]).await;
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
fn a_slot_does_not_adopt_the_old_anonymous_volume_of_another() {
    with_paused_clock(async {
        let file = database_with(&["data", "anonymous"], 3);
        let state = after_losing(&[], &file).await;
        let mut state = succeeds(&state, Command::MoveData("db.3", "h4"), &file).await.state;
        remove(&mut state, "h2");
        restore(&mut state, "h3", &["shop_data-2"]);
        let old_copies = state.records().moves.old["h3"].clone();
        assert_eq!(old_copies.len(), 2, "{old_copies:?}");

        let adopt = Command::AdoptData("db.2", "h3");
        let phrases = ["/anonymous starts empty on h3", "--start-empty db"];
        let mut refused = fails(&state, adopt, &file, &phrases).await;
        assert_eq!(refused.state.starts(), state.starts());

        refused.state.start_empty.insert("db".into());
        let state =
            completes(&refused.state, adopt, &file, &["1 on h1", "2 on h3", "3 on h4"]).await;
        assert_eq!(state.records().moves.old["h3"], old_copies);
    });
}

#[test]
fn an_adoption_does_not_guess_between_the_old_anonymous_volumes_of_two_slots() {
    with_paused_clock(async {
        let file = database_with(&["data", "anonymous"], 3);
        let mut state = after_losing(&[], &file).await;
        let mut old_copies = Vec::new();
        for (replica, node) in [("db.3", "h4"), ("db.2", "h3"), ("db.2", "h5")] {
            state = succeeds(&state, Command::MoveData(replica, node), &file).await.state;
            old_copies.push(state.records().moves.old["h3"].clone());
        }
        remove(&mut state, "h4");

        let adopt = Command::AdoptData("db.3", "h3");
        let refused = fails(&state, adopt, &file, &["which old copy of /anonymous"]).await;
        assert_eq!(refused.state.starts(), state.starts());

        // The only anonymous copy that is left is the other slot's.
        let mut without_own = state.clone();
        let is_own_anonymous =
            |name: &String| old_copies[0].contains(name) && name != "shop_data-3";
        without_own.docker("h3").volumes.retain(|name| !is_own_anonymous(name));
        fails(&without_own, adopt, &file, &["which old copy of /anonymous", "shop_data-2"]).await;

        state.docker("h3").volumes.retain(|name| old_copies[0].contains(name));
        completes(&state, adopt, &file, &["1 on h1", "2 on h5", "3 on h3"]).await;
    });
}

#[test]
fn an_adoption_notices_the_old_copy_of_a_slot_that_is_gone() {
    with_paused_clock(async {
        let file = database_with(&["data", "anonymous"], 1);
        let state = succeeds(&cluster(), Command::Save, &file).await.state;
        let mut state = succeeds(&state, Command::MoveData("db", "h2"), &file).await.state;
        remove(&mut state, "h2");
        restore(&mut state, "h1", &["shop_data-7"]);
        state.write(|records| {
            records.moves.old.entry("h1".into()).or_default().insert("shop_data-7".into());
        });
        let phrases = ["which old copy of /anonymous", "shop_data-7"];
        fails(&state, Command::AdoptData("db", "h1"), &file, &phrases).await;
    });
}

#[test]
fn a_lost_anonymous_volume_does_not_ask_for_a_backup_of_the_adopted_data() {
    with_paused_clock(async {
        let file = database_with(&["data", "anonymous"], 3);
        let mut state = after_losing(&["h2"], &file).await;
        restore(&mut state, "h4", &["shop_data-2"]);
        let adopt = Command::AdoptData("db.2", "h4");
        let refused = fails(&state, adopt, &file, &["/anonymous starts empty on h4"]).await;
        assert!(!refused.output.contains("from a backup"), "{}", refused.output);
        fails(&refused.state, Command::Save, &file, &["from a backup"]).await;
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

#[test]
fn a_lost_anonymous_volume_is_adopted_or_given_up() {
    for (key, volume) in [("data", "shop_data-1"), ("common", "shop_common")] {
        with_paused_clock(async {
            let file = database_with(&[key, "anonymous"], 1);
            let state = succeeds(&cluster(), Command::Save, &file).await.state;
            let mut state = succeeds(&state, Command::MoveData("db", "h2"), &file).await.state;
            remove(&mut state, "h2");
            completes(&state, Command::AdoptData("db", "h1"), &file, &["1 on h1"]).await;

            restore(&mut state, "h4", &[volume]);
            let adopt = Command::AdoptData("db", "h4");
            let loss = "the anonymous volume at /anonymous starts empty on h4";
            let mut state = starts_nothing(&state, adopt, &file, loss).await;
            state.start_empty.insert("db".into());
            completes(&state, adopt, &file, &["1 on h4"]).await;
        });
    }
}

#[test]
fn the_last_adoption_reports_the_lost_anonymous_volume_of_an_earlier_one() {
    with_paused_clock(async {
        let file = database_with(&["data", "anonymous"], 3);
        let state = after_losing(&[], &file).await;
        // This leaves an old copy of both volumes of slot 3 on h3.
        let mut state = succeeds(&state, Command::MoveData("db.3", "h5"), &file).await.state;
        remove(&mut state, "h2");
        remove(&mut state, "h5");
        restore(&mut state, "h4", &["shop_data-2"]);
        let first = Command::AdoptData("db.2", "h4");
        let state = fails(&state, first, &file, &["shop_db.3 is still lost"]).await.state;

        let last = Command::AdoptData("db.3", "h3");
        let phrases = ["/anonymous starts empty on h4, which has no copy", "--start-empty db"];
        let mut refused = fails(&state, last, &file, &phrases).await;
        assert!(!refused.output.contains("starts empty on h3"), "{}", refused.output);
        assert_eq!(refused.state.starts(), state.starts());

        refused.state.start_empty.insert("db".into());
        let state =
            completes(&refused.state, last, &file, &["1 on h1", "2 on h4", "3 on h3"]).await;
        assert!(state.hosts["h4"].contents["shop_data-2"].contains(BACKUP));
    });
}

#[test]
fn a_partial_adoption_removes_the_container_that_a_killed_move_has_left() {
    with_paused_clock(async {
        let has_slot_2 = |state: &State| {
            let mut slots =
                state.containers().filter_map(|(_, own)| own.spec.labels.get(SLOT_LABEL));
            slots.any(|slot| slot == "2")
        };
        let file = database_with(&["data"], 3);
        let state = after_losing(&[], &file).await;
        let joined = succeeds(&state, Command::MoveData("db.2", "h1"), &file).await.state;
        let leave = Command::MoveData("db.2", "h2");
        let steps = succeeds(&joined, leave, &file).await.steps;
        let start =
            steps.iter().position(|(name, _)| name.starts_with("h2: Start ")).expect("a start");
        let mut state =
            run_unwatched(&joined, leave, &file, Some((start, Fault::Death))).await.state;
        remove(&mut state, "h2");
        remove(&mut state, "h3");
        assert!(has_slot_2(&state));

        restore(&mut state, "h1", &["shop_data-3"]);
        let adopt = Command::AdoptData("db.2", "h1");
        let state = starts_nothing(&state, adopt, &file, "shop_db.3 is still lost").await;
        assert!(!has_slot_2(&state));
        let places = ["1 on h1", "2 on h1", "3 on h1"];
        completes(&state, Command::AdoptData("db.3", "h1"), &file, &places).await;
    });
}

#[test]
fn a_deployment_and_a_repeated_adoption_name_the_lost_slots() {
    with_paused_clock(async {
        let file = database_with(&["data"], 3);
        let mut state = after_losing(&["h2", "h3"], &file).await;
        let scaled_up = database_with(&["data"], 4);
        fails(&state, Command::Save, &scaled_up, &["lost slot (shop_db.2, shop_db.3)"]).await;

        restore(&mut state, "h4", &["shop_data-2"]);
        let adopt = Command::AdoptData("db.2", "h4");
        let state = starts_nothing(&state, adopt, &file, "shop_db.3 is still lost").await;
        let phrases = ["lost slot (shop_db.3)", "volume move shop_db.3 --to NODE --adopt"];
        for command in [Command::Save, adopt] {
            fails(&state, command, &file, &phrases).await;
        }
    });
}
