//! `overlayd service ls`: the agent's services, and those of Swarm stacks that are on no overlayd
//! network. It reads the hosts only for what the records do not say.

use api::client::Client;
use api::error::Failure;
use api::types::{Dialect, Project, ProjectState, Service};
use deploy::{Output, ServiceStatus, SshOptions};
use types::swarm_api::STACK_NAMESPACE;

use super::cells::natural_order;
use super::filter::{Filters, IMAGE_LABEL};
use super::service_text::table;
use super::{ListArgs, services};
use crate::services::hosts::printer;
use crate::terminal::output::Io;

struct Row {
    project: Option<String>,
    /// `None` if the service is on no overlayd network.
    definition: Option<Service>,
    status: ServiceStatus,
}

/// The services whose containers are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HostReads {
    None,
    WithoutNetwork,
    All,
}

pub(crate) async fn ls(
    client: &Client,
    args: ListArgs,
    ssh: &SshOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let ListArgs { filter, no_trunc, output } = args;
    let filters = Filters::new(filter, services::FILTERS)?;
    let filters_need_hosts = filters.values("mode").next().is_some()
        || filters.values("label").any(|label| label.starts_with(IMAGE_LABEL));
    let needs_labels = filters.values("label").any(|label| !label.starts_with(STACK_NAMESPACE));
    let only_names = prints_only_names(&output.format("ID"));
    let reads = match output.own_format() {
        _ if filters_need_hosts => HostReads::All,
        _ if output.json || only_names && !needs_labels => HostReads::None,
        None if !only_names => HostReads::All,
        _ => HostReads::WithoutNetwork,
    };
    let mut rows = Vec::from_iter(client.services().await?.into_iter().map(Row::from));
    if !output.json || filters_need_hosts {
        for project in client.projects().await? {
            if project.dialect != Dialect::Swarm && reads != HostReads::All {
                continue;
            }
            let state = client.project(&project.name).await?;
            rows.extend(without_network(client, &project, &state).await);
            let wanted = rows.iter_mut().filter(|row| {
                row.project.as_ref() == Some(&project.name) && row.is_read(reads, &state)
            });
            read_containers(client, &project.name, wanted.collect(), ssh, io).await?;
        }
    }
    rows.retain(|row| services::matches(&row.status, row.project.as_deref(), &filters));

    let Some(format) = output.own_format() else {
        let mut found = Vec::from_iter(rows.into_iter().map(|row| row.status));
        found.sort_by_cached_key(|service| natural_order(&service.name));
        return output.print_text(&services::fields(no_trunc), services::COLUMNS, &found, io);
    };
    let mut defined = Vec::new();
    let mut others = Vec::new();
    for row in rows {
        match row.definition {
            Some(definition) => defined.push(definition),
            None => others.push(row.status),
        }
    }
    format.print(&defined, |service| &service.id, |all| table(all, &others, no_trunc), io)?;
    if format.quiet {
        others.iter().try_for_each(|service| io.answer(&format!("{}\n", service.name)))?;
    }
    Ok(0)
}

/// Whether a template uses no field but `.ID` and `.Name`.
fn prints_only_names(format: &str) -> bool {
    format.contains("{{") && !format.replace(".ID", "").replace(".Name", "").contains(['.', '$'])
}

async fn without_network(client: &Client, project: &Project, state: &ProjectState) -> Vec<Row> {
    if project.dialect != Dialect::Swarm {
        return Vec::new();
    }
    let mut keys = deploy::service_names(state);
    // The record of a service without replicas looks like that of a removed one.
    if state.deployments.iter().any(|record| !keys.contains(&record.service)) {
        keys.extend(deploy::released_services(client, project).await);
    }
    keys.retain(|key| !state.services.iter().any(|defined| defined.name.eq_ignore_ascii_case(key)));
    let row = |key| Row {
        project: Some(project.name.clone()),
        definition: None,
        status: ServiceStatus { name: format!("{}_{key}", project.name), ..Default::default() },
    };
    keys.iter().map(row).collect()
}

async fn read_containers(
    client: &Client,
    project: &str,
    rows: Vec<&mut Row>,
    ssh: &SshOptions,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    let keys = Vec::from_iter(rows.iter().map(|row| row.key()));
    let print = printer(io, || ());
    let found = Box::pin(deploy::status_of(client, project, &keys, ssh, Output(&print))).await?;
    for (row, status) in rows.into_iter().zip(found) {
        row.status = status;
    }
    Ok(())
}

impl Row {
    /// The name within its project, in lower case.
    fn key(&self) -> String {
        let prefix = self.project.as_ref().map_or(0, |project| project.len() + 1);
        self.status.name.get(prefix..).unwrap_or_default().to_lowercase()
    }

    fn is_read(&self, reads: HostReads, state: &ProjectState) -> bool {
        if self.definition.is_none() {
            return reads != HostReads::None;
        }
        let key = self.key();
        reads == HostReads::All && state.deployments.iter().any(|record| record.service == key)
    }
}

impl From<Service> for Row {
    fn from(service: Service) -> Self {
        let status = ServiceStatus {
            id: Some(service.id.clone()),
            name: service.name.clone(),
            mode: "replicated".into(),
            desired: service.backends,
            running: service.ready,
            ports: service.ports.clone(),
            labels: service.labels.clone(),
            ..ServiceStatus::default()
        };
        Self { project: service.project.clone(), definition: Some(service), status }
    }
}
