#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod cluster;
mod completions;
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
use diagnostics::{
    bugreport, capture, connectivity, doctor, events, exec, flows, reconcile, status, wait, why,
};
use help::man;
pub use help::{COMMAND_GROUPS, command, parse};
use host::{install, pre_remove, teardown};
use networks::{endpoint, ipam, network, policy, run};
use services::apply::containers;
use services::{apply, service, stack, top};
pub use terminal::output::Io;

/// The command line of `overlayd`.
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
pub struct Cli {
    /// Path of the agent's API socket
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
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// A command of `overlayd`.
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
    ForwardStdio(services::access::StdioArgs),
    /// Warn about attached containers, for the removal scripts of packages
    #[command(hide = true)]
    PreRemove,
    /// Create a cluster with this host as its first manager
    Init(setup::InitArgs),
    /// Join this host to a cluster, by token or by approval
    Join(setup::JoinArgs),
    /// Show this node's state, the cluster's health and the problems of all hosts
    Status(status::StatusArgs),
    /// Wait until the cluster, the data plane or a service is ready
    Wait(wait::WaitArgs),
    /// Stream cluster events, or show their history
    Events(events::EventsArgs),
    /// Show which workloads connected to which, on all hosts
    ///
    /// A flow is the traffic from one source to one port of a destination. An external address is
    /// shown as the name that the container resolved. A worker sees only the flows of its own
    /// endpoints. To turn observed traffic into policies, use `overlayd policy learn`.
    Flows(flows::FlowsArgs),
    /// Show the kernel changes that the agent would make now
    Plan(reconcile::PlanArgs),
    /// Compare the kernel with the desired state; exit 1 if they differ
    Verify(reconcile::VerifyArgs),
    /// Change cluster settings and finish upgrades
    #[command(subcommand)]
    Cluster(setup::ClusterCommand),
    /// Manage nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Manage this node's WireGuard key
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Manage networks
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Deploy or update a stack on all hosts, with rolling replacement
    ///
    /// Applies the files, places the replicas, and starts them with Docker Compose over SSH. An old
    /// container is drained and stopped once its replacement is ready. A service with writable
    /// data, or a fixed name, address or host port, stops first. If a new container fails, the
    /// update is rolled back. Run it on a manager, and run it again to finish an interrupted update
    /// or to replace the replicas of a failed host. With `x-overlayd.failover`, standbys on other
    /// hosts replace them automatically, and a partition can run extra copies.
    ///
    /// Podman and remote builds are not supported.
    Up(containers::UpArgs),
    /// Deploy Swarm stack files; list, roll back and remove stacks
    Stack(stack::StackArgs),
    /// Remove the unused images of deployments
    #[command(subcommand)]
    Image(services::image::ImageCommand),
    /// Replace a stack's changed containers on this host only
    ///
    /// Does the rolling replacement of `overlayd up` without SSH, for Ansible and other deployers.
    /// Run `overlayd apply` first. Without SERVICE, it updates the services that have containers
    /// here.
    Rollout(containers::RolloutArgs),
    /// Print the logs of a stack's containers on all hosts
    ///
    /// Each line starts with its host. With --project, no Compose file is read.
    Logs(apply::logs::LogsArgs),
    /// Remove a stack's containers, services and networks; volumes stay
    Down(containers::DownArgs),
    /// Create or update networks and services from Compose files
    ///
    /// Starts no containers. `overlayd up` applies the files and also deploys the containers.
    Apply(apply::ApplyArgs),
    /// Show what `apply` would change; exit 1 if something would
    Diff(apply::DiffArgs),
    /// Remove the networks and services that Compose files define
    Rm(apply::RmArgs),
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
    Attach(endpoint::AttachArgs),
    /// Detach a local endpoint from its network
    Detach(endpoint::DetachArgs),
    /// List and inspect endpoints (the attachments to networks)
    #[command(subcommand)]
    Endpoint(endpoint::EndpointCommand),
    /// Manage load-balanced services
    #[command(subcommand)]
    Service(service::ServiceCommand),
    /// Manage network policies
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Show live traffic statistics
    #[command(subcommand)]
    Top(top::TopCommand),
    /// Manage join tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Show how address ranges are allocated to nodes
    #[command(subcommand)]
    Ipam(ipam::IpamCommand),
    /// Explain why a connection works or fails; exit 1 unless it works
    ///
    /// Follows the connection from DNS to the listening socket, and ends with a real connection
    /// from the client's own network namespace. The first FAIL is the root cause. A manager can
    /// probe from any endpoint, a worker only from its own.
    Why(why::WhyArgs),
    /// Serve a read-only web page with problems, hosts, services and a live service map
    ///
    /// Prints a URL with a random token, and runs until Ctrl-C. To open it from another machine,
    /// forward the port with `ssh -L`.
    Dashboard(diagnostics::dashboard::DashboardArgs),
    /// Test connectivity, DNS and MTU between hosts; exit 1 on a failure
    Test(connectivity::TestArgs),
    /// Check this host; exit 1 if a requirement is missing or traffic is broken
    Doctor(doctor::DoctorArgs),
    /// Run a host program in a local endpoint's network namespace, with its DNS
    ///
    /// The program comes from this host's file system, so the container needs no tools. Needs root.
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
    /// Save this node's keys and the cluster's records while the agent runs
    Backup(backup::BackupArgs),
    /// Restore this node from a backup while the agent is stopped
    Restore(backup::RestoreArgs),
    /// Remove overlayd's interfaces and rules from this host (stop the agent first)
    Teardown(teardown::TeardownArgs),
    /// Install or upgrade the binary, systemd units and container plugins
    Install(install::InstallArgs),
    /// Stop overlayd, tear down its networks and remove the installed files
    Uninstall(install::UninstallArgs),
    /// Run a demo cluster in network namespaces on this machine
    Demo(demo::DemoArgs),
    /// Print a shell completion script
    Completions(completions::CompletionsArgs),
    /// Print a man page, or write all of them to a directory
    Man(man::ManArgs),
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

impl Cli {
    /// The exit code for a failure of overlayd itself.
    pub fn failure_code(&self) -> u8 {
        match &self.command {
            Command::Run(_) | Command::SandboxExec(_) | Command::SandboxCheck(_) => sandbox::FAILED,
            Command::Exec(_) | Command::Service(service::ServiceCommand::Exec(_)) => {
                sandbox::FAILED
            }
            Command::Demo(args) if args.is_exec() => sandbox::FAILED,
            // `diff` fails with 2, because its exit code 1 means that there are differences.
            Command::Diff(_) => 2,
            _ => 1,
        }
    }

