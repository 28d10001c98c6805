//! Retains the restrictions of containers that a request removes from their service.
//!
//! Retained restrictions follow later edits of the service, as if the containers still belonged to
//! it. Removing a key from the file therefore lifts it for all of the service's containers. The
//! list of a [deleted port entry](deleted_ports) stays.

use gossip::Endpoint;
use gossip::service::{
    EndpointMode, PriorClaims, PublishedPort, Service, ServiceBody, ServiceNetwork, ServiceSpec,
};

use super::planned_service::{NetworkRef, PlannedService};
use super::{Planner, deleted_ports};

impl<'a> Planner<'a> {
    /// Retains what the update of `service` to `next`, or its removal, would lift as a side effect.
    pub(super) fn retain_restrictions(&mut self, service: &Service, next: Option<&PlannedService>) {
        if !self.state.restricts(&service.body) {
            return;
        }
        let spec = &service.body.spec;
        let is_rollback = !self.retain_for.is_empty();
        if next.is_none_or(|next| loses_containers(&service.body, next)) {
            let source = next.filter(|_| !is_rollback).map_or(spec, |next| &next.spec);
            self.retain(service, retained_copy(&service.body, source), next);
        } else if let Some(next) = next
            && !deleted_ports::find(spec, &next.spec).is_empty()
        {
            self.retain(service, retained_copy(&service.body, &next.spec), Some(next));
        }
        if is_rollback
            && next.is_some_and(|next| !spec.restrictions_missing_in(&next.spec).is_empty())
        {
            let mut body = retained_copy(&service.body, spec);
            for selector in &mut body.spec.select {
                selector.labels.extend(self.retain_for.clone());
            }
            self.retain(service, body, next);
        }
    }

    /// Gives the restrictions that an earlier definition has left the values in `next`. A rollback
    /// does so only for the containers that return to the service.
    pub(super) fn update_retained(&mut self, next: &PlannedService) {
        let is_rollback = !self.retain_for.is_empty();
        for retained in self.retained_from(&next.spec) {
            if self.plan.end_services.contains(&retained.id)
                || is_rollback && loses_containers(&retained.body, next)
            {
                continue;
            }
            let body = retained_copy(&retained.body, &next.spec);
            let lifted = retained.body.spec.restrictions_missing_in(&body.spec).join(", ");
            if !lifted.is_empty() && !self.state.retained_endpoints(retained).is_empty() {
                let text = format!(
                    "this file lifts {lifted} from the containers of an earlier definition"
                );
                self.notices.add(&retained.name(), text);
            }
            if !self.state.restricts(&body) {
                self.plan.end_services.insert(retained.id);
            } else if body.spec != retained.body.spec {
                self.plan.refreshed.push(retained.next(body.spec, body.networks));
            }
        }
    }

    fn retain(&mut self, service: &Service, body: ServiceBody, next: Option<&PlannedService>) {
        if !self.state.restricts(&body) {
            return;
        }
        let state = self.state;
        let keys = body.spec.restrictions();
        let keys = if keys.is_empty() { "their policies".into() } else { keys.join(", ") };
        let deleted = next.map_or(Vec::new(), |next| deleted_ports::find(&body.spec, &next.spec));
        let is_deleted = |port: &PublishedPort| {
            deleted.iter().any(|entry| deleted_ports::shares_a_target(entry, port))
        };
        let is_left = |endpoint: &&Endpoint| {
            next.is_none_or(|next| {
                !next.networks.contains_key(&NetworkRef::Known(endpoint.body.network))
                    || !next.nodes.is_empty() && !next.nodes.contains(&endpoint.node)
                    || next.spec.select != body.spec.select
                    || endpoint.body.ports.iter().any(is_deleted)
            })
        };
        let mut endpoints = state.selected(&body.spec, body.networks.keys().copied());
        let copy = Service { body: body.clone(), ..service.clone() };
        endpoints.extend(body.networks.keys().flat_map(|id| state.one_offs(&copy, *id)));
        let name = service.name();
        let has_containers = endpoints.iter().any(is_left);
        if has_containers {
            let text = format!(
                "the remaining containers keep {keys} until they stop; see `overlayd policy ls`"
            );
            self.notices.add(&name, text);
        }
        // Repeated moves must not pile up records while a host is down.
        let is_replaced = |earlier: &&Service| {
            let ServiceBody { spec, networks, nodes, .. } = &earlier.body;
            (networks, nodes, &spec.select) == (&body.networks, &body.nodes, &body.spec.select)
                && spec.restrictions_missing_in(&body.spec).is_empty()
                && deleted_ports::find(spec, &body.spec).is_empty()
        };
        let replaced = self.retained_from(&body.spec).into_iter().filter(is_replaced);
        self.plan.end_services.extend(replaced.map(|earlier| earlier.id));
        self.plan.retained.push(body);
    }

    /// The retained restrictions of a service that the requester may change.
    fn retained_from(&self, spec: &ServiceSpec) -> Vec<&'a Service> {
        let is_changeable = |retained: &&Service| {
            let ServiceBody { spec: own, requested_by, .. } = &retained.body;
            (&own.project, &own.name) == (&spec.project, &spec.name)
                && (self.requester.may_all
                    || !retained.by_manager && *requested_by == self.requester.node)
        };
        self.state.retained.values().filter(is_changeable).collect()
    }
}

/// Whether a container of a service may no longer belong to it after an update. The known endpoints
/// cannot tell, because an unreachable host may have more.
fn loses_containers(service: &ServiceBody, next: &PlannedService) -> bool {
    let keeps_nodes =
        next.nodes.is_empty() || !service.nodes.is_empty() && service.nodes.is_subset(&next.nodes);
    !keeps_nodes
        || service.networks.keys().any(|id| !next.networks.contains_key(&NetworkRef::Known(*id)))
        || service.spec.select.iter().any(|selector| !next.spec.select.contains(selector))
}

/// The record that applies the restrictions of `source` to the containers that `scope` selects.
fn retained_copy(scope: &ServiceBody, source: &ServiceSpec) -> ServiceBody {
    let mut spec = ServiceSpec {
        project: scope.spec.project.clone(),
        select: scope.spec.select.clone(),
        mode: EndpointMode::Dnsrr,
        allow_from: source.allow_from.clone(),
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
    let networks = scope.networks.iter().map(|(id, on)| {
        (*id, ServiceNetwork { aliases: on.aliases.clone(), ..ServiceNetwork::default() })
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
