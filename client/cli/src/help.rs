//! Help for the command line: the grouped command list, examples, pointers for Docker Swarm
//! commands and host-only commands, and man pages.

mod examples;
mod groups;
pub mod host_only;
pub(crate) mod man;
mod swarm;

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Command, FromArgMatches};

pub use self::examples::EXAMPLES;
pub use self::groups::COMMAND_GROUPS;

/// Adds the grouped command list and the examples to the definition of a command line.
pub fn apply(root: Command) -> Command {
    groups::apply(examples::apply(root, ""))
}

/// Parses a command line, including the program name.
///
/// # Errors
/// A usage error, or the text of `--help` or `--version`. [`clap::Error::exit`] prints either.
pub fn parse<Cli: FromArgMatches>(
    mut command: Command,
    args: impl IntoIterator<Item = impl Into<OsString>>,
) -> Result<Cli, clap::Error> {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    match command.try_get_matches_from_mut(&args) {
        Ok(matches) => Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command)),
        Err(error) if error.kind() == ErrorKind::InvalidSubcommand => {
            let words = words(&command, &args);
            let pointer =
                swarm::equivalent(&words).or_else(|| host_only::refusal(&command, words.first()?));
            Err(pointer.map_or(error, |text| clap::Error::raw(ErrorKind::InvalidSubcommand, text)))
        }
        Err(error) => Err(error),
    }
}

/// The arguments without the program name, the flags, and the values of global flags.
fn words(root: &Command, args: &[OsString]) -> Vec<String> {
    let mut with_value = Vec::new();
    for flag in root.get_arguments().filter(|flag| flag.get_action().takes_values()) {
        with_value.extend(flag.get_long().map(|long| format!("--{long}")));
        with_value.extend(flag.get_short().map(|short| format!("-{short}")));
    }
    let mut words = Vec::new();
    let mut args = args.iter().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    while let Some(arg) = args.next() {
        if with_value.contains(&arg) {
            args.next();
        } else if !arg.starts_with('-') {
            words.push(arg);
        }
    }
    words
}
