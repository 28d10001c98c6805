//! `overlayd completions`: clap's scripts, extended with the names of stacks, services and nodes.
//!
//! The scripts for bash, zsh and fish run `overlayd completions SHELL -- WORDS` with the command
//! line up to the cursor. It prints the names for the last word, or exits with 1 if that is no name.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use api::client::Client;
use api::error::Failure;
use clap::{Arg, ArgMatches, Command};
use clap_complete::Shell;

use crate::remote::Selection;
use crate::services::lookup::stack_services;
use crate::terminal::output::Io;

/// Stands for the word at the cursor. No argument can contain it.
const CURSOR: &str = "\0";
/// A hung agent must not hang the shell.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The same with `-H`, which first logs in.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(6);

/// Arguments of `overlayd completions`.
#[derive(Debug, clap::Args)]
pub struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
    /// Print the names that complete this command line instead
    #[arg(last = true, hide = true)]
    words: Vec<String>,
}

/// What an argument names.
#[derive(Debug, PartialEq, Eq)]
enum Subject {
    Stack,
    Node,
    Service,
    /// A service as its Compose file names it, in the project of `--project` or in any.
    ServiceKey(Option<String>),
}

/// The argument at the cursor.
struct Position {
    subject: Subject,
    /// What follows the name: `=` in `NODE=DESTINATION`.
    suffix: &'static str,
    socket: PathBuf,
    remote: Option<Selection>,
}

pub(crate) async fn run(
    command: Command,
    args: CompletionsArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let Some((word, before)) = args.words.split_last() else {
        io.out.write_all(script(command, args.shell).as_bytes())?;
        return Ok(0);
    };
    let (flag, typed) = match (word.starts_with('-'), word.find('=')) {
        (false, None) => ("", word.as_str()),
        (true, Some(equals)) => word.split_at(equals + 1),
        _ => return Ok(1),
    };
    let Some(Position { subject, suffix, socket, remote }) = locate(command, before, flag) else {
        return Ok(1);
    };
    let limit = if remote.is_some() { REMOTE_TIMEOUT } else { TIMEOUT };
    let lookup = async {
        let client = match remote {
            Some(remote) => remote.client(&socket).await?,
            None => Client::new(socket),
        };
        names(&client, subject, typed).await
    };
    let found = tokio::time::timeout(limit, lookup).await;
    // The other shells complete only the part after `=`.
    let flag = if args.shell == Shell::Zsh { flag } else { "" };
    for name in found.into_iter().flatten().flatten() {
        // Other nodes choose names, and bash inserts them without quotes.
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
        if is_plain && name.starts_with(typed) {
            io.answer(&format!("{flag}{name}{suffix}\n"))?;
        }
    }
    Ok(0)
}

fn script(mut command: Command, shell: Shell) -> String {
    const FUNCTION: &str = "_overlayd() {\n";
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "overlayd", &mut script);
    let script = String::from_utf8_lossy(&script).into_owned();
    let wrap =
        |wrapper| script.replacen(FUNCTION, &format!("{wrapper}\n_overlayd_static() {{\n"), 1);
    match shell {
        Shell::Bash => wrap(include_str!("completions/names.bash")),
        Shell::Zsh => wrap(include_str!("completions/names.zsh")),
        Shell::Fish => {
            let flags = String::from_iter(flags_with_names(&command));
            script + &include_str!("completions/names.fish").replace(" FLAGS", &flags)
        }
        _ => script,
    }
}

/// The flags that take a name in some command, as arguments of fish's `complete`.
fn flags_with_names(command: &Command) -> BTreeSet<String> {
    let mut flags: BTreeSet<_> = command.get_subcommands().flat_map(flags_with_names).collect();
    for argument in command.get_arguments().filter(|argument| subject(argument).is_some()) {
        flags.extend(argument.get_long().map(|long| format!(" -l {long}")));
        flags.extend(argument.get_short().map(|short| format!(" -s {short}")));
    }
    flags
}

