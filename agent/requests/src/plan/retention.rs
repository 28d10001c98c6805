//! Keeps restrictions on the containers that an update or a removal takes out of their service.
//!
//! A service restricts the containers that it selects, as with `allow_from`. If it is removed, or
//! moves to other networks, nodes or selectors, its old containers may still run. The plan then
//! adds a *retained record*: a copy of the service that has only its scope and its restrictions.
//!
//! A retained record follows later edits of the service, as if the containers still belonged to
//! it. Removing a key from the file therefore lifts it for all of the service's containers. The
//! source list of a [deleted port entry](deleted_ports) stays.

use gossip::Endpoint;
use gossip::service::{
    EndpointMode, PriorClaims, Service, ServiceBody, ServiceNetwork, ServiceSpec,
};

use super::planned_service::{NetworkRef, PlannedService};
use super::{Planner, deleted_ports};

impl<'a> Planner<'a> {
    /// Adds the retained records that `service` needs when it is updated to `next`. `None` means
    /// that it is removed.
    pub(super) fn retain_restrictions(&mut self, service: &Service, next: Option<&PlannedService>) {
        let current = &service.body;
        if !self.state.restricts(current) {
            return;
        }
        let Some(next) = next else {
            self.retain(service, retained_copy(current, &current.spec), None);
            return;
        };
        if loses_containers(current, next) {
            // Containers that a rollback leaves behind keep the restrictions that they have now.
            let restrictions = if self.is_rollback() { &current.spec } else { &next.spec };
            self.retain(service, retained_copy(current, restrictions), Some(next));
        } else if !deleted_ports::find(&current.spec, &next.spec).is_empty() {
            self.retain(service, retained_copy(current, &next.spec), Some(next));
        }
        if self.is_rollback() && !current.spec.restrictions_missing_in(&next.spec).is_empty() {
            // The containers that the rollback is about to remove stay restricted until they stop.
            let mut record = retained_copy(current, &current.spec);
            for selector in &mut record.spec.select {
                selector.labels.extend(self.retain_for.clone());
            }
            self.retain(service, record, Some(next));
        }
    }

    /// Copies the restrictions of `next` into the service's existing retained records, and deletes
    /// the records that then restrict nothing.
    pub(super) fn update_retained(&mut self, next: &PlannedService) {
        for retained in self.retained_records(&next.spec) {
            if self.plan.end_services.contains(&retained.id) {
                continue;
            }
            // A rollback updates only the records whose containers return to the service.
            if self.is_rollback() && loses_containers(&retained.body, next) {
                continue;
            }
            let updated = retained_copy(&retained.body, &next.spec);
            let lifted = retained.body.spec.restrictions_missing_in(&updated.spec).join(", ");
            if !lifted.is_empty() && !self.state.retained_endpoints(retained).is_empty() {
                let text = format!(
                    "this file lifts {lifted} from the containers of an earlier definition"
                );
                self.notices.add(&retained.name(), text);
            }
            if !self.state.restricts(&updated) {
                self.plan.end_services.insert(retained.id);
            } else if updated.spec != retained.body.spec {
                self.plan.refreshed.push(retained.next(updated.spec, updated.networks));
            }
        }
    }

    /// Only a rollback names containers to retain restrictions for.
    fn is_rollback(&self) -> bool {
        !self.retain_for.is_empty()
    }

    /// Adds a retained `record` of `service` to the plan, unless it restricts nothing.
    fn retain(&mut self, service: &Service, record: ServiceBody, next: Option<&PlannedService>) {
        if !self.state.restricts(&record) {
            return;
        }
        let endpoints = self.covered_endpoints(service, &record);
        let applies_now = match next {
            Some(next) => endpoints.iter().any(|endpoint| is_left_behind(endpoint, &record, next)),
            None => !endpoints.is_empty(),
        };
        if applies_now {
            self.notices.add(&service.name(), retention_notice(&record.spec));
        }
        // Repeated moves must not pile up records while a host is down.
        for earlier in self.retained_records(&record.spec) {
            if supersedes(&record, &earlier.body) {
                self.plan.end_services.insert(earlier.id);
            }
        }
        self.plan.retained.push(record);
    }

