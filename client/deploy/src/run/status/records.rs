//! What the cluster's records say about a service's containers.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::types::{Backend, Crash, Deployment, ProjectState, ReleaseId, ServiceDetail, Standby};

use crate::model::ServiceName;
use crate::run::cluster::Cluster;

/// The services that are defined or have containers, in lower case. The record of a removed service
/// stays, to say where its data is.
pub fn service_names(state: &ProjectState) -> BTreeSet<String> {
    let placed = state.deployments.iter().filter(|record| !record.nodes.is_empty());
    let defined = state.services.iter().map(|service| ServiceName::new(&service.name).into());
    defined.chain(placed.map(|record| record.service.clone())).collect()
}

/// The records of one service.
pub(in crate::run) struct Records {
    /// It has only the names if the service was applied, but not deployed.
    pub(super) deployment: Deployment,
    /// `None` if the service is on no overlayd network.
    pub(super) detail: Option<ServiceDetail>,
    /// The project's current release.
    pub(super) release: Option<ReleaseId>,
    /// The last crash of each of the project's containers, by short ID.
    pub(super) crashes: BTreeMap<String, Crash>,
}

impl Records {
    pub(in crate::run) async fn read(
        cluster: &Cluster<'_>,
        state: &ProjectState,
        service: &str,
    ) -> Result<Self, Failure> {
        let recorded = state.deployments.iter().find(|record| record.service == service);
        let deployment = recorded.cloned().unwrap_or_else(|| Deployment {
            project: cluster.project.to_owned(),
            service: service.to_owned(),
            ..Deployment::default()
        });
        Ok(Self {
            deployment,
            detail: cluster.service(service).await?,
            release: state.releases.last().cloned(),
            crashes: state.crashes.clone(),
        })
    }

    /// The nodes that may have a container of the service.
    pub(in crate::run) fn nodes(&self) -> BTreeSet<&str> {
        let Deployment { nodes, replaced, replaced_containers, .. } = &self.deployment;
        let placed = nodes.keys().chain(replaced).chain(replaced_containers.keys());
        let standbys = self.standbys().map(|standby| &standby.node);
        let backends = self.backends().map(|backend| &backend.node);
        placed.chain(standbys).chain(backends).map(String::as_str).collect()
    }

    /// The backends that are containers.
    pub(in crate::run) fn backends(&self) -> impl Iterator<Item = &Backend> {
        let all = self.detail.iter().flat_map(|detail| &detail.serving);
        all.filter(|backend| backend.container.is_some())
    }

    /// A pin has no effect on a service with standbys.
    pub(in crate::run) fn pinned_node(&self) -> Option<&str> {
        self.detail.as_ref()?.service.home.as_deref().filter(|_| self.standbys().next().is_none())
    }

    /// Whether a container was replaced while its node was down.
    pub(in crate::run) fn has_replaced(&self, node: &str, id: &str) -> bool {
        let Deployment { replaced, replaced_containers, .. } = &self.deployment;
        replaced.contains(node)
            || replaced_containers.get(node).is_some_and(|ids| ids.contains(&format!("{id:.12}")))
    }

    pub(super) fn standbys(&self) -> impl Iterator<Item = &Standby> {
        self.deployment.failover.iter().flat_map(|failover| &failover.standbys)
    }
}

#[cfg(test)]
mod tests {
    use api::types::{Failover, Service};

    use super::*;

    #[test]
    fn service_with_standbys_has_no_pinned_node() {
        let service = Service { one_replica: true, home: Some("h1".into()), ..Service::default() };
        let mut records = Records {
            deployment: Deployment::default(),
            detail: Some(ServiceDetail { service, serving: Vec::new(), not_held: Vec::new() }),
            release: None,
            crashes: BTreeMap::new(),
        };
        assert_eq!(records.pinned_node(), Some("h1"));
        let standbys = vec![Standby { node: "h2".into(), container: "c1".into() }];
        records.deployment.failover = Some(Failover { standbys, ..Failover::default() });
        assert_eq!(records.pinned_node(), None);
    }
}
