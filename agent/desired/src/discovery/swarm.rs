//! Describes the services of Swarm files as Swarm's API would.
//!
//! A network's socket shows that network, and only the labels that its discovery allows or that
//! Caddy's templates read. The Swarm socket takes the place of a manager's Docker socket, so it shows
//! all networks and labels.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::service::{Backend, EndpointMode, PublishedPort, Service};
use gossip::{ClusterState, Deployment, EndpointId, Network, NetworkId, NodeId, ServiceId};
use ipnet::IpNet;
use keeper_types::discovery::SHORT_ID;
use keeper_types::discovery::swarm::{self as shown, Attachment, Node, Port, Swarm, Task};
use types::spec::SwarmService;
use types::swarm_api::{STACK_NAMESPACE, is_task_id_of};

use super::entries::{compose_name, is_like_id, is_not_ready_yet, is_trusted_service};
use super::identity::derived_id;
use super::traefik::{self, Definitions, Labels};
use super::{caddy, header, stand_ins};
use crate::addresses::{ClaimState, Rings, claim_states_of, families, vips_on};
use crate::services::Ineligible;
use crate::{Unreachable, replica_names};

/// The length of Swarm's IDs.
const ID_CHARS: usize = 25;
/// The most ports that a service shows. Swarm lists each port of a range.
const MAX_PORTS: usize = 256;

/// Whether `stack deploy` manages the service.
pub fn is_in_swarm_stack(state: &ClusterState, service: &Service) -> bool {
    let project = service.body.spec.project.as_ref().and_then(|name| state.projects.get(name));
    project.is_some_and(|project| project.is_swarm)
        && is_trusted_service(state, service)
        && service.conflict.is_none()
}

/// The Traefik definitions that Swarm stacks have on a network.
pub(super) fn definitions_on(state: &ClusterState, network: &Network) -> Definitions {
    let services =
        state.services_on(network.id).filter(|service| is_in_swarm_stack(state, service));
    services.flat_map(|service| traefik::stated(&service.body.spec.labels)).collect()
}

/// What the socket of the network `only` shows, or else the Swarm socket.
pub(super) fn view(
    state: &ClusterState,
    unreachable: &Unreachable,
    only: Option<&Network>,
) -> Swarm {
    let is_shown = |network: &NetworkId| only.is_none_or(|only| only.id == *network);
    let services: Vec<_> = (state.services.values())
        .filter_map(|service| Some((service, service.body.spec.swarm.as_ref()?)))
        .filter(|(service, _)| is_in_swarm_stack(state, service))
        .filter(|(service, _)| service.body.networks.keys().any(is_shown))
        .collect();
    if services.is_empty() && only.is_some() {
        return Swarm::default();
    }
    let used = services.iter().flat_map(|(service, _)| service.body.networks.keys().copied());
    let networks: Vec<_> = BTreeSet::from_iter(used.filter(is_shown))
        .iter()
        .filter_map(|id| state.networks.get(id))
        .filter(|network| network.conflict.is_none() && !state.is_suspended(network.id))
        .collect();
    let scope = Scope::new(state, unreachable, only, &networks);
    let mut services = services
        .into_iter()
        .map(|(service, swarm)| (swarm_id(service.id.as_bytes()), scope.service(service, swarm)))
        .collect();
    let nodes = scope.nodes();
    make_task_ids_unique(&mut services, &nodes);
    stand_ins::add_to_services(&mut services);
    let networks = networks.iter().map(|network| (network.settings.name.clone(), header(network)));
    Swarm { services, nodes, networks: networks.collect() }
}

/// The part of the cluster that one socket shows.
struct Scope<'a> {
    state: &'a ClusterState,
    unreachable: &'a Unreachable,
    only: Option<&'a Network>,
    /// The endpoints of the shown networks.
    claims: BTreeMap<EndpointId, ClaimState>,
    vips: BTreeMap<ServiceId, Vec<Attachment>>,
}