    /// The known endpoints that a retained `record` of `service` covers, with those of one-off
    /// containers.
    fn covered_endpoints(&self, service: &Service, record: &ServiceBody) -> Vec<&'a Endpoint> {
        let retained = Service { body: record.clone(), ..service.clone() };
        let mut endpoints = self.state.selected(&record.spec, record.networks.keys().copied());
        for network in record.networks.keys() {
            endpoints.extend(self.state.one_offs(&retained, *network));
        }
        endpoints
    }

    /// The existing retained records of a service, if the requester may change them.
    fn retained_records(&self, spec: &ServiceSpec) -> Vec<&'a Service> {
        let records = self.state.retained.values().filter(|retained| {
            retained.body.spec.project == spec.project && retained.body.spec.name == spec.name
        });
        records.filter(|retained| self.may_change_retained(retained)).collect()
    }

    fn may_change_retained(&self, retained: &Service) -> bool {
        let is_own = !retained.by_manager && retained.body.requested_by == self.requester.node;
        self.requester.may_all || is_own
    }
}

/// Whether an endpoint that `record` covers needs that record after the update to `next`.
fn is_left_behind(endpoint: &Endpoint, record: &ServiceBody, next: &PlannedService) -> bool {
    let keeps_network = next.networks.contains_key(&NetworkRef::Known(endpoint.body.network));
    let keeps_node = next.nodes.is_empty() || next.nodes.contains(&endpoint.node);
    let keeps_selectors = next.spec.select == record.spec.select;
    let stays_in_service = keeps_network && keeps_node && keeps_selectors;
    !stays_in_service || publishes_deleted_port(endpoint, &record.spec, &next.spec)
}

/// Whether the endpoint itself publishes a port whose entry is in `old` and deleted in `next`.
fn publishes_deleted_port(endpoint: &Endpoint, old: &ServiceSpec, next: &ServiceSpec) -> bool {
    deleted_ports::find(old, next).iter().any(|entry| {
        endpoint.body.ports.iter().any(|port| deleted_ports::shares_a_target(entry, port))
    })
}

/// Whether `record` covers the same containers as an `earlier` one, with all of its restrictions.
fn supersedes(record: &ServiceBody, earlier: &ServiceBody) -> bool {
    let has_same_scope = earlier.networks == record.networks
        && earlier.nodes == record.nodes
        && earlier.spec.select == record.spec.select;
    has_same_scope
        && earlier.spec.restrictions_missing_in(&record.spec).is_empty()
        && deleted_ports::find(&earlier.spec, &record.spec).is_empty()
}

fn retention_notice(retained: &ServiceSpec) -> String {
    let keys = retained.restrictions();
    let kept = if keys.is_empty() { "their policies".into() } else { keys.join(", ") };
    format!("the remaining containers keep {kept} until they stop; see `overlayd policy ls`")
}

/// Whether a container of a service may no longer belong to it after an update. The known endpoints
/// cannot tell, because an unreachable host may have more.
fn loses_containers(service: &ServiceBody, next: &PlannedService) -> bool {
    // An empty set of nodes means all nodes.
    let keeps_nodes = if service.nodes.is_empty() {
        next.nodes.is_empty()
    } else {
        next.nodes.is_empty() || service.nodes.is_subset(&next.nodes)
    };
    let keeps_networks =
        service.networks.keys().all(|id| next.networks.contains_key(&NetworkRef::Known(*id)));
    let keeps_selectors =
        service.spec.select.iter().all(|selector| next.spec.select.contains(selector));
    !(keeps_nodes && keeps_networks && keeps_selectors)
}

/// The record that applies the restrictions of `source` to the containers that `scope` selects.
fn retained_copy(scope: &ServiceBody, source: &ServiceSpec) -> ServiceBody {
    let mut spec = ServiceSpec {
        project: scope.spec.project.clone(),
        select: scope.spec.select.clone(),
        mode: EndpointMode::Dnsrr,
        allow_from: source.allow_from.clone(),
        allow_from_ports: source.allow_from_ports.clone(),
        allow_to: source.allow_to.clone(),
        sources: source.sources.clone(),
        // The ports are not published. They assign the lists to the containers' own ports.
        ports: source.ports.clone(),
        port_sources: source.port_sources.clone(),
        ..ServiceSpec::new(&scope.spec.name)
    };
    if !deleted_ports::find(&scope.spec, source).is_empty() {
        deleted_ports::keep(&mut spec, &scope.spec, source);
    }
    let networks = scope.networks.iter().map(|(id, network)| {
        (*id, ServiceNetwork { aliases: network.aliases.clone(), ..ServiceNetwork::default() })
    });
    ServiceBody {
        revision: 1,
        spec,
        networks: networks.collect(),
        nodes: scope.nodes.clone(),
        since: PriorClaims::default(),
        is_retained: true,
        ..*scope
    }
}
