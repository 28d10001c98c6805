//! Plans a project's services by comparing them with the existing ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::compose;
use api::error::Failure;
use api::types::{FieldChange, NetworkRequest, ServiceOnNetwork, ServiceRequest, run};
use codes::ErrorCode;
use desired::addresses::families;
use gossip::service::{
    EndpointMode, External, HealthGate, Probe, PublishedPort, Service, ServiceBody, ServiceNetwork,
    ServiceSpec,
};
use gossip::{Endpoint, Network, NetworkId, NodeId};

use super::planned_service::{NetworkRef, PlannedAttachment, PlannedService};
use super::ports::Ports;
use super::{Planner, facts, network};
use crate::names::place;
use crate::service_keys::with_plain_keys;

impl Planner<'_> {
    /// Plans one service of the request.
    pub(super) fn service(
        &mut self,
        request: &ServiceRequest,
        ports: Ports,
        created: &[NetworkRequest],
    ) {
        let mut spec = spec(request, self.project, &ports);
        let name = spec.full_name();
        let before = self.problems.len();
        self.add_lists(&mut spec, request, created);
        self.check(request, &spec, &ports);
        let existing = self.existing(&name);
        if existing.is_some_and(|service| self.engine_runs_check(service, &spec.health)) {
            spec.health = HealthGate::Engine;
        }
        if let Some(other) = self.named(&name).filter(|_| existing.is_none()) {
            let project = other.body.spec.project.as_deref().unwrap_or("none");
            self.problem(Failure::conflict(
                ErrorCode::NameTaken,
                format!("service {name} already exists and belongs to project {project}"),
            ));
        }
        let networks = self.networks_of(request, &name, existing, created);
        for network in networks.keys().filter(|_| !spec.external.is_empty()) {
            let (network, is_internal) = match network {
                NetworkRef::Known(id) => {
                    let network = &self.state.networks[id];
                    (&network.settings.name, network.body.internal)
                }
                NetworkRef::New(new) => (new, created.iter().any(|n| n.name == *new && n.internal)),
            };
            if is_internal {
                let message = format!(
                    "service {name} has external backends, but network {network} is internal"
                );
                self.problem(Failure::conflict(ErrorCode::NetworkInternal, message));
            }
        }
        let is_physical = |network: &NetworkRef| match network {
            NetworkRef::Known(id) => self.state.networks[id].body.is_physical(),
            NetworkRef::New(new) => created.iter().any(|n| n.name == *new && n.is_physical()),
        };
        if !spec.ports.is_empty() && networks.keys().all(is_physical) {
            self.notices.add(&name, super::normalise::UNPUBLISHED);
        }
        let has_routes = |network: &NetworkRef| match network {
            NetworkRef::Known(id) => !self.state.networks[id].settings.routes.is_empty(),
            NetworkRef::New(new) => created.iter().any(|n| n.name == *new && !n.routes.is_empty()),
        };
        if spec.allow_from.is_some() && networks.keys().any(has_routes) {
            let message = format!(
                "service {name} sets allow_from on a network that has routes through endpoints"
            );
            return self.problem(
                Failure::conflict(ErrorCode::PoliciesAndRoutes, message)
                    .hint("a network cannot have both: put the service on another one"),
            );
        }
        if spec.allow_from.is_some() && networks.keys().any(is_physical) {
            self.notices.add(
                &name,
                "allow_from applies only on overlay networks; on a physical network, any client can connect",
            );
        }
        let nodes = self.nodes(&request.nodes, &format!("service {name}"));
        if self.problems.len() > before {
            return;
        }
        for index in ports.chosen.keys() {
            let PublishedPort { target, count, protocol, .. } = spec.ports[*index];
            let target = run(target, count);
            let port = &spec.ports[*index];
            let outcome = format!("service {name}: {target}/{protocol} is published as {port}");
            self.plan.outcomes.push(outcome);
        }
        let existing_id = existing.map(|s| s.id);
        let chosen = ports.chosen;
        let for_labels = existing
            .is_some_and(|service| self.needs_manager_as_owner(service, &spec, created))
            && networks.keys().any(|network| self.has_discovery(network));
        // A worker that kept the service could lift the manager's lists.
        let for_lists = spec.has_lists() && existing.is_some_and(|service| !service.by_manager);
        let takes_over = self.requester.may_all && (for_labels || for_lists);
        let wanted =
            PlannedService { existing: existing_id, takes_over, spec, networks, nodes, chosen };
        match existing {
            None => {
                let fields = facts::created(&facts::of_wanted(&wanted, self.state));
                self.change("create", "service", (name, None), fields);
                self.update_retained(&wanted);
                self.notices_on_check(&wanted.spec, existing);
                self.plan.services.push(wanted);
            }
            Some(service) if is_up_to_date(service, &wanted) => {
                let may_write =
                    self.requester.may_all || service.body.requested_by == self.requester.node;
                if may_write && service.body.spec != wanted.spec {
                    if service.body.spec.swarm != wanted.spec.swarm {
                        self.check_demoted_owner(service, &wanted.spec);
                    }
                    self.plan
                        .refreshed
                        .push(service.next(wanted.spec, service.body.networks.clone()));
                }
            }
            Some(service) => {
                if self.may_change("service", &name, service.body.requested_by) {
                    self.check_demoted_owner(service, &wanted.spec);
                    self.check_lifted_lists(service, Some(&wanted.spec));
                    self.retain_restrictions(service, Some(&wanted));
                    self.update_retained(&wanted);
                    let before = facts::of_service(service, self.state);
                    let mut fields =
                        facts::changed(&before, &facts::of_wanted(&wanted, self.state));
                    fields.extend(facts::resolved_conflict(service, self.state));
                    if takes_over {
                        fields.push(FieldChange {
                            field: "owner".into(),
                            before: Some(self.state.node_name(service.body.requested_by)),
                            after: Some(self.state.node_name(self.requester.node)),
                        });
                    }
                    self.change("update", "service", (name, Some(service.id.to_string())), fields);
                    self.notices_on_check(&wanted.spec, existing.filter(|_| !takes_over));
                    self.plan.services.push(wanted);
                }
            }
        }
    }

    /// Whether `wanted` is a command that `overlayd up` leaves to Docker. Applying the deployed
    /// file then changes nothing, and the command stays out of the records.
    fn engine_runs_check(&self, service: &Service, wanted: &HealthGate) -> bool {
        matches!(wanted, HealthGate::Check(check) if matches!(check.probe, Probe::Exec { .. }))
            && service.body.spec.health == HealthGate::Engine
            && self
                .state
                .deployment_of(service)
                .is_some_and(|deployment| !deployment.nodes.is_empty())
    }

    /// Adds notices if a service's health check cannot run on some backends.
    fn notices_on_check(&mut self, spec: &ServiceSpec, existing: Option<&Service>) {
        let HealthGate::Check(_) = &spec.health else { return };
        let name = spec.full_name();
        if !existing.map_or(self.requester.may_all, |service| service.by_manager) {
            let by = existing.map_or(self.requester.node, |service| service.body.requested_by);
            let text = format!(
                "a health check that a worker created runs on endpoints of {} only, and other endpoints get no traffic; \
                 apply on a manager to check endpoints on all nodes",
                self.state.node_name(by)
            );
            self.notices.add(&name, text);
        }
    }

    fn check(&mut self, request: &ServiceRequest, spec: &ServiceSpec, ports: &Ports) {
        let name = spec.full_name();
        for error in spec.check().err().into_iter().flatten().chain(ServiceBody::oversized(spec)) {
            self.report_spec_error(&name, ports, &error);
        }
        for error in request.external.iter().filter_map(|e| e.parse::<External>().err()) {
            let refusal = Failure::bad_request(ErrorCode::BadService, error);
            self.problem(refusal.within(format!("service {name}: external")));
        }
        if !request.external.is_empty() && !self.requester.may_all {
            let message =
                format!("service {name} has external backends, which only a manager may configure");
            self.problem(
                Failure::forbidden(ErrorCode::NotManager, message)
                    .hint("run overlayd apply on a manager"),
            );
        }
        if request.networks.is_empty() {
            self.problem(Failure::bad_request(
                ErrorCode::BadService,
                format!("service {name} has no networks"),
            ));
        }
    }

    fn networks_of(
        &mut self,
        request: &ServiceRequest,
        name: &str,
        existing: Option<&Service>,
        created: &[NetworkRequest],
    ) -> BTreeMap<NetworkRef, PlannedAttachment> {
        let mut networks = BTreeMap::new();
        for (key, on) in &request.networks {
            for alias in on.aliases.iter().filter(|alias| !gossip::service::check_name(alias)) {
                self.problem(Failure::bad_request(
                    ErrorCode::BadName,
                    format!("service {name}: {alias:?} is not a valid alias"),
                ));
            }
            let v4 = on.vips.iter().filter(|vip| vip.is_ipv4()).count();
            if v4 > 1 || on.vips.len() - v4 > 1 {
                self.problem(Failure::bad_request(
                    ErrorCode::BadRequest,
                    format!("service {name} on {key}: only one VIP per address family is allowed"),
                ));
            }
            if request.mode == EndpointMode::Dnsrr && !on.vips.is_empty() {
                self.problem(Failure::bad_request(
                    ErrorCode::BadService,
                    format!("service {name} on {key}: endpoint mode dnsrr has no virtual address"),
                ));
            }
            let Some(network) = self.network_ref(key, name, created) else { continue };
            let wanted = match &network {
                NetworkRef::New(_) => PlannedAttachment {
                    aliases: on.aliases.clone(),
                    take: on.vips.clone(),
                    lacks_vip: request.mode == EndpointMode::Vip,
                    ..PlannedAttachment::default()
                },
                NetworkRef::Known(id) => self.on_network(*id, request, on, name, existing),
            };
            if networks.insert(network, wanted).is_some() {
                self.problem(Failure::bad_request(
                    ErrorCode::BadRequest,
                    format!("service {name} lists network {key} twice"),
                ));
            }
        }
        networks
    }

    fn network_ref(
        &mut self,
        key: &str,
        service: &str,
        created: &[NetworkRequest],
    ) -> Option<NetworkRef> {
        let requested = created.iter().find(|network| network.name.eq_ignore_ascii_case(key));
        let (key, requested) = requested.map_or((key, false), |network| (&network.name, true));
        let found =
            if requested { self.state.network_named(key) } else { self.state.find_network(key) };
        match found {
            // The error was already reported when the requested network was planned.
            Some(network) if network.removing && requested => None,
            Some(network) if network.removing => {
                self.problem(network::removing(&network.settings.name));
                None
            }
            Some(network) => Some(NetworkRef::Known(network.id)),
            _ if requested => Some(NetworkRef::New(key.to_owned())),
            _ => {
                self.problem(
                    Failure::not_found(
                        ErrorCode::UnknownNetwork,
                        format!("service {service} is on network {key}, which does not exist"),
                    )
                    .hint(format!("overlayd network ls, or overlayd network create {key}")),
                );
                None
            }
        }
    }

    fn on_network(
        &mut self,
        id: NetworkId,
        request: &ServiceRequest,
        on: &ServiceOnNetwork,
        name: &str,
        existing: Option<&Service>,
    ) -> PlannedAttachment {
        let state = self.state;
        let network = &state.networks[&id];
        let network_name = &network.settings.name;
        let aliases = on.aliases.clone();
        let holders = self.on_networks.get(&(id, request.name.as_str())).into_iter().flatten();
        let holder = holders.copied().find(|other| existing.is_none_or(|s| s.id != other.id));
        let may_share = existing.map_or(self.requester.may_all, |service| service.by_manager)
            && (request.swarm.is_some() || self.has_discovery(&NetworkRef::Known(id)));
        if let Some(holder) = holder.filter(|_| may_share) {
            let text = format!(
                "on network {network_name} the name {} belongs to service {}; in other projects and in policies, use {name}",
                request.name,
                holder.name()
            );
            self.notices.add(name, text);
        } else if let Some(holder) = holder {
            let holder = holder.name();
            self.problem(
                Failure::conflict(
                    ErrorCode::NameTaken,
                    format!("service {name}: on network {network_name} the name {} is already used by service {holder}", request.name),
                )
                .hint("rename one of them, or move it to another network"),
            );
        }
        if existing.is_none_or(|service| !service.names.contains_key(&id)) {
            self.check_shadows(network, &request.name, &aliases, name);
        }
        if request.mode == EndpointMode::Dnsrr {
            return PlannedAttachment { aliases, ..PlannedAttachment::default() };
        }
        for vip in &on.vips {
            if !families(network).any(|(_, net)| net.contains(vip)) {
                let nets: Vec<_> = families(network).map(|(_, net)| net.to_string()).collect();
                self.problem(Failure::bad_request(
                    ErrorCode::NotInSubnet,
                    format!(
                        "service {name}: {vip} is not in network {network_name} ({})",
                        nets.join(", ")
                    ),
                ));
            }
        }
        let has = existing.and_then(|service| service.body.networks.get(&id));
        let (has4, has6) = has.map_or((None, None), |has| (has.vip4, has.vip6));
        let wants = |v4: bool| on.vips.iter().copied().find(|vip| vip.is_ipv4() == v4);
        let in_the_way: Vec<_> = (has.into_iter().flat_map(ServiceNetwork::vips))
            .filter(|vip| {
                wants(vip.is_ipv4()).is_none() && self.plan.static_addresses.contains(vip)
            })
            .collect();
        if !in_the_way.is_empty() {
            let text = format!(
                "the VIP on network {network_name} moves, because it is a container's static address"
            );
            self.notices.add(name, text);
        }
        let keeps = |has: IpAddr| match wants(has.is_ipv4()) {
            Some(wanted) => has == wanted,
            None => !in_the_way.contains(&has),
        };
        // A VIP without a valid claim is allocated again, because the address may have another
        // user.
        let mut held =
            |vip| existing.is_some_and(|service| self.holds_vip(service.id, network, vip));
        let vip4 = has4.filter(|has| keeps((*has).into()) && held((*has).into()));
        let vip6 = has6.filter(|has| keeps((*has).into()) && held((*has).into()));
        let kept = [vip4.map(IpAddr::from), vip6.map(IpAddr::from)];
        let take = on.vips.iter().copied().filter(|vip| !kept.contains(&Some(*vip))).collect();
        let want4 = network.body.subnet4.is_some();
        let want6 = network.body.subnet6.is_some();
        let lacks_vip = (want4 && vip4.is_none()) || (want6 && vip6.is_none());
        PlannedAttachment { aliases, vip4, vip6, take, lacks_vip }
    }

    /// Rejects a worker's service whose name would shadow another node's endpoint. Service names
    /// override endpoint names in DNS.
    fn check_shadows(
        &mut self,
        network: &Network,
        own: &str,
        aliases: &BTreeSet<String>,
        service: &str,
    ) {
        if self.requester.may_all {
            return;
        }
        let is_called = |endpoint: &Endpoint, name: &str| {
            let body = &endpoint.body;
            body.name.as_deref() == Some(name) || body.aliases.iter().any(|alias| alias == name)
        };
        let names = || aliases.iter().map(String::as_str).chain([own, service]);
        let mut others =
            self.state.endpoints.on(network.id).filter(|e| e.node != self.requester.node);
        let shadowed =
            others.find_map(|e| names().find(|name| is_called(e, name)).map(|name| (name, e)));
        let Some((name, endpoint)) = shadowed else { return };
        let message = format!(
            "service {service}: on network {} the name {name} is already used by endpoint {}",
            network.settings.name,
            place(endpoint, self.state)
        );
        let hint = "choose another name, or apply it on a manager";
        self.problem(Failure::conflict(ErrorCode::NameTaken, message).hint(hint));
    }

    /// Resolves node names. `what` prefixes the error for an unknown one.
    pub(super) fn nodes(&mut self, named: &BTreeSet<String>, what: &str) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for text in named {
            let mut found = self.state.find_nodes(text);
            if found.is_empty() {
                found.extend(text.parse::<NodeId>().ok().filter(|id| self.is_in_definitions(id)));
            }
            match found.as_slice() {
                [node] => {
                    nodes.insert(*node);
                }
                [] => self.problem(
                    Failure::not_found(
                        ErrorCode::UnknownNode,
                        format!("{what} names node {text}, which is not a cluster member"),
                    )
                    .hint("overlayd node ls"),
                ),
                _ => self.problem(
                    Failure::bad_request(
                        ErrorCode::Ambiguous,
                        format!("{what} names node {text}, which matches several nodes"),
                    )
                    .hint("overlayd node ls; use a longer id prefix"),
                ),
            }
        }
        nodes
    }

    /// Whether a service of the project names `node`. Its full ID then stays valid after the node
    /// is removed, so that the current definitions can be applied again.
    fn is_in_definitions(&self, node: &NodeId) -> bool {
        self.services_of_project().iter().any(|service| {
            service.body.nodes.contains(node)
                || service.body.spec.ports.iter().any(|port| port.nodes.contains(node))
        })
    }
}

