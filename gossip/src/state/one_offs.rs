//! One-off containers, as `docker compose run` starts them. They belong to a service for policies,
//! but are not its backends.
//!
//! A one-off's record has neither a `service` nor Compose's service label, so the default selectors
//! miss it. Both values are kept under other labels. They are also aliases, which nodes at level 6
//! read.

use std::collections::BTreeSet;

use types::NetworkId;

use super::backends::selects;
use super::{ClusterState, Endpoint, Service, Tag};
use crate::body::EndpointBody;

impl EndpointBody {
    /// The label that is `True` on a one-off container, in Docker and in its record.
    pub const ONE_OFF: &str = "com.docker.compose.oneoff";

    /// Turns the record of a replica into that of a one-off container of the same service.
    /// `uses_aliases` says whether the container has its service's name as an alias in Docker, as
    /// with `docker compose run --use-aliases`.
    #[must_use]
    pub fn into_one_off(mut self, uses_aliases: bool) -> Self {
        let alias = self.service.clone().filter(|service| !self.aliases.contains(service));
        self.aliases.extend(alias);
        let compose = self.labels.remove(COMPOSE_SERVICE);
        for (key, value) in [(SERVICE, self.service.take()), (MOVED_COMPOSE_SERVICE, compose)] {
            self.labels.extend(value.map(|value| (key.to_owned(), value)));
        }
        self.labels.insert(Self::ONE_OFF.into(), TRUE.into());
        if uses_aliases {
            self.labels.insert(USES_ALIASES.into(), TRUE.into());
        }
        self
    }

    /// Whether it is a one-off container.
    pub fn is_one_off(&self) -> bool {
        self.labels.get(Self::ONE_OFF).is_some_and(|value| value == TRUE)
    }

    /// The service that it claims to belong to, as a replica or as a one-off container.
    pub fn own_service(&self) -> Option<&String> {
        if self.is_one_off() { self.labels.get(SERVICE) } else { self.service.as_ref() }
    }

    /// The value that its container has for a label.
    pub fn label(&self, key: &str) -> Option<&String> {
        let is_moved = key == COMPOSE_SERVICE && self.is_one_off();
        self.labels.get(if is_moved { MOVED_COMPOSE_SERVICE } else { key })
    }

    /// The aliases that resolve to this endpoint. A one-off container has its service's names as
    /// aliases for policies, but they resolve to it only with `--use-aliases`.
    pub fn dns_aliases(&self) -> impl Iterator<Item = &String> {
        let hidden = [SERVICE, MOVED_COMPOSE_SERVICE].map(|key| self.labels.get(key));
        let hidden = if self.uses_aliases() { [None; 2] } else { hidden };
        self.aliases.iter().filter(move |alias| {
            !hidden.iter().flatten().any(|name| name.eq_ignore_ascii_case(alias))
        })
    }

    fn uses_aliases(&self) -> bool {
        self.labels.contains_key(USES_ALIASES)
    }
}

impl ClusterState {
    /// The one-off containers of a service on one network, on the nodes that the service allows.
    pub fn one_offs<'a>(&'a self, service: &Service, network: NetworkId) -> Vec<&'a Endpoint> {
        let all = self.endpoints.with(Tag::Label(network, EndpointBody::ONE_OFF, TRUE));
        all.filter(|endpoint| {
            selects(&service.body.spec, endpoint) && self.is_allowed(service, endpoint.node)
        })
        .collect()
    }

    /// The one-off containers that receive the traffic of a service without backends, in order of
    /// id. These are the containers that requested the service's name (`--use-aliases`) or one of
    /// its ports (`--service-ports`). The service holds the name and the ports, so the containers
    /// are reachable there only through it.
    pub(super) fn substitutes<'a>(&'a self, service: &Service) -> Vec<&'a Endpoint> {
        let spec = &service.body.spec;
        let pinned = self.pinned_node(service, &[]).map(|node| node.id);
        let pinned = pinned.filter(|_| self.is_limited_to_one_replica(service));
        let networks = service.body.networks.keys();
        let mut found: Vec<_> = networks.flat_map(|id| self.one_offs(service, *id)).collect();
        let publishes = |endpoint: &&Endpoint| {
            let mut own = endpoint.body.ports.iter();
            own.any(|own| spec.ports.iter().any(|port| port.covers(own)))
        };
        // Match by container, because only one of a container's endpoints lists its ports.
        let container = |endpoint: &'a Endpoint| (endpoint.node, &endpoint.body.name);
        let publishing: BTreeSet<_> =
            found.iter().copied().filter(publishes).map(container).collect();
        found.retain(|endpoint| {
            (endpoint.body.uses_aliases() || publishing.contains(&container(endpoint)))
                && pinned.is_none_or(|node| node == endpoint.node)
        });
        found.sort_by_key(|endpoint| endpoint.body.id);
        found
    }
}

const TRUE: &str = "True";
pub(super) const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// The label with a one-off container's [`EndpointBody::service`].
const SERVICE: &str = "overlayd.oneoff.service";
/// The label with a one-off container's [`COMPOSE_SERVICE`].
const MOVED_COMPOSE_SERVICE: &str = "overlayd.oneoff.compose-service";
/// The label that marks a one-off container with its service's name as an alias in Docker.
const USES_ALIASES: &str = "overlayd.oneoff.use-aliases";
