//! `overlayd volume ls`: the volumes of all stacks on all hosts.

use std::collections::{BTreeMap, BTreeSet};

use api::client::Client;
use api::error::Failure;
use api::types::{DataMoves, Project};
use serde::Serialize;

use super::cluster::Cluster;
use super::fleet::Fleet;
use super::move_marks;
use crate::concurrent::join_all;
use crate::host::SshOptions;
use crate::host::lease::with_leases;
use crate::host::volumes::ListedVolume;
use crate::output::Output;

/// One host's copy of a volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct VolumeStatus {
    /// The stack that created it or mounts it. It may have been removed.
    pub stack: String,
    /// The node that has it.
    pub node: String,
    /// Docker's name of the volume.
    pub name: String,
    /// The services whose containers mount it. A container of no service is listed by its name.
    pub services: BTreeSet<String>,
    /// Whether it is in use.
    pub state: VolumeState,
}

/// What a copy of a volume is good for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    /// A container mounts it.
    InUse,
    /// No container mounts it. A later deployment may.
    Unused,
    /// Its data has moved to another node.
    Old,
    /// A move has begun to fill it.
    Incomplete,
}

/// Lists the volumes by stack and node. A host that cannot be read causes a warning.
///
/// # Errors
/// The agent does not respond, or the `required` node cannot be read.
pub async fn list_volumes(
    client: &Client,
    required: Option<&str>,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<Vec<VolumeStatus>, Failure> {
    let cluster = Cluster::new(client, Project::STORE, output);
    let stacks = move_marks::of_all_projects(&cluster).await?;
    let list = async {
        let fleet = Fleet::connect(&cluster, Some(ssh)).await?;
        let listings =
            join_all(fleet.docker_nodes().map(async |node| match fleet.unusable.get(&node.name) {
                Some(failure) => Err(failure.clone()),
                None => fleet.host(&node.name)?.volumes().await,
            }));
        let mut rows = Vec::new();
        for (node, listing) in fleet.docker_nodes().zip(listings.await) {
            let node = &node.name;
            let volumes = match listing {
                Ok(volumes) => volumes,
                Err(failure) if required == Some(node.as_str()) => return Err(failure),
                Err(failure) => {
                    output
                        .explain(&format!("warning: the volumes on {node} are unknown: {failure}"));
                    BTreeMap::new()
                }
            };
            for (name, volume) in &volumes {
                rows.extend(
                    stacks
                        .iter()
                        .filter_map(|(stack, moves)| describe(stack, moves, node, name, volume)),
                );
            }
        }
        rows.sort();
        Ok(rows)
    };
    with_leases(output, list).await
}

/// The row of a volume, if it belongs to `stack`.
fn describe(
    stack: &str,
    moves: &DataMoves,
    node: &str,
    name: &str,
    volume: &ListedVolume,
) -> Option<VolumeStatus> {
    let mut marked = moves.old.values().chain(moves.incomplete.values());
    let is_own = volume.project == stack
        || volume.users.iter().any(|user| user.project == stack)
        || moves.unclaimed.iter().any(|own| own.node == node && own.name == name)
        || marked.any(|names| names.contains(name));
    let state = if moves.is_old(node, name) {
        VolumeState::Old
    } else if moves.is_stale(node, name) {
        VolumeState::Incomplete
    } else if volume.users.is_empty() {
        VolumeState::Unused
    } else {
        VolumeState::InUse
    };
    let services = volume.users.iter().map(|user| {
        if user.service.is_empty() {
            user.name.clone()
        } else {
            format!("{}_{}", user.project, user.service)
        }
    });
    is_own.then(|| VolumeStatus {
        stack: stack.to_owned(),
        node: node.to_owned(),
        name: name.to_owned(),
        services: services.collect(),
        state,
    })
}
