//! `overlayd service ps`, and `service inspect` of a service that is on no overlayd network.

use api::client::Client;
use api::error::Failure;
use api::types::{Backend, Service, ServiceDetail};
use codes::ErrorCode;
use deploy::{Output, ServiceStatus, SshOptions};

use super::service_text::{backend_table, standby_table};
use super::services;
use super::tasks::{self, TaskArgs};
use crate::services::backends;
use crate::services::hosts::{SshArgs, printer};
use crate::services::lookup::{StackService, resolve_service, swarm_stacks};
use crate::terminal::output::{Fields, Io, list};

/// Arguments of `overlayd service ps`.
#[derive(Debug, clap::Args)]
pub struct PsArgs {
    /// Service names, full names (PROJECT_NAME) or IDs
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    tasks: TaskArgs,
    #[command(flatten)]
    ssh: SshArgs,
}

pub(crate) async fn ps(client: &Client, args: PsArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let PsArgs { services, tasks, ssh } = args;
    let ssh = ssh.into_options(client);
    if let [name] = &services[..]
        && let Some(ServiceDetail { service, mut serving, .. }) = definition(client, name).await?
        && let Some(format) = tasks.own_format(service.project.is_some())
    {
        if !format.json && !format.quiet {
            backends::rename(client, &service, &mut serving, &ssh).await;
        }
        let standbys = standby_table(service.failover.as_ref());
        let table = |all: &[Backend]| backend_table(all, tasks.no_trunc) + &standbys;
        format.print(&serving, |backend| &backend.id, table, io)?;
        if format.json || format.quiet || !is_ended_swarm_job(client, &service).await? {
            return Ok(0);
        }
        io.answer("\n")?;
    }
    let filters = tasks.filters(client).await?;
    let mut found = Vec::new();
    for name in &services {
        let service = resolve_service(client, name).await?;
        found.push((status(client, &service, &ssh, io).await?, service.project));
    }
    let rows = found.iter().flat_map(|(service, stack)| tasks.select(service, stack, &filters));
    tasks.output.print(&tasks::fields(), tasks::COLUMNS, &Vec::from_iter(rows), io)
}

/// Such a job has no backends, so only its containers say how it ended.
async fn is_ended_swarm_job(client: &Client, service: &Service) -> Result<bool, Failure> {
    let has_ended = service.backends == 0 && service.replicas.unwrap_or(0) == 0;
    let Some(project) = service.project.as_ref().filter(|_| has_ended) else { return Ok(false) };
    if !swarm_stacks(client).await?.contains(project) {
        return Ok(false);
    }
    let records = client.project(project).await?.deployments;
    let mut placed = records.iter().filter(|record| !record.nodes.is_empty());
    Ok(placed
        .any(|record| service.name.eq_ignore_ascii_case(&format!("{project}_{}", record.service))))
}

/// The service as the agent knows it. It knows none that is on no overlayd network.
pub(crate) async fn definition(
    client: &Client,
    name: &str,
) -> anyhow::Result<Option<ServiceDetail>> {
    match client.service(name).await {
        Err(error) if error.has_code(ErrorCode::UnknownService) => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// Reads a service's containers from its hosts.
pub(crate) async fn status(
    client: &Client,
    StackService { project, service }: &StackService,
    ssh: &SshOptions,
    io: &mut Io<'_>,
) -> Result<ServiceStatus, Failure> {
    let print = printer(io, || ());
    let keys = std::slice::from_ref(service);
    let mut found = Box::pin(deploy::status_of(client, project, keys, ssh, Output(&print))).await?;
    Ok(found.pop().unwrap_or_default())
}

pub(crate) fn details(service: &ServiceStatus) -> String {
    Fields::default()
        .field("name", &service.name)
        .field("networks", "none of overlayd")
        .field("mode", &service.mode)
        .field("replicas", services::replicas(service))
        .field("image", list(&service.images))
        .field("on nodes", list(&service.nodes))
        .render()
}
