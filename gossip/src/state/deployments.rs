//! Relates services and endpoints to what `overlayd up` recorded about them.

use super::one_offs::COMPOSE_SERVICE;
use super::replicas::COMPOSE_PROJECT;
use super::{ClusterState, Endpoint, Service};
use crate::body::Deployment;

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

    /// Whether `overlayd up` started the endpoint's container, and replaced it while its node was
    /// down. The container's labels decide, so the result also holds after its service is removed.
    pub fn is_replaced_by_up(&self, endpoint: &Endpoint) -> bool {
        let labels = &endpoint.body.labels;
        let deployment =
            || self.deployment(labels.get(COMPOSE_PROJECT)?, labels.get(COMPOSE_SERVICE)?);
        labels.contains_key(STARTED_BY_UP)
            && deployment().is_some_and(|it| it.replaced.contains(&endpoint.node))
    }
}

/// The label of the containers that `overlayd up` starts.
const STARTED_BY_UP: &str = "overlayd.up";
