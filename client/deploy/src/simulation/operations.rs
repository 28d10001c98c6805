//! Swarm files and the commands on saved releases. The full tier fails them at every step, and the
//! default tier at a sample of the steps.

mod rollback_target;

use serde_json::{Value, json};

use super::docker::Docker;
use super::exploration::Case;
use super::outcome::Command;
use super::project::File;
use super::stacks::*;
use super::state::State;

fn case(command: Command, previous: Value, file: Value) -> Case {
    Case { command, ..Case::update(previous, file) }
}

/// A Swarm file with the default standbys.
fn with_standbys(page: &str, count: u32) -> Value {
    swarm(with(web(page), "deploy", replicas(count)))
}

/// A Swarm file without standbys.
fn stack(page: &str, count: u32) -> Value {
    let file = with(web(page), "deploy", replicas(count));
    swarm(with(file, "x-overlayd", json!({"failover": false})))
}

/// A Swarm file whose two replicas each have the volume of their slot.
fn shards(page: &str) -> Value {
    let mounts = json!([{"type": "volume", "source": "data", "target": "/data"}]);
    let mut file = with(stack(page, 2), "volumes", mounts);
    file["volumes"] = json!({"data": {"name": "data-{{.Task.Slot}}"}});
    file
}

#[test]
fn first_stack_with_a_worker() {
    let first = Case::first(swarm(web("one")));
    Case { command: Command::Save, setup: |state| state.worker = Some("h2"), ..first }.sample();
}

#[test]
fn update_of_a_stack() {
    case(Command::Save, swarm(web("one")), swarm(web("two"))).sample();
}

#[test]
fn failed_update_of_a_stack() {
    case(Command::Save, stack("one", 2), stack("broken", 2)).sample();
}

#[test]
fn update_of_slots_with_data() {
    case(Command::Save, shards("one"), shards("two")).sample();
}

#[test]
fn rollback_of_a_stack() {
    let rollback = case(Command::Rollback(Some(1)), stack("two", 2), stack("one", 2));
    Case { earlier: Some(File::new(stack("one", 2))), ..rollback }.sample();
}

#[test]
fn rollback_with_files_from_another_manager() {
    let rollback = case(Command::Rollback(Some(1)), database("two"), database("one"));
    let earlier = Some(File::new(database("one")));
    Case { earlier, change: |state| state.local = "h2", ..rollback }.sample();
}

#[test]
fn scaling_up() {
    case(Command::Scale, stack("one", 1), stack("one", 3)).sample();
}

#[test]
fn scaling_down() {
    case(Command::Scale, stack("one", 3), stack("one", 2)).sample();
}

#[test]
fn scaling_keeps_the_other_services_in_the_only_copy() {
    let file = |count| {
        let mut file = with(web("one"), "deploy", replicas(count));
        file["services"]["other"] = service("one", json!({}));
        file
    };
    Case { setup: |state| state.worker = Some("h2"), ..case(Command::Scale, file(1), file(2)) }
        .sample();
}

#[test]
fn new_image() {
    case(Command::SetImage, web("one"), with(web("one"), "image", json!("other:2"))).sample();
}

#[test]
fn rebalance_onto_a_new_host() {
    let rebalance = case(Command::Rebalance, stack("one", 2), stack("one", 2));
    Case {
        setup: |state| state.skipped = Some("h2"),
        change: |state| state.skipped = None,
        ..rebalance
    }
    .sample();
}

#[test]
fn move_off_a_node() {
    case(Command::Vacate, stack("one", 2), stack("one", 2)).sample();
}

#[test]
fn removal_of_a_stack() {
    let removal = case(Command::Remove, swarm(web("two")), swarm(web("two")));
    Case { earlier: Some(File::new(swarm(web("one")))), ..removal }.sample();
}

#[test]
fn rollback_with_standbys() {
    let rollback =
        case(Command::Rollback(Some(1)), with_standbys("two", 1), with_standbys("one", 1));
    Case { earlier: Some(File::new(with_standbys("one", 1))), ..rollback }.sample();
}

#[test]
fn scaling_up_with_standbys() {
    case(Command::Scale, with_standbys("one", 1), with_standbys("one", 2)).sample();
}

#[test]
fn scaling_down_with_standbys() {
    case(Command::Scale, with_standbys("one", 2), with_standbys("one", 1)).sample();
}

#[test]
fn rebalance_with_standbys() {
    let rebalance = case(Command::Rebalance, with_standbys("one", 3), with_standbys("one", 3));
    Case { change: add_host, ..rebalance }.sample();
}

#[test]
fn move_with_standbys() {
    let vacate = case(Command::Vacate, with_standbys("one", 2), with_standbys("one", 2));
    Case { change: add_host, ..vacate }.sample();
}

fn add_host(state: &mut State) {
    state.hosts.insert("h3", Docker::default());
}
