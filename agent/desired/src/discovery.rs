//! Computes what the discovery sockets show: the containers of a network on all hosts.
//!
//! | Module | Step |
//! |---|---|
//! | `entries` | Decides which containers appear, and which of them run |
//! | `groups` | Decides which are replicas of each other, by their `sites` |
//! | `labels` | Gives all replicas one version of their proxy labels |
//! | `identity` | Makes IDs and names unique |
//! | `clashes` | Makes the names of unrelated `traefik` definitions unique |
//! | `stand_ins` | Keeps the shared definitions of containers that do not run |
//! | `caddy` | Keeps caddy-docker-proxy from reading a site both from a service and from its containers |
//! | `swarm` | Adds the services, tasks and nodes of Swarm's API, also for the `swarm_socket` |

mod affected;
mod caddy;
mod clashes;
mod entries;
mod groups;
mod identity;
mod labels;
mod sites;
mod stand_ins;
mod swarm;
mod swarm_socket;
mod traefik;

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::service::Health;
use gossip::{ClusterState, ContainerDetails, DetailsLimit, EndpointId, Network, NodeId};
use keeper_types::discovery::{self as shown, Container, Snapshot};
use types::swarm_api::SWARM_SOCKET;

use crate::addresses::families;
use crate::{Inputs, Unreachable};
use entries::Entry;

pub use clashes::Clash;
pub use entries::is_trusted_service;
pub use swarm::is_in_swarm_stack;
pub use swarm_socket::has_swarm_socket;

/// Why a container is not shown as its host describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The container exceeds a limit, and is not shown at all.
    Withheld(DetailsLimit),
    /// These labels and variables are ignored, because workers may not define routes.
    Untrusted(Vec<String>),
    /// These labels are ignored in favor of those of the service, or of its newest container.
    Overridden(Vec<String>),
    /// An unrelated application has the same name.
    Clash(Clash),
}

/// The previous inputs and their snapshot. The cache never changes the result.
#[derive(Debug, Default)]
pub struct SnapshotCache {
    inputs: Option<Inputs>,
    snapshot: Arc<Snapshot>,
}

impl SnapshotCache {
    /// Whether a network's first snapshot would lack running containers, because their hosts have
    /// yet to react to the setting.
    pub fn awaits_details(&self, current: &Inputs) -> bool {
        networks(&current.state)
            .filter(|network| !self.snapshot.networks.contains_key(&network.settings.name))
            .flat_map(|network| current.state.endpoints.on(network.id))
            .filter(|endpoint| {
                !endpoint.body.aliases.is_empty() && !current.unreachable.has(endpoint)
            })
            .any(|endpoint| entries::details(endpoint).is_none())
    }

    /// The snapshot of `current`. Only the networks that a change affects are computed again.
    pub fn compute(&mut self, current: &Inputs) -> Arc<Snapshot> {
        let wanted: BTreeMap<_, _> =
            networks(&current.state).map(|network| (&network.settings.name, network)).collect();
        let serves_swarm = has_swarm_socket(&current.state, current.local.id);
        let is_wanted =
            |name: &String| wanted.contains_key(name) || serves_swarm && name == SWARM_SOCKET;
        if !self.snapshot.networks.keys().all(is_wanted) {
            Arc::make_mut(&mut self.snapshot).networks.retain(|name, _| is_wanted(name));
        }
        let before = self.inputs.replace(current.clone());
        for (name, network) in wanted {
            let fresh = || view(&current.state, &current.unreachable, current.local.id, network).0;
            match before.as_ref().zip(self.snapshot.networks.get(name)) {
                Some((before, known)) if !affected::is_affected(before, current, network.id) => {
                    debug_assert_eq!(*known, fresh());
                }
                _ => _ = Arc::make_mut(&mut self.snapshot).networks.insert(name.clone(), fresh()),
            }
        }
        let is_same = |before: Inputs| {
            Arc::ptr_eq(&before.state, &current.state) && before.unreachable == current.unreachable
        };
        if serves_swarm && !before.is_some_and(is_same) {
            let fresh = swarm_socket::view(&current.state, &current.unreachable, current.local.id);
            if self.snapshot.networks.get(SWARM_SOCKET) != Some(&fresh) {
                Arc::make_mut(&mut self.snapshot).networks.insert(SWARM_SOCKET.into(), fresh);
            }
        }
        self.snapshot.clone()
    }
}

