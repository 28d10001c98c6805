//! Recognizes the replicas of one service. Compose gives them the same names on every host.

use super::one_offs::COMPOSE_SERVICE;
use super::{ClusterState, Endpoint, Service};

impl ClusterState {
    /// The other endpoint that holds the name of `endpoint`, unless both are replicas of one
    /// service. Replicas do not conflict, because their clients use the service's name.
    pub fn name_rival(&self, endpoint: &Endpoint) -> Option<&Endpoint> {
        let holder = self.endpoints.get(&endpoint.conflict?)?;
        let claimed = endpoint.body.service.as_ref();
        let selects_both = |service: &Service| service.matches(endpoint) && service.matches(holder);
        let are_replicas = (claimed.is_some() && claimed == holder.body.service.as_ref())
            || self.services.values().any(selects_both);
        (!are_replicas).then_some(holder)
    }

    /// Whether a single-replica service may use both endpoints. The containers of one Compose
    /// service on one host mount the same named volumes; any others may have their own data.
    pub(super) fn share_volumes(&self, a: &Endpoint, b: &Endpoint) -> bool {
        let is_same = |key: &str| {
            a.body.labels.get(key).is_some_and(|value| b.body.labels.get(key) == Some(value))
        };
        a.node == b.node && is_same(COMPOSE_PROJECT) && is_same(COMPOSE_SERVICE)
    }
}

pub(super) const COMPOSE_PROJECT: &str = "com.docker.compose.project";
