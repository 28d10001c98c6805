//! `overlayd service restart`.

use std::time::Duration;

use api::client::Client;
use deploy::{Output, RestartOptions};

use super::hosts::{QuorumArg, SshArgs, printer, require_manager};
use super::lookup::resolve_replica;
use crate::terminal::output::Io;
use crate::terminal::values::parse_duration;

/// Arguments of `overlayd service restart`.
#[derive(Debug, clap::Args)]
pub struct RestartArgs {
    /// Service names, full names (PROJECT_NAME) or IDs, or the names of replicas from `stack ps`
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    /// How long a container may take to become ready [default: 2m, or as long as its health check
    /// needs]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    quorum: QuorumArg,
    #[command(flatten)]
    ssh: SshArgs,
}

pub(crate) async fn run(client: &Client, args: RestartArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    require_manager(client, "service restart").await?;
    let mut resolved = Vec::new();
    for name in &args.services {
        resolved.push(resolve_replica(client, name).await?);
    }
    let ssh = args.ssh.into_options(client);
    let print = printer(io, || ());
    for batch in resolved.chunk_by(|(a, _), (b, _)| a.project == b.project) {
        let services =
            batch.iter().map(|(found, replica)| (found.service.clone(), replica.clone())).collect();
        let options = RestartOptions {
            ssh: ssh.clone(),
            services,
            timeout: args.timeout,
            ignore_quorum: args.quorum.ignore_quorum,
        };
        Box::pin(deploy::restart(client, &batch[0].0.project, &options, Output(&print))).await?;
    }
    Ok(0)
}
