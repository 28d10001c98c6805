//! What the commands that reach the hosts over SSH have in common.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;

use api::client::Client;
use api::error::Failure;
use api::types::Status;
use codes::ErrorCode;
use deploy::{Manager, Output, SshOptions, Stream, VolumeStatus};

use crate::agent_level::require_supported_level;
use crate::terminal::output::Io;

/// How to reach the other hosts.
#[derive(Debug, clap::Args)]
pub struct SshArgs {
    /// User on the other hosts, who must be allowed to run `docker` [default: as for `ssh`]
    #[arg(long, value_name = "USER", env = "OVERLAYD_SSH_USER", hide_env_values = true)]
    ssh_user: Option<String>,
    /// Configuration file for `ssh` [default: `~/.ssh/config`]
    #[arg(long, value_name = "FILE", env = "OVERLAYD_SSH_CONFIG", hide_env_values = true)]
    ssh_config: Option<PathBuf>,
    /// SSH destination of a node, such as `h2=deploy@h2.example.com`; repeatable [default: the
    /// node's advertised address]
    #[arg(long, value_name = "NODE=DESTINATION", value_parser = parse_destination)]
    ssh_host: Vec<(String, String)>,
    /// Treat a node as down, and do not contact it; its containers may keep running; repeatable
    #[arg(long, value_name = "NODE")]
    skip_host: Vec<String>,
}

impl SshArgs {
    pub(crate) fn into_options(self, client: &Client) -> SshOptions {
        let addresses = self.ssh_host.into_iter().collect();
        let skipped = self.skip_host.into_iter().collect();
        let manager = Manager::for_client(client);
        SshOptions { user: self.ssh_user, config: self.ssh_config, addresses, skipped, manager }
    }
}

/// The services whose data a deployment may give up.
#[derive(Debug, clap::Args)]
pub(crate) struct StartEmptyArg {
    /// Let this service start empty or on an older copy, although it is known to have other data;
    /// repeatable
    #[arg(long, value_name = "SERVICE")]
    start_empty: Vec<String>,
}

impl StartEmptyArg {
    pub(crate) fn into_services(self) -> BTreeSet<String> {
        self.start_empty.into_iter().collect()
    }
}

/// The override of the limit on unavailable replicas.
#[derive(Debug, clap::Args)]
pub(crate) struct QuorumArg {
    /// Stop healthy replicas of a service with data even if others are missing or unhealthy
    #[arg(long)]
    pub(crate) ignore_quorum: bool,
}

/// The override of the refusal to lift restrictions in a change of networks.
#[derive(Debug, clap::Args)]
pub(crate) struct RestrictionsArg {
    /// Let services change networks even if they lose the isolation or the policies of the old ones
    #[arg(long)]
    pub(crate) lift_restrictions: bool,
}

/// Requires a manager in a cluster of a supported protocol level.
pub(crate) async fn require_manager(client: &Client, command: &str) -> Result<(), Failure> {
    require_supported_level(&manager_status(client, command).await?)
}

/// Requires a manager at any protocol level, for a command that only reads.
pub(crate) async fn manager_status(client: &Client, command: &str) -> Result<Status, Failure> {
    let status = client.status().await?;
    if status.node.as_ref().is_some_and(|node| !node.is_manager()) {
        let message = format!("`overlayd {command}` needs a manager, and this node is a worker");
        let hint = match command {
            "up" => {
                "run it on a manager; `overlayd rollout` replaces containers on its own host only"
            }
            _ => "run it on a manager",
        };
        let message = crate::remote::name_host(client, &message);
        return Err(Failure::forbidden(ErrorCode::NotAManager, message).hint(hint));
    }
    Ok(status)
}

/// Writes lines to `io`, and calls `on_error` if that fails.
pub(crate) fn printer(io: &mut Io<'_>, on_error: impl Fn()) -> impl Fn(Stream, &str) {
    let io = RefCell::new(io);
    move |stream, line| {
        let written = match stream {
            Stream::Answer => io.borrow_mut().answer(line),
            Stream::Explanation | Stream::Progress => io.borrow_mut().explain(line),
        };
        if written.is_err() {
            on_error();
        }
    }
}

fn parse_destination(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(node, to)| !node.is_empty() && !to.is_empty());
    let (node, destination) = parts.ok_or("expected NODE=DESTINATION")?;
    Ok((node.to_owned(), destination.to_owned()))
}

pub(crate) async fn list_volumes(
    client: &Client,
    required: Option<&str>,
    ssh: &SshOptions,
    io: &mut Io<'_>,
) -> Result<Vec<VolumeStatus>, Failure> {
    Box::pin(deploy::list_volumes(client, required, ssh, Output(&printer(io, || ())))).await
}
