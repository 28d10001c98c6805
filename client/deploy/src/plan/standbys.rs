//! Decides which standbys a service keeps, gets and loses.
//!
//! A *copy* is a replica or a standby. A host's standbys fail with it, so a service survives the
//! failure of a host if the other hosts have a standby for each of that host's replicas.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use api::text::some_of;
use api::types::{Failover, StandbyState};

use super::jobs;
use super::observed::Observed;
use super::occupancy::Occupancy;
use super::replica_slots::{Assignments, ReplicaSlot, runs};
use crate::model::{Container, Plan, StandbyPlan};

/// Plans the standbys of the selected services, and warns about those that have too few.
pub(super) fn place<'a>(
    services: &[&'a Observed<'a>],
    assignments: &Assignments<'a>,
    plan: &mut Plan,
) -> BTreeMap<&'a str, StandbyPlan> {
    let mut load = Counts::from_nodes(assignments.values().flatten().map(|replica| replica.node));
    let occupancy = Occupancy::new(services, assignments);
    let mut plans = BTreeMap::new();
    for observed in services.iter().filter(|observed| observed.is_selected) {
        let mut layout = Layout::new(observed, &assignments[observed.key], &occupancy);
        let mut awaits_hosts = false;
        if let Some(failover) = &observed.service.deploy.failover {
            let wanted = failover.standbys.map(|count| count as usize);
            layout.keep_current();
            layout.fill(wanted, &load);
            layout.trim(wanted);
            awaits_hosts = layout.awaits_hosts();
            if awaits_hosts || !observed.service.deploy.failover_by_default {
                plan.warnings.extend(layout.warning(wanted));
            } else if layout.substitutes.is_empty() && !layout.critical_nodes().is_empty() {
                // With too few standbys, `status` would warn about a key that no file states.
                layout.standbys.clear();
                if observed.nodes().count() > 1 {
                    let line = "has no failover, because the other hosts have no room for standbys";
                    plan.ties.entry(observed.key.to_owned()).or_insert(line.into());
                }
            }
        }
        layout.standbys.iter().for_each(|(node, _)| load.add(node));
        plans.insert(observed.key, StandbyPlan { awaits_hosts, ..layout.into_plan() });
    }
    plans
}

/// Numbers of containers by node.
#[derive(Default)]
struct Counts<'a>(BTreeMap<&'a str, usize>);

impl<'a> Counts<'a> {
    fn from_nodes(nodes: impl Iterator<Item = &'a str>) -> Self {
        let mut counts = Self::default();
        nodes.for_each(|node| counts.add(node));
        counts
    }

    fn add(&mut self, node: &'a str) {
        *self.0.entry(node).or_default() += 1;
    }

    fn on(&self, node: &str) -> usize {
        self.0.get(node).copied().unwrap_or(0)
    }
}

/// The copies of one service on the reachable nodes.
struct Layout<'a, 'o> {
    observed: &'o Observed<'a>,
    /// The nodes on which a standby could start.
    hosts: BTreeSet<&'a str>,
    /// The replicas, including the `substitutes`.
    replicas: Counts<'a>,
    /// The running standbys that stay, because their replicas find no node.
    substitutes: Vec<&'a Container>,
    /// The node of each idle standby, with its container if that exists.
    standbys: Vec<(&'a str, Option<&'a Container>)>,
}

impl<'a, 'o> Layout<'a, 'o> {
    fn new(
        observed: &'o Observed<'a>,
        assigned: &[ReplicaSlot<'a>],
        occupancy: &Occupancy<'_, '_>,
    ) -> Self {
        let nodes =
            || assigned.iter().map(|replica| replica.node).filter(|node| !observed.is_down(node));
        let serving = nodes().filter(|node| !observed.is_drained(node)).count();
        let running =
            current(observed).filter(|standby| runs(standby) && !observed.vacates(&standby.node));
        let substitutes =
            Vec::from_iter(running.take(jobs::unfinished(observed).saturating_sub(serving)));
        let substituted = substitutes.iter().map(|standby| standby.node.as_str());
        let replicas = Counts::from_nodes(nodes().chain(substituted));
        // A default must not fail the run on a host that lacks a mount or cannot run the image.
        let is_safe = |host: &str| {
            observed.suits(host) && nodes().any(|node| observed.have_same_architecture(node, host))
        };
        let mut hosts = observed.eligible.clone();
        hosts.retain(|host| {
            !observed.is_down(host)
                && !observed.is_drained(host)
                && observed.has_image_for(host)
                && occupancy.has_resources(observed, host)
                && (!observed.service.deploy.failover_by_default || is_safe(host))
        });
        Self { observed, hosts, replicas, substitutes, standbys: Vec::new() }
    }

    fn keep_current(&mut self) {
        for standby in current(self.observed).filter(|standby| !runs(standby)) {
            if self.has_room(&standby.node) {
                self.standbys.push((&standby.node, Some(standby)));
            }
        }
    }

    /// Adds standbys up to the `wanted` number, or else for as long as one protects a replica.
    fn fill(&mut self, wanted: Option<usize>, load: &Counts<'_>) {
        let limit = Failover::MAX_STANDBYS.saturating_sub(self.substitutes.len());
        while self.standbys.len() < wanted.unwrap_or(limit).min(limit) {
            let critical = self.critical_nodes();
            let protects = |node: &str| critical.iter().any(|other| *other != node);
            let others = |node: &str| self.observed.world.nodes[node].capacity.other_containers;
            let open = self.observed.nodes().filter(|node| self.has_room(node));
            let best = open.filter(|node| wanted.is_some() || protects(node)).min_by_key(|node| {
                (self.copies(node), !protects(node), load.on(node) + others(node))
            });
            let Some(node) = best else { return };
            self.standbys.push((node, None));
        }
    }

    /// Drops the standbys above the `wanted` number, or else those that protect no replica.
    fn trim(&mut self, wanted: Option<usize>) {
        loop {
            let total = self.standbys.len();
            let hosts = self.replicas.0.keys().copied();
            let without_spare: Vec<_> = hosts.filter(|host| self.copies(host) >= total).collect();
            let is_surplus = |node: &str| match wanted {
                Some(wanted) => total > wanted,
                None => without_spare.iter().all(|host| *host == node),
            };
            let surplus =
                self.standbys.iter().enumerate().filter(|(_, (node, _))| is_surplus(node));
            let worst = surplus.max_by_key(|(_, (node, kept))| (kept.is_none(), self.copies(node)));
            let Some((index, _)) = worst else { return };
            self.standbys.remove(index);
        }
    }

    fn copies(&self, node: &str) -> usize {
        self.replicas.on(node) + self.standbys.iter().filter(|(other, _)| *other == node).count()
    }

    fn has_room(&self, node: &str) -> bool {
        self.hosts.contains(node)
            && self.replicas.0.keys().any(|other| *other != node)
            && self.copies(node) < self.observed.cap()
    }

    /// The nodes that have more replicas than the other nodes have standbys.
    fn critical_nodes(&self) -> Vec<&'a str> {
        let hosts = self.replicas.0.keys().copied();
        hosts.filter(|host| self.copies(host) > self.standbys.len()).collect()
    }

