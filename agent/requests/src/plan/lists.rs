//! The rules of `apply` for a service's `allow_from`, `allow_to` and `sources`.

use api::error::Failure;
use api::types::{NetworkRequest, ServiceRequest};
use codes::ErrorCode;
use gossip::service::{ClientList, Service, ServiceSpec};

use super::Planner;
use crate::lists;

impl Planner<'_> {
    /// Sets the service-wide lists of `spec`, and refuses lists that its networks cannot enforce.
    pub(super) fn add_lists(
        &mut self,
        spec: &mut ServiceSpec,
        request: &ServiceRequest,
        created: &[NetworkRequest],
    ) {
        let name = spec.full_name();
        let what = format!("service {name}");
        let clients = request.allow_from.as_ref().map(|texts| {
            ClientList::parse(texts).map_err(|why| Failure::bad_request(ErrorCode::BadService, why))
        });
        spec.set_allowed_clients(self.valid(clients, &format!("{what}: allow_from")));
        spec.allow_to = self.valid(request.allow_to.as_ref().map(lists::allow_to), &what);
        spec.sources = self.valid(request.sources.as_ref().map(lists::sources), &what);
        if !spec.has_lists() {
            return;
        }
        let is_physical = |key: &&String| match created
            .iter()
            .find(|network| network.name.eq_ignore_ascii_case(key))
        {
            Some(network) => network.is_physical(),
            None => self.state.find_network(key).is_some_and(|network| network.body.is_physical()),
        };
        let physical: Vec<_> = request.networks.keys().filter(is_physical).collect();
        let Some(network) = physical.first() else { return };
        if spec.allow_to.is_some() {
            self.problem(lists::on_physical_network("allow_to", network).within(what));
        } else if physical.len() == request.networks.len() {
            self.problem(lists::on_physical_network("sources", network).within(what));
        } else {
            self.notices.add(&name, "sources applies only to published ports; on a physical network, any client can connect");
        }
    }

    /// The list, if there is a valid one. `what` prefixes the error for an invalid one.
    pub(super) fn valid<T>(&mut self, list: Option<Result<T, Failure>>, what: &str) -> Option<T> {
        list?.map_err(|failure| self.problem(failure.within(what))).ok()
    }

    /// Checks the update of a service to `next`, or its removal, and reports the lists that it lifts.
    pub(super) fn check_lifted_lists(&mut self, service: &Service, next: Option<&ServiceSpec>) {
        let name = service.name();
        let spec = &service.body.spec;
        if !spec.has_lists() && !next.is_some_and(ServiceSpec::has_lists) {
            return;
        }
        // A demoted manager still owns its services, and hosts still trust their lists. Changing a
        // selector lifts a list too, so every change is refused.
        if service.by_manager && !self.requester.may_all {
            let by = self.state.node_name(self.requester.node);
            let message =
                format!("service {name} uses allow_to or sources, and {by} is no longer a manager");
            return self.problem(
                Failure::forbidden(ErrorCode::NotManager, message).hint("run it on a manager"),
            );
        }
        let Some(next) = next else { return };
        if spec.allow_to.is_some() && next.allow_to.is_none() {
            self.notices.add(&name, "this file removes the restriction allow_to");
        }
        let targets = |spec: &ServiceSpec, has_list: bool| -> Vec<_> {
            let indices =
                (0..spec.ports.len()).filter(|at| spec.sources_of(*at).is_some() == has_list);
            indices.map(|at| (spec.ports[at].target, spec.ports[at].protocol)).collect()
        };
        let restricted = targets(spec, true);
        let open = targets(spec, false);
        if targets(next, false)
            .iter()
            .any(|target| restricted.contains(target) && !open.contains(target))
        {
            self.notices.add(&name, "this file removes the restriction sources from a port");
        }
    }
}
