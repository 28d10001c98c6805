//! Decides how many replica slots each service has on each node.
//!
//! A service first keeps the replica slots that have its containers or data. Only the remaining
//! replicas are placed, so nothing moves for the sake of balance, unless the scope asks for that. A
//! service may also give up its replica slots on drained nodes, and takes back those for which no
//! other node has room.

mod balance;
#[cfg(test)]
mod move_tests;
mod shortage;
#[cfg(test)]
mod swarm_tests;
#[cfg(test)]
mod tests;
mod ties;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};
use api::text::{count, some_of};

use self::ties::Tie;
use super::groups::Groups;
use super::observed::Observed;
use super::occupancy::{Crowding, Occupancy};
use super::replica_slots::{self, Assignments, ReplicaSlot, SlotNodes};
use super::{data, jobs, outdated, retention, seniority, slots, unclaimed};
use crate::model::{Container, FIXED_ADDRESS, Kind, Plan, ServicePlan, State};

type Nodes<'a> = BTreeSet<&'a str>;

/// Places the services, which are in dependency order. Adds to the plan's notices, `blocked`,
/// `drained` and `ties`.
pub(super) fn place<'a>(
    services: &[&'a Observed<'a>],
    plan: &mut Plan,
) -> Result<Assignments<'a>, Failure> {
    let mut data = BTreeMap::new();
    let mut slot_nodes = BTreeMap::new();
    for of in services {
        let slots = slots::with_data(of)?;
        data.insert(of.key, &data::nodes(of, services) | &slots.values().copied().collect());
        slot_nodes.insert(of.key, slots);
    }
    // An anonymous volume that loses its replica no longer ties the rest of its group to a node
    // that they should leave, so they are placed again without it.
    loop {
        let mut attempt = plan.clone();
        let assignments = place_with(services, data.clone(), slot_nodes.clone(), &mut attempt)?;
        let mut remaining = data.clone();
        for of in services.iter().filter(|of| of.is_selected && data::is_anonymous(of.service)) {
            let used = Nodes::from_iter(assignments[of.key].iter().map(|replica| replica.node));
            let nodes = remaining.entry(of.key).or_default();
            nodes.retain(|node| used.contains(node) || of.is_down(node) || !of.is_drained(node));
        }
        if remaining == data {
            *plan = attempt;
            return Ok(assignments);
        }
        data = remaining;
    }
}

/// Runs [`place`] with the given nodes as those that have data.
fn place_with<'a>(
    services: &[&'a Observed<'a>],
    data: BTreeMap<&'a str, Nodes<'a>>,
    slot_nodes: BTreeMap<&'a str, SlotNodes<'a>>,
    plan: &mut Plan,
) -> Result<Assignments<'a>, Failure> {
    let mut placer = Placer {
        services,
        groups: Groups::new(services, &mut plan.notices),
        data,
        slot_nodes,
        assignments: services.iter().map(|of| (of.key, Vec::new())).collect(),
    };
    // The first pass shows each service where the later ones are. The second reports the errors.
    for of in services {
        let replicas = placer.retained_slots(of, &of.nodes().collect()).unwrap_or_default();
        placer.assignments.insert(of.key, replicas);
    }
    for of in services.iter().filter(|of| of.is_selected) {
        let usable = beside_owners(of, services, &placer.assignments);
        let replicas = placer.retained_slots(of, &usable)?;
        if !jobs::is_complete(of) {
            placer.report_down_replicas(of, &replicas, plan);
        }
        placer.reserve(of, replicas)?;
        placer.confine_sidecars(of.key, &usable);
        if of.service.deploy.global {
            placer.fill_global(of, &usable, plan)?;
        } else {
            placer.fill_replicated(of, &usable);
            plan.blocked.extend(placer.settle_shortfall(of)?);
        }
        if of.service.exclusive == Some(FIXED_ADDRESS) && placer.assignments[of.key].len() > 1 {
            return Err(Failure::new(format!(
                "{} has a fixed address and several replicas",
                of.key
            ))
            .hint("remove the address, or set `replicas: 1`"));
        }
    }
    let mut movable = services.to_vec();
    movable.retain(|of| of.scope.rebalance && balance::is_movable(of) && placer.is_alone(of));
    balance::even_out(services, &movable, &mut placer.assignments);
    for of in services.iter().filter(|of| !jobs::is_complete(of)) {
        let replicas = &placer.assignments[of.key];
        ties::report_drained(of, replicas, |node| placer.tie(of, node), plan);
        let line = ties::describe(of, placer.groups.containing(of.key), replicas);
        plan.ties.extend(line.map(|line| (of.key.to_owned(), line)));
    }
    Ok(placer.assignments)
}

