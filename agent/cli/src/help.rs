//! Help for the command line: the grouped command list, examples, pointers for Docker Swarm
//! commands, and man pages.

mod examples;
mod groups;
pub(crate) mod man;
mod swarm;

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Command, CommandFactory, FromArgMatches};

pub use self::groups::COMMAND_GROUPS;
use crate::Cli;

/// The definition of the command line, with the grouped command list and the examples.
pub fn command() -> Command {
    groups::apply(examples::apply(Cli::command(), ""))
}

/// Parses a command line, including the program name.
///
/// # Errors
/// A usage error, or the text of `--help` or `--version`. [`clap::Error::exit`] prints either.
pub fn parse(args: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Cli, clap::Error> {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    let mut command = command();
    match command.try_get_matches_from_mut(&args) {
        Ok(matches) => Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command)),
        Err(error) if error.kind() == ErrorKind::InvalidSubcommand => {
            let pointer = swarm::equivalent(&args);
            Err(pointer.map_or(error, |text| clap::Error::raw(ErrorKind::InvalidSubcommand, text)))
        }
        Err(error) => Err(error),
    }
}
