//! Turns a service's replica slots into steps and deployment records.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::compose::RESTART_UNHEALTHY;
use api::types::{Deployment, Failover};

use super::observed::Observed;
use super::replica_slots::{ReplicaSlot, is_spare, runs};
use super::{
    data, disposable, eligibility, jobs, order, outdated, replaced, seniority, slots, unclaimed,
};
use crate::model::{
    Container, Health, Kind, New, Project, Service, ServiceName, ServicePlan, StandbyPlan, State,
    Step, Tasks,
};

/// Plans a current container for each of the replica slots on reachable nodes, and removes the
/// others. The containers of the `completed` tasks stay as they are.
pub(super) fn plan(
    project: &Project,
    of: &Observed<'_>,
    replicas: &[ReplicaSlot<'_>],
    completed: &Tasks,
    standbys: StandbyPlan,
) -> ServicePlan {
    let Pairing { duplicates, predecessors, surplus } = pair(of, replicas, completed);
    let replicas = &mut replicas.to_vec()[..];
    slots::assign(of, replicas, &predecessors);
    let reachable: Vec<_> =
        replicas.iter().copied().filter(|replica| !of.is_down(replica.node)).collect();
    let duplicate_count = duplicates.len();
    let removal = |old: &Container| Step { new: None, old: Some(old.clone()) };
    let steps = duplicates.into_iter().map(removal).chain(steps(of, replicas, &predecessors));
    let mut steps = Vec::from_iter(steps.chain(surplus.into_iter().map(removal)));
    let finished =
        Vec::from_iter(of.containers.iter().copied().filter(|container| {
            !container.parked && completed.contains_key(&container.short_id())
        }));
    let used = steps
        .iter()
        .flat_map(|step| &step.old)
        .chain(finished.iter().copied())
        .chain(replicas.iter().filter_map(|replica| replica.current));
    let used: BTreeSet<_> = used.map(|container| &container.id).collect();
    let garbage = of
        .containers
        .iter()
        .copied()
        .filter(|container| !used.contains(&container.id))
        .cloned()
        .collect();
    let is_done = |step: &Step| {
        matches!(step, Step { new: Some(New::Existing(container)), old: None }
            if is_settled(of.service, container) && !is_in_doubt(of, container))
    };
    let mut settled = Vec::new();
    // An interrupted run may have left the traffic with a standby, although the replicas run.
    if steps.iter().all(is_done) && !standbys.removes_running() {
        settled.extend(reachable.iter().filter_map(|replica| replica.current).cloned());
        steps.clear();
    }
    let only = reachable.first().map(|replica| replica.node).filter(|_| replicas.len() == 1);
    let hosts = replicas
        .iter()
        .map(|replica| replica.node)
        .chain(standbys.added.iter().map(String::as_str));
    let bases = hosts.filter_map(|node| Some((node.to_owned(), data::base(of, node)?)));
    let after = record_after(project, of, replicas, completed, &standbys);
    let mut given_up = replaced::containers(&after, of.world);
    let data = data::known_nodes(of);
    given_up.retain(|node, _| !data.contains(node.as_str()));
    let gives_up_first = of.has_exclusive_slots() && steps.iter().any(|step| step.new.is_some());
    let mut plan = ServicePlan {
        key: of.key.to_owned(),
        stop_first: order::stop_first(project, of, &steps),
        contract_change: of.service.contract_change.clone(),
        quorum: order::quorum(of, reachable.len(), completed.len()),
        fenced: of.fenced.iter().copied().cloned().collect(),
        steps,
        duplicate_count,
        garbage,
        pin: only.filter(|node| of.pin.is_some_and(|pin| pin != *node)).map(str::to_owned),
        bases: bases.collect(),
        empty_nodes: seniority::empty_nodes(of, replicas),
        during: record_during(of, replicas, &after),
        after,
        settled,
        completed: completed.len().saturating_sub(finished.len()),
        standbys,
        given_up,
        gives_up_first,
    };
    plan.during.unfinished = of.is_unfinished() || !plan.steps.is_empty();
    let is_updating = plan.changes_failover();
    plan.during.failover.iter_mut().for_each(|failover| failover.updating = is_updating);
    plan
}

/// The containers that leave.
struct Pairing<'a> {
    /// Those that repeat a slot which must run only once. A node can return with one after an
    /// interrupted run that has not named it as replaced.
    duplicates: Vec<&'a Container>,
    /// The container that each replica slot replaces.
    predecessors: Vec<Option<&'a Container>>,
    /// The other running ones that no replica slot replaces.
    surplus: Vec<&'a Container>,
}

