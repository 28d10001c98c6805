//! Converts services and their backends to their API form.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::error::Failure;
use api::types::{
    Backend, BackendHealth, Port, PortConflict, Service, ServiceDetail, ServiceNetwork,
    ServiceState,
};
use desired::Unreachable;
use desired::addresses::{ClaimState, Rings, claim_states, vips_on};
use desired::services::{Ineligible, is_starting};
use gossip::service::{
    Backend as SelectedBackend, External, Health, HealthGate, Ineligibility, PublishMode,
    PublishedPort, Service as ServiceRecord,
};
use gossip::{ClusterState, EndpointId, NetworkId, NodeId, ServiceId};

use crate::names::find_service;
use crate::service_keys::with_plain_keys;
use crate::{containers, deployments, names};

/// All services, sorted by name.
pub fn list(state: &ClusterState, unreachable: &Unreachable) -> Vec<Service> {
    let view = View::new(state, unreachable);
    let shown = |service| view.service(service, &view.backends(service));
    let mut services: Vec<_> = state.services.values().map(shown).collect();
    services.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    services
}

/// One service with its backends.
///
/// # Errors
/// No service matches, or the match is ambiguous.
pub fn inspect(
    state: &ClusterState,
    unreachable: &Unreachable,
    name: &str,
) -> Result<ServiceDetail, Failure> {
    let service = find_service(state, name)?;
    let view = View::new(state, unreachable);
    let serving = view.backends(service);
    Ok(ServiceDetail { service: view.service(service, &serving), serving, not_held: Vec::new() })
}

/// The backends of a service, sorted by network, name and node.
///
/// # Errors
/// No service matches, or the match is ambiguous.
pub fn backends(
    state: &ClusterState,
    unreachable: &Unreachable,
    name: &str,
) -> Result<Vec<Backend>, Failure> {
    Ok(View::new(state, unreachable).backends(find_service(state, name)?))
}

/// An external backend in its API form. `wrong` is the reason why it is unhealthy, if it is.
fn outside(external: &External, address: Option<IpAddr>, wrong: Option<&str>) -> Backend {
    Backend {
        id: address.map_or_else(|| external.host.clone(), |address| address.to_string()),
        name: external.to_string(),
        network: "outside".into(),
        node: "-".into(),
        ips: address.into_iter().collect(),
        health: if wrong.is_none() { "healthy" } else { "unhealthy" }.into(),
        weight: 1,
        ready: wrong.is_none(),
        reason: wrong.map(str::to_owned),
        connections_end_ms: None,
        container: None,
        draining: false,
    }
}

struct View<'a> {
    state: &'a ClusterState,
    unreachable: &'a Unreachable,
    claims: BTreeMap<EndpointId, ClaimState>,
    vips: BTreeMap<(NetworkId, ServiceId, IpAddr), ClaimState>,
    /// For each host-mode port, by service and index: the other services that hold it, and on which
    /// nodes.
    held_on: BTreeMap<(ServiceId, usize), BTreeMap<ServiceId, Vec<NodeId>>>,
}

impl<'a> View<'a> {
    fn new(state: &'a ClusterState, unreachable: &'a Unreachable) -> Self {
        let rings = Rings::new(state);
        let vips = state.networks.values().flat_map(|network| {
            let on = vips_on(state, &rings, network).into_iter();
            on.map(|((service, vip), claim_state)| ((network.id, service, vip), claim_state))
        });
        let vips = vips.collect();
        let claims = claim_states(state);
        let held_on = held_on(state);
        Self { state, unreachable, claims, vips, held_on }
    }