/// Places the services on this node alone, which keeps its number of replicas.
pub(super) fn place_locally<'a>(services: &[&'a Observed<'a>]) -> Result<Assignments<'a>, Failure> {
    let mut assignments = Assignments::new();
    for of in services {
        let node = of.world.local.as_str();
        let mut replicas = replica_slots::held(of, node, &assignments);
        seniority::sort(of, &mut replicas);
        if of.is_selected {
            if !beside_owners(of, services, &assignments).contains(node) {
                let owners = some_of(&Vec::from_iter(&of.service.shares));
                return Err(Failure::new(format!("{} needs {owners} on this host", of.key))
                    .hint(format!("add {owners} to the command")));
            }
            let known = [of.recorded(node), replicas.len()].into_iter().find(|count| *count > 0);
            replicas
                .resize(known.unwrap_or(of.replicas()).min(of.cap()), ReplicaSlot::vacant(node));
        }
        assignments.insert(of.key, replicas);
    }
    Ok(assignments)
}

struct Placer<'a, 's> {
    services: &'s [&'a Observed<'a>],
    groups: Groups<'a>,
    /// The nodes with data of each service.
    data: BTreeMap<&'a str, Nodes<'a>>,
    slot_nodes: BTreeMap<&'a str, SlotNodes<'a>>,
    assignments: Assignments<'a>,
}