fn pair<'a>(of: &Observed<'a>, replicas: &[ReplicaSlot<'a>], completed: &Tasks) -> Pairing<'a> {
    let assigned: BTreeSet<_> = replicas
        .iter()
        .flat_map(|replica| replica.containers())
        .map(|container| &container.id)
        .collect();
    let stays = |container: &Container| {
        assigned.contains(&container.id) || completed.contains_key(&container.short_id())
    };
    let surplus = || of.containers.iter().copied().filter(|container| !stays(container));
    // An agent may be about to start an exited container again, so that one is parked too.
    let may_restart = |old: &Container| !is_spare(old) && old.label(RESTART_UNHEALTHY).is_some();
    let mut running: Vec<_> = surplus().filter(|old| runs(old) || may_restart(old)).collect();
    let mut parked: Vec<_> = surplus().filter(|old| old.parked && !runs(old)).collect();
    parked.sort_by_key(|container| container.condition());
    let mut predecessors = Vec::from_iter(replicas.iter().map(|replica| replica.old));
    // A container that has yet to start replaces one that lost its replica slot, perhaps elsewhere.
    let mut open =
        Vec::from_iter(replicas.iter().zip(&mut predecessors).filter(|(replica, old)| {
            !of.is_down(replica.node)
                && !replica.current.is_some_and(|current| is_settled(of.service, current))
                && old.is_none_or(|old| is_spare(old) && !runs(old))
        }));
    // Those with the same slot are paired first.
    open.retain_mut(|(replica, old)| {
        let twin =
            running.iter().position(|other| replica.slot.is_some() && other.slot == replica.slot);
        **old = twin.map(|index| running.remove(index)).or(**old);
        twin.is_none()
    });
    let is_unique = of.has_exclusive_slots();
    let mut taken = BTreeSet::from_iter(replicas.iter().filter_map(|replica| replica.slot));
    let (duplicates, mut running): (_, Vec<_>) = running
        .into_iter()
        .partition(|old| is_unique && old.slot.is_some_and(|slot| !taken.insert(slot)));
    let has_replica = |slot| replicas.iter().any(|replica| replica.slot == Some(slot));
    // A replica without a slot chooses first, or it could inherit from a parked container a slot
    // that still runs.
    open.sort_by_key(|(replica, _)| replica.slot.is_some());
    for (replica, old) in open {
        running.sort_by_key(|container| (container.node == replica.node, container.condition()));
        // A rollback would start another slot's container beside that slot's own, on its data.
        let is_free = |old: &mut &Container| {
            !is_unique || old.slot == replica.slot || !old.slot.is_some_and(has_replica)
        };
        *old = running.pop().or(*old).or_else(|| parked.extract_if(.., is_free).next());
    }
    Pairing { duplicates, predecessors, surplus: running }
}

/// The step of each replica slot on a reachable node.
fn steps(
    of: &Observed<'_>,
    replicas: &[ReplicaSlot<'_>],
    predecessors: &[Option<&Container>],
) -> Vec<Step> {
    let reachable =
        replicas.iter().zip(predecessors).filter(|(replica, _)| !of.is_down(replica.node));
    let steps = reachable
        .map(|(replica, old)| Step { new: Some(occupant(of, replica)), old: old.cloned() });
    let mut steps = Vec::from_iter(steps);
    unclaimed::claim(of, &mut steps);
    // Additions come first, and the containers that work are replaced last.
    steps.sort_by_key(|step| {
        let condition = step.old.as_ref().map(|old| Reverse(old.condition()));
        (condition, matches!(step.new, Some(New::Create { .. })))
    });
    steps
}

fn occupant(observed: &Observed<'_>, replica: &ReplicaSlot<'_>) -> New {
    if let Some(container) = replica.current {
        return New::Existing(Box::new(container.clone()));
    }
    let mut inherit = BTreeMap::new();
    for target in observed.service.anonymous_targets() {
        if let Some(old) = replica.old
            && let Some(volume) = disposable::handed_over(observed, old, target)
            && observed.has_volume(replica.node, &volume)
        {
            inherit.insert(target.clone(), volume);
        }
    }
    New::Create { node: replica.node.to_owned(), slot: replica.slot, inherit }
}

/// Whether a current container needs neither a start nor a wait.
fn is_settled(service: &Service, container: &Container) -> bool {
    match container.state {
        State::Running => !service.must_complete() && container.health != Some(Health::Starting),
        State::Exited(code) => service.kind != Kind::Server && code == 0,
        State::Created | State::Restarting => false,
    }
}

/// Whether an unfinished run may have left a running container drained, or between two crashes.
fn is_in_doubt(of: &Observed<'_>, container: &Container) -> bool {
    let may_crash_again = container.restarts > 0 && container.health.is_none();
    of.is_unfinished() && runs(container) && (container.draining || may_crash_again)
}

fn record_after(
    project: &Project,
    of: &Observed<'_>,
    replicas: &[ReplicaSlot<'_>],
    completed: &Tasks,
    standbys: &StandbyPlan,
) -> Deployment {
    let mut nodes: BTreeMap<String, u32> = BTreeMap::new();
    for replica in replicas {
        *nodes.entry(replica.node.to_owned()).or_default() += 1;
    }
    let Deployment { mut containers, mut replaced_containers, .. } =
        of.deployment.cloned().unwrap_or_default();
    containers.retain(|node, _| of.is_down(node));
    replaced_containers.retain(|node, _| of.is_down(node));
    let mut slots = slots::record(of, replicas);
    for (id, node) in jobs::placed(of, completed) {
        *nodes.entry(node.clone()).or_default() += 1;
        containers.entry(node.clone()).or_default().insert(id.clone());
        if let Some(slot) = completed[id].slot {
            slots.entry(slot).or_insert_with(|| node.clone());
        }
    }
    let replaced = of.nodes().filter(|node| of.is_down(node)).filter(|node| {
        of.deployment.is_some_and(|before| before.replaced.contains(*node))
            || of.recorded(node) > 0 && !nodes.contains_key(*node)
    });
    let has_standbys = !standbys.kept.is_empty() || !standbys.added.is_empty();
    let deploy = &of.service.deploy;
    let settings = deploy
        .failover
        .filter(|_| has_standbys || standbys.awaits_hosts || !deploy.failover_by_default);
    let failover = settings.map(|settings| Failover {
        standbys: standbys.kept.iter().map(Container::as_standby).collect(),
        delay_ms: settings.delay.as_millis().try_into().unwrap_or(u64::MAX),
        ..Failover::default()
    });
    let lacks_hosts = deploy.failover.is_some()
        && failover.is_none()
        && !nodes.is_empty()
        && deploy.constraints.iter().all(eligibility::admits_new_nodes)
        && deploy.nodes.is_empty();
    let data = data::record(of, replicas);
    Deployment {
        hosts_for_failover: u32::try_from(of.world.nodes.len() + 1).ok().filter(|_| lacks_hosts),
        mounts_swarm_socket: of.service.socket.as_ref().is_some_and(|socket| socket.is_swarm()),
        failover_stated: deploy.failover.is_some() && !deploy.failover_by_default,
        stored_values: of.service.stored_values.clone(),
        project: project.name.clone(),
        service: ServiceName::new(of.key).into(),
        replicas: match of.service.kind {
            Kind::Server if of.service.deploy.global => nodes.values().sum(),
            Kind::Server => of.service.deploy.replicas,
            Kind::Job | Kind::MayExit => 0,
        },
        replaced: replaced.map(str::to_owned).collect(),
        outdated: outdated::nodes(of, replicas),
        data_paths: data::record_paths(of, replicas, &data),
        data,
        data_ranks: seniority::record(of, replicas),
        disposable: disposable::paths_after(of),
        lost_data: of.deployment.map(|before| before.lost_data.clone()).unwrap_or_default(),
        slots,
        job_versions: Vec::new(),
        unfinished: false,
        nodes,
        failover,
        containers,
        replaced_containers,
    }
}

/// The record that names every node that may have containers or data if the run is interrupted.
fn record_during(
    of: &Observed<'_>,
    replicas: &[ReplicaSlot<'_>],
    after: &Deployment,
) -> Deployment {
    let mut during = of.deployment.filter(|_| of.is_deployed()).unwrap_or(after).clone();
    // A rollback keeps this record, and the old version's mounts may not be shared or disposable.
    during.data = of.deployment.map(|before| before.data.clone()).unwrap_or_default();
    during.data.retain(|_, _| of.service.data_mounts().next().is_none());
    during.data.extend(after.data.clone());
    let paths = data::known_paths(of.deployment).filter(|_| !during.data.is_empty());
    during.data_paths =
        paths.map(|paths| after.data_paths.clone().into_iter().flatten().chain(paths).collect());
    during.data_ranks = seniority::record_during(of, &after.data_ranks, replicas);
    for (node, count) in &after.nodes {
        during.nodes.entry(node.clone()).or_insert(*count);
    }
    if of.service.data_mounts().next().is_some() {
        during.slots.clone_from(&after.slots);
    }
    during.disposable = disposable::paths_during(of);
    during.replaced.retain(|node| of.is_down(node));
    during.replaced_containers.clone_from(&after.replaced_containers);
    during.failover = of.deployment.and_then(|before| before.failover.clone());
    during.hosts_for_failover = of.deployment.and_then(|before| before.hosts_for_failover);
    during.mounts_swarm_socket |= after.mounts_swarm_socket;
    during.stored_values.extend(after.stored_values.iter().cloned());
    during
}
