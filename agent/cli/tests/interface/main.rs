//! Compares the public interface with `snapshot.txt`, which lists everything that overlayd has
//! promised to keep.
//!
//! A line that is missing from the code is a breaking change, and so is a new required field or
//! flag. Any other new line fails the test until it is added to the snapshot with [`APPEND`]. That
//! command never removes or changes a line.
//!
//! The same model of the source generates the references of the API ([`openapi`]) and the
//! [`metrics`], and checks how codes are used ([`catalogue`]).

mod catalogue;
mod commands;
mod compose;
mod configuration;
mod literals;
mod metrics;
mod openapi;
mod routes;
mod snapshot;
mod source;
mod types;

use std::{env, fs};

use snapshot::Interface;

const APPEND: &str = "OVERLAYD_INTERFACE=append cargo test --workspace --test interface";

#[test]
fn public_interface_matches_the_snapshot() {
    let path = source::root().join("agent/cli/tests/interface/snapshot.txt");
    let text = fs::read_to_string(&path).expect("the snapshot is readable");
    let difference = current().compare(&text);
    assert!(
        difference.breaking.is_empty(),
        "breaking changes to the public interface:\n  {}\n\
         Restore what was removed or changed. Give a new field or flag a default.",
        difference.breaking.join("\n  ")
    );
    if env::var("OVERLAYD_INTERFACE").is_ok_and(|mode| mode == "append") {
        fs::write(&path, snapshot::append(&text, &difference.added)).expect("a writable snapshot");
    } else {
        assert!(
            difference.added.is_empty(),
            "additions to the public interface:\n  {}\nAdd them to the snapshot with: {APPEND}",
            difference.added.join("\n  ")
        );
    }
}

fn current() -> Interface {
    let crates = source::workspace();
    let named = |name: &str| source::named(&crates, name);
    let mut interface = Interface::default();
    commands::add(&mut interface, cli::command());
    types::add_routes(&mut interface, &[named("agent/api"), named("gossip/types")]);
    configuration::add(&mut interface, named("agent/config"));
    compose::add(&mut interface, include_str!("../../../../deploy/overlayd.schema.json"));
    literals::add_plain_routes(&mut interface, named("agent"));
    metrics::add(&mut interface, named("agent"));
    catalogue::add(&mut interface, &crates);
    interface
}
