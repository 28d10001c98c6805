//! `overlayd service exec`, `forward` and `run`: reach a replica, or a new container, on any host.

use std::io::{IsTerminal as _, stdin, stdout};
use std::num::NonZeroU16;

use api::client::Client;
use api::error::Failure;
use deploy::{BusyMounts, ExecOptions, OneOffOptions, Output, Target};

use super::hosts::{SshArgs, printer, require_manager};
use super::lookup::{StackService, resolve_replica, resolve_service};
use crate::terminal::output::Io;

/// Selects a replica.
#[derive(Debug, clap::Args)]
struct TargetArgs {
    /// Service name, full name (PROJECT_NAME) or ID, or a replica's name from `stack ps`
    service: String,
    /// Use a replica on this node, even one that gets no traffic [default: a working replica,
    /// preferably on this host]
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    ssh: SshArgs,
}

/// Arguments of `overlayd service exec`.
#[derive(Debug, clap::Args)]
pub struct ExecArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// User in the container, as NAME or UID[:GID] [default: the container's]
    #[arg(short, long)]
    user: Option<String>,
    /// Do not give the command a terminal
    #[arg(short = 'T', long)]
    no_tty: bool,
    /// Program in the container and its arguments [default: bash, or else sh]
    #[arg(trailing_var_arg = true, value_name = "CMD")]
    command: Vec<String>,
}

/// Arguments of `overlayd service run`.
#[derive(Debug, clap::Args)]
pub struct OneOffArgs {
    /// Service name, full name (PROJECT_NAME) or ID
    service: String,
    /// Run on this node [default: one that has the data, or else a replica]
    #[arg(long)]
    node: Option<String>,
    /// Image to run [default: that of the current release]
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    image: Option<String>,
    /// Mount a server's writable volumes and host paths, although a replica writes to them
    #[arg(long)]
    volumes: bool,
    /// Leave out the writable volumes and host paths that a replica writes to
    #[arg(long, conflicts_with = "volumes")]
    no_volumes: bool,
    /// Run although a mount may lack its known data or have an idle copy, as for a restore
    #[arg(long)]
    start_empty: bool,
    /// User in the container, as NAME or UID[:GID] [default: the service's]
    #[arg(short, long)]
    user: Option<String>,
    /// Do not give the command a terminal
    #[arg(short = 'T', long)]
    no_tty: bool,
    /// Send your registry credentials to the host for its pull; they are not stored
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    ssh: SshArgs,
    /// Arguments that replace the service's `command`
    #[arg(trailing_var_arg = true, value_name = "CMD")]
    command: Vec<String>,
}

/// Arguments of `overlayd service forward`.
#[derive(Debug, clap::Args)]
pub struct ForwardArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// TCP port in the container. LOCAL defaults to the same number, and 0 picks a free port
    #[arg(value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    ports: (u16, u16),
}

impl TargetArgs {
    async fn resolve(self, client: &Client) -> Result<Target, Failure> {
        let (StackService { project, service }, replica) =
            resolve_replica(client, &self.service).await?;
        Ok(Target {
            project,
            service,
            replica,
            node: self.node,
            ssh: self.ssh.into_options(client),
        })
    }
}

pub(crate) async fn exec(client: &Client, args: ExecArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let ExecArgs { target, user, no_tty, command } = args;
    let terminal = !no_tty && stdin().is_terminal() && stdout().is_terminal();
    let target = target.resolve(client).await?;
    let options = ExecOptions { command, user, terminal };
    Ok(Box::pin(deploy::exec(client, &target, &options, Output(&printer(io, || ())))).await?)
}

pub(crate) async fn run(client: &Client, args: OneOffArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    require_manager(client, "service run").await?;
    let StackService { project, service } = resolve_service(client, &args.service).await?;
    let ssh = args.ssh.into_options(client);
    let target = Target { project, service, replica: None, node: args.node, ssh };
    let options = OneOffOptions {
        command: args.command,
        image: args.image,
        user: args.user,
        start_empty: args.start_empty,
        busy_mounts: match (args.volumes, args.no_volumes) {
            (true, _) => BusyMounts::Mount,
            (_, true) => BusyMounts::Omit,
            _ => BusyMounts::Unstated,
        },
        registry_auth: args.with_registry_auth,
        terminal: !args.no_tty && stdin().is_terminal() && stdout().is_terminal(),
    };
    Ok(deploy::run_one_off(client, &target, &options, Output(&printer(io, || ()))).await?)
}

pub(crate) async fn forward(
    client: &Client,
    args: ForwardArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let target = args.target.resolve(client).await?;
    let (local_port, port) = args.ports;
    let print = printer(io, || ());
    match Box::pin(deploy::forward(client, &target, local_port, port, Output(&print))).await? {}
}

fn parse_ports(text: &str) -> Result<(u16, u16), &'static str> {
    let (local, port) = text.split_once(':').unwrap_or((text, text));
    let ports = local.parse().ok().zip(port.parse().ok().map(NonZeroU16::get));
    ports.ok_or("expected PORT or LOCAL:PORT, such as 5432 or 15432:5432")
}
