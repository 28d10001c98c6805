//! Combines a service's records with the containers that its hosts list.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::error::escape_untrusted;
use api::types::{BackendHealth, Crash, Node};

use super::jobs;
use super::records::Records;
use super::report::{ContainerRole, ContainerState, ContainerStatus, ServiceStatus};
use crate::model::{Container, Health, IMAGE_LABEL, MODE_LABEL, State};
use crate::run::fleet::is_down;

const MODES: [&str; 4] = ["replicated", "global", "replicated-job", "global-job"];

/// The project's containers on each node that was read.
pub(super) type Listings = BTreeMap<String, Vec<Container>>;

pub(super) fn describe(records: &Records, nodes: &[Node], listings: &Listings) -> ServiceStatus {
    let Records { deployment, detail, .. } = records;
    let name = format!("{}_{}", deployment.project, deployment.service);
    let is_own =
        |container: &&Container| container.service.eq_ignore_ascii_case(&deployment.service);
    let mut containers = jobs::on_removed_nodes(deployment, &name);
    let unplaced = containers.len();
    for node in nodes {
        let listing = listings.get(&node.name);
        let blank = ContainerStatus {
            service: name.clone(),
            node: node.name.clone(),
            node_id: node.id.clone(),
            observed: listing.is_some(),
            node_down: is_down(node),
            ..ContainerStatus::default()
        };
        let own = listing.into_iter().flatten().filter(is_own);
        let found: Vec<_> = own.map(|own| from_docker(own, records, blank.clone())).collect();
        containers.extend(from_records(records, node, &found, &blank));
        containers.extend(found);
    }

    let mut active: Vec<_> = containers.iter().filter(|container| container.is_active()).collect();
    active.sort_by_key(|container| Reverse(&container.created));
    let placed = unplaced + deployment.nodes.values().map(|count| *count as usize).sum::<usize>();
    let current =
        listings.values().flatten().filter(|container| is_own(container) && !container.parked);
    let recorded = jobs::current(deployment).map(|version| version.mode.as_str());
    let mode = current
        .filter_map(|container| container.label(MODE_LABEL))
        .chain(recorded)
        .find(|mode| MODES.contains(mode));
    let definition = detail.as_ref().map(|detail| &detail.service);
    let service = ServiceStatus {
        id: definition.map(|service| service.id.clone()),
        name,
        mode: mode.unwrap_or("replicated").to_owned(),
        desired: match (deployment.replicas, placed) {
            (0, 0) => active.len(),
            (0, placed) => placed,
            (replicas, _) => replicas as usize,
        },
        running: active
            .iter()
            .filter(|container| container.state == ContainerState::Running)
            .count(),
        completed: active
            .iter()
            .filter(|task| task.exit_code == Some(0) && task.error.is_none())
            .count(),
        images: distinct(active.iter().flat_map(|container| &container.image)),
        versions: distinct(active.iter().flat_map(|container| &container.version)),
        nodes: active.iter().map(|container| container.node.clone()).collect(),
        updated: active.first().and_then(|container| container.created.clone()),
        ports: definition.map(|service| service.ports.clone()).unwrap_or_default(),
        labels: definition.map(|service| service.labels.clone()).unwrap_or_default(),
        failover: definition.and_then(|service| service.failover.clone()),
        containers: Vec::new(),
    };
    containers.sort_by_cached_key(|container| {
        let node = container.slot.is_none().then(|| container.node.clone());
        (
            container.role == ContainerRole::Standby,
            node,
            container.slot,
            container.role,
            Reverse(container.created.clone()),
        )
    });
    ServiceStatus { containers, ..service }
}

fn distinct<'a>(values: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    values.filter(|value| seen.insert(*value)).cloned().collect()
}

fn role(is_replaced: bool, is_standby: bool) -> ContainerRole {
    match (is_replaced, is_standby) {
        (true, _) => ContainerRole::Replaced,
        (_, true) => ContainerRole::Standby,
        _ => ContainerRole::Replica,
    }
}

