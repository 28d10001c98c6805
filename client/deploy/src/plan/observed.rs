//! Gathers what the hosts and the cluster's records say about one service.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{Deployment, Standby};

use super::eligibility;
use crate::model::{Container, Resources, Scope, Service, Source, State, World};
use crate::templates::swarm::Task;

/// A service with its observed state.
pub(super) struct Observed<'a> {
    pub(super) key: &'a str,
    pub(super) service: &'a Service,
    pub(super) world: &'a World,
    pub(super) scope: &'a Scope,
    pub(super) is_selected: bool,
    pub(super) eligible: BTreeSet<&'a str>,
    /// A stale copy of its data for each node that has one. Such a node is not eligible.
    pub(super) stale: BTreeMap<&'a str, String>,
    pub(super) deployment: Option<&'a Deployment>,
    pub(super) pin: Option<&'a str>,
    /// The containers that may hold a replica slot.
    pub(super) containers: Vec<&'a Container>,
    /// The containers that were replaced while their node was down.
    pub(super) fenced: Vec<&'a Container>,
    /// The standbys that are not `fenced`.
    pub(super) standbys: Vec<&'a Container>,
}

impl<'a> Observed<'a> {
    pub(super) fn new(
        service: &'a Service,
        world: &'a World,
        scope: &'a Scope,
        selected: &BTreeSet<String>,
    ) -> Self {
        let name = &service.key;
        let deployment = world.deployments.get(name);
        let (mut fenced, containers): (Vec<_>, Vec<_>) = containers(world)
            .filter(|container| container.service.eq_ignore_ascii_case(name))
            .filter(|container| !scope.local_only || container.node == world.local)
            .partition(|container| {
                let is_left_behind = container.parked && world.has_stale_data(container);
                !scope.local_only && (is_fenced(container, deployment) || is_left_behind)
            });
        let inventories = world.nodes.values().flat_map(|node| &node.inventory);
        let (former, standbys): (Vec<_>, Vec<_>) = inventories
            .flat_map(|inventory| &inventory.standbys)
            .filter(|standby| !scope.local_only && standby.service.eq_ignore_ascii_case(name))
            .partition(|standby| runs_without_traffic(standby, deployment));
        fenced.extend(former);
        Self {
            key: &service.key,
            service,
            world,
            scope,
            is_selected: selected.contains(&service.key),
            eligible: eligibility::nodes(&service.deploy, world),
            stale: BTreeMap::new(),
            deployment,
            pin: world.pins.get(name).map(String::as_str).filter(|_| !scope.local_only),
            containers,
            fenced,
            standbys,
        }
    }