    /// Runs the command and returns its exit code. The caller must handle `agent`, `keeper` and the
    /// `sandbox-*` commands.
    ///
    /// # Errors
    /// The command failed. Print the error with [`report`](api::error::report).
    pub async fn run(self, io: &mut Io<'_>) -> anyhow::Result<u8> {
        let client = Client::new(self.socket);
        match self.command {
            Command::Agent(_)
            | Command::Keeper(_)
            | Command::SandboxExec(_)
            | Command::SandboxCheck(_)
            | Command::SandboxTry(_) => {
                unreachable!("main dispatches this command")
            }
            Command::Init(args) => setup::init(&client, args, io).await,
            Command::Join(args) => setup::join(&client, args, io).await,
            Command::Status(args) => status::status(&client, args, io).await,
            Command::Wait(args) => wait::run(&client, args).await,
            Command::Events(args) => events::events(&client, args, io).await,
            Command::Flows(args) => flows::flows(&client, args, io).await,
            Command::Plan(args) => reconcile::plan(&client, args, io).await,
            Command::Verify(args) => reconcile::verify(&client, args, io).await,
            Command::Cluster(command) => setup::run(&client, command, io).await,
            Command::Node(command) => node::run(&client, command, io).await,
            Command::Key(command) => key::run(&client, command, io).await,
            Command::Network(command) => network::run(&client, command, io).await,
            Command::Up(args) => containers::up(&client, args, io).await,
            Command::Stack(args) => Box::pin(stack::run(&client, args, io)).await,
            Command::Image(command) => services::image::run(&client, command, io).await,
            Command::Rollout(args) => containers::rollout(&client, args, io).await,
            Command::Logs(args) => apply::logs::for_project(&client, args, io).await,
            Command::Down(args) => containers::down(&client, args, io).await,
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
            Command::Why(args) => why::why(&client, args, io).await,
            Command::Dashboard(args) => diagnostics::dashboard::run(client, args, io).await,
            Command::Test(args) => connectivity::test(&client, args, io).await,
            Command::Doctor(args) => doctor::doctor(&client, args, io).await,
            Command::Exec(args) => exec::exec(&client, args, io).await,
            Command::Capture(args) => capture::capture(&client, args, io).await,
            Command::Bugreport(args) => bugreport::bugreport(&client, args, io).await,
            Command::Backup(args) => backup::backup(&client, args, io).await,
            Command::Restore(args) => backup::restore(args, io),
            Command::Teardown(args) => teardown::teardown(args, io).await,
            Command::Install(args) => install::install(&args, io),
            Command::Uninstall(args) => install::uninstall(&client, &args, io).await,
            Command::ForwardStdio(args) => services::access::forward_stdio(&client, args).await,
            Command::PreRemove => pre_remove::warn(&client, io).await,
            Command::Demo(args) => demo::run(args, io).await,
            Command::Completions(args) => completions::run(Self::command(), args, io).await,
            Command::Man(args) => man::man(&args, io),
        }
    }
}
