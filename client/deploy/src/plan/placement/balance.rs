//! Evens out the stateless replicas.
//!
//! A replica moves only to a node that is less crowded than its own would be without it. Each move
//! lowers a sum of squares of the counts in [`Crowding`], and raises no more important one. The
//! search therefore ends, in a state from which a second one finds no move.

use std::cmp::Reverse;

use crate::model::{FIXED_NAME, Kind};
use crate::plan::observed::Observed;
use crate::plan::occupancy::{Crowding, Occupancy};
use crate::plan::replica_slots::{self, Assignments};

/// Moves replica slots of the `movable` services, which are among `services`.
pub(super) fn even_out<'a>(
    services: &[&'a Observed<'a>],
    movable: &[&'a Observed<'a>],
    assignments: &mut Assignments<'a>,
) {
    let mut occupancy = Occupancy::new(services, assignments);
    while let Some(Move { service, from, to }) = best_move(movable, assignments, &mut occupancy) {
        occupancy.remove(service, from);
        occupancy.add(service, to);
    }
    // Only the net effect is applied, so no container leaves a node that gets another one.
    for of in movable {
        let mut before = assignments.insert(of.key, Vec::new()).unwrap_or_default();
        before.sort_by_key(|replica| (replica.current.is_none(), replica.condition()));
        let mut missing = Vec::new();
        for node in of.nodes() {
            let mut here = before.iter().filter(|replica| replica.node == node);
            for _ in 0..occupancy.count(of, node) {
                match here.next() {
                    Some(replica) => assignments.entry(of.key).or_default().push(*replica),
                    None => missing.push(node),
                }
            }
        }
        for node in missing {
            let replica = replica_slots::next(of, node, assignments);
            assignments.entry(of.key).or_default().push(replica);
        }
    }
}

/// Whether a service that has no companions works alike on every host, and may run twice.
pub(super) fn is_movable(of: &Observed<'_>) -> bool {
    let service = of.service;
    let settings = service.settings();
    let mut networks =
        service.network_definitions().into_values().filter_map(|network| network.name);
    // Swarm files give many servers `on-failure`. A job with that policy tolerates another start.
    let may_be_server = service.kind == Kind::MayExit
        && settings.restart != Some("no")
        && of.containers.iter().all(|own| replica_slots::runs(own) || replica_slots::is_spare(own));
    of.is_selected
        && (service.kind == Kind::Server || may_be_server)
        && !service.deploy.global
        && service.data_mounts().next().is_none()
        && service.single_writer_mount().is_none()
        && service.exclusive.is_none_or(|what| what == FIXED_NAME)
        && settings.ports.is_empty()
        && settings.network_mode.is_none()
        && settings.volumes_from.is_empty()
        && networks.all(|name| service.overlay_networks.contains(name))
}

struct Move<'a> {
    service: &'a Observed<'a>,
    from: &'a str,
    to: &'a str,
}

/// The moves that spread a service come first, because they may also even out the load. Then come
/// those of replica slots that need a new container anyway. A service that can leave either of two
/// nodes chooses last, when their loads are known.
fn best_move<'a>(
    movable: &[&'a Observed<'a>],
    assignments: &Assignments<'a>,
    occupancy: &mut Occupancy<'a, '_>,
) -> Option<Move<'a>> {
    let mut moves = Vec::new();
    for &service in movable {
        for from in service.nodes().filter(|node| !service.is_down(node)) {
            let count = occupancy.count(service, from);
            if count == 0 {
                continue;
            }
            occupancy.remove(service, from);
            let here = occupancy.crowding(service, from);
            let target = best_target(service, from, occupancy).filter(|(there, _)| *there < here);
            occupancy.add(service, from);
            let Some((there, to)) = target else { continue };
            let replicas = assignments[service.key].iter().filter(|replica| replica.node == from);
            let is_costly = count <= replicas.filter(|replica| replica.current.is_some()).count();
            let spreads = (there.replicas < here.replicas).then_some(here.replicas);
            let has_choice = spreads.is_some()
                && service
                    .nodes()
                    .any(|node| node != from && occupancy.count(service, node) == count);
            let rank = (Reverse(spreads), is_costly, has_choice, Reverse(here.load), there.load);
            moves.push((rank, Move { service, from, to }));
        }
    }
    moves.into_iter().min_by(|a, b| a.0.cmp(&b.0)).map(|(_, best)| best)
}

/// The image may exist for only one architecture, so a replica keeps the one that it has.
fn best_target<'a>(
    of: &Observed<'a>,
    from: &str,
    occupancy: &Occupancy<'a, '_>,
) -> Option<(Crowding, &'a str)> {
    let open = of.eligible.iter().copied().filter(|node| {
        !of.is_down(node)
            && !of.is_drained(node)
            && of.suits(node)
            && of.have_same_architecture(from, node)
            && occupancy.count(of, node) < of.cap()
            && occupancy.has_resources(of, node)
    });
    open.map(|node| (occupancy.crowding(of, node), node)).min()
}
