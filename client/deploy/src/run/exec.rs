//! `overlayd service exec`: runs a command in a replica, with this process's standard streams.

use api::client::Client;
use api::error::Failure;

use super::cluster::{Cluster, is_backend_of};
use super::status::{Records, read_hosts};
use super::target::Target;
use crate::host::lease::with_leases;
use crate::host::operation::HostOperation;
use crate::host::script::strings;
use crate::host::shell::failed;
use crate::model::State;
use crate::output::Output;

const DEFAULT_COMMAND: [&str; 3] = ["sh", "-c", "command -v bash >/dev/null && exec bash; exec sh"];

/// The options of [`exec`].
#[derive(Clone, Debug)]
pub struct ExecOptions {
    /// The program and its arguments. An empty list runs a shell.
    pub command: Vec<String>,
    /// The user in the container, as `docker exec` takes it.
    pub user: Option<String>,
    /// Whether the command gets a terminal.
    pub terminal: bool,
}

/// Runs the command once, and returns its exit code.
///
/// # Errors
/// No replica runs on a reachable host, or the connection is lost.
pub async fn exec(
    client: &Client,
    target: &Target,
    options: &ExecOptions,
    output: Output<'_>,
) -> Result<u8, Failure> {
    let cluster = Cluster::new(client, &target.project, output);
    with_leases(output, exec_in_replica(&cluster, target, options)).await
}

async fn exec_in_replica(
    cluster: &Cluster<'_>,
    target: &Target,
    options: &ExecOptions,
) -> Result<u8, Failure> {
    let state = cluster.retry(|| cluster.agent.project(cluster.project)).await?;
    let records = Records::read(cluster, &state, &target.service).await?;
    let nodes = target.select(cluster.retry(|| cluster.agent.nodes()).await?)?;
    let mut wanted = records.nodes();
    wanted.retain(|name| nodes.iter().any(|node| node.name == *name));
    // A copy on another node than the pinned one has other data.
    if let Some(pinned) = records.pinned_node().filter(|_| !target.is_explicit()) {
        wanted.retain(|name| *name == pinned);
    }
    let (fleet, listings) = read_hosts(cluster, &wanted, &target.ssh).await?;

    let running = listings.values().flatten().filter(|container| {
        container.service.eq_ignore_ascii_case(&target.service)
            && container.state == State::Running
            && target.replica.as_ref().is_none_or(|replica| container.is_selected_by(replica))
            && (target.node.is_some() || !records.has_replaced(&container.node, &container.id))
    });
    let best = running.min_by_key(|container| {
        let is_ready =
            records.backends().any(|backend| backend.ready && is_backend_of(backend, container));
        let is_local = nodes.iter().any(|node| node.this && node.name == container.node);
        (container.condition(), !is_ready, container.is_standby(), !is_local, container.number)
    });
    let container = best.ok_or_else(|| target.has_no("running replica"))?;

    let mut arguments = Vec::from_iter(options.terminal.then_some("-t"));
    arguments.extend(options.user.iter().flat_map(|user| ["-u", user]));
    arguments.extend(["--", &container.id]);
    arguments.extend(options.command.iter().map(String::as_str));
    if options.command.is_empty() {
        arguments.extend(DEFAULT_COMMAND);
    }
    if options.terminal {
        cluster.output.progress("entering", container);
    }
    let shell = &fleet.host(&container.node)?.shell;
    let exec = HostOperation::Exec { arguments: strings(arguments) };
    shell.attach(&exec, options.terminal).await.map_err(failed(
        format!("the command in {} on {} was interrupted", container.replica(), container.node),
        "it may still run there; check its effect before you repeat it",
    ))
}
