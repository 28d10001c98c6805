//! Relates services and endpoints to what `overlayd up` recorded about them.

use types::NodeId;

use super::one_offs::COMPOSE_SERVICE;
use super::replicas::COMPOSE_PROJECT;
use super::{ClusterState, Endpoint, Service};
use crate::body::{Deployment, Standby};

impl ClusterState {
    /// The deployment of a project's service, ignoring case.
    pub fn deployment(&self, project: &str, service: &str) -> Option<&Deployment> {
        self.deployments.get(&Deployment::key_of(project, service))
    }

    /// The deployment of an applied service.
    pub fn deployment_of(&self, service: &Service) -> Option<&Deployment> {
        let spec = &service.body.spec;
        self.deployment(spec.project.as_deref()?, &spec.name)
    }

    /// Whether `overlayd up` created the endpoint's container, and has replaced it while its node
    /// was down or has taken it off the list of standbys. The container's labels decide, so the
    /// result also holds after its service is removed.
    pub fn is_replaced_by_up(&self, endpoint: &Endpoint) -> bool {
        let labels = &endpoint.body.labels;
        let deployment =
            || self.deployment(labels.get(COMPOSE_PROJECT)?, labels.get(COMPOSE_SERVICE)?);
        let is_former_standby = |deployment: &Deployment| {
            endpoint.is_standby()
                && !deployment.is_updating()
                && !deployment.standbys().iter().any(|standby| standby.has_endpoint(endpoint))
        };
        labels.contains_key(STARTED_BY_UP)
            && deployment().is_some_and(|deployment| {
                deployment.replaced.contains(&endpoint.node) || is_former_standby(deployment)
            })
    }

    /// The services that have a standby on `node`.
    pub fn services_with_standby_on(&self, node: NodeId) -> impl Iterator<Item = &Service> {
        let is_here = move |deployment: &Deployment| {
            deployment.standbys().iter().any(|standby| standby.node == node)
        };
        // Most nodes have none, and then no key is built for each service.
        let services = self.deployments.values().any(is_here).then(|| self.services.values());
        services.into_iter().flatten().filter(move |service| {
            service.conflict.is_none() && self.deployment_of(service).is_some_and(is_here)
        })
    }
}

impl Deployment {
    /// Whether the service fails over, and `overlayd up` is replacing its containers.
    pub fn is_updating(&self) -> bool {
        self.failover.as_ref().is_some_and(|failover| failover.updating)
    }
}

impl Standby {
    /// Whether the endpoint is one of this container's. Its short ID is an alias of each.
    pub fn has_endpoint(&self, endpoint: &Endpoint) -> bool {
        endpoint.node == self.node && endpoint.body.aliases.contains(&self.container)
    }
}

impl Endpoint {
    /// Whether its container was created as a standby.
    pub fn is_standby(&self) -> bool {
        self.body.labels.contains_key(STANDBY)
    }
}

/// The label of the containers that `overlayd up` starts.
const STARTED_BY_UP: &str = "overlayd.up";
/// The label of standbys.
const STANDBY: &str = "overlayd.standby";
