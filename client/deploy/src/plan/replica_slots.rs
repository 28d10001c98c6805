//! Assigns a node's containers to replica slots. An interrupted update leaves an old and a new
//! container in one replica slot, which must not be taken for two replicas.

use std::collections::BTreeMap;

use super::observed::{Observed, anonymous_volumes, is_fenced};
use crate::model::{Condition, Container, Health, Kind, Service, State};
use crate::render::mount_label::MountLabel;

/// The node that has the data of each slot.
pub(super) type SlotNodes<'a> = BTreeMap<u32, &'a str>;

/// The replica slots of each service.
pub(super) type Assignments<'a> = BTreeMap<&'a str, Vec<ReplicaSlot<'a>>>;

/// The place of one replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaSlot<'a> {
    pub(super) node: &'a str,
    pub(super) slot: Option<u32>,
    /// The container that has the wanted version.
    pub(super) current: Option<&'a Container>,
    /// The container to replace.
    pub(super) old: Option<&'a Container>,
}

impl<'a> ReplicaSlot<'a> {
    pub(super) fn vacant(node: &'a str) -> Self {
        Self { node, slot: None, current: None, old: None }
    }

    pub(super) fn containers(self) -> impl Iterator<Item = &'a Container> {
        self.current.into_iter().chain(self.old)
    }

    pub(super) fn is_vacant(self) -> bool {
        self.current.is_none() && self.old.is_none()
    }

    /// The condition of the replica slot's best container.
    pub(super) fn condition(self) -> Condition {
        self.containers().map(Container::condition).min().unwrap_or(Condition::Stopped)
    }
}

/// The replica slots that the service's containers hold on `node`, the most useful first.
/// `assignments` has the replica slots of the services whose namespaces it shares.
pub(super) fn held<'a>(
    of: &Observed<'a>,
    node: &'a str,
    assignments: &Assignments<'a>,
) -> Vec<ReplicaSlot<'a>> {
    let here = of.containers.iter().copied().filter(|container| container.node == node);
    let mut here: Vec<_> =
        here.map(|container| (is_current(of, container, assignments), container)).collect();
    here.sort_by_key(|(is_current, container)| {
        let presence = (container.state == State::Created, container.parked, !runs(container));
        let quality = (container.condition(), container.draining, container.restarts);
        (!is_current, presence, quality, container.number)
    });
    let mut replicas = Vec::<ReplicaSlot<'a>>::new();
    let mut unmatched = Vec::new();
    for (is_current, container) in here {
        let volumes = own_volumes(of.service, container);
        let is_related = |other: &Container| {
            own_volumes(of.service, other).iter().any(|volume| volumes.contains(volume))
        };
        let slot = of.slot(container);
        let is_own = |replica: &&mut ReplicaSlot<'a>| {
            slot.is_some() && replica.slot == slot || replica.containers().any(is_related)
        };
        match replicas.iter_mut().find(is_own) {
            Some(replica) => replica.old = replica.old.or(Some(container)),
            None if is_current => {
                replicas.push(ReplicaSlot { node, slot, current: Some(container), old: None })
            }
            None if volumes.is_empty() && slot.is_none() => unmatched.push(container),
            None => replicas.push(ReplicaSlot { node, slot, current: None, old: Some(container) }),
        }
    }
    // Without volumes or slots to relate them, a container counts as replaced if the node has more
    // than expected, or if a current container is waiting to start.
    let expected = if of.is_deployed() { of.recorded(node) } else { of.replicas() };
    for container in unmatched {
        let is_full = replicas.len() >= expected.clamp(1, of.cap());
        let is_needed = replicas.is_empty() || !is_spare(container);
        match replicas.iter_mut().rfind(|replica| replica.old.is_none()) {
            Some(replica) if is_full || !is_needed || replica.current.is_some_and(is_spare) => {
                replica.old = Some(container);
            }
            _ if is_needed => {
                replicas.push(ReplicaSlot { old: Some(container), ..ReplicaSlot::vacant(node) })
            }
            _ => {}
        }
    }
    replicas.sort_by_key(|replica| {
        (!replica.containers().any(runs), replica.condition(), replica.slot)
    });
    replicas
}

/// The replica slots that containers hold on `node`, and that the service has given up in
/// `assignments`.
pub(super) fn released<'a>(
    of: &Observed<'a>,
    node: &'a str,
    assignments: &Assignments<'a>,
) -> Vec<ReplicaSlot<'a>> {
    let first_id =
        |replica: &ReplicaSlot<'a>| replica.containers().next().map(|container| &container.id);
    let is_taken = |replica: &ReplicaSlot<'a>| {
        let mut taken = assignments[of.key].iter();
        taken.any(|own| {
            first_id(own) == first_id(replica) || own.slot.is_some() && own.slot == replica.slot
        })
    };
    held(of, node, assignments).into_iter().filter(|replica| !is_taken(replica)).collect()
}

/// One more replica slot on `node`, with the containers that are there already.
pub(super) fn next<'a>(
    of: &Observed<'a>,
    node: &'a str,
    assignments: &Assignments<'a>,
) -> ReplicaSlot<'a> {
    released(of, node, assignments).first().copied().unwrap_or(ReplicaSlot::vacant(node))
}

/// Whether Docker runs the container or is about to restart it.
pub(super) fn runs(container: &Container) -> bool {
    matches!(container.state, State::Running | State::Restarting)
}

/// Whether the container is parked or was never started.
pub(super) fn is_spare(container: &Container) -> bool {
    container.parked || container.state == State::Created
}

/// The volumes that relate a container to its replacements: its anonymous ones, and those for which
/// it got fresh ones.
fn own_volumes(service: &Service, container: &Container) -> Vec<String> {
    if !service.settings().volumes_from.is_empty() {
        return Vec::new();
    }
    let volumes = anonymous_volumes(service, container).map(|(_, volume)| volume.clone());
    let MountLabel { superseded, renewed, .. } = MountLabel::for_container(container);
    volumes.chain(superseded.into_values()).chain(renewed.into_values()).collect()
}

/// Whether the container can stay.
fn is_current(of: &Observed<'_>, container: &Container, assignments: &Assignments<'_>) -> bool {
    if container.parked || !of.is_selected {
        return !container.parked;
    }
    let service = of.service;
    let has_version = match &container.version {
        Some(version) => *version == service.version,
        None => {
            service.compose_hash.as_ref() == Some(&container.compose_hash)
                && service.image_identity == container.image_identity
        }
    };
    let has_owners = service.shares.iter().all(|owner| {
        let replicas = assignments.get(owner.as_str()).into_iter().flatten();
        replicas
            .filter_map(|replica| replica.current)
            .any(|owner| container.shares.contains(&owner.id))
    });
    has_version
        && has_owners
        && (!service.is_swarm() || container.slot.is_some() == service.has_slots())
        && container.service == service.key
        && !is_broken(service, container)
        && !is_fenced(container, of.deployment)
}

fn is_broken(service: &Service, container: &Container) -> bool {
    // Parking turns the restart policy off before it renames, and may have been interrupted then.
    let lost_policy = container.restart_policy == "no"
        && service.settings().restart.is_some_and(|policy| policy != "no");
    let has_failed = match container.state {
        State::Running => container.health == Some(Health::Unhealthy),
        State::Exited(code) => service.kind == Kind::Job && code != 0,
        State::Created | State::Restarting => false,
    };
    lost_policy
        || has_failed
        || container.is_stuck
        || container.lacks_files
        || container.has_outdated_file
}
