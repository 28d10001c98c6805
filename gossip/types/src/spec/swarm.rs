//! What Swarm's API shows of a service, beyond its specification.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A service as its Swarm file defines it. The service's `labels` are the file's `labels` and
/// `deploy.labels` together, and this type tells them apart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwarmService {
    /// The stack's name, in its own letter case.
    pub stack: String,
    /// Whether the service has one container on each eligible node.
    pub global: bool,
    /// The keys of the labels that only its containers have.
    pub container_only: BTreeSet<String>,
    /// The containers' values of the keys that `deploy.labels` has too.
    pub container_values: BTreeMap<String, String>,
}

impl SwarmService {
    /// Divides `labels` into those of the service and those of its containers.
    pub fn split_labels(
        &self,
        labels: &BTreeMap<String, String>,
    ) -> (BTreeMap<String, String>, BTreeMap<String, String>) {
        let (mut of_containers, of_service): (BTreeMap<_, _>, _) =
            labels.clone().into_iter().partition(|(key, _)| self.container_only.contains(key));
        of_containers.extend(self.container_values.clone());
        (of_service, of_containers)
    }
}
