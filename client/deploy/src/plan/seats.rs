//! Assigns a node's containers to seats. An interrupted update leaves an old and a new container
//! in one seat, which must not be taken for two replicas.

use std::collections::BTreeMap;

use super::data;
use super::observed::{Observed, is_fenced};
use crate::model::{Condition, Container, Health, Kind, Service, State};

/// The seats of each service.
pub(super) type Seating<'a> = BTreeMap<&'a str, Vec<Seat<'a>>>;

/// The place of one replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seat<'a> {
    pub(super) node: &'a str,
    pub(super) slot: Option<u32>,
    /// The container that has the wanted version.
    pub(super) current: Option<&'a Container>,
    /// The container to replace.
    pub(super) old: Option<&'a Container>,
}

impl<'a> Seat<'a> {
    pub(super) fn vacant(node: &'a str) -> Self {
        Self { node, slot: None, current: None, old: None }
    }

    pub(super) fn containers(self) -> impl Iterator<Item = &'a Container> {
        self.current.into_iter().chain(self.old)
    }

    pub(super) fn is_vacant(self) -> bool {
        self.current.is_none() && self.old.is_none()
    }

    /// The condition of the seat's best container.
    pub(super) fn condition(self) -> Condition {
        self.containers().map(Container::condition).min().unwrap_or(Condition::Stopped)
    }
}

/// The seats that the service's containers hold on `node`, the most useful first. `seating` has
/// the seats of the services whose namespaces it shares.
pub(super) fn held<'a>(of: &Observed<'a>, node: &'a str, seating: &Seating<'a>) -> Vec<Seat<'a>> {
    let here = of.containers.iter().copied().filter(|container| container.node == node);
    let mut here: Vec<_> = here.map(|it| (is_current(of, it, seating), it)).collect();
    here.sort_by_key(|(is_current, container)| {
        let presence = (container.state == State::Created, container.parked, !runs(container));
        let quality = (container.condition(), container.draining, container.restarts);
        (!is_current, presence, quality, container.number)
    });
    let (mut seats, mut unmatched) = (Vec::<Seat<'a>>::new(), Vec::new());
    for (is_current, container) in here {
        let volumes = own_volumes(of.service, container);
        let is_related = |other: &Container| other.volumes.values().any(|it| volumes.contains(&it));
        let slot = of.slot(container);
        let is_own = |seat: &&mut Seat<'a>| {
            slot.is_some() && seat.slot == slot || seat.containers().any(is_related)
        };
        match seats.iter_mut().find(is_own) {
            Some(seat) => seat.old = seat.old.or(Some(container)),
            None if is_current => {
                seats.push(Seat { node, slot, current: Some(container), old: None })
            }
            None if volumes.is_empty() && slot.is_none() => unmatched.push(container),
            None => seats.push(Seat { node, slot, current: None, old: Some(container) }),
        }
    }
    // Without volumes or slots to relate them, a container counts as replaced if the node has more
    // than expected, or if a current container is waiting to start.
    let expected = if of.is_deployed() { of.recorded(node) } else { of.replicas() };
    for container in unmatched {
        let is_full = seats.len() >= expected.clamp(1, of.cap());
        let is_needed = seats.is_empty() || !is_spare(container);
        match seats.iter_mut().rfind(|seat| seat.old.is_none()) {
            Some(seat) if is_full || !is_needed || seat.current.is_some_and(is_spare) => {
                seat.old = Some(container);
            }
            _ if is_needed => seats.push(Seat { old: Some(container), ..Seat::vacant(node) }),
            _ => {}
        }
    }
    seats.sort_by_key(|seat| (!seat.containers().any(runs), seat.condition(), seat.slot));
    seats
}

/// The seats that containers hold on `node`, and that the service has given up in `seating`.
pub(super) fn released<'a>(
    of: &Observed<'a>,
    node: &'a str,
    seating: &Seating<'a>,
) -> Vec<Seat<'a>> {
    let first_id = |seat: &Seat<'a>| seat.containers().next().map(|container| &container.id);
    let is_taken = |seat: &Seat<'a>| {
        let mut taken = seating[of.key].iter();
        taken.any(|own| {
            first_id(own) == first_id(seat) || own.slot.is_some() && own.slot == seat.slot
        })
    };
    held(of, node, seating).into_iter().filter(|seat| !is_taken(seat)).collect()
}

/// One more seat on `node`, with the containers that are there already.
pub(super) fn next<'a>(of: &Observed<'a>, node: &'a str, seating: &Seating<'a>) -> Seat<'a> {
    released(of, node, seating).first().copied().unwrap_or(Seat::vacant(node))
}

/// Whether Docker runs the container or is about to restart it.
pub(super) fn runs(container: &Container) -> bool {
    matches!(container.state, State::Running | State::Restarting)
}

/// Whether the container is parked or was never started.
pub(super) fn is_spare(container: &Container) -> bool {
    container.parked || container.state == State::Created
}

/// The volumes that only this container and its replacements have.
fn own_volumes<'a>(service: &'a Service, container: &'a Container) -> Vec<&'a String> {
    let volumes = data::anonymous(service, container).map(|(_, volume)| volume);
    volumes.filter(|_| service.body["volumes_from"].is_null()).collect()
}

/// Whether the container can stay.
fn is_current(of: &Observed<'_>, container: &Container, seating: &Seating<'_>) -> bool {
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
        let seats = seating.get(owner.as_str()).into_iter().flatten();
        seats.filter_map(|seat| seat.current).any(|owner| container.shares.contains(&owner.id))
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
        && service.body["restart"].as_str().is_some_and(|policy| policy != "no");
    let has_failed = match container.state {
        State::Running => container.health == Some(Health::Unhealthy),
        State::Exited(code) => service.kind == Kind::Job && code != 0,
        State::Created | State::Restarting => false,
    };
    lost_policy || has_failed || container.is_stuck
}
