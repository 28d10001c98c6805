//! The command line of either binary, and its parser.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use clap::{Command, FromArgMatches, Parser, Subcommand};

use crate::connection::ConnectionArgs;
use crate::help;
use crate::remote::Selection;

/// The command line of `overlayd`, with the commands of one binary.
#[derive(Debug, Parser)]
#[command(
    name = "overlayd",
    version,
    about = "Deploy and connect containers across hosts, with DNS, load balancing and policies",
    max_term_width = 100,
    disable_help_subcommand = true,
    subcommand_required = true,
    arg_required_else_help = true
)]
pub struct Cli<C: Subcommand> {
    /// The global flags.
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// The command to run.
    #[command(subcommand)]
    pub command: C,
}

impl<C: Subcommand> Cli<C> {
    /// Parses a command line, including the program name, with the binary's definition.
    ///
    /// # Errors
    /// A usage error, or the text of `--help` or `--version`. [`clap::Error::exit`] prints either.
    pub fn parse_with(
        mut command: Command,
        args: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Result<Self, clap::Error> {
        let mut args: Vec<OsString> = args.into_iter().map(Into::into).collect();
        let parsed = loop {
            match command.try_get_matches_from_mut(&args) {
                Err(error) if remove_switch_value(&mut args, &error) => {}
                parsed => break parsed,
            }
        };
        match parsed {
            Ok(matches) => {
                let mut cli =
                    Self::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
                cli.connection.remote = Selection::from_matches(&matches)
                    .map_err(|text| clap::Error::raw(ErrorKind::ArgumentConflict, text))?;
                Ok(cli)
            }
            Err(error) => match help::pointer(&command, &args, &error) {
                Some(text) => Err(clap::Error::raw(error.kind(), text)),
                None => Err(error),
            },
        }
    }
}

/// Rewrites a switch in Docker's form, such as `--quiet=false`, if that is what `error` rejects.
/// Returns whether it did.
fn remove_switch_value(args: &mut Vec<OsString>, error: &clap::Error) -> bool {
    let (ErrorKind::TooManyValues, Some(flag), Some(value)) =
        (error.kind(), error.get(ContextKind::InvalidArg), error.get(ContextKind::InvalidValue))
    else {
        return false;
    };
    let typed = OsString::from(format!("{flag}={value}"));
    let Some(index) = args.iter().position(|arg| *arg == typed) else { return false };
    match value.to_string().to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => args[index] = flag.to_string().into(),
        "false" | "f" | "0" => {
            // The last occurrence decides.
            let switch = OsString::from(flag.to_string());
            args.remove(index);
            args.extract_if(..index, |arg| *arg == switch).for_each(drop);
        }
        _ => return false,
    }
    true
}