    /// The names of all nodes.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.world.nodes.keys().map(String::as_str)
    }

    pub(super) fn is_down(&self, node: &str) -> bool {
        self.world.is_down(node)
    }

    pub(super) fn is_drained(&self, node: &str) -> bool {
        self.world.nodes[node].drained || self.vacates(node)
    }

    pub(super) fn vacates(&self, node: &str) -> bool {
        self.scope.vacate.as_deref() == Some(node)
    }

    /// Whether `node` is drained, and this command moves the service if nothing ties it there.
    pub(super) fn leaves(&self, node: &str) -> bool {
        let Self { service, scope, .. } = self;
        let moves = service.deploy.failover.is_some() || service.is_swarm() || scope.rebalance;
        self.vacates(node) || moves && self.is_drained(node)
    }

    pub(super) fn spreads(&self) -> bool {
        self.scope.spreads(self.service.dialect)
    }

    pub(super) fn reserves(&self) -> bool {
        self.service.reservation != Resources::default()
    }

    /// Whether `node` has the CPU, paths, volumes and networks that the service expects.
    pub(super) fn suits(&self, node: &str) -> bool {
        self.has_image_for(node) && !self.world.nodes[node].capacity.unsuited.contains(self.key)
    }

    /// Whether `node` runs the image only under emulation.
    pub(super) fn is_emulated_on(&self, node: &str) -> bool {
        self.world.nodes[node].capacity.emulated.contains(self.key)
    }

    /// Whether the image may have a variant for the CPU of `node`.
    pub(super) fn has_image_for(&self, node: &str) -> bool {
        !self.world.nodes[node].capacity.wrong_platform.contains(self.key)
    }

    /// The eligible nodes that have the data path of an unrecorded slot.
    pub(super) fn nodes_with_paths(&self, slot: u32) -> Vec<&'a str> {
        let entry = (self.key.to_owned(), slot);
        let has_path =
            |node: &&str| self.world.nodes[*node].capacity.slots_with_paths.contains(&entry);
        self.eligible.iter().copied().filter(has_path).collect()
    }

    pub(super) fn have_same_architecture(&self, a: &str, b: &str) -> bool {
        self.world.nodes[a].architecture() == self.world.nodes[b].architecture()
    }

    /// A container's slot, unless the service no longer has slots.
    pub(super) fn slot(&self, container: &Container) -> Option<u32> {
        container.slot.filter(|_| self.service.has_slots())
    }

    /// Whether two containers of one slot must never run at the same time.
    pub(super) fn has_exclusive_slots(&self) -> bool {
        self.service.uses_slot && self.service.deploy.update.start_first != Some(true)
    }

    /// The standbys that the service's record lists.
    pub(super) fn listed(&self) -> &'a [Standby] {
        self.world.listed_standbys(self.key)
    }

    /// Whether a reachable node has a usable volume. A pruned container does not protect its volumes.
    pub(super) fn has_volume(&self, node: &str, volume: &str) -> bool {
        let inventory = self.world.nodes.get(node).and_then(|node| node.inventory.as_ref());
        inventory.is_some_and(|inventory| inventory.volumes.contains(volume))
            && !self.world.is_stale(node, volume)
    }

    /// Whether `source` is a named volume that exists for `task`.
    pub(super) fn has_source(&self, task: Task<'_>, source: &Source) -> bool {
        let Source::Volume(name) = source else { return false };
        self.has_volume(&task.node.name, &task.expand(self.service, name))
    }

    /// Whether the last `up` left the service with replica slots.
    pub(super) fn is_deployed(&self) -> bool {
        self.deployment.is_some_and(|deployment| !deployment.nodes.is_empty())
    }

    /// Whether a run has begun to change the containers, and has neither finished nor undone that.
    pub(super) fn is_unfinished(&self) -> bool {
        self.deployment.is_some_and(|deployment| deployment.unfinished)
    }

    /// The number of replica slots that the last `up` left on `node`. If there was none, the
    /// backends stand in for the containers of a node that is down.
    pub(super) fn recorded(&self, node: &str) -> usize {
        match self.deployment {
            Some(record) if self.is_deployed() || record.replaced.contains(node) => {
                record.nodes.get(node).map_or(0, |count| *count as usize)
            }
            _ if self.is_down(node) => {
                let backends = self.world.backends.get(self.key);
                backends.and_then(|backends| backends.get(node)).map_or(0, BTreeSet::len)
            }
            _ => 0,
        }
    }

    /// The number of replica slots that the files ask for, unless the service is global.
    pub(super) fn replicas(&self) -> usize {
        self.service.deploy.replicas as usize
    }

    /// The most replica slots that one node may have.
    pub(super) fn cap(&self) -> usize {
        if self.service.deploy.global || self.service.exclusive.is_some() {
            1
        } else {
            self.service.deploy.max_per_node.map_or(usize::MAX, |most| most as usize)
        }
    }
}

/// The project's containers on all reachable nodes.
pub(super) fn containers(world: &World) -> impl Iterator<Item = &Container> {
    world.nodes.values().flat_map(|node| &node.inventory).flat_map(|host| &host.containers)
}

/// Whether a standby runs although it was replaced. An update would give it traffic again.
fn runs_without_traffic(standby: &Container, deployment: Option<&Deployment>) -> bool {
    let failover = deployment.and_then(|deployment| deployment.failover.as_ref());
    let may_serve = failover.is_some_and(|failover| {
        failover.updating || failover.standbys.contains(&standby.as_standby())
    });
    standby.state == State::Running && (!may_serve || is_fenced(standby, deployment))
}

/// Whether the container gets no traffic, because it was replaced while its node was down.
pub(super) fn is_fenced(container: &Container, deployment: Option<&Deployment>) -> bool {
    container.by_up
        && deployment.is_some_and(|deployment| deployment.replaced.contains(&container.node))
}

/// The container's volumes at the targets of the service's anonymous mounts, by target.
pub(super) fn anonymous_volumes<'a>(
    service: &'a Service,
    container: &'a Container,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    let mounts = service.mounts.iter().filter(|mount| mount.source == Source::Anonymous);
    mounts.filter_map(|mount| container.volumes.get_key_value(&mount.target))
}
