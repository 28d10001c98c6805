//! `overlayd demo`: runs a cluster on this machine.
//!
//! Each host is a network namespace that runs an agent from this binary, and a bridge connects
//! them. All names are fixed (`ovd-fabric`, `ovd-N`, `/run/overlayd-demo`). Only one demo can
//! therefore run at a time, and the next demo or `demo down` can remove the leftovers of one that
//! was killed.
//!
//! ```text
//!     ovd-fabric:  br0 --+-- h1 ======= eth0  192.0.2.1   ovd-1   agent h1
//!                        +-- h2 ======= eth0  192.0.2.2   ovd-2   agent h2
//!                        +-- h3 ======= eth0  192.0.2.3   ovd-3   agent h3
//!                        +-- h100 ===== eth0  192.0.2.100 ovd-100 client, without an agent
//! ```

mod cluster;
mod directory;
mod fabric;
mod host;
mod progress;
mod shell;
mod tour;

use std::ffi::OsString;

use api::error::Failure;
use clap::{Args, Subcommand};
use client::terminal::output::Io;
use tokio::signal::unix::{SignalKind, signal};

use self::directory::DemoLock;

/// Arguments of `overlayd demo`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DemoArgs {
    #[command(subcommand)]
    command: Option<DemoCommand>,
    #[command(flatten)]
    up: UpArgs,
}

#[derive(Debug, Subcommand)]
enum DemoCommand {
    /// Start the demo and keep it running until Ctrl-C or `demo down` (the default)
    Up(UpArgs),
    /// Stop the demo and remove it, even if it was killed
    Down,
    /// Run a command on one of the demo's hosts
    Exec(ExecArgs),
}

#[derive(Clone, Copy, Debug, Args)]
struct UpArgs {
    /// Number of hosts
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=32))]
    hosts: u8,
}

#[derive(Debug, Args)]
struct ExecArgs {
    /// Host number, from 1; 100 is the client outside the cluster
    #[arg(value_name = "N")]
    host: u8,
    /// Command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    command: Vec<OsString>,
}

impl DemoArgs {
    /// Whether the subcommand is `demo exec`, which exits with the code of the command that it
    /// runs.
    pub(super) fn is_exec(&self) -> bool {
        matches!(self.command, Some(DemoCommand::Exec(_)))
    }
}

pub(super) async fn run(args: DemoArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new("the demo must run as root")
            .because_of("it creates network namespaces")
            .hint("use sudo")
            .into());
    }
    match args.command {
        None => up(args.up, io).await,
        Some(DemoCommand::Up(args)) => up(args, io).await,
        Some(DemoCommand::Down) => {
            directory::down()?;
            Ok(0)
        }
        Some(DemoCommand::Exec(args)) => host::exec(args.host, &args.command, io),
    }
}

async fn up(args: UpArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    tour::check_programs()?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    let lock = DemoLock::take()?;
    let ended = tokio::select! {
        shown = tour::show(args.hosts, io) => shown.map(|never| match never {}),
        // Cancelling is safe: everything that the demo created is removed below.
        _ = interrupt.recv() => Ok(0),
        _ = terminate.recv() => Ok(0),
        _ = hang_up.recv() => Ok(0),
    };
    io.explain("Removing the demo …\n")?;
    let removed = lock.remove();
    // A startup error is more useful than a cleanup error.
    let code = ended?;
    removed?;
    Ok(code)
}
