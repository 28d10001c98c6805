//! Gets the addresses that a replica with data keeps on its host. Its agent reserves them, and they
//! become the static addresses of each of its containers.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ptr;

use api::compose::{ADDRESS_HOLDER, reserved_addresses, slotless_holder};
use api::error::Failure;
use api::types::ReplicaAddressRequest;
use codes::ErrorCode;

use super::context::Run;
use crate::model::{Container, Kind, New, Node, Service, ServicePlan, State, Step};
use crate::render::Reservation;
use crate::view::{self, Network};

/// A replica that is about to get a container.
#[derive(Clone, Copy)]
pub(super) struct NewReplica<'a> {
    pub(super) service: &'a Service,
    pub(super) plan: &'a ServicePlan,
    pub(super) node: &'a Node,
    pub(super) slot: Option<u32>,
    /// The step of `plan` that creates the container.
    pub(super) step: &'a Step,
    /// A value that is unique to the new container.
    pub(super) tag: &'a str,
}

impl<'a> NewReplica<'a> {
    /// Returns `None` for a replica that keeps no address.
    pub(super) async fn reserve(self, run: &Run<'_>) -> Result<Option<Reservation>, Failure> {
        let Some(request) = self.request() else { return Ok(None) };
        let node = &self.node.name;
        let key = &self.service.key;
        let agent = run.cluster.agent;
        // An existing reservation is never given up for an agent that cannot renew it.
        let is_optional = self.predecessor().is_none_or(|old| old.label(ADDRESS_HOLDER).is_none());
        let reserved = match run.cluster.retry(|| agent.reserve_addresses(node, &request)).await {
            Ok(reserved) => reserved,
            Err(failure) if is_optional && UNSUPPORTED.iter().any(|code| failure.code == *code) => {
                run.output.notice(&format!(
                    "the address of {key} on {node} can change; upgrade all agents to reserve it \
                     at the next update"
                ));
                return Ok(None);
            }
            Err(failure) => {
                let message = format!("cannot reserve an address for {key} on {node}: {failure}");
                return Err(Failure { message, causes: Vec::new(), ..failure });
            }
        };
        for network in &request.networks {
            if !reserved.networks.contains_key(network) {
                run.output.notice(&format!(
                    "the address of {key} on {node} can change, because network {network} was \
                     created in that host's Docker; upgrade Docker to 29.2, or recreate the network \
                     with `overlayd network create`; the next update then reserves it"
                ));
            }
        }
        Ok(Some(Reservation { holder: request.replica, networks: reserved.networks }))
    }

    fn request(self) -> Option<ReplicaAddressRequest> {
        let Self { service, plan, .. } = self;
        let has_identity =
            service.has_data() || service.single_writer_mount().is_some() || service.uses_slot;
        let networks = automatic_networks(service);
        let previous = |old| previous_addresses(old, self.containers());
        let is_kept = has_identity && plan.stop_first.is_some() && service.kind != Kind::Job;
        (is_kept && !networks.is_empty()).then(|| ReplicaAddressRequest {
            project: service.project.clone(),
            service: service.key.clone(),
            replica: self.holder(),
            networks,
            previous: self.predecessor().map(previous).unwrap_or_default(),
            siblings: self.siblings(),
        })
    }