    fn backends(&self, service: &ServiceRecord) -> Vec<Backend> {
        let selected = self.state.backends_of(service);
        let eligible = selected.iter().filter(|backend| self.ineligible(backend).is_none());
        let served: BTreeSet<_> = eligible.map(|backend| backend.endpoint.body.network).collect();
        let mut backends: Vec<_> =
            selected.iter().map(|selected| self.backend(service, selected, &served)).collect();
        // An external backend has several rows only if its health differs between the service's
        // networks.
        let on = |network: &NetworkId| {
            desired::external::backends(self.state, self.unreachable, service, *network)
        };
        let probed: BTreeSet<_> = service.body.networks.keys().flat_map(on).collect();
        backends
            .extend(probed.iter().map(|(e, at, wrong)| outside(e, Some(*at), wrong.as_deref())));
        let is_found = |e: &&External| backends.iter().any(|found| found.name == e.to_string());
        let lost: Vec<_> = service.body.spec.external.iter().filter(|e| !is_found(e)).collect();
        backends.extend(
            lost.into_iter().map(|e| outside(e, None, Some("this node has not probed it: the node has no endpoint on the service's networks, or the name does not resolve"))),
        );
        backends.sort_by(|a, b| {
            (&a.network, &a.name, &a.node, &a.id).cmp(&(&b.network, &b.name, &b.node, &b.id))
        });
        backends
    }

    fn claim(&self, backend: &SelectedBackend<'_>) -> ClaimState {
        self.claims.get(&backend.endpoint.body.id).copied().unwrap_or(ClaimState::Unaddressed)
    }

    fn ineligible(&self, backend: &SelectedBackend<'_>) -> Option<Ineligible> {
        Ineligible::for_backend(backend, self.claim(backend), self.unreachable)
    }

    /// Converts a backend to its API form. `served` are the networks on which the service has an
    /// eligible endpoint.
    fn backend(
        &self,
        service: &ServiceRecord,
        selected: &SelectedBackend<'_>,
        served: &BTreeSet<NetworkId>,
    ) -> Backend {
        let endpoint = selected.endpoint;
        let id = endpoint.body.id;
        let external = || {
            desired::external::backends(
                self.state,
                self.unreachable,
                service,
                endpoint.body.network,
            )
        };
        let is_fallback = is_starting(selected, self.claim(selected), self.unreachable)
            && !served.contains(&endpoint.body.network)
            && external().all(|(_, _, failure)| failure.is_some());
        let note = if is_fallback { FALLBACK } else { "" };
        let reason = self.ineligible(selected).map(|reason| reason.describe(self.state, id) + note);
        let network = self.state.networks.get(&endpoint.body.network);
        Backend {
            id: id.to_string(),
            name: names::own_name(endpoint),
            network: network
                .map_or_else(|| endpoint.body.network.short(), |n| n.settings.name.clone()),
            node: self.state.node_name(endpoint.node),
            ips: endpoint.body.addresses().collect(),
            health: match (
                &service.body.spec.health,
                self.state.health.get(&id).map(|known| known.health),
            ) {
                _ if selected.ineligible == Some(Ineligibility::NotChecked) => {
                    BackendHealth::Unchecked
                }
                (HealthGate::Disabled, _) | (HealthGate::Engine, None) => BackendHealth::Unchecked,
                (HealthGate::Check(_), None) if selected.ineligible.is_none() => {
                    BackendHealth::Unchecked
                }
                (_, Some(Health::Healthy)) => BackendHealth::Healthy,
                (_, Some(Health::Unhealthy)) => BackendHealth::Unhealthy,
                (_, Some(Health::Starting)) | (HealthGate::Check(_), None) => {
                    BackendHealth::Starting
                }
            }
            .to_string(),
            weight: selected.weight,
            ready: reason.is_none(),
            reason,
            connections_end_ms: None,
            container: containers::id(&endpoint.body).map(str::to_owned),
            draining: self.state.is_draining(id),
        }
    }