fn from_docker(
    container: &Container,
    records: &Records,
    blank: ContainerStatus,
) -> ContainerStatus {
    let snapshot = &container.snapshot;
    let text = |text: &str| (!text.is_empty()).then(|| escape_untrusted(text));
    let is_replaced = container.parked || records.has_replaced(&container.node, &container.id);
    let mut status = ContainerStatus {
        id: container.id.clone(),
        name: Some(container.name.clone()),
        slot: container.slot,
        role: role(is_replaced, container.is_standby()),
        state: match (container.state, container.health) {
            (State::Created, _) => ContainerState::Created,
            (State::Restarting, _) => ContainerState::Restarting,
            (State::Exited(_), _) => ContainerState::Exited,
            _ if container.is_stuck => ContainerState::Paused,
            (_, Some(Health::Starting)) => ContainerState::Starting,
            (_, Some(Health::Unhealthy)) => ContainerState::Unhealthy,
            (State::Running, _) => ContainerState::Running,
        },
        exit_code: if let State::Exited(code) = container.state { Some(code) } else { None },
        restarts: Some(container.restarts),
        last_crash: last_crash(container, records),
        error: text(&snapshot.state.error),
        image: container
            .label(IMAGE_LABEL)
            .map(escape_untrusted)
            .or_else(|| text(&snapshot.config.image)),
        version: container.version.as_deref().map(escape_untrusted),
        created: text(&snapshot.created),
        since: text(match container.state {
            State::Created => &snapshot.created,
            State::Running => &snapshot.state.started_at,
            State::Restarting | State::Exited(_) => &snapshot.state.finished_at,
        }),
        ..blank
    };
    jobs::apply_task(&records.deployment, container.task_id(), &mut status);
    status
}

/// Docker knows of a crash only until the next start. The records have it afterwards.
fn last_crash(container: &Container, records: &Records) -> Option<Crash> {
    let state = &container.snapshot.state;
    let exit_code = state.exit_code.unwrap_or(0);
    if exit_code != 0 && (state.oom_killed || container.state == State::Restarting) {
        Some(Crash { exit_code, oom_killed: state.oom_killed })
    } else {
        records.crashes.get(&container.short_id()).copied()
    }
}

/// The containers that the records place on a node, other than those `found` there.
fn from_records(
    records: &Records,
    node: &Node,
    found: &[ContainerStatus],
    blank: &ContainerStatus,
) -> Vec<ContainerStatus> {
    let deployment = &records.deployment;
    let backends = || records.backends().filter(|backend| backend.node == node.name);
    let standbys = records.standbys().filter(|standby| standby.node == node.name);
    let standbys: BTreeSet<_> = standbys.map(|standby| standby.container.as_str()).collect();
    let listed = deployment.containers.get(&node.name).into_iter().flatten();
    let mut replicas: Vec<_> = listed.map(String::as_str).collect();
    let is_found = |id: &str| found.iter().any(|container| container.id.starts_with(id));
    if blank.observed {
        // An update or a rollout may have created others in their place.
        let present =
            found.iter().filter(|container| container.role == ContainerRole::Replica).count();
        let missing = replicas.len().saturating_sub(present);
        replicas.retain(|id| !is_found(id));
        replicas.truncate(missing);
    } else {
        let attached = backends().filter_map(|backend| backend.container.as_deref());
        let all: BTreeSet<_> = attached.chain(replicas).collect();
        replicas = all.difference(&standbys).copied().collect();
        let placed = deployment.nodes.get(&node.name).map_or(0, |count| *count as usize);
        replicas.resize(placed.max(replicas.len()), "");
    }

    let slots = deployment.slots.iter().filter(|(_, holder)| **holder == node.name);
    let mut slots: Vec<_> = slots.map(|(slot, _)| *slot).collect();
    slots.retain(|slot| found.iter().all(|container| container.slot != Some(*slot)));
    // The records do not say which of several containers has which slot.
    let slot = slots.first().copied().filter(|_| slots.len() == 1 && replicas.len() == 1);
    let absent = replicas.into_iter().chain(standbys.iter().copied().filter(|id| !is_found(id)));
    let describe = |id: &str| {
        let backend = backends().find(|backend| backend.container.as_deref() == Some(id));
        let state = match backend.filter(|_| !is_down(node)).map(|backend| backend.health()) {
            _ if blank.observed => ContainerState::Missing,
            None => ContainerState::Unknown,
            Some(BackendHealth::Starting) => ContainerState::Starting,
            Some(BackendHealth::Unhealthy) => ContainerState::Unhealthy,
            Some(_) => ContainerState::Running,
        };
        let role = role(records.has_replaced(&node.name, id), standbys.contains(id));
        let slot = slot.filter(|_| role == ContainerRole::Replica);
        let mut status =
            ContainerStatus { id: escape_untrusted(id), slot, role, state, ..blank.clone() };
        status.last_crash = records.crashes.get(id).copied();
        jobs::apply_task(deployment, id, &mut status);
        status
    };
    let is_needed = |absent: &ContainerStatus| {
        absent.role != ContainerRole::Standby || !jobs::is_complete(deployment)
    };
    absent.map(describe).filter(is_needed).collect()
}