impl<'a, 's> Placer<'a, 's> {
    /// The replica slots that a service keeps among the `usable` nodes.
    fn retained_slots(
        &self,
        of: &Observed<'a>,
        usable: &Nodes<'a>,
    ) -> Result<Vec<ReplicaSlot<'a>>, Failure> {
        let data = &self.data[of.key];
        let slot_nodes = &self.slot_nodes[of.key];
        let others =
            self.groups.containing(of.key).members.iter().filter(|member| member.key != of.key);
        let group_nodes: Nodes<'a> = others.flat_map(|member| self.nodes(member.key)).collect();
        let mut replicas = Vec::new();
        let mut lost = Vec::new();
        for node in of.nodes() {
            let mut here = self.claims(of, node);
            let is_stuck = of.is_down(node) && of.recorded(node) > 0 && !of.service.deploy.global;
            if of.is_selected && !is_stuck {
                let may_stay = usable.contains(node) && self.may_stay(of, node, &group_nodes);
                lost.extend(here.split_off(if may_stay { of.cap().min(here.len()) } else { 0 }));
            }
            replicas.extend(here);
        }
        if of.service.deploy.global {
            return Ok(replicas);
        }
        lost.retain(|replica| data.contains(replica.node));
        slots::drop_duplicates(&mut replicas, slot_nodes);
        check_data_stays(of, &replicas, &lost, slot_nodes)?;
        let untouched =
            replicas.iter().filter(|replica| !of.is_selected && !replica.is_vacant()).count();
        retention::keep(of, replicas, of.replicas().max(untouched), data, slot_nodes, &group_nodes)
    }

    /// Gives a service those of its kept `replicas` whose nodes can meet its reservation.
    fn reserve(
        &mut self,
        of: &Observed<'a>,
        replicas: Vec<ReplicaSlot<'a>>,
    ) -> Result<(), Failure> {
        let (reserved, others) = replicas.into_iter().partition(|replica| is_reserved(of, replica));
        self.assignments.insert(of.key, reserved);
        for replica @ ReplicaSlot { node, .. } in others {
            if self.has_resources(of, node) {
                self.assignments.entry(of.key).or_default().push(replica);
            } else if of.service.deploy.global || self.has_data_on(of, node) {
                let why = if of.service.deploy.global { "runs" } else { "has data" };
                let failure =
                    Failure::new(format!("{} does not fit on {node}, where it {why}", of.key));
                return Err(shortage::explain_reservation(of, &[node], &self.occupancy(), failure));
            }
        }
        Ok(())
    }

    /// Drops the first pass's replica slots of the sidecars of `owner` outside its `usable` nodes.
    /// They would otherwise hold it to a node where it cannot run.
    fn confine_sidecars(&mut self, owner: &str, usable: &Nodes<'a>) {
        for sidecar in self.services {
            if sidecar.is_selected && sidecar.service.shares.contains(owner) {
                let replicas = self.assignments.entry(sidecar.key).or_default();
                replicas.retain(|replica| {
                    usable.contains(replica.node) || sidecar.is_down(replica.node)
                });
                self.confine_sidecars(sidecar.key, usable);
            }
        }
    }

    /// The replica slots that containers, data and records give a service on `node`.
    fn claims(&self, of: &Observed<'a>, node: &'a str) -> Vec<ReplicaSlot<'a>> {
        let mut replicas = replica_slots::held(of, node, &self.assignments);
        seniority::sort(of, &mut replicas);
        slots::claim(&mut replicas, node, &self.slot_nodes[of.key]);
        let least = if self.data[of.key].contains(node) {
            of.recorded(node).max(unclaimed::replica_count(of, node)).max(1)
        } else if of.is_down(node) && (of.service.deploy.global || self.tie(of, node).is_some()) {
            of.recorded(node)
        } else {
            0
        };
        replicas.resize(replicas.len().max(least), ReplicaSlot::vacant(node));
        replicas
    }

    /// What ties the service to `node`, directly or through a service that it must run beside.
    fn tie(&self, of: &Observed<'a>, node: &str) -> Option<Tie<'a>> {
        let find = |other: &Observed<'a>| Tie::find(other, node, &self.data[other.key]);
        let owners = self.services.iter().filter(|other| of.service.shares.contains(other.key));
        let related = self.groups.containing(of.key).members.iter().chain(owners);
        find(of).or_else(|| related.copied().find_map(find))
    }

    /// Whether the service or a member of its group has data on `node`.
    fn has_data_on(&self, of: &Observed<'a>, node: &str) -> bool {
        self.groups
            .containing(of.key)
            .members
            .iter()
            .any(|member| self.data[member.key].contains(node))
    }

    /// Whether the service shares neither a namespace nor a mount on its host with another one.
    fn is_alone(&self, of: &Observed<'a>) -> bool {
        self.groups.containing(of.key).members.len() == 1
            && of.service.shares.is_empty()
            && !self.services.iter().any(|other| other.service.shares.contains(of.key))
    }

    /// Whether the service's replicas should leave `node`, because it is drained.
    fn evacuates(&self, of: &Observed<'a>, node: &str) -> bool {
        let service = of.service;
        // A job would run a second time.
        let has_run = |container: &&Container| {
            let is_done = service.kind == Kind::MayExit && container.state == State::Exited(0);
            (service.kind == Kind::Job || is_done)
                && container.node == node
                && !container.parked
                && container.version.as_ref() == Some(&service.version)
        };
        of.leaves(node)
            && !service.deploy.global
            && !self.has_data_on(of, node)
            && !of.containers.iter().any(has_run)
    }

    fn report_down_replicas(
        &self,
        of: &Observed<'a>,
        replicas: &[ReplicaSlot<'a>],
        plan: &mut Plan,
    ) {
        let key = of.key;
        let nodes = Nodes::from_iter(replicas.iter().map(|replica| replica.node));
        let outdated = outdated::nodes(of, replicas);
        for node in nodes.into_iter().filter(|node| of.is_down(node)) {
            if of.service.deploy.global {
                report_down_node(of, node, outdated.contains(node), plan);
            } else {
                plan.blocked.extend(
                    self.tie(of, node).map(|tie| tie.explain(key, node, of.world.absence(node))),
                );
            }
        }
    }

    /// Whether the service may stay on `node`. Members that already have data apart stay apart, but
    /// a service that gets its first mount joins the others.
    fn may_stay(&self, of: &Observed<'a>, node: &str, group_nodes: &Nodes<'a>) -> bool {
        if self.data[of.key].contains(node) {
            return of.eligible.contains(node);
        }
        let is_mounted_here = |mount| {
            let uses = |user: &&Container| user.node == node && data::has_mount(user, mount);
            of.containers.iter().any(uses)
        };
        let gains_mount = !of.service.local_mounts().all(is_mounted_here);
        self.groups.containing(of.key).eligible.contains(node)
            && !self.evacuates(of, node)
            && (!gains_mount || group_nodes.is_empty() || group_nodes.contains(node))
    }

    /// Places the missing replicas: on suited nodes, then back on drained ones, then on any.
    fn fill_replicated(&mut self, of: &Observed<'a>, usable: &Nodes<'a>) {
        let suited = usable & &self.groups.containing(of.key).suited();
        self.fill(of, &suited);
        let had_joined = self.has_joined(of);
        let placed = self.assignments[of.key].len();
        self.return_to_drained(of, usable);
        let returned = placed..self.assignments[of.key].len();
        // The checks of the mounts and the image will say what such a node lacks.
        self.fill(of, usable);
        // If the group could spread only after a replica returned, its new node may have room for
        // the returned replicas too.
        if !had_joined && !returned.is_empty() && self.assignments[of.key].len() > returned.end {
            self.assignments.entry(of.key).or_default().drain(returned);
            self.fill(of, &suited);
            self.return_to_drained(of, usable);
        }
    }

    /// Gives the replicas that found no room their places on drained nodes back, the best first.
    fn return_to_drained(&mut self, of: &Observed<'a>, usable: &Nodes<'a>) {
        let allowed = self.groups.containing(of.key).eligible.intersection(usable);
        let drained = allowed.filter(|node| self.evacuates(of, node));
        let mut replicas = Vec::from_iter(
            drained.flat_map(|node| replica_slots::released(of, node, &self.assignments)),
        );
        replicas.sort_by_key(|replica| (replica.condition(), replica.current.is_none()));
        slots::drop_duplicates(&mut replicas, &SlotNodes::new());
        for replica in replicas {
            let fits = is_reserved(of, &replica) || self.has_resources(of, replica.node);
            if fits && self.missing(of) > 0 && self.count(of.key, replica.node) < of.cap() {
                self.assignments.entry(of.key).or_default().push(replica);
            }
        }
        // An interrupted update can leave a replica with only a parked container, and no place.
        for node in &self.nodes(of.key) & usable {
            let present = of.containers.iter().filter(|container| container.node == node).count();
            let most = present.min(of.recorded(node)).min(of.cap());
            while self.missing(of) > 0
                && self.count(of.key, node) < most
                && self.has_resources(of, node)
            {
                self.add(of, node);
            }
        }
    }

    fn fill_global(
        &mut self,
        of: &Observed<'a>,
        usable: &Nodes<'a>,
        plan: &mut Plan,
    ) -> Result<(), Failure> {
        let key = of.key;
        let allowed = &of.eligible & usable;
        let mut new = &allowed - &self.nodes(of.key);
        let foreign = Vec::from_iter(new.iter().copied().filter(|node| !of.has_image_for(node)));
        // If no node can run the image, its check refuses the plan.
        if !foreign.is_empty() && allowed.iter().any(|node| of.has_image_for(node)) {
            plan.notices
                .push(format!("{key}: its image is not for the CPU of {}", some_of(&foreign)));
            new.retain(|node| of.has_image_for(node));
        }
        new.retain(|node| !of.is_drained(node));
        let (down, available): (Vec<_>, Vec<_>) =
            new.into_iter().partition(|node| of.is_down(node));
        for node in down.into_iter().filter(|node| !jobs::has_completed_on(of, node)) {
            report_down_node(of, node, true, plan);
        }
        let (open, full): (Vec<_>, Vec<_>) =
            available.into_iter().partition(|node| self.has_resources(of, node));
        open.into_iter().for_each(|node| self.add(of, node));
        plan.notices.push(match (self.assignments[key].is_empty(), full.is_empty()) {
            (false, true) => return Ok(()),
            (false, false) => format!("{key}: its reservation does not fit on {}", some_of(&full)),
            (true, true) => format!("{key}: no available node meets its placement"),
            (true, false) => {
                let failure = Failure::new(format!("{key}: no node can take a replica"));
                return Err(shortage::explain_reservation(of, &full, &self.occupancy(), failure));
            }
        });
        Ok(())
    }

    fn fill(&mut self, of: &Observed<'a>, usable: &Nodes<'a>) {
        let mut occupancy = self.occupancy();
        while self.missing(of) > 0
            && let Some(node) = self.best_node(of, usable, &occupancy)
        {
            self.add(of, node);
            occupancy.add(of, node);
        }
    }

    /// The node for one more replica.
    fn best_node(
        &self,
        of: &Observed<'a>,
        usable: &Nodes<'a>,
        occupancy: &Occupancy<'a, '_>,
    ) -> Option<&'a str> {
        let group = self.groups.containing(of.key);
        let members = || group.members.iter();
        let occupied: Nodes<'a> = members().flat_map(|member| self.nodes(member.key)).collect();
        // A group spreads to another node only if every member has a replica left for it.
        let may_spread = members()
            .all(|member| self.missing(member) > occupied.len() - self.nodes(member.key).len());
        let has_joined = self.has_joined(of);
        let starts_here = !of.spreads()
            && members().any(|member| member.replicas() == 1)
            && members()
                .map(|member| &member.service.deploy)
                .all(|deploy| deploy.constraints.is_empty() && deploy.nodes.is_empty());
        let ranked = group.eligible.intersection(usable).filter_map(|&node| {
            let own = self.count(of.key, node);
            let present = members().filter(|member| self.count(member.key, node) > 0).count();
            let is_together = present > 0 || may_spread;
            let is_open = !of.is_drained(node) || own == 0 && present > 0;
            let fits =
                is_open && !of.is_down(node) && own < of.cap() && occupancy.has_resources(of, node);
            let is_preferred = starts_here && node == of.world.local;
            let Crowding { replicas, load } = occupancy.crowding(of, node);
            let rank = (
                !is_together,
                self.is_port_taken(of, node),
                !occupancy.has_resources_for_all(&group.members, node),
                members().any(|member| member.is_emulated_on(node)),
                replicas,
                Reverse(present),
                !is_preferred,
                load,
            );
            (fits && (is_together || has_joined)).then_some((rank, node))
        });
        ranked.min().map(|(_, node)| node)
    }

    /// Whether the service has a replica slot on a reachable node.
    fn has_joined(&self, of: &Observed<'a>) -> bool {
        self.nodes(of.key).iter().any(|node| !of.is_down(node))
    }

    /// Whether a replica slot on `node` has the number of one of the service's host ports. Their
    /// addresses or protocols may differ, so the node is only avoided.
    fn is_port_taken(&self, of: &Observed<'a>, node: &str) -> bool {
        self.services.iter().any(|other| {
            !other.service.host_ports.is_disjoint(&of.service.host_ports)
                && self.count(other.key, node) > 0
        })
    }

    /// Handles the replicas that found no room. If a node that is down explains that, they keep
    /// their places there, and the result says so.
    fn settle_shortfall(&mut self, of: &Observed<'a>) -> Result<Option<String>, Failure> {
        if self.missing(of) == 0 || jobs::has_room(of, &self.assignments[of.key]) {
            return Ok(None);
        }
        let what = format!("{}: no node can take {}", of.key, count(self.missing(of), "replica"));
        let eligible = &self.groups.containing(of.key).eligible;
        let down = of.nodes().filter(|node| of.is_down(node));
        let down: Vec<_> =
            down.filter(|node| eligible.contains(node) || of.recorded(node) > 0).collect();
        let evicts = of.containers.iter().any(|container| {
            replica_slots::runs(container) && self.count(of.key, &container.node) == 0
        });
        if down.is_empty() || evicts {
            let group = self.groups.containing(of.key);
            return Err(shortage::explain(of, group, &self.occupancy(), Failure::new(what)));
        }
        for &node in &down {
            if !self.may_keep_slots(of, node) {
                continue;
            }
            while self.missing(of) > 0 && self.count(of.key, node) < of.recorded(node) {
                self.add(of, node);
            }
        }
        let absence = of.world.absences(&down);
        let down = some_of(&down);
        Ok(Some(format!(
            "{what} while {down} is {absence}; bring it back, or change the placement"
        )))
    }

    /// Whether the containers on a down node may run again when it returns. With exclusive slots,
    /// all of them need a place, and no new replica may take one of their slots.
    fn may_keep_slots(&self, of: &Observed<'a>, node: &str) -> bool {
        let replicas = &self.assignments[of.key];
        let adds = replicas.iter().any(|replica| replica.is_vacant() && !of.is_down(replica.node));
        let is_free = |slot| replicas.iter().all(|replica| replica.slot != Some(slot));
        let known = slots::recorded(of).filter(|(slot, holder)| *holder == node && is_free(*slot));
        let needed = of.recorded(node);
        !of.has_exclusive_slots()
            || self.missing(of) >= needed && (!adds || known.count() >= needed)
    }

    fn add(&mut self, of: &Observed<'a>, node: &'a str) {
        // A service can return to a drained node, to join one that has found no other.
        let returns = self.evacuates(of, node);
        let replica = if returns {
            replica_slots::next(of, node, &self.assignments)
        } else {
            ReplicaSlot::vacant(node)
        };
        self.assignments.entry(of.key).or_default().push(replica);
    }

    fn occupancy(&self) -> Occupancy<'a, 's> {
        Occupancy::new(self.services, &self.assignments)
    }

    fn has_resources(&self, of: &Observed<'a>, node: &str) -> bool {
        !of.reserves() || self.occupancy().has_resources(of, node)
    }

    fn missing(&self, of: &Observed<'a>) -> usize {
        of.replicas().saturating_sub(self.assignments[of.key].len())
    }

    fn nodes(&self, key: &str) -> Nodes<'a> {
        self.assignments[key].iter().map(|replica| replica.node).collect()
    }

    fn count(&self, key: &str, node: &str) -> usize {
        self.assignments[key].iter().filter(|replica| replica.node == node).count()
    }
}

