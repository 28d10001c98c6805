//! The commands that run on any machine, and their dispatch.

use clap::Subcommand;
use deploy::ObjectKind;

use crate::cluster::{backup, key, node, settings, token};
use crate::connection::ConnectionArgs;
use crate::diagnostics::{connectivity, dashboard, events, flows, reconcile, status, wait, why};
use crate::help::man;
use crate::networks::{endpoint, ipam, network, policy};
use crate::services::apply::containers;
use crate::services::{apply, image, secrets, service, stack, top, volume};
use crate::terminal::output::Io;
use crate::{completions, swarm};

/// The exit code of `service exec` and `run` for a failure of overlayd itself, as with `docker run`.
const EXEC_FAILED: u8 = 125;

/// A command that both binaries have.
#[derive(Debug, Subcommand)]
pub enum Command {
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
    ///
    /// To preview a deployment, use `overlayd stack deploy --dry-run` or `overlayd up --dry-run`.
    Plan(reconcile::PlanArgs),
    /// Compare the kernel with the desired state; exit 1 if they differ
    Verify(reconcile::VerifyArgs),
    /// Change cluster settings and finish upgrades
    #[command(subcommand)]
    Cluster(settings::ClusterCommand),
    /// Manage nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Manage this node's WireGuard key
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Manage networks
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Deploy or update a Compose project on all hosts, with rolling replacement
    ///
    /// Applies the files, places the replicas, and starts them with Docker Compose over SSH. An old
    /// container is drained and stopped once its replacement is ready. A service with writable
    /// data, or a fixed name, address or host port, stops first. If a new container fails, the
    /// update is rolled back. Run it on a manager, and run it again to finish an interrupted update
    /// or to replace the replicas of a failed host. With `x-overlayd.failover`, standbys on other
    /// hosts replace them automatically, and a partition can run extra copies.
    ///
    /// For a Swarm stack file, use `overlayd stack deploy`. Podman and remote builds are not
    /// supported.
    Up(containers::UpArgs),
    /// Deploy Swarm stack files; list, roll back and remove stacks
    Stack(stack::StackArgs),
    /// Move from Docker Swarm
    #[command(subcommand)]
    Swarm(swarm::SwarmCommand),
    /// Remove the unused images of deployments
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// List the stacks' volumes, and move them between nodes
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Manage the secrets that stacks declare as external
    #[command(subcommand)]
    Secret(secrets::StoreCommand),
    /// Manage the configs that stacks declare as external
    #[command(subcommand)]
    Config(secrets::StoreCommand),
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
    ///
    /// Undoes `overlayd apply`, and removes no containers. To remove those too, use
    /// `overlayd down` or `overlayd stack rm`.
    Rm(apply::RmArgs),
    /// List and inspect endpoints (the attachments to networks)
    #[command(subcommand)]
    Endpoint(endpoint::EndpointCommand),
    /// List, scale, update and restart services; run commands in them and read their logs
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
    Dashboard(dashboard::DashboardArgs),
    /// Test connectivity, DNS and MTU between hosts; exit 1 on a failure
    Test(connectivity::TestArgs),
    /// Save this node's keys and the cluster's records while the agent runs
    Backup(backup::BackupArgs),
    /// Print a shell completion script
    Completions(completions::CompletionsArgs),
    /// Print a man page, or write all of them to a directory
    Man(man::ManArgs),
}

impl Command {
    /// The exit code for a failure of overlayd itself.
    pub fn failure_code(&self) -> u8 {
        match self {
            Self::Service(service::ServiceCommand::Exec(_) | service::ServiceCommand::Run(_)) => {
                EXEC_FAILED
            }
            // `diff` fails with 2, because its exit code 1 means that there are differences.
            Self::Diff(_) => 2,
            _ => 1,
        }
    }

    /// Runs the command and returns its exit code. `definition` is the binary's whole command line,
    /// for `completions` and `man`.
    ///
    /// # Errors
    /// The command failed. Print the error with [`report`](api::error::report).
    pub async fn run(
        self,
        connection: &ConnectionArgs,
        definition: fn() -> clap::Command,
        io: &mut Io<'_>,
    ) -> anyhow::Result<u8> {
        let client = connection.client().await?;
        if let Some(remote) = &connection.remote {
            remote.announce(&client, io).await?;
        }
        match self {
            Self::Status(args) => status::status(&client, args, io).await,
            Self::Wait(args) => wait::run(&client, args).await,
            Self::Events(args) => events::events(&client, args, io).await,
            Self::Flows(args) => flows::flows(&client, args, io).await,
            Self::Plan(args) => reconcile::plan(&client, args, io).await,
            Self::Verify(args) => reconcile::verify(&client, args, io).await,
            Self::Cluster(command) => settings::run(&client, command, io).await,
            Self::Node(command) => node::run(&client, command, io).await,
            Self::Key(command) => key::run(&client, command, io).await,
            Self::Network(command) => network::run(&client, command, io).await,
            Self::Up(args) => containers::up(&client, args, io).await,
            Self::Stack(args) => Box::pin(stack::run(&client, args, io)).await,
            Self::Swarm(command) => swarm::run(&client, command, io).await,
            Self::Image(command) => image::run(&client, command, io).await,
            Self::Volume(command) => Box::pin(volume::run(&client, command, io)).await,
            Self::Secret(command) => secrets::run(&client, ObjectKind::Secret, command, io).await,
            Self::Config(command) => secrets::run(&client, ObjectKind::Config, command, io).await,
            Self::Logs(args) => apply::logs::for_project(&client, args, io).await,
            Self::Down(args) => containers::down(&client, args, io).await,
            Self::Apply(args) => apply::apply(&client, args, io).await,
            Self::Diff(args) => apply::diff(&client, args, io).await,
            Self::Rm(args) => apply::rm(&client, args, io).await,
            Self::Endpoint(command) => endpoint::run(&client, command, io).await,
            Self::Service(command) => service::run(&client, command, io).await,
            Self::Policy(command) => policy::run(&client, command, io).await,
            Self::Top(command) => top::run(&client, command, io).await,
            Self::Token(command) => token::run(&client, command, io).await,
            Self::Ipam(command) => ipam::run(&client, command, io).await,
            Self::Why(args) => why::why(&client, args, io).await,
            Self::Dashboard(args) => dashboard::run(client, args, io).await,
            Self::Test(args) => connectivity::test(&client, args, io).await,
            Self::Backup(args) => backup::backup(&client, args, io).await,
            Self::Completions(args) => completions::run(definition(), args, io).await,
            Self::Man(args) => man::man(definition(), &args, io),
        }
    }
}