    fn predecessor(self) -> Option<&'a Container> {
        predecessor(self.step)
    }

    /// The project's containers on the node.
    fn containers(self) -> &'a [Container] {
        self.node.inventory.as_ref().map_or(&[], |inventory| inventory.containers.as_slice())
    }

    /// What tells the replica from the service's others on its node. It passes from each container
    /// to the next, because the replicas of `up` and of global services have no slots.
    fn holder(self) -> String {
        let preferred = (inherited_holder(self.step).map(str::to_owned))
            .or(self.slot.map(|slot| slot.to_string()))
            .or_else(|| self.free_holder());
        preferred.filter(|holder| !self.is_in_use(holder)).unwrap_or_else(|| self.tag.to_owned())
    }

    /// The holder of a replica that has no slot and inherits none.
    fn free_holder(self) -> Option<String> {
        let mut named = self.free_holders().into_iter();
        named.find(|(step, _)| ptr::eq(*step, self.step)).map(|(_, holder)| holder)
    }

    /// Names the node's replicas that have no slot and inherit no holder. They take the first
    /// holders that are unused there.
    fn free_holders(self) -> Vec<(&'a Step, String)> {
        let mut used = BTreeSet::<&str>::new();
        let mut unnamed = Vec::<&Step>::new();
        for step in &self.plan.steps {
            let mut existing: Vec<&Container> = step.old.iter().collect();
            match &step.new {
                Some(New::Existing(container)) => existing.push(container),
                Some(New::Create { node, slot: None, .. })
                    if *node == self.node.name && inherited_holder(step).is_none() =>
                {
                    unnamed.push(step);
                }
                _ => {}
            }
            existing.retain(|container| container.node == self.node.name);
            used.extend(existing.into_iter().filter_map(|own| own.label(ADDRESS_HOLDER)));
        }
        // The order of the steps can differ between two attempts at an update.
        unnamed.sort_by_key(|&step| {
            let id = predecessor(step).map(|old| &old.id);
            (id.is_none(), id)
        });
        let free = (1..).map(slotless_holder).filter(|holder| !used.contains(holder.as_str()));
        unnamed.into_iter().zip(free).collect()
    }

    /// The holders on the node, if this replica may stand in for a pruned one without a slot. That
    /// one's holder is not always the first unused, because a scale-down leaves gaps.
    fn siblings(self) -> BTreeSet<String> {
        if self.slot.is_some() || self.predecessor().is_some() {
            return BTreeSet::new();
        }
        let own = self.containers().iter().filter(|other| other.service == self.service.key);
        let existing = own.filter_map(|other| other.label(ADDRESS_HOLDER)).map(str::to_owned);
        existing.chain(self.free_holders().into_iter().map(|(_, holder)| holder)).collect()
    }

    /// Whether a container that may still run at the replica's start has the holder's addresses.
    fn is_in_use(self, holder: &str) -> bool {
        self.containers().iter().any(|other| {
            other.service == self.service.key
                && other.label(ADDRESS_HOLDER) == Some(holder)
                && matches!(other.state, State::Running | State::Restarting)
                && self.step.old.as_ref().is_none_or(|old| old.id != other.id)
        })
    }
}

/// The container that had a step's replica on the node of its new container.
fn predecessor(step: &Step) -> Option<&Container> {
    let (node, slot) = step.new.as_ref()?.place();
    let old = step.old.as_ref().filter(|old| old.node == node)?;
    old.slot.zip(slot).is_none_or(|(before, now)| before == now).then_some(old)
}

fn inherited_holder(step: &Step) -> Option<&str> {
    predecessor(step)?.label(ADDRESS_HOLDER)
}

/// The service's cluster networks, except for those on which its files state an address.
fn automatic_networks(service: &Service) -> BTreeSet<String> {
    let mut networks = service.overlay_networks.clone();
    for (key, attachment) in service.settings().networks {
        let Network { name, .. } = view::read(&service.networks[key]);
        let stated = attachment.and_then(|stated| stated.ipv4_address.or(stated.ipv6_address));
        if let Some((name, _)) = name.zip(stated) {
            networks.remove(name);
        }
    }
    networks
}

/// The addresses that are reserved for `old`, and those that it has now. Another of `containers` can
/// have taken one while the reservation was lost, and keeps it.
fn previous_addresses(old: &Container, containers: &[Container]) -> BTreeSet<IpAddr> {
    let reserved = reserved_addresses(&old.snapshot.config.labels);
    let mut previous: BTreeSet<_> = reserved.chain(current_addresses(old)).collect();
    let others =
        containers.iter().filter(|other| other.id != old.id && other.state == State::Running);
    for taken in others.flat_map(current_addresses) {
        previous.remove(&taken);
    }
    previous
}

fn current_addresses(container: &Container) -> Vec<IpAddr> {
    let endpoints = container.snapshot.network_settings.networks.values().flatten();
    let current = endpoints.flat_map(|endpoint| [&endpoint.ipv4_address, &endpoint.ipv6_address]);
    current.filter_map(|address| address.parse().ok()).collect()
}

/// How an agent refuses a route or a call from another node that it does not have.
const UNSUPPORTED: [ErrorCode; 2] = [ErrorCode::UnknownRoute, ErrorCode::BadRequest];

#[cfg(test)]
mod tests;
