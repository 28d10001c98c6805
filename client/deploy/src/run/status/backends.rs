//! Finds the replica of each backend. A backend has only its container's name and ID.

use std::collections::{BTreeMap, BTreeSet};

use api::client::Client;
use api::error::Failure;
use api::types::Backend;

use super::read_hosts;
use super::records::Records;
use crate::host::SshOptions;
use crate::host::lease::with_leases;
use crate::model::{ReplicaName, ReplicaSelector};
use crate::output::Output;
use crate::run::cluster::{Cluster, is_backend_of};

/// The replicas that a service's backends belong to.
#[derive(Debug, Default)]
pub struct BackendReplicas {
    /// The service's full name.
    service: String,
    /// The slot of each backend by its ID, and whether it is a standby.
    places: BTreeMap<String, (Option<u32>, bool)>,
}

impl BackendReplicas {
    /// Reads the records of the service `key`, and the hosts on which those leave the slots open.
    /// The backends of a host that cannot be read have no replica, nor those of an undeployed service.
    ///
    /// # Errors
    /// The agent fails, or an option is invalid.
    pub async fn read(
        client: &Client,
        project: &str,
        key: &str,
        ssh: &SshOptions,
        output: Output<'_>,
    ) -> Result<Self, Failure> {
        let cluster = Cluster::new(client, project, output);
        let state = cluster.retry(|| cluster.agent.project(project)).await?;
        let records = Records::read(&cluster, &state, key).await?;
        let mut replicas = Self { service: format!("{project}_{key}"), ..Self::default() };
        let mut open = Vec::new();
        for backend in records.backends().filter(|_| !records.deployment.nodes.is_empty()) {
            match recorded_place(&records, backend) {
                Some(place) => _ = replicas.places.insert(backend.id.clone(), place),
                None if ssh.skipped.contains(&backend.node) => {}
                None => open.push(backend),
            }
        }
        if open.is_empty() {
            return Ok(replicas);
        }
        let nodes = BTreeSet::from_iter(open.iter().map(|backend| backend.node.as_str()));
        let read = async { read_hosts(&cluster, &nodes, ssh).await.map(|(_, listings)| listings) };
        let listings = Box::pin(with_leases(output, read)).await?;
        for backend in open {
            let mut containers = listings.values().flatten();
            if let Some(own) = containers.find(|container| is_backend_of(backend, container)) {
                replicas.places.insert(backend.id.clone(), (own.slot, own.is_standby()));
            }
        }
        Ok(replicas)
    }

    /// The name of a backend's replica, if that is known.
    pub fn name<'a>(&'a self, backend: &'a Backend) -> Option<ReplicaName<'a>> {
        let &(slot, is_standby) = self.places.get(&backend.id)?;
        Some(ReplicaName { service: &self.service, slot, is_standby, node: &backend.node })
    }

    /// Whether `selector` means the container of `backend`.
    pub fn is_selected(&self, backend: &Backend, selector: &ReplicaSelector) -> bool {
        let id = backend.container.as_deref().unwrap_or_default();
        self.name(backend).is_some_and(|name| selector.selects(name, id))
    }
}

/// A backend's slot and whether it is a standby. The records do not say which of a node's containers
/// has which slot.
fn recorded_place(records: &Records, backend: &Backend) -> Option<(Option<u32>, bool)> {
    let record = &records.deployment;
    let id = backend.container.as_ref()?;
    if records.standbys().any(|standby| standby.node == backend.node && standby.container == *id) {
        return Some((None, true));
    }
    if record.slots.is_empty() {
        return Some((None, false));
    }
    let is_listed = record.containers.get(&backend.node).is_some_and(|ids| ids.contains(id));
    let here = record.slots.iter().filter(|(_, node)| **node == backend.node);
    match Vec::from_iter(here)[..] {
        [(slot, _)] if is_listed && !record.unfinished => Some((Some(*slot), false)),
        _ => None,
    }
}