impl<'a> Scope<'a> {
    fn new(
        state: &'a ClusterState,
        unreachable: &'a Unreachable,
        only: Option<&'a Network>,
        networks: &[&Network],
    ) -> Self {
        let rings = Rings::new(state);
        let mut claims = BTreeMap::new();
        let mut vips = BTreeMap::<_, Vec<_>>::new();
        for network in networks {
            let endpoints: Vec<_> = state.endpoints.on(network.id).collect();
            claims.extend(claim_states_of(state, &rings.of_network(network), network, &endpoints));
            for ((service, address), claim) in vips_on(state, &rings, network) {
                if claim.is_valid() {
                    vips.entry(service).or_default().extend(attachment(network, [address]));
                }
            }
        }
        Self { state, unreachable, only, claims, vips }
    }

    fn service(&self, service: &Service, swarm: &SwarmService) -> shown::Service {
        let spec = &service.body.spec;
        let (labels, container_labels) = swarm.split_labels(&spec.labels);
        let in_stack = |labels| {
            let mut labels = self.visible(labels, &spec.labels);
            labels.insert(STACK_NAMESPACE.into(), swarm.stack.clone());
            labels
        };
        let deployment = self.state.deployment_of(service);
        let mut tasks = self.tasks(service);
        if !swarm.global {
            assign_slots(&mut tasks, deployment);
        }
        // A service whose containers may complete has no expected number in its record.
        let replicas = deployment.map(|record| match record.replicas {
            0 => record.nodes.values().sum(),
            expected => expected,
        });
        let mut labels = in_stack(labels);
        labels.extend(caddy::reload_snippet(&spec.labels, || self.instances(service)));
        shown::Service {
            name: format!("{}_{}", swarm.stack, compose_name(service).1),
            labels,
            container_labels: in_stack(container_labels),
            replicas: replicas.unwrap_or(0),
            is_global: swarm.global,
            is_dnsrr: spec.mode == EndpointMode::Dnsrr,
            vips: self.vips.get(&service.id).cloned().unwrap_or_default(),
            ports: spec.ports.iter().flat_map(single_ports).take(MAX_PORTS).collect(),
            tasks,
            stand_in: None,
        }
    }

    /// A digest that changes whenever a container of the service starts, because that creates endpoints.
    fn instances(&self, service: &Service) -> String {
        let backends = self.state.backends_of(service);
        let ids: String =
            backends.into_iter().map(|own| own.endpoint.body.id.to_string()).collect();
        swarm_id(format!("{} {ids}", service.id).as_bytes())
    }

    /// One task for each container, which has an endpoint on each of its networks.
    fn tasks(&self, service: &Service) -> Vec<Task> {
        let mut tasks = BTreeMap::<(NodeId, String), Task>::new();
        let is_controlled = caddy::is_controlled_server(&service.body.spec.labels);
        for backend in self.state.backends_of(service) {
            let Backend { endpoint, .. } = backend;
            let body = &endpoint.body;
            let Some(claim) = self.claims.get(&body.id) else { continue };
            let mut aliases = body.aliases.iter();
            let container = aliases.find(|alias| alias.len() == SHORT_ID && is_like_id(alias));
            let key = container.cloned().unwrap_or_else(|| body.id.to_string());
            let seed = format!("{} {} {key}", service.id, endpoint.node);
            let task = tasks.entry((endpoint.node, key)).or_insert_with(|| Task {
                id: swarm_id(seed.as_bytes()),
                container: container.cloned().unwrap_or_default(),
                node: endpoint.node.to_string(),
                is_running: true,
                awaits_configuration: is_controlled,
                ..Task::default()
            });
            if let Some((id, slot)) = replica_names::task_id_and_slot(self.state, endpoint) {
                task.id = id.to_owned();
                task.slot = slot.unwrap_or(0);
            }
            let obstacle = Ineligible::for_backend(&backend, *claim, self.unreachable);
            // Without its preferred network, Traefik would use an address that it cannot reach.
            task.is_running &= obstacle.is_none();
            task.awaits_configuration &=
                obstacle.as_ref().is_none_or(is_not_ready_yet) && !self.unreachable.has(endpoint);
            let network = &self.state.networks[&body.network];
            task.attachments.extend(attachment(network, body.addresses()));
        }
        tasks.into_values().collect()
    }

