//! The rows of `overlayd stack ls`. They come from the cluster's records, without SSH.

use std::collections::BTreeSet;

use api::client::Client;
use api::error::Failure;
use api::types::Dialect;
use serde::Serialize;

use super::cells::natural_order;
use crate::terminal::output::optional;
use crate::terminal::template::Field;

#[derive(Serialize)]
pub(super) struct Stack {
    name: String,
    services: usize,
    /// The nodes that have its replicas.
    nodes: BTreeSet<String>,
    nodes_down: BTreeSet<String>,
    /// The number of the current saved release.
    release: Option<u32>,
    dialect: Dialect,
}

pub(super) const COLUMNS: &[&str] = &["Name", "Services", "Nodes", "Release", "Dialect"];

pub(super) const FIELDS: &[Field<Stack>] = &[
    ("Name", |stack| stack.name.clone()),
    ("Services", |stack| stack.services.to_string()),
    ("Nodes", |stack| match stack.nodes_down.len() {
        0 => stack.nodes.len().to_string(),
        down => format!("{} ({down} down)", stack.nodes.len()),
    }),
    ("Release", |stack| optional(stack.release)),
    ("Dialect", |stack| if stack.dialect == Dialect::Swarm { "swarm" } else { "compose" }.into()),
];

pub(super) async fn read(client: &Client) -> Result<Vec<Stack>, Failure> {
    let down = client.nodes().await?.into_iter().filter(deploy::is_down);
    let down: BTreeSet<_> = down.map(|node| node.name).collect();
    let mut stacks = Vec::new();
    for project in client.projects().await? {
        let state = client.project(&project.name).await?;
        let nodes = state.deployments.iter().flat_map(|record| record.nodes.keys());
        let nodes: BTreeSet<_> = nodes.cloned().collect();
        stacks.push(Stack {
            name: project.name,
            services: deploy::service_names(&state).len(),
            nodes_down: &nodes & &down,
            nodes,
            release: project.releases.last().map(|release| release.number),
            dialect: project.dialect,
        });
    }
    stacks.sort_by_cached_key(|stack| natural_order(&stack.name));
    Ok(stacks)
}
