//! `overlayd service`: lists services and backends, and drains and moves them.

use api::client::Client;
use api::error::Failure;
use api::types::{Backend, DrainRequest, MoveRequest};
use clap::Subcommand;
use codes::ErrorCode;
use deploy::SshOptions;

use super::apply::logs;
use super::hosts::SshArgs;
use super::listings::service_text::{backend_table, details};
use super::listings::{ListArgs, all_services, one_service};
use super::lookup::resolve_service;
use super::stack::{releases, update};
use super::{access, backends, removal};
use crate::terminal::output::{Io, ListFormat, ShowFormat};

/// Commands on services.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// List services
    ///
    /// The filters are `id`, `label`, `mode` and `name`. Images, Swarm's modes, and the replicas of
    /// a Swarm service on the host's network are read over SSH.
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        list: ListArgs,
        #[command(flatten)]
        ssh: SshArgs,
    },
    /// Show the details and backends of a service
    Inspect {
        /// Service name, full name (PROJECT_NAME) or ID
        service: String,
        #[command(flatten)]
        format: ShowFormat,
        #[command(flatten)]
        ssh: SshArgs,
    },
    /// List a service's backends, their health, and why any gets no traffic
    ///
    /// With --filter, --format, --no-trunc, --no-resolve or several services, it lists containers as
    /// `overlayd stack ps` does. It also does so for a service that is on no overlayd network.
    Ps(one_service::PsArgs),
    /// Print the logs of a service's containers on all hosts, in time order
    Logs(logs::ServiceLogsArgs),
    /// Restart the containers of services, one at a time
    ///
    /// Each container is drained first, and must become ready before the next one restarts. It keeps
    /// its image, settings and data. The command stops at the first container that fails.
    Restart(super::restart::RestartArgs),
    /// Set the number of replicas in the saved release, and deploy it
    ///
    /// The next deployment from files returns to the number in the files.
    Scale(releases::ScaleArgs),
    /// Set a service's image or replicas in the saved release, and deploy it; or restart it
    ///
    /// The next deployment from files returns to the values in the files. For other changes, edit
    /// the files.
    Update(update::UpdateArgs),
    /// Run a command or a shell in a replica, on any host
    ///
    /// Runs `docker exec` over SSH. The command reads standard input, and gets a terminal if both
    /// input and output are one. Exits with the command's exit code, or with 125 if overlayd fails.
    Exec(access::ExecArgs),
    /// Run a command or a job in a new container, which is removed afterwards
    ///
    /// The container has the settings, secrets, networks and restrictions of the service's current
    /// release, and gets no traffic. The command reads standard input, and gets a terminal if both
    /// input and output are one. Exits with the command's exit code, or with 125 if overlayd fails.
    Run(access::OneOffArgs),
    /// Forward a port of 127.0.0.1 to a replica, on any host
    ///
    /// Prints the local address, and runs until Ctrl-C. The service needs no published port, and
    /// its image no tools. On another host, the SSH user must be root or in the group `overlayd`.
    Forward(access::ForwardArgs),
    /// Remove services; in a Swarm stack, also their containers
    ///
    /// A service of `overlayd stack deploy` also leaves the saved release, and its volumes stay. The
    /// containers of any other service keep running, and stay attached and restricted.
    #[command(alias = "remove")]
    Rm(removal::RemoveArgs),
    /// Pin a single-replica service to another node; its data is not copied
    Move {
        /// Service name, full name (PROJECT_NAME) or ID
        service: String,
        /// Node name or ID prefix
        node: String,
    },
    /// Stop sending new connections to backends
    ///
    /// A container is drained on all its networks. Open connections are closed after the service's
    /// grace period.
    Drain {
        /// Service name, full name (PROJECT_NAME) or ID
        service: String,
        /// A replica's name from `stack ps`, an endpoint's name, NODE/NAME or ID, or a container's ID
        #[arg(required = true, value_name = "BACKEND")]
        backends: Vec<String>,
        /// Send new connections to the backends again
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        format: ListFormat,
        #[command(flatten)]
        ssh: SshArgs,
    },
}

pub(crate) async fn run(
    client: &Client,
    command: ServiceCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        ServiceCommand::Ls { list, ssh } => {
            all_services::ls(client, list, &ssh.into_options(client), io).await
        }
        ServiceCommand::Inspect { service, format, ssh } => {
            let ssh = ssh.into_options(client);
            if let Some(mut detail) = one_service::definition(client, &service).await? {
                if !format.json {
                    backends::rename(client, &detail.service, &mut detail.serving, &ssh).await;
                }
                return format.print(&detail, details, io);
            }
            let found = resolve_service(client, &service).await?;
            let status = one_service::status(client, &found, &ssh, io).await?;
            format.print(&status, one_service::details, io)
        }
        ServiceCommand::Ps(args) => one_service::ps(client, args, io).await,
        ServiceCommand::Logs(args) => logs::for_service(client, args, io).await,
        ServiceCommand::Restart(args) => super::restart::run(client, args, io).await,
        ServiceCommand::Scale(args) => Box::pin(releases::scale(client, args, io)).await,
        ServiceCommand::Update(args) => Box::pin(update::run(client, args, io)).await,
        ServiceCommand::Exec(args) => access::exec(client, args, io).await,
        ServiceCommand::Run(args) => access::run(client, args, io).await,
        ServiceCommand::Forward(args) => access::forward(client, args, io).await,
        ServiceCommand::Rm(args) => removal::run(client, args, io).await,
        ServiceCommand::Move { service, node } => {
            require_network(client, &service).await?;
            client.move_service(&service, &MoveRequest { node: node.clone() }).await?;
            io.answer(&format!("{service}\n"))?;
            Ok(0)
        }
        ServiceCommand::Drain { service, backends: names, undo, format, ssh } => {
            require_network(client, &service).await?;
            let ssh = ssh.into_options(client);
            let mut drained = Vec::new();
            for name in names {
                drained.push(drain(client, &service, &name, undo, &ssh, io).await?);
            }
            if !format.json
                && !format.quiet
                && let Ok(detail) = client.service(&service).await
            {
                backends::rename(client, &detail.service, &mut drained, &ssh).await;
            }
            format.print(&drained, |backend| &backend.id, |all| backend_table(all, false), io)
        }
    }
}

/// Drains the backend that the agent knows as `name`, or else that of the replica `name`.
async fn drain(
    client: &Client,
    service: &str,
    name: &str,
    undo: bool,
    ssh: &SshOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<Backend> {
    let request = DrainRequest { undo };
    let unknown = match client.drain_backend(service, name, &request).await {
        Err(error) if error.has_code(ErrorCode::UnknownEndpoint) => error,
        drained => return Ok(drained?),
    };
    let detail = client.service(service).await?;
    let id = backends::find(client, &detail, name, ssh, io).await?.ok_or(unknown)?;
    Ok(client.drain_backend(service, &id, &request).await?)
}

/// Refuses a service that is on no overlayd network, which the agent would call unknown.
async fn require_network(client: &Client, name: &str) -> anyhow::Result<()> {
    if one_service::definition(client, name).await?.is_none()
        && let Ok(found) = resolve_service(client, name).await
    {
        let message = format!("{found} is on no overlayd network, so it has no backends");
        let hint = "change its placement or replicas in the file, and deploy it";
        return Err(Failure::new(message).hint(hint).into());
    }
    Ok(())
}