    /// Whether standbys are lacking while an eligible host is down or drained.
    fn awaits_hosts(&self) -> bool {
        let is_away = |host: &&str| self.observed.is_down(host) || self.observed.is_drained(host);
        let eligible = &self.observed.eligible;
        eligible.len() > 1 && eligible.iter().any(is_away) && !self.critical_nodes().is_empty()
    }

    fn warning(&self, wanted: Option<usize>) -> Option<String> {
        const MAKE_ROOM: &str = "add or undrain a host, or relax its placement";
        let key = self.observed.key;
        let placed = self.standbys.len();
        let critical = self.critical_nodes();
        if critical.is_empty() {
            let wanted = wanted.filter(|wanted| *wanted > placed && placed > 0)?;
            return Some(format!("{key}: only {placed} of {wanted} standbys fit; {MAKE_ROOM}"));
        }
        let remedy = if wanted == Some(placed) { "raise `failover.standbys`" } else { MAKE_ROOM };
        let hosts = if critical.len() == 1 { "" } else { "any of " };
        Some(format!(
            "{key}: would not survive the failure of {hosts}{} with all its replicas, because the \
             other hosts have too few standbys; {remedy}",
            some_of(&critical)
        ))
    }

    fn into_plan(self) -> StandbyPlan {
        let mut plan = StandbyPlan::default();
        plan.kept.extend(self.substitutes.into_iter().cloned());
        for (node, container) in self.standbys {
            match container {
                Some(container) => plan.kept.push(container.clone()),
                None => plan.added.push(node.to_owned()),
            }
        }
        for &standby in &self.observed.standbys {
            if plan.kept.iter().all(|kept| kept.id != standby.id) {
                let otherwise =
                    if runs(standby) { "a replica replaces" } else { "is not needed there" };
                let reason = defect(self.observed, standby).unwrap_or(otherwise);
                plan.removed.push((standby.clone(), reason));
            }
        }
        let is_known = |listed: &&api::types::Standby| {
            self.observed.standbys.iter().any(|standby| standby.is_listed_as(listed))
        };
        plan.lost.extend(self.observed.listed().iter().filter(|listed| !is_known(listed)).cloned());
        plan
    }
}

/// The listed standbys that may stay, in the order in which they start.
fn current<'a>(observed: &Observed<'a>) -> impl Iterator<Item = &'a Container> {
    let existing = observed.listed().iter().filter_map(|listed| {
        observed.standbys.iter().copied().find(|standby| standby.is_listed_as(listed))
    });
    existing.filter(|standby| defect(observed, standby).is_none())
}

/// Why a standby cannot stay on any node. It continues a sentence about the standby.
fn defect(observed: &Observed<'_>, standby: &Container) -> Option<&'static str> {
    let service = observed.service;
    let is_listed = observed.listed().iter().any(|listed| standby.is_listed_as(listed));
    if service.deploy.failover.is_none() {
        Some("is no longer needed")
    } else if standby.version.as_ref() != Some(&service.version) || standby.service != service.key {
        Some("is outdated")
    } else if !is_listed || standby.parked || standby.is_half_parked {
        Some("is left from an earlier run")
    } else if jobs::completed(observed).any(|(id, _)| *id == standby.short_id()) {
        Some("has completed")
    } else if standby.is_stuck || standby.standby_state == Some(StandbyState::Failed) {
        Some("has failed")
    } else if standby.lacks_files {
        Some("lacks its copied files")
    } else {
        None
    }
}
