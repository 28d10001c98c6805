#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod cluster;
mod demo;
mod diagnostics;
mod host;
mod networks;
mod patch_blocks;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::PathBuf;

use agent::pairs::probe;
use clap::{CommandFactory, Subcommand};
use client::terminal::output::Io;
use client::{Cli, ConnectionArgs, help};
use config::{DEFAULT_RUN_DIR, Flags};

use cluster::{restore, setup};
use diagnostics::{bugreport, capture, doctor, exec};
use host::{install, pre_remove, teardown};
use networks::{attach, forward, run};

/// The order in the man page and in completions, which mixes the commands of both crates.
const COMMAND_ORDER: &str = "\
    agent keeper sandbox-exec sandbox-check sandbox-try forward-stdio api-stdio patch-blocks \
    pre-remove init join status wait events flows plan verify cluster node key network up stack \
    image volume secret config swarm rollout logs down \
    apply diff rm run attach detach endpoint service policy top token ipam why dashboard \
    test doctor exec capture bugreport backup restore teardown install uninstall demo \
    completions man";

/// The definition of the full binary's command line.
pub fn command() -> clap::Command {
    let mut root = Cli::<Command>::command();
    for (position, name) in COMMAND_ORDER.split(' ').enumerate() {
        // This also moves the command to the end of the list.
        root = root.mut_subcommand(name, |command| command.display_order(position));
    }
    help::apply(root)
}

/// Parses a command line, including the program name.
///
/// # Errors
/// A usage error, or the text of `--help` or `--version`. [`clap::Error::exit`] prints either.
pub fn parse(
    args: impl IntoIterator<Item = impl Into<OsString>>,
) -> Result<Cli<Command>, clap::Error> {
    Cli::parse_with(command(), args)
}

/// A command of the full binary.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the overlayd daemon on this host
    Agent(Box<Flags>),
    /// Run the data-plane process that serves DNS and holds ports across agent restarts
    #[command(hide = true)]
    Keeper(KeeperArgs),
    /// Set up a sandbox and execute the program of `overlayd run`
    #[command(hide = true)]
    SandboxExec(sandbox::ExecArgs),
    /// Execute a health check in the sandbox of `overlayd run`
    #[command(hide = true)]
    SandboxCheck(sandbox::CheckArgs),
    /// Probe other hosts from a sandbox, for `overlayd test`
    #[command(hide = true)]
    SandboxTry(probe::ProbeArgs),
    /// Relay one connection of `overlayd service forward` over the standard streams
    #[command(hide = true)]
    ForwardStdio(forward::StdioArgs),
    /// Serve the API over the standard streams, for `-H`
    #[command(hide = true)]
    ApiStdio,
    /// Copy the changed blocks of large files over the standard streams, for `overlayd volume move`
    #[command(hide = true, subcommand)]
    PatchBlocks(patch_blocks::PatchCommand),
    /// Warn about attached containers, for the removal scripts of packages
    #[command(hide = true)]
    PreRemove,
    /// Create a cluster with this host as its first manager
    Init(setup::InitArgs),
    /// Join this host to a cluster, by token or by approval
    Join(setup::JoinArgs),
    /// Replace a stack's changed containers on this host only
    ///
    /// Does the rolling replacement of `overlayd up` without SSH, for Ansible and other deployers.
    /// Run `overlayd apply` first. Without SERVICE, it updates the services that have containers
    /// here.
    Rollout(client::RolloutArgs),
    /// Run a host program (not a container image) on a network
    ///
    /// The program comes from this host's file system and runs in a new network namespace. To run a
    /// container image, use `docker run --network NETWORK IMAGE`. When the program exits, the
    /// processes that it leaves behind are terminated.
    ///
    /// Exits with the program's exit code, or with 125 if overlayd fails, 126 if the program is not
    /// executable and 127 if it is not found.
    Run(run::RunArgs),
    /// Attach a running container, process or network namespace to a network
    Attach(attach::AttachArgs),
    /// Detach a local endpoint from its network
    Detach(attach::DetachArgs),
    /// Check this host; exit 1 if a requirement is missing or traffic is broken
    Doctor(doctor::DoctorArgs),
    /// Run a host program in a local endpoint's network namespace, with its DNS
    ///
    /// The program comes from this host's file system, so the container needs no tools. Needs root.
    /// To run a program of the container, as `docker exec` does, use `overlayd service exec`.
    ///
    /// Exits with the program's exit code, or with 125 if overlayd fails, 126 if the program is not
    /// executable and 127 if it is not found.
    Exec(exec::ExecArgs),
    /// Capture a local endpoint's packets to a pcapng file
    ///
    /// Captures on all of the endpoint's interfaces, including loopback, until Ctrl-C, a limit or
    /// the endpoint's removal. Needs root. A filter needs tcpdump on this host.
    Capture(capture::CaptureArgs),
    /// Write an archive of diagnostics for a bug report, without secrets
    ///
    /// The archive contains names and addresses, but no keys, tokens, label values or health check
    /// commands. It works without a running agent. Items that cannot be collected are listed in the
    /// archive.
    Bugreport(bugreport::BugreportArgs),
    /// Restore this node from a backup while the agent is stopped
    Restore(restore::RestoreArgs),
    /// Remove overlayd's interfaces and rules from this host (stop the agent first)
    Teardown(teardown::TeardownArgs),
    /// Install or upgrade the binary, systemd units and container plugins
    Install(install::InstallArgs),
    /// Stop overlayd, tear down its networks and remove the installed files
    Uninstall(install::UninstallArgs),
    /// Run a demo cluster in network namespaces on this machine
    Demo(demo::DemoArgs),
    /// A command that the client has too.
    #[command(flatten)]
    Client(client::Command),
}

