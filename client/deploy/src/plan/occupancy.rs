//! Counts the replica slots on each node, and rates a node for one more replica as Swarm's
//! scheduler does.

use std::collections::BTreeMap;

use super::eligibility::label;
use super::observed::Observed;
use super::replica_slots::Assignments;
use crate::model::{Kind, Resources};

/// How crowded a node is for a service. The fields are in order of importance.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crowding {
    /// The service's replicas in the node's group of each `placement.preferences` entry, and last
    /// those on the node itself.
    pub(super) replicas: Vec<usize>,
    /// The containers on the node.
    pub(super) load: usize,
}

/// The numbers of replica slots.
pub(super) struct Occupancy<'a, 's> {
    services: &'s [&'a Observed<'a>],
    /// The replica slots by service and node.
    counts: BTreeMap<&'a str, BTreeMap<&'a str, usize>>,
    /// The lasting replica slots of all services by node.
    loads: BTreeMap<&'a str, usize>,
}

impl<'a, 's> Occupancy<'a, 's> {
    pub(super) fn new(services: &'s [&'a Observed<'a>], assignments: &Assignments<'a>) -> Self {
        let counts = services.iter().map(|of| (of.key, BTreeMap::new())).collect();
        let mut occupancy = Self { services, counts, loads: BTreeMap::new() };
        for of in services {
            assignments[of.key].iter().for_each(|replica| occupancy.add(of, replica.node));
        }
        occupancy
    }

    pub(super) fn add(&mut self, of: &Observed<'a>, node: &'a str) {
        *self.counts.entry(of.key).or_default().entry(node).or_default() += 1;
        *self.loads.entry(node).or_default() += usize::from(is_lasting(of));
    }

    /// Removes a replica slot that was added.
    pub(super) fn remove(&mut self, of: &Observed<'a>, node: &'a str) {
        *self.counts.entry(of.key).or_default().entry(node).or_default() -= 1;
        *self.loads.entry(node).or_default() -= usize::from(is_lasting(of));
    }

    pub(super) fn count(&self, of: &Observed<'_>, node: &str) -> usize {
        self.counts[of.key].get(node).copied().unwrap_or(0)
    }

    pub(super) fn crowding(&self, of: &Observed<'_>, node: &str) -> Crowding {
        let nodes = &of.world.nodes;
        let spread = &of.service.deploy.spread;
        let in_group = |depth: usize| {
            let is_member = |other: &str| {
                let mut keys = spread[..=depth].iter();
                keys.all(|key| label(&nodes[other], key) == label(&nodes[node], key))
            };
            let members = self.counts[of.key].iter().filter(|(other, _)| is_member(other));
            members.map(|(_, count)| count).sum::<usize>()
        };
        Crowding {
            replicas: (0..spread.len()).map(in_group).chain([self.count(of, node)]).collect(),
            load: self.loads.get(node).unwrap_or(&0) + nodes[node].capacity.other_containers,
        }
    }

    /// What `node` has left for further replicas of a service.
    pub(super) fn unreserved(&self, of: &Observed<'_>, node: &str) -> Resources {
        let holders = self.services.iter().filter(|other| other.key == of.key || is_lasting(other));
        holders.fold(of.world.nodes[node].capacity.unreserved, |rest, holder| {
            rest.without(holder.service.reservation, self.count(holder, node))
        })
    }

    /// Whether `node` can take a replica of each of the `members` that it lacks.
    pub(super) fn has_resources_for_all(&self, members: &[&Observed<'_>], node: &str) -> bool {
        let absent = || members.iter().filter(|own| own.reserves() && self.count(own, node) == 0);
        let Some(first) = absent().next() else { return true };
        let rest = absent().try_fold(self.unreserved(first, node), |rest, member| {
            let needed = member.service.reservation;
            rest.covers(needed).then(|| rest.without(needed, 1))
        });
        rest.is_some()
    }

    /// Whether `node` can meet the reservation of one more replica.
    pub(super) fn has_resources(&self, of: &Observed<'_>, node: &str) -> bool {
        !of.reserves() || self.unreserved(of, node).covers(of.service.reservation)
    }
}

/// Whether a service's replica slots count as load. Those of other projects count only while they
/// run.
fn is_lasting(of: &Observed<'_>) -> bool {
    of.service.kind != Kind::Job || !of.spreads()
}
