//! `overlayd stack`: the commands of `docker stack`, and those that work on saved releases.

use api::client::Client;
use clap::Subcommand;

use crate::terminal::output::Io;

/// Commands on stacks.
#[derive(Debug, Subcommand)]
pub enum StackCommand {}

pub(crate) async fn run(
    client: &Client,
    command: StackCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {}
}
