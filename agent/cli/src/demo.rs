//! `overlayd demo`: a whole cluster on this one machine.
//!
//! Each host is a network namespace with an agent of its own, of this same binary; a bridge joins them. All of it has
//! fixed names (`ovd-fabric`, `ovd-1`…, `/run/overlayd-demo`), so there is one demo at a time, and whatever one that
//! was killed has left is found and removed by the next, or by `demo down`.
//!
//! ```text
//!     ovd-fabric:  br0 --+-- h1 ======= eth0  192.0.2.1   ovd-1   agent h1
//!                        +-- h2 ======= eth0  192.0.2.2   ovd-2   agent h2
//!                        +-- h3 ======= eth0  192.0.2.3   ovd-3   agent h3
//! ```

mod directory;
mod fabric;
mod host;
mod progress;
mod tour;

use std::ffi::OsString;

use api::error::Failure;
use clap::{Args, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use self::directory::Place;
use self::fabric::Fabric;
use crate::terminal::output::Io;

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
    /// Build it, and stay until Ctrl-C or `demo down` (this is what `demo` alone does)
    Up(UpArgs),
    /// Remove it, wherever it was started and whatever became of it
    Down,
    /// Run a command on one of its hosts
    Exec(ExecArgs),
}

#[derive(Clone, Copy, Debug, Args)]
struct UpArgs {
    /// How many hosts
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=32))]
    hosts: u8,
}

#[derive(Debug, Args)]
struct ExecArgs {
    /// The host's number, from 1
    #[arg(value_name = "N")]
    host: u8,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    command: Vec<OsString>,
}

impl DemoArgs {
    /// Whether it is `demo exec`, whose exit code is the command's.
    pub(super) fn is_exec(&self) -> bool {
        matches!(self.command, Some(DemoCommand::Exec(_)))
    }
}

pub(super) async fn run(args: DemoArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    if !nix::unistd::geteuid().is_root() {
        return Err(Failure::new("only root may run the demo")
            .because_of("it makes network namespaces")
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
    let place = Place::take()?;
    let ended = tokio::select! {
        shown = tour::show(args.hosts, io) => shown.map(|never| match never {}),
        // Both sides only lose what is removed below.
        _ = interrupt.recv() => Ok(0),
        _ = terminate.recv() => Ok(0),
        _ = hang_up.recv() => Ok(0),
    };
    io.explain("Removing the demo …\n")?;
    let removed = place.remove();
    // What kept it from standing is the better explanation.
    let code = ended?;
    removed?;
    Ok(code)
}
