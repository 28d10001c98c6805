//! Checks the manual and the hints in messages against the definition of the command line.

mod check;
mod markdown;
mod messages;
mod reference;

use std::path::{Path, PathBuf};

/// The root of the repository.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The command line, with inherited flags filled in.
fn overlayd() -> clap::Command {
    let mut command = cli::command();
    command.build();
    command
}