/// Arguments of the hidden `overlayd keeper`.
#[derive(Debug, clap::Args)]
pub struct KeeperArgs {
    /// The agent's run directory
    #[arg(long, value_name = "DIR", env = "OVERLAYD_RUN_DIR", default_value = DEFAULT_RUN_DIR)]
    pub run_dir: PathBuf,
    /// Socket of the Docker plugin [default: from the agent's configuration]
    #[arg(long, value_name = "PATH")]
    pub docker_plugin: Option<PathBuf>,
}

impl Command {
    /// The exit code for a failure of overlayd itself.
    pub fn failure_code(&self) -> u8 {
        match self {
            Self::Run(_) | Self::Exec(_) | Self::SandboxExec(_) | Self::SandboxCheck(_) => {
                sandbox::FAILED
            }
            Self::Demo(args) if args.is_exec() => sandbox::FAILED,
            Self::Client(command) => command.failure_code(),
            _ => 1,
        }
    }

    /// Runs the command and returns its exit code. The caller must handle `agent`, `keeper` and the
    /// `sandbox-*` commands.
    ///
    /// # Errors
    /// The command failed. Print the error with [`report`](api::error::report).
    pub async fn run(self, connection: &ConnectionArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
        let client = api::client::Client::new(&connection.socket);
        match self {
            Self::Agent(_)
            | Self::Keeper(_)
            | Self::SandboxExec(_)
            | Self::SandboxCheck(_)
            | Self::SandboxTry(_) => {
                unreachable!("main dispatches this command")
            }
            Self::Client(portable) => portable.run(connection, command, io).await,
            Self::Init(args) => setup::init(&client, args, io).await,
            Self::Join(args) => setup::join(&client, args, io).await,
            Self::Rollout(args) => client::rollout(&client, args, io).await,
            Self::Run(args) => run::run(&client, args, io).await,
            Self::Attach(args) => attach::attach(&client, args, io).await,
            Self::Detach(args) => attach::detach(&client, args, io).await,
            Self::Doctor(args) => doctor::doctor(&client, args, io).await,
            Self::Exec(args) => exec::exec(&client, args, io).await,
            Self::Capture(args) => capture::capture(&client, args, io).await,
            Self::Bugreport(args) => bugreport::bugreport(&client, args, io).await,
            Self::Restore(args) => restore::restore(args, io),
            Self::Teardown(args) => teardown::teardown(args, io).await,
            Self::Install(args) => install::install(&args, io),
            Self::Uninstall(args) => install::uninstall(&client, &args, io).await,
            Self::ForwardStdio(args) => forward::forward_stdio(&client, args).await,
            Self::ApiStdio => forward::api_stdio(&client).await,
            Self::PatchBlocks(command) => patch_blocks::run(command),
            Self::PreRemove => pre_remove::warn(&client, io).await,
            Self::Demo(args) => demo::run(args, io).await,
        }
    }
}