fn subject(argument: &Arg) -> Option<Subject> {
    match argument.get_value_names()?.first()?.split('=').next()? {
        _ if !argument.get_action().takes_values() => None,
        _ if argument.get_id() == "project" => Some(Subject::Stack),
        "STACK" => Some(Subject::Stack),
        "NODE" => Some(Subject::Node),
        "SERVICE" => Some(Subject::Service),
        _ => None,
    }
}

/// Finds the argument that the word after `before` belongs to. `flag` is its `--flag=`, if any.
fn locate(command: Command, before: &[String], flag: &str) -> Option<Position> {
    let mut root = lenient(command).ignore_errors(true);
    let words = before.iter().cloned().chain([format!("{flag}{CURSOR}")]);
    let all = root.try_get_matches_from_mut(words).ok()?;
    let mut command = &root;
    let mut matches = &all;
    while let Some((name, inner)) = matches.subcommand() {
        command = command.find_subcommand(name)?;
        matches = inner;
    }
    let is_at_cursor = |id: &str| last_value(matches, id) == Some(CURSOR);
    let argument =
        command.get_arguments().find(|argument| is_at_cursor(argument.get_id().as_str()))?;
    let suffix = if argument.get_value_names()?.first()?.contains('=') { "=" } else { "" };
    let subject = match subject(argument)? {
        Subject::Service
            if command.get_arguments().any(|argument| argument.get_id() == "project") =>
        {
            Subject::ServiceKey(last_value(matches, "project").map(str::to_owned))
        }
        subject => subject,
    };
    let socket = last_value(&all, "socket")?.into();
    Some(Position { subject, suffix, socket, remote: Selection::from_matches(&all).ok()? })
}

/// Makes every argument accept any text.
fn lenient(command: Command) -> Command {
    let any_text = |argument: Arg| {
        if argument.get_action().takes_values() {
            argument.value_parser(clap::value_parser!(String))
        } else {
            argument
        }
    };
    command.mut_args(any_text).mut_subcommands(lenient)
}

fn last_value<'a>(matches: &'a ArgMatches, id: &str) -> Option<&'a str> {
    matches.try_get_raw(id).ok()??.next_back()?.to_str()
}

async fn names(
    client: &Client,
    subject: Subject,
    typed: &str,
) -> Result<BTreeSet<String>, Failure> {
    Ok(match subject {
        Subject::Stack => client.projects().await?.into_iter().map(|stack| stack.name).collect(),
        Subject::Node => client.nodes().await?.into_iter().map(|node| node.name).collect(),
        Subject::Service => {
            let services = stack_services(client).await?;
            let full: BTreeSet<_> = services.iter().map(ToString::to_string).collect();
            if full.iter().any(|name| name.starts_with(typed)) {
                full
            } else {
                services.into_iter().map(|found| found.service).collect()
            }
        }
        Subject::ServiceKey(project) => {
            let mut services = stack_services(client).await?;
            services.retain(|found| project.as_ref().is_none_or(|name| found.project == *name));
            services.into_iter().map(|found| found.service).collect()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(line: &str) -> Option<Position> {
        let words: Vec<_> = format!("overlayd {line}").split(' ').map(String::from).collect();
        locate(crate::command(), &words, "")
    }

    #[test]
    fn value_name_of_the_next_argument_selects_the_names() {
        for (line, subject) in [
            ("stack ps -q", Some(Subject::Stack)),
            ("stack ps shop", None),
            ("stack ps --format", None),
            ("service", None),
            ("service move", Some(Subject::Service)),
            ("service move db", Some(Subject::Node)),
            ("service rm db", Some(Subject::Service)),
            ("service exec db --node", Some(Subject::Node)),
            ("service exec db -- ls --node", None),
            ("down -p", Some(Subject::Stack)),
            ("up -p shop", Some(Subject::ServiceKey(Some("shop".into())))),
        ] {
            assert_eq!(after(line).map(|position| position.subject), subject, "{line}");
        }
    }

    #[test]
    fn socket_and_suffix_come_from_the_command_line() {
        let position = after("up --socket /x --ssh-host").expect("a node");
        assert_eq!((position.suffix, position.socket.as_path()), ("=", "/x".as_ref()));
    }
}
