//! `overlayd volume`: the stacks' data on the hosts.

use std::collections::BTreeSet;

use api::client::Client;
use api::error::{Failure, escape_untrusted};
use clap::Subcommand;
use deploy::{MoveOptions, Operation, ReplicaName, SshOptions, VolumeState, VolumeStatus};
use tokio::signal::unix::{SignalKind, signal};

use super::hosts::{SshArgs, list_volumes, manager_status, require_manager};
use super::stack::flags::RunArgs;
use super::stack::releases::replay;
use crate::node_lookup::find;
use crate::terminal::output::{Io, ListFormat, Table, list};

/// Commands on volumes.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the stacks' volumes on all hosts, with the services that use them
    Ls {
        /// List only the volumes of this stack
        #[arg(value_name = "STACK")]
        stack: Option<String>,
        #[command(flatten)]
        format: ListFormat,
        #[command(flatten)]
        ssh: SshArgs,
    },
    /// Move a volume to another node, together with the services that use it
    ///
    /// Stops the services, copies and verifies all of their volumes, and starts them on the new node.
    /// With rsync on both hosts, most of the data is copied before the stop. The original stays, and
    /// no deployment uses it again. After an interruption, run the same command again.
    Move(MoveArgs),
}

/// Arguments of `overlayd volume move`.
#[derive(Debug, clap::Args)]
pub struct MoveArgs {
    /// Volume name, or the full name of a service (PROJECT_NAME) or replica (PROJECT_NAME.SLOT) with data
    #[arg(value_name = "VOLUME")]
    volume: String,
    /// The new node
    #[arg(long, value_name = "NODE")]
    to: String,
    /// The node whose copy moves, if several have one
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Use the copy that you have made on the new node; the services must be stopped
    #[arg(long)]
    adopt: bool,
    #[command(flatten)]
    run: RunArgs,
}

pub(crate) async fn run(
    client: &Client,
    command: VolumeCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        VolumeCommand::Ls { stack, format, ssh } => {
            manager_status(client, "volume ls").await?;
            let mut volumes = list_volumes(client, None, &ssh.into_options(client), io).await?;
            volumes.retain(|volume| {
                stack.as_ref().is_none_or(|name| volume.stack.eq_ignore_ascii_case(name))
            });
            format.print(&volumes, |volume| &volume.name, table, io)
        }
        VolumeCommand::Move(args) => move_volume(client, args, io).await,
    }
}

async fn move_volume(client: &Client, args: MoveArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let options = args.run.into_options(client, io)?;
    require_manager(client, "volume move").await?;
    let nodes = client.nodes().await?;
    let node_name = |given: &str| find(&nodes, given).map(|node| node.name.clone());
    let request = MoveOptions {
        subject: args.volume,
        from: args.from.as_deref().map(node_name).transpose()?,
        to: node_name(&args.to)?,
        adopts: args.adopt,
    };
    let project =
        find_stack(client, &request, &options.ssh.clone().unwrap_or_default(), io).await?;
    let interrupted = interrupted(&request);
    let moved = Box::pin(replay(client, &project, Operation::MoveData(request), &options, io));
    if options.dry_run {
        return moved.await.map(|_| 0);
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // cancel-safe: a move may be killed at any step
    tokio::select! {
        result = moved => result.map(|_| 0),
        _ = interrupt.recv() => Err(interrupted.into()),
        _ = terminate.recv() => Err(interrupted.into()),
    }
}

fn interrupted(request: &MoveOptions) -> Failure {
    let subject = escape_untrusted(&request.subject);
    Failure::new(format!("the move of {subject} was interrupted, and its services may be stopped"))
        .hint(format!(
            "run `{}` to finish it; to start them on their old node instead, give that node to --to",
            escape_untrusted(&request.command())
        ))
}

/// The stack that has the volume, or else the service.
async fn find_stack(
    client: &Client,
    request: &MoveOptions,
    ssh: &SshOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<String> {
    let subject = &request.subject;
    let volumes = list_volumes(client, None, ssh, io)
        .await?
        .into_iter()
        .filter(|volume| volume.name == *subject);
    let mut stacks = BTreeSet::from_iter(volumes.map(|volume| volume.stack));
    if stacks.is_empty() {
        let mut records = client.deployments().await?;
        // A record omits the slots of removed nodes, which `--adopt` must be able to name.
        let slot = subject.rsplit_once('.').and_then(|(_, number)| number.parse::<u32>().ok());
        records.retain(|record| {
            let service = format!("{}_{}", record.project, record.service);
            let replica = slot.map(|slot| ReplicaName::for_slot(&service, slot).to_string());
            service.eq_ignore_ascii_case(subject)
                || replica.is_some_and(|name| name.eq_ignore_ascii_case(subject))
        });
        stacks.extend(records.into_iter().map(|record| record.project));
    }
    if stacks.len() > 1 {
        let message =
            format!("{} belongs to several stacks: {}", escape_untrusted(subject), list(&stacks));
        return Err(Failure::new(message)
            .hint("give the full name of a service that uses it")
            .into());
    }
    let unknown =
        Failure::new(format!("no stack has a volume or a service {}", escape_untrusted(subject)));
    Ok(stacks.pop_first().ok_or(unknown.hint("`overlayd volume ls` lists the volumes"))?)
}

fn table(volumes: &[VolumeStatus]) -> String {
    let mut table = Table::new(["stack", "node", "volume", "state", "services"]);
    for VolumeStatus { stack, node, name, services, state } in volumes.iter().cloned() {
        let state = match state {
            VolumeState::InUse => "in use",
            VolumeState::Unused => "unused",
            VolumeState::Old => "old",
            VolumeState::Incomplete => "incomplete",
        };
        table.row([stack, node, name, state.to_owned(), list(&services)]);
    }
    table.render()
}
