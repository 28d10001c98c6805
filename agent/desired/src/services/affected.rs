//! Finds the services whose backend lists a change of the inputs may affect.

use std::collections::BTreeSet;

use gossip::service::Service;
use gossip::{Endpoint, EndpointId, NodeId, Tag};
use imbl::OrdMap;
use types::Diff;

use super::ServiceTable;
use crate::Inputs;
use crate::addresses::ClaimState;

/// The endpoints whose address claims are not valid.
pub(crate) type InvalidClaims = OrdMap<EndpointId, ClaimState>;

/// What differs between two consecutive inputs, as far as backends depend on it.
pub(crate) struct Affected<'a> {
    before: &'a Inputs,
    /// Whether any service's record differs.
    services: bool,
    /// The old and new versions of the endpoints whose selection or eligibility may have changed.
    endpoints: Vec<&'a Endpoint>,
}

impl<'a> Affected<'a> {
    /// Finds the changes to the inputs and to the invalid claims that matter to the services in
    /// `table`. `None` if `table` has no services. Also `None` if the change affects all services,
    /// or so many endpoints that matching each against every service would save nothing.
    pub(crate) fn between(
        [before, current]: [&'a Inputs; 2],
        [was_invalid, invalid]: [&InvalidClaims; 2],
        table: &ServiceTable,
    ) -> Option<Self> {
        let old = &before.state;
        let new = &current.state;
        if table.services.is_empty()
            || old.settings != new.settings
            || old.node_labels != new.node_labels
            || old.deployments != new.deployments
            || before.local.id != current.local.id
        {
            return None;
        }
        let judged = (old.health.changed(&new.health).map(|(id, _)| id))
            .chain(was_invalid.changed(invalid).map(|(id, _)| id))
            .chain(before.unreachable.ended.symmetric_difference(&current.unreachable.ended));
        let on_node = |node| {
            table.services.keys().flat_map(move |on| new.endpoints.with(Tag::Node(*on, node)))
        };
        let endpoints: Vec<_> = (old.endpoints.changed(&new.endpoints))
            .chain(judged.filter_map(|id| new.endpoints.get(id)))
            .chain(changed_nodes(before, current).into_iter().flat_map(on_node))
            .take(MANY)
            .collect();
        let services = old.services != new.services;
        (endpoints.len() < MANY).then_some(Self { before, services, endpoints })
    }

    /// Whether the backends of `service` may have changed.
    ///
    /// Always true for services with one replica or with external backends. These services also
    /// depend on nodes that run none of their backends, and they are cheap to recompute.
    pub(crate) fn includes(&self, service: &Service) -> bool {
        service.body.spec.one_replica
            || service.external().next().is_some()
            || self.services && self.before.state.services.get(&service.id) != Some(service)
            || self.endpoints.iter().any(|endpoint| service.matches(endpoint))
    }
}

/// The nodes whose role, drain or reachability differs.
fn changed_nodes(before: &Inputs, current: &Inputs) -> BTreeSet<NodeId> {
    let old = &before.state;
    let new = &current.state;
    let roles = old.nodes.changed(&new.nodes);
    let roles = roles.filter(|(_, [a, b])| a.map(|a| a.role) != b.map(|b| b.role));
    (roles.map(|(id, _)| id))
        .chain(old.drained.symmetric_difference(&new.drained))
        .chain(before.unreachable.changed_nodes(&current.unreachable))
        .copied()
        .collect()
}

const MANY: usize = 256;