    fn service(&self, service: &ServiceRecord, backends: &[Backend]) -> Service {
        let body = &service.body;
        let state = self.state;
        let spec = &body.spec;
        let named =
            |id| state.services.get(&id).map_or_else(|| format!("{id}"), |service| service.name());
        let networks = body.networks.iter().map(|(id, on)| {
            let held = service.names.get(id).and_then(|claimed| claimed.conflict);
            let network = state.networks.get(id);
            ServiceNetwork {
                network: network.map_or_else(|| id.short(), |n| n.settings.name.clone()),
                vips: on.vips().collect(),
                aliases: on.aliases.iter().cloned().collect(),
                name_held_by: held.map(named),
            }
        });
        let mut networks: Vec<_> = networks.collect();
        networks.sort_by(|a, b| a.network.cmp(&b.network));
        let vip = || {
            body.vips().find_map(|(network, vip)| {
                let claim_state = self.vips.get(&(network, service.id, vip))?;
                if claim_state.is_valid() { None } else { claim_state.reason(state) }
            })
        };
        let ports = spec.ports.iter().enumerate();
        let ports: Vec<_> = ports.map(|(index, port)| self.port(service, index, port)).collect();
        let contested = service.conflicts().next();
        let contested = contested
            .map(|(what, holder)| format!("{} is held by {}", what.shown(state), named(holder)));
        let on_nodes = || {
            ports.iter().find_map(|port| {
                let conflict = port.conflicts.first()?;
                Some(format!("its port {port} is held by {conflict}"))
            })
        };
        let (word, detail) = match (contested.or_else(on_nodes), vip()) {
            (Some(detail), _) => (ServiceState::Conflicted, Some(detail)),
            (None, Some(detail)) => (ServiceState::Pending, Some(detail)),
            (None, None) => (ServiceState::Active, None),
        };
        let deployment = state.deployment_of(service);
        let completed = deployment.map_or(0, |record| crate::jobs::count_completed(state, record));
        let deployment = deployment.filter(|deployment| deployment.replicas > completed);
        let shortfall = deployment.map(|deployment| {
            deployments::shortfall(state, self.unreachable, deployment, Some(service))
        });
        with_plain_keys!(
            spec,
            Service {
                id: service.id.to_string(),
                name: spec.full_name(),
                networks,
                nodes: body.nodes.iter().map(|node| state.node_name(*node)).collect(),
                backends: count(state, backends.iter()),
                ready: count(state, backends.iter().filter(|backend| backend.ready)),
                replicas: deployment.map(|deployment| deployment.replicas - completed),
                completed: (completed > 0).then_some(completed),
                missing: shortfall.map_or(0, |shortfall| shortfall.missing),
                failover: crate::failover::status(state, self.unreachable, service),
                state: word.to_string(),
                detail,
                revision: body.revision,
                requested_by: state.node_name(body.requested_by),
                project: spec.project.clone(),
                select: spec.select.iter().map(Into::into).collect(),
                ports,
                allow_from: spec.allowed_clients().map(|list| list.texts()),
                allow_to: spec.allow_to.as_ref().map(|list| list.texts()),
                sources: spec.sources.as_ref().map(|list| list.texts()),
                home: service
                    .pin
                    .as_ref()
                    .and_then(|pin| pin.node)
                    .filter(|_| spec.one_replica)
                    .map(|node| state.node_name(node)),
                external: spec.external.iter().map(ToString::to_string).collect(),
                drain_grace_ms: spec.drain_grace_ms,
            }
        )
    }

    fn port(&self, service: &ServiceRecord, index: usize, port: &PublishedPort) -> Port {
        let state = self.state;
        let named = |id: &ServiceId| {
            state.services.get(id).map_or_else(|| id.to_string(), |service| service.name())
        };
        let everywhere = service.ports.get(index).and_then(|claimed| claimed.conflict);
        let everywhere =
            everywhere.map(|id| PortConflict { service: named(&id), nodes: Vec::new() });
        let on_nodes = self.held_on.get(&(service.id, index)).into_iter().flatten();
        let on_nodes = on_nodes.map(|(id, nodes)| PortConflict {
            service: named(id),
            nodes: nodes.iter().map(|node| state.node_name(*node)).collect(),
        });
        Port {
            sources: service.body.spec.own_sources_of(index).map(|list| list.texts()),
            nodes: port.nodes.iter().map(|node| state.node_name(*node)).collect(),
            conflicts: everywhere.into_iter().chain(on_nodes).collect(),
            ..port.into()
        }
    }
}