/// Whether a service is as wanted, apart from the fields that only describe its containers.
fn is_up_to_date(service: &Service, wanted: &PlannedService) -> bool {
    let body = &service.body;
    let same = |network: &NetworkRef, on: &PlannedAttachment| {
        let NetworkRef::Known(id) = network else { return false };
        let wanted = ServiceNetwork { vip4: on.vip4, vip6: on.vip6, aliases: on.aliases.clone() };
        !on.lacks_vip && body.networks.get(id) == Some(&wanted)
    };
    let host_data = body.spec.host_data;
    let static_addresses = body.spec.static_addresses.clone();
    let swarm = body.spec.swarm.clone();
    service.overruled.is_empty()
        && !wanted.takes_over
        && body.spec == ServiceSpec { host_data, static_addresses, swarm, ..wanted.spec.clone() }
        && body.nodes == wanted.nodes
        && body.networks.len() == wanted.networks.len()
        && wanted.networks.iter().all(|(network, on)| same(network, on))
}

fn spec(request: &ServiceRequest, project: &str, ports: &Ports) -> ServiceSpec {
    with_plain_keys!(
        request,
        ServiceSpec {
            name: request.name.clone(),
            project: Some(project.to_owned()),
            select: match request.select.as_slice() {
                [] => compose::default_select(project, &request.name, &request.name),
                select => select.iter().map(Into::into).collect(),
            },
            ports: ports.ports.clone(),
            drain_grace_ms: request.drain_grace_ms.unwrap_or(ServiceSpec::DRAIN_GRACE_MS),
            // `Planner::add_lists` sets these four.
            allow_from: None,
            allow_from_ports: BTreeMap::new(),
            allow_to: None,
            sources: None,
            port_sources: ports.sources.clone(),
            host_data: request.host_data,
            swarm: request.swarm.clone(),
            static_addresses: request.static_addresses.clone(),
            external: request.external.iter().filter_map(|text| text.parse().ok()).collect(),
        }
    )
}
