//! Restrictions that outlive their service's definition.
//!
//! A container must not gain access because its service is removed, or moves to other networks,
//! nodes or selectors. The write that does so therefore adds a copy of the service's record, with
//! [`ServiceBody::is_retained`] set. The copy keeps the selectors instead of listing endpoints, so
//! it also covers containers that restart, and those that a partition hides from the writer.

mod own_ports;

use types::NetworkId;
use types::spec::Party;

use super::{ClusterState, Endpoint, Service};
use crate::body::ServiceBody;

impl ClusterState {
    /// The retained restrictions on one network.
    pub fn retained_on(&self, network: NetworkId) -> impl Iterator<Item = &Service> {
        self.retained.values().filter(move |retained| retained.body.networks.contains_key(&network))
    }

    /// The endpoints that `retained` restricts: those that it selects, unless a service has taken
    /// over.
    pub fn retained_endpoints(&self, retained: &Service) -> Vec<&Endpoint> {
        let spec = &retained.body.spec;
        let networks = || retained.body.networks.keys().copied();
        // Policies find the containers by the service's names, which another service lacks.
        let needs_name = self.is_policy_target(&retained.body);
        // The lists of single ports concern only the endpoints that publish those ports.
        let is_per_port = |key: &&str| *key == "sources" && spec.sources.is_none();
        let may_take_over = |service: &&Service| {
            (service.by_manager || !retained.by_manager)
                && (!needs_name || service.body.spec.full_name() == spec.full_name())
                && spec.restrictions_missing_in(&service.body.spec).iter().all(is_per_port)
        };
        let successors: Vec<_> = self.services.values().filter(may_take_over).collect();
        let mut endpoints = self.selected(spec, networks());
        endpoints.extend(networks().flat_map(|network| self.one_offs(retained, network)));
        endpoints.retain(|endpoint| {
            let was_allowed = self.is_allowed(retained, endpoint.node);
            let takes_over = |service: &&Service| {
                service.matches(endpoint)
                    && (self.is_allowed(service, endpoint.node) || !was_allowed)
                    && !keeps_a_port(retained, service, endpoint)
            };
            (retained.by_manager || was_allowed) && !successors.iter().any(takes_over)
        });
        endpoints
    }

    /// Whether a service's containers are restricted by its own keys, or by a policy for one of its
    /// names.
    pub fn restricts(&self, service: &ServiceBody) -> bool {
        !service.spec.restrictions().is_empty() || self.is_policy_target(service)
    }

    fn is_policy_target(&self, service: &ServiceBody) -> bool {
        self.policies.values().filter(|policy| policy.holds).any(|policy| {
            matches!(policy.target(), Party::Named(name) if service.names_on(policy.network).contains(name))
        })
    }
}

/// Whether `endpoint` publishes a port whose retained list `successor` does not replace.
fn keeps_a_port(retained: &Service, successor: &Service, endpoint: &Endpoint) -> bool {
    retained.body.spec.has_sources()
        && endpoint.body.ports.iter().any(|port| {
            let mut numbers = (port.published..=u16::MAX).take(port.count.into());
            numbers.any(|number| retained.keeps_sources(successor, port, number))
        })
}
