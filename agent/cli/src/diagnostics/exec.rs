//! `overlayd exec`: runs a host program in an endpoint's network namespace.

use std::ffi::OsString;

use api::client::Client;
use api::error::report;
use client::terminal::output::Io;

use super::local_sandbox;

/// Arguments of `overlayd exec`.
#[derive(Debug, clap::Args)]
pub struct ExecArgs {
    /// Endpoint name, NETWORK/NAME, NODE/NAME or ID, or a container's name or ID
    endpoint: String,
    /// Program on this host and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    command: Vec<OsString>,
}

/// The program replaces this process, so it gets the terminal and the signals directly.
pub(crate) async fn exec(client: &Client, args: ExecArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let target = local_sandbox::open(client, &args.endpoint, "exec").await?;
    let outcome = sandbox::run_inside(&target.netns, target.pid, &args.command)?;
    if let Some(failure) = outcome.failure {
        io.explain(&report(&failure.into()))?;
    }
    Ok(outcome.exit)
}