/// The networks that have a discovery socket. A socket's path has the network's name, so a network
/// that lost its name to another one has none.
pub fn networks(state: &ClusterState) -> impl Iterator<Item = &Network> {
    let enabled = state.networks.values().filter(|network| network.settings.discovery);
    enabled.filter(|network| network.conflict.is_none() && !state.is_suspended(network.id))
}

/// What the socket of `network` shows on the node `local`, and what it leaves out.
pub fn view(
    state: &ClusterState,
    unreachable: &Unreachable,
    local: NodeId,
    network: &Network,
) -> (shown::Network, BTreeMap<EndpointId, Finding>) {
    let mut entries = entries::of_network(state, unreachable, network);
    let mut findings = BTreeMap::new();
    let groups = groups::Groups::assign(&entries, &network.settings);
    let versions = labels::Versions::choose(&entries, &groups, &network.settings);
    let mut quotas = BTreeMap::new();
    // Each host enforces the limits again, because a service adds labels and a record may lie.
    entries.retain_mut(|entry| {
        let ignored = versions.apply(entry);
        let quota = quotas.entry(entry.endpoint.node).or_insert(ContainerDetails::HOST_QUOTA);
        let exceeded = entry.details.charge(quota).err();
        let finding = exceeded.map(Finding::Withheld).or(ignored);
        findings.extend(finding.map(|finding| (entry.endpoint.body.id, finding)));
        exceeded.is_none()
    });
    let from_swarm = swarm::definitions_on(state, network);
    for entry in &mut entries {
        traefik::refer_to_docker(&mut entry.details.labels, &from_swarm);
    }
    identity::assign(&mut entries, state, local);
    let clashes = clashes::resolve(&mut entries, &groups);
    findings.extend(clashes.into_iter().map(|(id, clash)| (id, Finding::Clash(clash))));
    let stand_ins = stand_ins::of_network(state, network, &entries, &groups);
    let containers = entries.into_iter().map(|entry| container(state, entry));
    let shown = shown::Network {
        containers: containers
            .chain(stand_ins)
            .map(|(id, container)| (id, Arc::new(container)))
            .collect(),
        swarm: Arc::new(swarm::view(state, unreachable, Some(network))),
        ..header(network)
    };
    (shown, findings)
}

/// A network without its containers and services.
fn header(network: &Network) -> shown::Network {
    shown::Network {
        id: identity::derived_id(network.id.as_bytes()),
        subnets: families(network).map(|(_, subnet)| subnet).collect(),
        internal: network.body.internal,
        ..shown::Network::default()
    }
}

fn container(state: &ClusterState, entry: Entry<'_>) -> (String, Container) {
    let Entry { endpoint, service, details, is_running, awaits_configuration, .. } = entry;
    let body = &endpoint.body;
    let healthy = state.health.get(&body.id).map(|known| known.health == Health::Healthy);
    let is_usable =
        |alias: &&String| identity::is_name(alias) && state.may_name(endpoint.node, alias);
    let mut container = Container {
        name: details.name,
        image: Some(details.image).filter(|image| identity::is_image(image)).unwrap_or_default(),
        started_ms: details.started_unix_ms,
        running: is_running || awaits_configuration,
        // Traefik skips an unhealthy container, even if its service disables the health check.
        healthy: healthy.filter(|healthy| *healthy || !is_running),
        task_labels: service
            .and_then(|service| caddy::task_labels(state, service, &details.labels)),
        labels: details.labels,
        env: details.env,
        ports: details.ports,
        addresses: body.addresses().collect(),
        attachments: Vec::new(),
        mac: Some(body.mac),
        aliases: body.dns_aliases().filter(is_usable).take(MAX_ALIASES).cloned().collect(),
        is_stand_in: false,
    };
    // A Caddy that gets `task_labels` reads the service's snippet instead.
    let snippet = caddy::reload_snippet(&container.labels, || body.id.to_string());
    container.labels.extend(snippet);
    (details.id, container)
}

const MAX_ALIASES: usize = 16;