/// Reports a down node of a global service. If it `lacks_version`, a deployment is incomplete.
fn report_down_node(of: &Observed<'_>, node: &str, lacks_version: bool, plan: &mut Plan) {
    let absence = of.world.absence(node);
    let mut text =
        format!("{}: {node} is {absence}; run `{}` when it is back", of.key, of.service.command());
    if of.world.is_outdated_list_missing && of.recorded(node) > 0 && !outdated::only_moves(of) {
        text += " (below protocol level 7, its version is unknown)";
    }
    if lacks_version && !outdated::only_moves(of) {
        plan.blocked.push(text);
    } else {
        plan.notices.push(text);
    }
}

/// Whether a replica slot needs no more resources than it has. It then stays, even on an overbooked
/// node.
fn is_reserved(of: &Observed<'_>, replica: &ReplicaSlot<'_>) -> bool {
    !of.reserves()
        || of.is_down(replica.node)
        || replica
            .containers()
            .any(|container| container.reservation.covers(of.service.reservation))
}

/// The nodes that will have a container of every service whose namespaces or volumes `of` uses.
fn beside_owners<'a>(
    of: &Observed<'a>,
    all: &[&Observed<'a>],
    assignments: &Assignments<'a>,
) -> Nodes<'a> {
    let mut nodes: Nodes<'a> = of.nodes().collect();
    for owner in all.iter().filter(|other| of.service.shares.contains(other.key)) {
        let is_filled = |replica: &ReplicaSlot<'_>| {
            owner.is_selected || replica.current.is_some() || of.is_down(replica.node)
        };
        nodes.retain(|node| {
            assignments[owner.key].iter().any(|replica| replica.node == *node && is_filled(replica))
        });
    }
    nodes
}

