#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod cluster;
mod demo;
mod diagnostics;
#[cfg(test)]
mod fixtures;
mod help;
mod host;
mod networks;
mod services;
mod terminal;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use agent::pairs::probe;
use api::client::Client;
use clap::{CommandFactory, Parser, Subcommand};
use config::{DEFAULT_RUN_DIR, Flags};

use cluster::{backup, key, node, setup, token};
use diagnostics::{connectivity, doctor, reconcile, status};
use help::man;
use host::{install, teardown};
use networks::{endpoint, ipam, network, policy, run};
use services::{apply, service, top};
pub use terminal::output::Io;

/// The command line of `overlayd`.
#[derive(Debug, Parser)]
#[command(
    name = "overlayd",
    version,
    about = "Networks across hosts, for containers, processes and namespaces",
    max_term_width = 100,
    disable_help_subcommand = true,
    subcommand_required = true,
    arg_required_else_help = true
)]
pub struct Cli {
    /// The agent's API socket
    #[arg(
        long,
        global = true,
        display_order = 900,
        env = "OVERLAYD_SOCKET",
        hide_env_values = true,
        default_value = "/run/overlayd/api.sock",
        value_name = "PATH"
    )]
    pub socket: PathBuf,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// A command of `overlayd`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run this host's daemon
    Agent(Box<Flags>),
    /// Serve names for the sandboxes of this host while agents come and go
    #[command(hide = true)]
    Keeper(KeeperArgs),
    /// Become the command of `overlayd run`
    #[command(hide = true)]
    SandboxExec(sandbox::ExecArgs),
    /// Become a health check beside the command of `overlayd run`
    #[command(hide = true)]
    SandboxCheck(sandbox::CheckArgs),
    /// Try other hosts from a sandbox, for `overlayd test`
    #[command(hide = true)]
    SandboxTry(probe::ProbeArgs),
    /// Make a cluster of this one host
    Init(setup::InitArgs),
    /// Join a cluster, by a token or by a person's approval
    Join(setup::JoinArgs),
    /// Show who this node is, who is alive, whether the data plane is in sync, and what is wrong
    Status(status::StatusArgs),
    /// Wait until a condition holds
    Wait(status::WaitArgs),
    /// Show what happens, as it happens
    Events(status::EventsArgs),
    /// Show what the reconciler would change in this host's kernel now
    Plan(reconcile::PlanArgs),
    /// Compare this host's kernel with what should be there; exit 1 if they differ
    Verify(reconcile::VerifyArgs),
    /// The cluster as a whole
    #[command(subcommand)]
    Cluster(setup::ClusterCommand),
    /// The cluster's members
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// This node's keys
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Networks
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Make networks and services what Compose files say; shows the difference first
    Apply(apply::ApplyArgs),
    /// Show what `apply` would change; exit 1 if something would
    Diff(apply::DiffArgs),
    /// Remove the services and networks of Compose files
    Rm(apply::RmArgs),
    /// Run a command in a sandbox of its own on a network
    Run(run::RunArgs),
    /// Attach a container, a process or a network namespace to a network
    Attach(endpoint::AttachArgs),
    /// Detach an endpoint of this host
    Detach(endpoint::DetachArgs),
    /// What is attached to networks
    #[command(subcommand)]
    Endpoint(endpoint::EndpointCommand),
    /// Services: one name, and one address, for many endpoints
    #[command(subcommand)]
    Service(service::ServiceCommand),
    /// Who may reach whom inside a network
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// What is busy, as it changes
    #[command(subcommand)]
    Top(top::TopCommand),
    /// Tokens that let nodes in
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Who may give out which addresses
    #[command(subcommand)]
    Ipam(ipam::IpamCommand),
    /// Try every pair of hosts: ports, names, both IP versions, packet size; exit 1 if something fails
    Test(connectivity::TestArgs),
    /// Look for what could keep overlayd from working on this host; exit 1 if something does
    Doctor(doctor::DoctorArgs),
    /// Save this node's keys and the cluster's records to a file, while the agent runs
    Backup(backup::BackupArgs),
    /// Restore this node from a backup, while the agent is stopped
    Restore(backup::RestoreArgs),
    /// Remove everything that overlayd has made on this host, once its agent has stopped
    Teardown(teardown::TeardownArgs),
    /// Install or upgrade overlayd on this host: the binary, systemd units and container plugins
    Install(install::InstallArgs),
    /// Stop overlayd on this host, tear down its networks and remove the installed files
    Uninstall(install::UninstallArgs),
    /// Build a whole cluster on this one machine, and show it
    Demo(demo::DemoArgs),
    /// Print a shell's completion script
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Print a manual page, or write all of them into a directory
    Man(man::ManArgs),
}

