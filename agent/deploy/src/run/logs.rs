//! `overlayd logs`: prints the logs of a project's containers on all hosts.

use std::collections::BTreeSet;
use std::path::Path;

use api::client::Client;
use api::error::Failure;
use api::names::check_project_name;
use futures_util::future::join_all;

use super::cluster::Cluster;
use super::fleet::{Fleet, is_down};
use super::follow::follow;
use crate::host::SshOptions;
use crate::host::lease::with_leases;
use crate::output::Output;

/// The options of [`logs`].
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// How to reach the other hosts.
    pub ssh: SshOptions,
    /// The services to show. An empty list selects all.
    pub services: Vec<String>,
    /// Whether to keep printing new lines.
    pub follow: bool,
    /// How many earlier lines of each container to print. `None` prints all.
    pub tail: Option<u32>,
}

/// Prints each line with its host as a prefix. A host that fails causes only a warning.
///
/// # Errors
/// No reachable host has containers of the project or of a named service, or all such hosts fail.
pub async fn logs(
    client: &Client,
    project: &str,
    options: &LogOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    check_project_name(project)?;
    with_leases(output, print_logs(client, project, options, output)).await
}

async fn print_logs(
    client: &Client,
    project: &str,
    options: &LogOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    let cluster = Cluster::new(client, project, output);
    let fleet = Fleet::connect(&cluster, Some(&options.ssh)).await?;
    let warn = |failure: &Failure| {
        output.explain(&format!("warning: {failure}"));
        if let Some(hint) = &failure.hint {
            output.explain(&format!("  hint: {hint}"));
        }
    };
    fleet.unusable.values().for_each(warn);
    for node in
        fleet.nodes.iter().filter(|node| is_down(node) && !options.ssh.skipped.contains(&node.name))
    {
        warn(&Failure::new(format!("{} is down, so its logs are missing", node.name)));
    }
    let inventories = join_all(fleet.hosts.iter().map(|host| host.observe(Path::new("/")))).await;
    let containers = inventories
        .into_iter()
        .flat_map(|it| it.inspect_err(warn))
        .flat_map(|inventory| inventory.containers.into_iter().chain(inventory.standbys));
    let (nodes, services): (BTreeSet<_>, BTreeSet<_>) =
        containers.map(|it| (it.node, it.service)).unzip();
    let missing = options.services.iter().find(|service| !services.contains(*service));
    if missing.is_some() || services.is_empty() {
        let service = missing.map(|name| format!("service {name} of ")).unwrap_or_default();
        let message =
            format!("{service}project {project} has no containers on the reachable hosts");
        return Err(
            Failure::new(message).hint("`overlayd service ls` lists services as PROJECT_SERVICE")
        );
    }
    if options.follow {
        match follow(&cluster, fleet, options).await {}
    }
    let hosts = || fleet.hosts.iter().filter(|host| nodes.contains(&host.name));
    let width = hosts().map(|host| host.name.len()).max().unwrap_or(0);
    let streams = hosts().map(|host| async move {
        let print = |line: &str| output.answer(&format!("{:<width$} {line}", host.name));
        host.logs(&options.services, options.tail, &print).await.inspect_err(warn)
    });
    match join_all(streams).await.iter().any(Result::is_ok) {
        true => Ok(()),
        false => Err(Failure::new("no host returned its logs").hint("see the warnings above")),
    }
}
