//! Help for the command line: the grouped command list, examples, pointers for Docker Swarm
//! commands and host-only commands, and man pages.

mod examples;
mod groups;
pub mod host_only;
pub(crate) mod man;
mod swarm;
mod swarm_flags;

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

pub use self::examples::EXAMPLES;
pub use self::groups::COMMAND_GROUPS;

/// Adds the grouped command list and the examples to the definition of a command line.
pub fn apply(root: Command) -> Command {
    groups::apply(examples::apply(root, ""))
}

/// A better message than `error` for a command or flag of Docker, or for a host-only command that
/// `root` lacks. `args` includes the program name.
pub(crate) fn pointer(root: &Command, args: &[OsString], error: &clap::Error) -> Option<String> {
    let words = words(root, args);
    let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    match (error.kind(), argument.split_once(' ')) {
        (ErrorKind::InvalidSubcommand, _) => {
            swarm::equivalent(&words).or_else(|| host_only::refusal(root, words.first()?))
        }
        (ErrorKind::UnknownArgument, _) if precedes_command(root, args, &argument) => {
            swarm_flags::equivalent(swarm_flags::ROOT, &argument)
        }
        (ErrorKind::UnknownArgument, _) => {
            swarm_flags::equivalent(&command_name(root, &words).unwrap_or_default(), &argument)
        }
        (ErrorKind::InvalidValue, Some((flag @ ("--ipv4" | "--ipv6"), _))) => Some(format!(
            "unlike Docker's, `{flag}` needs true or false\n  try: omit it; the default is true\n"
        )),
        _ => None,
    }
}

fn precedes_command(root: &Command, args: &[OsString], flag: &str) -> bool {
    let mut leading = args.iter().skip(1).take_while(|arg| root.find_subcommand(arg).is_none());
    leading.any(|arg| arg.to_string_lossy().starts_with(flag))
}

/// The command of two words that `words` start with, without aliases.
fn command_name(root: &Command, words: &[String]) -> Option<String> {
    let group = root.find_subcommand(words.first()?)?;
    let command = group.find_subcommand(words.get(1)?)?;
    Some(format!("{} {}", group.get_name(), command.get_name()))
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