    fn nodes(&self) -> BTreeMap<String, Node> {
        let state = self.state;
        let nodes = state.nodes.values().filter_map(|node| {
            let facts = node.facts.as_ref()?;
            let labels = state.node_labels.get(&node.id).map(|record| record.labels.clone());
            let shown = Node {
                name: facts.name.clone(),
                address: facts.advertise,
                labels: self.visible(labels.unwrap_or_default(), &Labels::new()),
                is_manager: state.is_manager(node.id),
                is_drained: state.drained.contains(&node.id),
                is_down: self.unreachable.nodes.contains(&node.id),
            };
            Some((node.id.to_string(), shown))
        });
        nodes.collect()
    }

    /// The `labels` that the socket shows, which include those that Caddy's `templates` read.
    fn visible(&self, mut labels: Labels, templates: &Labels) -> Labels {
        if let Some(network) = self.only {
            labels.retain(|key, _| {
                network.settings.is_discovery_label(key)
                    || caddy::reads_label(network, templates, key)
            });
        }
        labels
    }
}

/// Replaces each ID that several tasks claim, because a node chooses the IDs in its tasks' names.
/// The best claimant keeps it, unless another is as good. A task on a manager ranks first, and then
/// one on the node that the ID is bound to.
fn make_task_ids_unique(
    services: &mut BTreeMap<String, shown::Service>,
    nodes: &BTreeMap<String, Node>,
) {
    let is_on_manager = |task: &Task| nodes.get(&task.node).is_some_and(|node| node.is_manager);
    let rank = |task: &Task| (is_on_manager(task), is_task_id_of(&task.node, &task.id));
    let mut claimants = BTreeMap::<String, Vec<&mut Task>>::new();
    for task in services.values_mut().flat_map(|service| &mut service.tasks) {
        claimants.entry(task.id.clone()).or_default().push(task);
    }
    for tasks in claimants.into_values().filter(|tasks| tasks.len() > 1) {
        let best = tasks.iter().map(|task| rank(task)).max().unwrap_or_default();
        let has_owner = tasks.iter().filter(|task| rank(task) == best).count() == 1;
        for (index, task) in tasks.into_iter().enumerate() {
            if has_owner && rank(task) == best {
                continue;
            }
            task.id = swarm_id(format!("{} {index}", task.id).as_bytes());
        }
    }
}

/// Gives each task whose name has no slot one of the other recorded slots of its node, or else a
/// number above all of them.
fn assign_slots(tasks: &mut [Task], deployment: Option<&Deployment>) {
    let named = BTreeSet::from_iter(tasks.iter().map(|task| task.slot));
    let mut free = BTreeMap::<String, Vec<u32>>::new();
    let mut highest = named.last().copied().unwrap_or(0);
    for (slot, node) in deployment.iter().flat_map(|record| &record.slots).rev() {
        if !named.contains(slot) {
            free.entry(node.to_string()).or_default().push(*slot);
        }
        highest = highest.max(*slot);
    }
    for task in tasks.iter_mut().filter(|task| task.slot == 0) {
        task.slot = free.get_mut(&task.node).and_then(Vec::pop).unwrap_or_else(|| {
            highest = highest.saturating_add(1);
            highest
        });
    }
}

/// The address of the network's first family. With both, Prometheus would scrape a task twice.
fn attachment(
    network: &Network,
    addresses: impl IntoIterator<Item = IpAddr>,
) -> Option<Attachment> {
    let (_, subnet) = families(network).next()?;
    let address = addresses.into_iter().find(|address| subnet.contains(address))?;
    Some(Attachment {
        network: network.settings.name.clone(),
        network_id: derived_id(network.id.as_bytes()),
        address: IpNet::new(address, subnet.prefix_len()).ok()?,
    })
}

fn single_ports(range: &PublishedPort) -> impl Iterator<Item = Port> {
    let PublishedPort { protocol, mode, .. } = *range;
    let pairs = (range.published..=u16::MAX).zip(range.target..=u16::MAX).take(range.count.into());
    pairs.map(move |(published, target)| Port { published, target, protocol, mode })
}

fn swarm_id(seed: &[u8]) -> String {
    derived_id(seed)[..ID_CHARS].to_owned()
}