/// Finds, for each host-mode port, the other services that hold it and on which nodes.
fn held_on(state: &ClusterState) -> BTreeMap<(ServiceId, usize), BTreeMap<ServiceId, Vec<NodeId>>> {
    let on_hosts =
        |s: &&ServiceRecord| s.body.spec.ports.iter().any(|p| p.mode == PublishMode::Host);
    let mut services_on: BTreeMap<NodeId, BTreeSet<ServiceId>> = BTreeMap::new();
    for service in state.services.values().filter(on_hosts) {
        for backend in state.backends_of(service) {
            services_on.entry(backend.endpoint.node).or_default().insert(service.id);
        }
    }
    let nodes = services_on.into_iter().filter(|(_, services)| services.len() > 1);
    let mut held: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
    for (node, _) in nodes {
        for on in state.published_on(node) {
            let mut ports = on.service.body.spec.ports.iter();
            let index = ports.position(|port| std::ptr::eq(port, on.port));
            let Some((index, holder)) = index.zip(on.conflict) else { continue };
            if on.service.ports[index].conflict.is_none() {
                held.entry((on.service.id, index))
                    .or_default()
                    .entry(holder)
                    .or_default()
                    .push(node);
            }
        }
    }
    held
}

/// Counts the containers and processes behind these backends. Each has one endpoint per network.
fn count<'a>(state: &ClusterState, backends: impl Iterator<Item = &'a Backend>) -> usize {
    let key = |backend: &'a Backend| {
        let endpoint = backend.id.parse().ok().and_then(|id| state.endpoints.get(&id));
        (
            &backend.node,
            endpoint
                .map_or_else(|| backend.name.clone(), |endpoint| containers::name(&endpoint.body)),
        )
    };
    backends.map(key).collect::<BTreeSet<_>>().len()
}

/// The text appended to a starting backend's reason while clients inside the network fall back to
/// that backend.
const FALLBACK: &str = " (clients inside the network reach it while no backend is healthy)";

#[cfg(test)]
mod tests {
    use gossip::Hlc;
    use gossip::service::{ClaimStatus, PublishedPort};

    use super::*;
    use desired::testing::Cluster;

    /// Services `a` and `b` that publish port 80 in this mode; both select their own endpoints.
    fn two(mode: PublishMode) -> (Cluster, NetworkId, [ServiceId; 2]) {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let services = [("a", "10.0.0.201"), ("b", "10.0.0.202")].map(|(name, vip)| {
            let id = cluster.service(0, app, name, vip);
            let service = cluster.state.services.get_mut(&id).expect("made");
            service.body.spec.ports = vec![PublishedPort { mode, ..PublishedPort::new(80, 8080) }];
            service.ports = vec![ClaimStatus { at: service.claimed, conflict: None }];
            id
        });
        (cluster, app, services)
    }

    fn serve(cluster: &mut Cluster, node: usize, app: NetworkId, service: &str, address: &str) {
        let id = cluster.endpoint(node, app, &format!("{service}{node}"), address);
        cluster.body(id).service = Some(service.into());
    }

    fn shown(cluster: &Cluster) -> Vec<(String, Option<String>, Vec<String>)> {
        let services = list(&cluster.state, &Unreachable::default()).into_iter();
        let text = |port: &Port| {
            let conflicts = port.conflicts.iter().map(|conflict| format!(" not {conflict}"));
            format!("{port}{}", conflicts.collect::<String>())
        };
        services.map(|s| (s.state, s.detail, s.ports.iter().map(text).collect())).collect()
    }