/// Arguments of the hidden `overlayd keeper`.
#[derive(Debug, clap::Args)]
pub struct KeeperArgs {
    /// The agent's run directory
    #[arg(long, value_name = "DIR", env = "OVERLAYD_RUN_DIR", default_value = DEFAULT_RUN_DIR)]
    pub run_dir: PathBuf,
    /// Where to serve Docker's plugin [default: as the agent's configuration says]
    #[arg(long, value_name = "PATH")]
    pub docker_plugin: Option<PathBuf>,
}

impl Cli {
    /// The exit code that says that overlayd itself failed.
    pub fn failure_code(&self) -> u8 {
        match &self.command {
            Command::Run(_) | Command::SandboxExec(_) | Command::SandboxCheck(_) => sandbox::FAILED,
            Command::Demo(args) if args.is_exec() => sandbox::FAILED,
            // 1 says that something differs
            Command::Diff(_) => 2,
            _ => 1,
        }
    }

    /// Runs a command that is a client of the agent; the others are the caller's.
    ///
    /// # Errors
    /// What failed, ready for [`report`](api::error::report).
    pub async fn run(self, io: &mut Io<'_>) -> anyhow::Result<u8> {
        let client = Client::new(self.socket);
        match self.command {
            Command::Agent(_)
            | Command::Keeper(_)
            | Command::SandboxExec(_)
            | Command::SandboxCheck(_)
            | Command::SandboxTry(_) => {
                unreachable!("dispatched before")
            }
            Command::Init(args) => setup::init(&client, args, io).await,
            Command::Join(args) => setup::join(&client, args, io).await,
            Command::Status(args) => status::status(&client, args, io).await,
            Command::Wait(args) => status::wait(&client, args, io).await,
            Command::Events(args) => status::events(&client, args, io).await,
            Command::Plan(args) => reconcile::plan(&client, args, io).await,
            Command::Verify(args) => reconcile::verify(&client, args, io).await,
            Command::Cluster(command) => setup::run(&client, command, io).await,
            Command::Node(command) => node::run(&client, command, io).await,
            Command::Key(command) => key::run(&client, command, io).await,
            Command::Network(command) => network::run(&client, command, io).await,
            Command::Apply(args) => apply::apply(&client, args, io).await,
            Command::Diff(args) => apply::diff(&client, args, io).await,
            Command::Rm(args) => apply::rm(&client, args, io).await,
            Command::Run(args) => run::run(&client, args, io).await,
            Command::Attach(args) => endpoint::attach(&client, args, io).await,
            Command::Detach(args) => endpoint::detach(&client, args, io).await,
            Command::Endpoint(command) => endpoint::run(&client, command, io).await,
            Command::Service(command) => service::run(&client, command, io).await,
            Command::Policy(command) => policy::run(&client, command, io).await,
            Command::Top(command) => top::run(&client, command, io).await,
            Command::Token(command) => token::run(&client, command, io).await,
            Command::Ipam(command) => ipam::run(&client, command, io).await,
            Command::Test(args) => connectivity::test(&client, args, io).await,
            Command::Doctor(args) => doctor::doctor(&client, args, io).await,
            Command::Backup(args) => backup::backup(&client, args, io).await,
            Command::Restore(args) => backup::restore(args, io),
            Command::Teardown(args) => teardown::teardown(args, io).await,
            Command::Install(args) => install::install(&args, io),
            Command::Uninstall(args) => install::uninstall(&args, io).await,
            Command::Demo(args) => demo::run(args, io).await,
            Command::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Self::command(), "overlayd", &mut script);
                io.out.write_all(&script)?;
                Ok(0)
            }
            Command::Man(args) => man::man(&args, io),
        }
    }
}
