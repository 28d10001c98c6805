#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod agent_level;
mod cluster;
mod command_line;
mod commands;
mod completions;
mod connection;
mod diagnostics;
#[cfg(any(test, feature = "testing"))]
pub mod fixtures;
pub mod help;
mod networks;
mod node_lookup;
mod remote;
mod services;
mod swarm;
pub mod terminal;
#[cfg(test)]
mod tests;

use std::ffi::OsString;

use clap::CommandFactory;

pub use cluster::node::hand_over_before_purge;
pub use cluster::recovery;
pub use command_line::Cli;
pub use commands::Command;
pub use connection::ConnectionArgs;
pub use diagnostics::status::tunnels;
pub use networks::endpoint::attached;
pub use services::apply::containers::{RolloutArgs, rollout};

/// The definition of the client's command line.
pub fn command() -> clap::Command {
    help::apply(Cli::<Command>::command())
}

/// Parses a command line, including the program name.
///
/// # Errors
/// A usage error, or the text of `--help` or `--version`. [`clap::Error::exit`] prints either.
pub fn parse(
    args: impl IntoIterator<Item = impl Into<OsString>>,
) -> Result<Cli<Command>, clap::Error> {
    Cli::parse_with(command(), args)
}