    #[test]
    fn a_port_that_another_service_holds_is_shown_as_a_conflict() {
        let (mut cluster, _, [a, b]) = two(PublishMode::Ingress);
        let loser = cluster.state.services.get_mut(&b).expect("made");
        loser.ports = vec![ClaimStatus { at: (Hlc(90), loser.claimed.1), conflict: Some(a) }];
        let detail = Some("its port 80/tcp is held by a".to_owned());
        assert_eq!(
            shown(&cluster),
            [
                ("active".into(), None, vec!["*:80->8080/tcp".into()]),
                ("conflicted".into(), detail, vec!["*:80->8080/tcp not a".into()]),
            ]
        );
    }

    #[test]
    fn backend_reasons_match_the_service_table() {
        let (mut cluster, app, [a, _]) = two(PublishMode::Ingress);
        cluster.grant(0, 1, app, (100, 127));
        serve(&mut cluster, 0, app, "a", "10.0.0.2");
        serve(&mut cluster, 1, app, "a", "10.0.0.100");
        serve(&mut cluster, 1, app, "a", "10.0.0.3");
        let unreachable = Unreachable { nodes: [cluster.node(1)].into(), ..Unreachable::default() };
        let shown = backends(&cluster.state, &unreachable, "a").expect("the service exists");
        let mut inputs = cluster.inputs(cluster.local_node());
        inputs.unreachable = unreachable.into();
        let table = desired::DesiredCache::default().compute(&inputs).services;
        let reasons: BTreeSet<_> = shown.iter().map(|backend| &backend.reason).collect();
        assert_eq!(reasons.len(), 3, "{reasons:?}");
        for backend in &shown {
            let entry = &table.services[&app][&a].backends[&backend.id];
            let (id, _) = entry.endpoint.expect("an endpoint");
            assert_eq!(
                backend.reason,
                entry.ineligible.map(|why| why.describe(&cluster.state, id))
            );
            assert_eq!(backend.ready, entry.ineligible.is_none());
        }
    }

    #[test]
    fn starting_backend_is_not_ready_and_says_when_it_is_reachable() {
        let (mut cluster, app, _) = two(PublishMode::Ingress);
        let endpoint = cluster.endpoint(0, app, "a-1", "10.0.0.2");
        cluster.body(endpoint).service = Some("a".into());
        let record = gossip::service::EndpointHealth {
            endpoint,
            health: Health::Starting,
            draining: false,
            since_unix_ms: 1,
            output: String::new(),
            never_passed: false,
        };
        cluster.state.health.insert(endpoint, record);
        let shown = |cluster: &Cluster| {
            let all = backends(&cluster.state, &Unreachable::default(), "a").expect("it exists");
            let starting = all.into_iter().find(|b| b.health == "starting").expect("it is listed");
            (starting.ready, starting.reason.is_some_and(|reason| reason.ends_with(FALLBACK)))
        };
        assert_eq!(shown(&cluster), (false, true));
        serve(&mut cluster, 0, app, "a", "10.0.0.3");
        assert_eq!(shown(&cluster), (false, false));
    }

    #[test]
    fn ports_of_hosts_are_in_conflict_where_both_have_backends_only() {
        let (mut cluster, app, _) = two(PublishMode::Host);
        serve(&mut cluster, 0, app, "a", "10.0.0.2");
        serve(&mut cluster, 1, app, "b", "10.0.0.3");
        assert!(shown(&cluster).iter().all(|(state, ..)| state == "active"));
        serve(&mut cluster, 0, app, "b", "10.0.0.4");
        let (state, detail, ports) = shown(&cluster).remove(1);
        assert_eq!(state, "conflicted");
        assert_eq!(detail.as_deref(), Some("its port *:80->8080/tcp is held by a on host0"));
        assert_eq!(ports, ["*:80->8080/tcp not a on host0"]);
    }
}
