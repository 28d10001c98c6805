//! Commands that name one slot, and moves of a slot to and from the host of another.

use std::rc::Rc;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::execution::{fails, fault_points, run_unwatched, succeeds};
use super::faults::Fault;
use super::outcome::{Command, Outcome};
use super::project::File;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;
use crate::model::SLOT_LABEL;

/// Moves slot 2 to the host of slot 1.
const JOIN: Command = Command::MoveDataFrom("db", "h2", "h1");

/// Moves slot 2 to the host h2, wherever it is.
const LEAVE: Command = Command::MoveData("db.2", "h2");

/// A Swarm file with two slots, each with its own named volume.
fn members(page: &str) -> Value {
    let volumes = json!([{"type": "volume", "source": "data", "target": "/data"}]);
    let db = service(page, json!({"volumes": volumes, "deploy": replicas(2)}));
    let named = json!({"data": {"name": "shop_data-{{.Task.Slot}}"}});
    swarm(json!({"services": {"db": db}, "volumes": named}))
}

async fn deployed(file: &Rc<File>) -> State {
    let mut state = State::new();
    state.level = 7;
    succeeds(&state, Command::Save, file).await.state
}

/// The node, the container and the volumes of each running slot, in the order of the slots.
fn running(state: &State) -> Vec<(&str, &str, Vec<&String>)> {
    let mut active =
        Vec::from_iter(state.containers().filter(|(_, own)| own.is_active(Instant::now())));
    active.sort_by_key(|(_, own)| &own.spec.labels[SLOT_LABEL]);
    let described = active.into_iter();
    described.map(|(node, own)| (node, &*own.id, own.spec.volumes.values().collect())).collect()
}

/// Requires that slot 1 is untouched, and that slot 2 runs on its data. Returns the node of slot 2.
fn check<'a>(start: &State, Outcome { state, output, .. }: &'a Outcome) -> &'a str {
    let [before, after] = [start, state].map(running);
    assert_eq!(after.len(), 2, "{output}");
    assert_eq!(after[0], before[0], "{output}");
    let (node, _, volumes) = &after[1];
    assert_eq!(*volumes, before[1].2, "{output}");
    for volume in volumes {
        let original = &state.hosts[before[1].0].contents[*volume];
        assert!(state.hosts[node].contents[*volume].is_superset(original), "{output}");
    }
    let record = &state.records().deployments["db"];
    assert_eq!(record.nodes.values().sum::<u32>(), 2, "{output}");
    assert_eq!(Vec::from_iter(record.slots.values()), ["h1", node], "{output}");
    state.hosts.keys().find(|name| *name == node).expect("a host")
}

#[test]
fn a_slot_joins_another_after_any_fault() {
    with_paused_clock(async {
        let file = File::new(members("one"));
        let start = deployed(&file).await;
        let moved = succeeds(&start, JOIN, &file).await;
        assert_eq!(check(&start, &moved), "h1");
        let again = succeeds(&moved.state, Command::Save, &file).await;
        assert!(again.output.contains("up to date"), "{}", again.output);
        succeeds(&moved.state, Command::ClearNode("h2"), &file).await;

        for (number, fault) in fault_points(&moved) {
            let failed = run_unwatched(&start, JOIN, &file, Some((number, fault))).await;
            println!("{fault:?} at {}", failed.steps[number].0);
            if failed.output.contains("was rolled back") {
                assert_eq!(check(&start, &failed), "h2");
            }
            assert_eq!(check(&start, &succeeds(&failed.state, JOIN, &file).await), "h1");
            if fault == Fault::Death {
                check(&start, &succeeds(&failed.state, Command::Save, &file).await);
            }
        }
    });
}

#[test]
fn a_slot_leaves_another_after_any_fault() {
    with_paused_clock(async {
        let file = File::new(members("one"));
        let start = succeeds(&deployed(&file).await, JOIN, &file).await.state;
        let moved = succeeds(&start, LEAVE, &file).await;
        assert_eq!(check(&start, &moved), "h2");
        assert_eq!(moved.state.containers().count(), 2, "{}", moved.output);
        let again = succeeds(&moved.state, Command::Save, &file).await;
        assert!(again.output.contains("up to date"), "{}", again.output);

        for (number, fault) in fault_points(&moved) {
            let failed = run_unwatched(&start, LEAVE, &file, Some((number, fault))).await;
            println!("{fault:?} at {}", failed.steps[number].0);
            if failed.output.contains("was rolled back") {
                assert_eq!(check(&start, &failed), "h1");
            }
            let repeated = succeeds(&failed.state, LEAVE, &file).await;
            assert_eq!(check(&start, &repeated), "h2");
            assert_eq!(repeated.state.containers().count(), 2, "{}", repeated.output);
            if fault == Fault::Death {
                check(&start, &succeeds(&failed.state, Command::Save, &file).await);
            }
        }
    });
}

#[test]
fn a_slot_whose_new_host_is_lost_adopts_its_old_copy_beside_another() {
    with_paused_clock(async {
        let file = File::new(members("one"));
        let start = succeeds(&deployed(&file).await, JOIN, &file).await.state;
        let mut lost = succeeds(&start, LEAVE, &file).await.state;
        super::histories::hosts::remove(&mut lost, "h2");
        fails(&lost, Command::Save, &file, &["old copy of shop_data-2"]).await;

        let adopted = succeeds(&lost, Command::AdoptData("db.2", "h1"), &file).await;
        assert_eq!(check(&start, &adopted), "h1");
        let again = succeeds(&adopted.state, Command::Save, &file).await;
        assert!(again.output.contains("up to date"), "{}", again.output);
    });
}

