//! `overlayd stack`: the commands of `docker stack`, and those that work on saved releases.

pub(crate) mod drain;
pub(crate) mod flags;
mod history;
mod lifecycle;
pub(crate) mod releases;
pub(crate) mod retire;
pub(crate) mod update;

use api::client::Client;
use clap::Subcommand;

use super::apply::files::config;
use super::listings;
use crate::terminal::output::Io;

/// Arguments of `overlayd stack`.
#[derive(Debug, clap::Args)]
pub struct StackArgs {
    /// Ignored, as by Docker
    #[arg(long, global = true, hide = true)]
    orchestrator: Option<String>,
    #[command(subcommand)]
    command: StackCommand,
}

/// Commands on stacks.
#[derive(Debug, Subcommand)]
enum StackCommand {
    /// List the stacks, including the projects of `overlayd up`
    #[command(visible_alias = "list")]
    Ls(listings::FormatArgs),
    /// List a stack's services with their replicas, images and versions
    Services(listings::ServicesArgs),
    /// List a stack's containers and standbys on all hosts
    Ps(listings::PsArgs),
    /// Show the CPU and memory use of running containers on all hosts, with their limits
    Stats(listings::StatsArgs),
    /// Deploy or update a stack from files for `docker stack deploy`
    ///
    /// Reads the files as Docker Swarm does, spreads the replicas over the hosts, and starts them
    /// over SSH. It waits until they are ready, and rolls back if one fails. Stateless services get
    /// standbys, which replace the replicas of a failed host. The release is saved on the managers,
    /// with its secrets.
    #[command(alias = "up")]
    Deploy(lifecycle::DeployArgs),
    /// Print the stack files as one, with their variables and env files resolved
    ///
    /// Needs no agent. The output can be piped to `stack deploy -c -`, and may contain passwords.
    Config(config::ConfigArgs),
    /// Remove stacks with their containers, networks and saved releases; volumes stay
    #[command(aliases = ["remove", "down"])]
    Rm(lifecycle::RemoveArgs),
    /// List a stack's three saved releases, and the runs that did not finish
    History(history::HistoryArgs),
    /// Return to an earlier release with a rolling update
    ///
    /// Restores the release's images, settings, secrets and replica counts, and removes the
    /// services that it does not have. Data is not restored. After a deployment that did not
    /// finish, the default is the last release that did.
    Rollback(releases::RollbackArgs),
    /// Even out a stack's stateless replicas, and replace missing replicas and standbys
    Rebalance(releases::RebalanceArgs),
}

pub(crate) async fn run(client: &Client, args: StackArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    if args.orchestrator.is_some() {
        io.explain("notice: --orchestrator has no effect\n")?;
    }
    match args.command {
        StackCommand::Ls(args) => listings::ls(client, args, io).await,
        StackCommand::Services(args) => listings::services(client, args, io).await,
        StackCommand::Ps(args) => listings::ps(client, args, io).await,
        StackCommand::Stats(args) => listings::stats(client, args, io).await,
        StackCommand::Deploy(args) => lifecycle::deploy(client, args, io).await,
        StackCommand::Config(args) => config::run(args, io),
        StackCommand::Rm(args) => lifecycle::remove(client, args, io).await,
        StackCommand::History(args) => history::run(client, args, io).await,
        StackCommand::Rollback(args) => releases::rollback(client, args, io).await,
        StackCommand::Rebalance(args) => releases::rebalance(client, args, io).await,
    }
}
