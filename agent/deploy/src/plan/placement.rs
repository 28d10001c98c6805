//! Decides how many seats each service has on each node.
//!
//! A service first keeps the seats that have its containers or data. Only the remaining replicas
//! are placed, so nothing moves for the sake of balance. A service with `failover` also gives up its
//! seats on drained nodes, and takes back those for which no other node has room.

#[cfg(test)]
mod tests;
mod ties;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, told};
use api::text::{count, some_of};

use self::ties::Tie;
use super::groups::Groups;
use super::observed::Observed;
use super::seats::{self, Seat, Seating};
use super::{data, retention};
use crate::model::{Container, FIXED_ADDRESS, Plan};

type Nodes<'a> = BTreeSet<&'a str>;

/// Places the services, which are in dependency order. Adds to the plan's notices, `blocked` and
/// `drained`.
pub(super) fn place<'a>(
    services: &[&'a Observed<'a>],
    plan: &mut Plan,
) -> Result<Seating<'a>, Failure> {
    let mut placer = Placer {
        services,
        groups: Groups::new(services, &mut plan.notices),
        data: services.iter().map(|of| (of.key, data::nodes(of, services))).collect(),
        seating: services.iter().map(|of| (of.key, Vec::new())).collect(),
    };
    // The first pass shows each service where the later ones are. The second reports the errors.
    for of in services {
        let seats = placer.kept(of, &of.nodes().collect()).unwrap_or_default();
        placer.seating.insert(of.key, seats);
    }
    for of in services.iter().filter(|of| of.is_selected) {
        let usable = beside_owners(of, services, &placer.seating);
        let seats = placer.kept(of, &usable)?;
        placer.report_down_seats(of, &seats, plan);
        placer.seating.insert(of.key, seats);
        if of.service.deploy.global {
            placer.fill_global(of, &usable, plan);
        } else {
            placer.fill(of, &usable);
            placer.return_to_drained(of, &usable);
            plan.blocked.extend(placer.settle_shortfall(of)?);
        }
        if of.service.exclusive == Some(FIXED_ADDRESS) && placer.seating[of.key].len() > 1 {
            return Err(Failure::new(format!(
                "{} has a fixed address and several replicas",
                of.key
            ))
            .hint("remove the address, or set `replicas: 1`"));
        }
    }
    for of in services {
        ties::report_drained(of, &placer.seating[of.key], |node| placer.tie(of, node), plan);
    }
    Ok(placer.seating)
}

/// Seats the services on this node alone, which keeps its number of replicas.
pub(super) fn place_locally<'a>(services: &[&'a Observed<'a>]) -> Result<Seating<'a>, Failure> {
    let mut seating = Seating::new();
    for of in services {
        let node = of.world.local.as_str();
        let mut seats = seats::held(of, node, &seating);
        if of.is_selected {
            if !beside_owners(of, services, &seating).contains(node) {
                let owners = some_of(&Vec::from_iter(&of.service.shares));
                return Err(Failure::new(format!("{} needs {owners} on this host", of.key))
                    .hint(format!("add {owners} to the command")));
            }
            let known = [of.recorded(node), seats.len()].into_iter().find(|count| *count > 0);
            seats.resize(known.unwrap_or(of.replicas()).min(of.cap()), Seat::vacant(node));
        }
        seating.insert(of.key, seats);
    }
    Ok(seating)
}

struct Placer<'a, 's> {
    services: &'s [&'a Observed<'a>],
    groups: Groups<'a>,
    /// The nodes with data of each service.
    data: BTreeMap<&'a str, Nodes<'a>>,
    seating: Seating<'a>,
}

