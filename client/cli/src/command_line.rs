//! The command line of either binary, and its parser.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Command, FromArgMatches, Parser, Subcommand};

use crate::connection::ConnectionArgs;
use crate::help;
use crate::remote::Selection;

/// The command line of `overlayd`, with the commands of one binary.
#[derive(Debug, Parser)]
#[command(
    name = "overlayd",
    version,
    about = "Multi-host container networking with DNS, load balancing and policies",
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
        let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
        match command.try_get_matches_from_mut(&args) {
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
