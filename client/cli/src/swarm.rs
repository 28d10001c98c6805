//! `overlayd swarm`: the move from Docker Swarm.

use api::client::Client;
use clap::Subcommand;
use deploy::Output;

use crate::services::hosts::{SshArgs, printer, require_manager};
use crate::terminal::output::Io;

/// Commands for a Swarm on the cluster's hosts.
#[derive(Debug, Subcommand)]
pub enum SwarmCommand {
    /// Copy node labels and external networks, secrets and configs from a live Swarm
    ///
    /// Changes nothing in the Swarm, and can be repeated. Prints the commands that move the stacks,
    /// and warns about what will not carry over.
    Import {
        /// Show what would be copied without copying it
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        ssh: SshArgs,
    },
}

pub(crate) async fn run(
    client: &Client,
    command: SwarmCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let SwarmCommand::Import { dry_run, ssh } = command;
    require_manager(client, "swarm import").await?;
    let ssh = ssh.into_options(client);
    Box::pin(deploy::import_swarm(client, &ssh, dry_run, Output(&printer(io, || ())))).await?;
    Ok(0)
}