impl<'a> Placer<'a, '_> {
    /// The seats that a service keeps among the `usable` nodes.
    fn kept(&self, of: &Observed<'a>, usable: &Nodes<'a>) -> Result<Vec<Seat<'a>>, Failure> {
        let data = &self.data[of.key];
        let others = self.groups.of(of.key).members.iter().filter(|it| it.key != of.key);
        let company: Nodes<'a> = others.flat_map(|it| self.nodes(it.key)).collect();
        let (mut seats, mut lost) = (Vec::new(), Vec::new());
        for node in of.nodes() {
            let mut here = self.claims(of, node);
            let is_stuck = of.is_down(node) && of.recorded(node) > 0 && !of.service.deploy.global;
            if of.is_selected && !is_stuck {
                let may_stay = usable.contains(node) && self.may_stay(of, node, &company);
                lost.extend(here.split_off(if may_stay { of.cap().min(here.len()) } else { 0 }));
            }
            seats.extend(here);
        }
        if of.service.deploy.global {
            return Ok(seats);
        }
        lost.retain(|seat| data.contains(seat.node));
        check_data_stays(of, &seats, &lost)?;
        let untouched = seats.iter().filter(|seat| !of.is_selected && !seat.is_vacant()).count();
        retention::keep(of, seats, of.replicas().max(untouched), data, &company)
    }

    /// The seats that containers, data and records give a service on `node`.
    fn claims(&self, of: &Observed<'a>, node: &'a str) -> Vec<Seat<'a>> {
        let mut seats = seats::held(of, node, &self.seating);
        let least = if self.data[of.key].contains(node) {
            of.recorded(node).max(1)
        } else if of.is_down(node) && (of.service.deploy.global || self.tie(of, node).is_some()) {
            of.recorded(node)
        } else {
            0
        };
        seats.resize(seats.len().max(least), Seat::vacant(node));
        seats
    }

    /// What ties the service to `node`, directly or through a service that it must run beside.
    fn tie(&self, of: &Observed<'a>, node: &str) -> Option<Tie<'a>> {
        let find = |other: &Observed<'a>| Tie::find(other, node, &self.data[other.key]);
        let owners = self.services.iter().filter(|other| of.service.shares.contains(other.key));
        let related = self.groups.of(of.key).members.iter().chain(owners);
        find(of).or_else(|| related.copied().find_map(find))
    }

    fn report_down_seats(&self, of: &Observed<'a>, seats: &[Seat<'a>], plan: &mut Plan) {
        let (key, nodes) = (of.key, Nodes::from_iter(seats.iter().map(|seat| seat.node)));
        for node in nodes.into_iter().filter(|node| of.is_down(node)) {
            if of.service.deploy.global {
                let notice = format!("{key}: {node} is down; run `overlayd up` when it is back");
                plan.notices.push(notice);
            } else {
                plan.blocked.extend(self.tie(of, node).map(|tie| tie.explain(key, node)));
            }
        }
    }

    /// Whether the service may stay on `node`. Members that already have data apart stay apart, but
    /// a service that gets its first mount joins the others.
    fn may_stay(&self, of: &Observed<'a>, node: &str, company: &Nodes<'a>) -> bool {
        if self.data[of.key].contains(node) {
            return of.eligible.contains(node);
        }
        let is_mounted_here = |mount| {
            let uses = |user: &&Container| user.node == node && data::has_mount(user, mount);
            of.containers.iter().any(uses)
        };
        let gains_mount = !of.service.local_mounts().all(is_mounted_here);
        self.groups.of(of.key).eligible.contains(node)
            && !evacuates(of, node)
            && (!gains_mount || company.is_empty() || company.contains(node))
    }

    /// Gives the replicas that found no room their seats on drained nodes back, the best first.
    fn return_to_drained(&mut self, of: &Observed<'a>, usable: &Nodes<'a>) {
        let drained = of.eligible.iter().filter(|node| evacuates(of, node));
        let held = |node: &&'a str| seats::held(of, node, &self.seating).into_iter().take(of.cap());
        let mut seats = Vec::from_iter(drained.flat_map(held));
        seats.sort_by_key(|seat| (seat.condition(), seat.current.is_none()));
        seats.truncate(self.missing(of));
        self.seating.entry(of.key).or_default().extend(seats);
        // An interrupted update can leave a replica with only a parked container, and no seat.
        for node in &self.nodes(of.key) & usable {
            let present = of.containers.iter().filter(|container| container.node == node).count();
            let most = present.min(of.recorded(node)).min(of.cap());
            while self.missing(of) > 0 && self.count(of.key, node) < most {
                self.add(of, node);
            }
        }
    }

    fn fill_global(&mut self, of: &Observed<'a>, usable: &Nodes<'a>, plan: &mut Plan) {
        for node in &(&of.eligible & usable) - &self.nodes(of.key) {
            if !of.is_down(node) && !of.world.nodes[node].drained {
                self.add(of, node);
            }
        }
        if self.seating[of.key].is_empty() {
            plan.notices.push(format!("{}: no available node meets its placement", of.key));
        }
    }

    fn fill(&mut self, of: &Observed<'a>, usable: &Nodes<'a>) {
        while self.missing(of) > 0
            && let Some(node) = self.best_node(of, usable)
        {
            self.add(of, node);
        }
    }

    /// The node for one more replica.
    fn best_node(&self, of: &Observed<'a>, usable: &Nodes<'a>) -> Option<&'a str> {
        let group = self.groups.of(of.key);
        let members = || group.members.iter();
        let occupied: Nodes<'a> = members().flat_map(|it| self.nodes(it.key)).collect();
        // A group spreads to another node only if every member has a replica left for it.
        let may_spread =
            members().all(|it| self.missing(it) > occupied.len() - self.nodes(it.key).len());
        let has_joined = self.nodes(of.key).iter().any(|node| !of.is_down(node));
        let starts_here = members().any(|it| it.replicas() == 1)
            && members()
                .map(|it| &it.service.deploy)
                .all(|it| it.constraints.is_empty() && it.nodes.is_empty());
        let ranked = group.eligible.intersection(usable).filter_map(|&node| {
            let own = self.count(of.key, node);
            let present = members().filter(|it| self.count(it.key, node) > 0).count();
            let is_together = present > 0 || may_spread;
            let is_open = !of.world.nodes[node].drained || own == 0 && present > 0;
            let fits = is_open && !of.is_down(node) && own < of.cap();
            let is_preferred = starts_here && node == of.world.local;
            let load = self.seating.values().flatten().filter(|seat| seat.node == node).count();
            let rank = (
                !is_together,
                self.is_port_taken(of, node),
                own,
                Reverse(present),
                !is_preferred,
                load,
            );
            (fits && (is_together || has_joined)).then_some((rank, node))
        });
        ranked.min().map(|(_, node)| node)
    }

    /// Whether a seat on `node` has the number of one of the service's host ports. Their addresses
    /// or protocols may differ, so the node is only avoided.
    fn is_port_taken(&self, of: &Observed<'a>, node: &str) -> bool {
        self.services.iter().any(|it| {
            !it.service.host_ports.is_disjoint(&of.service.host_ports)
                && self.count(it.key, node) > 0
        })
    }

    /// Handles the replicas that found no room. If a node that is down explains that, they keep
    /// their seats there, and the result says so.
    fn settle_shortfall(&mut self, of: &Observed<'a>) -> Result<Option<String>, Failure> {
        if self.missing(of) == 0 {
            return Ok(None);
        }
        let what = format!("{}: no node can take {}", of.key, count(self.missing(of), "replica"));
        let eligible = &self.groups.of(of.key).eligible;
        let down = of.nodes().filter(|node| of.is_down(node));
        let down: Vec<_> = down.filter(|it| eligible.contains(it) || of.recorded(it) > 0).collect();
        let evicts =
            of.containers.iter().any(|it| seats::runs(it) && self.count(of.key, &it.node) == 0);
        if down.is_empty() || evicts {
            return Err(self.explain_no_room(of, Failure::new(what)));
        }
        for &node in &down {
            while self.missing(of) > 0 && self.count(of.key, node) < of.recorded(node) {
                self.add(of, node);
            }
        }
        let down = some_of(&down);
        Ok(Some(format!("{what} while {down} is down; bring it back, or change the placement")))
    }

    fn explain_no_room(&self, of: &Observed<'a>, failure: Failure) -> Failure {
        let described = of.eligible.iter().map(|node| match &of.world.nodes[*node] {
            it if it.inventory.is_none() => format!("{node} (down)"),
            it if it.drained => format!("{node} (drained)"),
            it => it.name.clone(),
        });
        let mut causes = vec![match of.eligible.is_empty() {
            true => "no node meets its constraints and `x-overlayd.nodes`".to_owned(),
            false => format!("it may run on {}", some_of(&Vec::from_iter(described))),
        }];
        causes.extend(match (of.service.exclusive, of.service.deploy.max_per_node) {
            (Some(what), _) => Some(format!("it has {what}, so a node can run only one replica")),
            (None, most) => most.map(|most| format!("`max_replicas_per_node` is {most}")),
        });
        let members = self.groups.of(of.key).members.iter().map(|it| it.key);
        let related = members.chain(of.service.shares.iter().map(String::as_str));
        let related: BTreeSet<_> = related.filter(|key| *key != of.key).collect();
        if !related.is_empty() {
            let related = some_of(&Vec::from_iter(related));
            causes.push(format!("it must run beside {related}, to share a namespace or data"));
        }
        let mut others = self.groups.of(of.key).members.iter().filter(|other| other.key != of.key);
        causes.extend(others.find_map(|other| of.service.common_mount(other.service)).map(
            |mount| {
                format!(
                    "{mount} keeps them together, unless they list it under `x-overlayd.shared`"
                )
            },
        ));
        Failure { causes, ..failure }.hint(
            "change its placement or replicas, or label a node with `overlayd node update NODE --label-add KEY=VALUE`",
        )
    }

    fn add(&mut self, of: &Observed<'a>, node: &'a str) {
        self.seating.entry(of.key).or_default().push(Seat::vacant(node));
    }

    fn missing(&self, of: &Observed<'a>) -> usize {
        of.replicas().saturating_sub(self.seating[of.key].len())
    }

    fn nodes(&self, key: &str) -> Nodes<'a> {
        self.seating[key].iter().map(|seat| seat.node).collect()
    }

    fn count(&self, key: &str, node: &str) -> usize {
        self.seating[key].iter().filter(|seat| seat.node == node).count()
    }
}