/// Refuses to give up a replica slot with data if a replica would start elsewhere in its place.
fn check_data_stays(
    of: &Observed<'_>,
    kept: &[ReplicaSlot<'_>],
    lost: &[ReplicaSlot<'_>],
    slot_nodes: &SlotNodes<'_>,
) -> Result<(), Failure> {
    let filled = kept.iter().filter(|replica| !replica.is_vacant()).count();
    let is_needed = |replica: &&ReplicaSlot<'_>| {
        if slots::has_data(replica, slot_nodes) {
            true
        } else if replica.is_vacant() {
            kept.len() < of.replicas() && (kept.is_empty() || of.recorded(replica.node) > 0)
        } else {
            filled < of.replicas()
        }
    };
    let Some(ReplicaSlot { node, .. }) = lost.iter().find(is_needed) else { return Ok(()) };
    let key = of.key;
    let project = &of.service.project;
    Err(Failure::new(format!("the placement of {key} would move it away from its data on {node}"))
        .because_of("data never moves by itself, and a container elsewhere would start without it")
        .because_of(ties::explain_data(of.service))
        .hint(format!(
            "allow {node} again; to move the data, deploy a file that allows both nodes, and run \
             `overlayd volume move {project}_{key} --to NODE`"
        )))
}

/// Reports the volumes that were removed together with a parked container, if a replica starts in
/// its place.
pub(super) fn report_lost_volumes(observed: &Observed<'_>, planned: &ServicePlan, plan: &mut Plan) {
    let deploy = &observed.service.deploy;
    let parked = observed.containers.iter().filter(|container| container.parked);
    for container in parked.filter(|container| planned.creates_on(&container.node)) {
        let name = container.replica();
        let node = &container.node;
        let volumes = container.volumes.iter().filter(|(target, _)| !deploy.is_portable(target));
        let lost = volumes.filter(|(_, volume)| !observed.has_volume(node, volume));
        let losses = lost.map(|(target, _)| {
            format!(
                "the volume at {} of {name} on {node} was removed, so a replacement starts with an \
                 empty one; restore its data from a backup",
                escape_untrusted(target)
            )
        });
        plan.add_data_losses(observed.key, losses);
    }
}