#[test]
fn adopting_one_slot_does_not_start_another_lost_one_empty() {
    with_paused_clock(async {
        let file = File::new(with(members("one"), "deploy", replicas(3)));
        let mut lost =
            succeeds(&deployed(&file).await, Command::MoveData("db.3", "h2"), &file).await.state;
        super::histories::hosts::remove(&mut lost, "h2");
        let refused = run_unwatched(&lost, Command::AdoptData("db.3", "h1"), &file, None).await;
        assert_eq!(refused.services_without_data(), ["db".to_owned()].into(), "{}", refused.output);
    });
}

#[test]
fn adopting_a_slot_on_a_host_of_its_own_does_not_start_another_empty() {
    with_paused_clock(async {
        let file = File::new(with(members("one"), "deploy", replicas(3)));
        let mut state = State::new();
        state.level = 7;
        state.hosts.insert("h3", super::docker::Docker::default());
        let spread = succeeds(&state, Command::Save, &file).await.state;
        let mut lost = succeeds(&spread, Command::MoveData("db.3", "h2"), &file).await.state;
        super::histories::hosts::remove(&mut lost, "h2");
        let refused = run_unwatched(&lost, Command::AdoptData("db.3", "h3"), &file, None).await;
        assert_eq!(refused.services_without_data(), ["db".to_owned()].into(), "{}", refused.output);
    });
}

#[test]
fn slots_stay_together_below_level_7() {
    with_paused_clock(async {
        let file = File::new(members("one"));
        let mut start = succeeds(&deployed(&file).await, JOIN, &file).await.state;
        start.level = 6;
        fails(&start, LEAVE, &file, &["without the other slots on h1", "level 7"]).await;
    });
}

#[test]
fn a_slot_that_cannot_start_returns_without_its_sibling() {
    with_paused_clock(async {
        let file = File::new(members("one"));
        let start = deployed(&file).await;
        let steps = succeeds(&start, JOIN, &file).await.steps;
        let number =
            steps.iter().position(|(name, _)| name.starts_with("h1: Start ")).expect("a start");
        let failed = run_unwatched(&start, JOIN, &file, Some((number, Fault::Error))).await;
        assert_eq!(check(&start, &failed), "h2");
        assert_eq!(failed.state.records().deployments, start.records().deployments);
        assert_eq!(failed.state.records().moves, start.records().moves);
    });
}

#[test]
fn slots_that_would_share_a_volume_or_a_port_or_could_not_move_again_stay_apart() {
    let mut common_volume = members("one");
    common_volume["volumes"]["data"] = json!({});
    let ports = json!([{"target": 80, "published": 80, "mode": "host"}]);
    let anonymous = json!([{"type": "volume", "target": "/cache"}]);
    let limited = json!({"replicas": 2, "placement": {"max_replicas_per_node": 1}});
    for (file, reason) in [
        (common_volume, "its own copy of the volume shop_data"),
        (with(members("one"), "ports", ports), "a host port"),
        (with(members("one"), "deploy", limited), "`max_replicas_per_node` is 1"),
        (with(members("one"), "volumes", anonymous), "anonymous volumes at /cache"),
    ] {
        with_paused_clock(async {
            let file = File::new(file);
            let start = deployed(&file).await;
            let refused = fails(&start, JOIN, &file, &["cannot move db to h1", reason]).await;
            assert_eq!(refused.state.records(), start.records());
        });
    }
}

#[test]
fn output_names_replicas_by_their_slots() {
    with_paused_clock(async {
        let file = File::new(members("two"));
        let start = deployed(&File::new(members("one"))).await;
        for (command, line) in [
            (Command::Save, "db: replace shop_db.2 on h2\n"),
            (Command::Restart, "db on h2: restarted shop_db.2\n"),
            (JOIN, "db: stop shop_db.2 on h2\n"),
            (Command::Remove, "db: remove shop_db.2 on h2\n"),
        ] {
            let output = succeeds(&start, command, &file).await.output;
            assert!(output.contains(line) && !output.contains("shop-db"), "{output}");
        }
    });
}

#[test]
fn a_restart_of_one_slot_needs_only_its_host() {
    with_paused_clock(async {
        let file = File::new(with(swarm(web("one")), "deploy", replicas(3)));
        let mut state = deployed(&file).await;
        state.down.insert("h2");
        let output = succeeds(&state, Command::RestartReplica("web.3"), &file).await.output;
        assert_eq!(output.matches(": restarted ").count(), 1, "{output}");
        assert!(output.contains("restarted shop_web.3\n"), "{output}");
        fails(&state, Command::RestartReplica("web.2"), &file, &["no replica shop_web.2"]).await;
    });
}

#[test]
fn a_removed_stack_returns_with_one_more_slot_unless_a_volume_is_gone() {
    let scaled = |count| File::new(with(members("one"), "deploy", replicas(count)));
    with_paused_clock(async {
        let start = deployed(&scaled(2)).await;
        let mut removed = succeeds(&start, Command::Remove, &scaled(2)).await.state;
        let returned = succeeds(&removed, Command::Save, &scaled(3)).await;
        assert_eq!(running(&returned.state).len(), 3, "{}", returned.output);

        assert!(removed.docker("h2").volumes.remove("shop_data-2"));
        for count in [2, 3] {
            fails(&removed, Command::Save, &scaled(count), &["shop_data-2"]).await;
        }
    });
}