/// Whether the service's replicas should leave `node`, because it is drained.
fn evacuates(of: &Observed<'_>, node: &str) -> bool {
    of.service.deploy.failover.is_some() && of.world.nodes[node].drained
}

/// The nodes that will have a container of every service whose namespaces or volumes `of` uses.
fn beside_owners<'a>(of: &Observed<'a>, all: &[&Observed<'a>], seating: &Seating<'a>) -> Nodes<'a> {
    let mut nodes: Nodes<'a> = of.nodes().collect();
    for owner in all.iter().filter(|it| of.service.shares.contains(it.key)) {
        let is_filled =
            |seat: &Seat<'_>| owner.is_selected || seat.current.is_some() || of.is_down(seat.node);
        nodes.retain(|node| seating[owner.key].iter().any(|it| it.node == *node && is_filled(it)));
    }
    nodes
}

/// Refuses to give up a seat with data if a replica would start elsewhere in its place.
fn check_data_stays(
    of: &Observed<'_>,
    kept: &[Seat<'_>],
    lost: &[Seat<'_>],
) -> Result<(), Failure> {
    let filled = kept.iter().filter(|seat| !seat.is_vacant()).count();
    let is_needed = |seat: &&Seat<'_>| match seat.is_vacant() {
        true => kept.len() < of.replicas() && (kept.is_empty() || of.recorded(seat.node) > 0),
        false => filled < of.replicas(),
    };
    let Some(Seat { node, .. }) = lost.iter().find(is_needed) else { return Ok(()) };
    let key = of.key;
    Err(Failure::new(format!("the placement of {key} would move it away from its data on {node}"))
        .because_of("data never moves by itself, and a container elsewhere would start without it")
        .because_of(ties::explain_data(of.service))
        .hint(format!(
            "allow {node} again; or stop {key} there, copy its data to the new node, run `overlayd rollout {key}` on that node, and retry"
        )))
}

/// Names the volumes that were removed together with a parked container.
pub(super) fn report_lost_volumes(observed: &Observed<'_>, plan: &mut Plan) {
    for container in observed.containers.iter().filter(|container| container.parked) {
        let (key, name, node) = (observed.key, &container.name, &container.node);
        let deploy = &observed.service.deploy;
        let volumes = container.volumes.iter().filter(|(target, _)| !deploy.is_portable(target));
        for (target, _) in volumes.filter(|(_, volume)| !observed.has_volume(node, volume)) {
            plan.notices.push(format!(
                "{key}: the volume at {} of {name} on {node} was removed, so a replacement starts \
                 with an empty one; restore its data from a backup",
                told(target)
            ));
        }
    }
}
