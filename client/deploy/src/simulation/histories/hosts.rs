//! The model of what happens between commands: hosts fail and return, and agents fail over.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::event::Event;
use crate::simulation::docker::{Container, Docker};
use crate::simulation::state::State;

/// Carries out an event that is no command. Returns `None` if it is impossible.
pub(super) fn apply(state: &mut State, event: &Event) -> Option<()> {
    match *event {
        Event::Crash(key) => {
            let container = oldest_container(state, key)?;
            container.crashes += 1;
            container.started = Some(Instant::now());
            container.drains.clear();
        }
        Event::Prune => {
            for node in up(state) {
                state.docker(node).prune();
            }
        }
        Event::HostFails(node) if up(state).contains(node) => switch_off(state, node)?,
        Event::HostReturns(node) if state.down.contains(node) => boot(state, node),
        Event::HostJoins(node) | Event::AddManager(node) => {
            state.hosts.insert(node, Docker::default());
        }
        Event::HostRemoved(node) if state.hosts.contains_key(node) => {
            switch_off(state, node)?;
            remove(state, node);
        }
        Event::Drain(node) if can_drain(state, node) => _ = state.drained.insert(node),
        Event::Undrain(node) => _ = state.drained.take(node)?,
        Event::UseManager(node) if up(state).contains(node) => use_manager(state, node),
        _ => return None,
    }
    Some(())
}

/// The hosts that can take a replica.
pub(super) fn usable(state: &State) -> BTreeSet<&'static str> {
    &up(state) - &state.drained
}

pub(super) fn can_drain(state: &State, node: &str) -> bool {
    up(state).contains(node) && usable(state).iter().any(|other| *other != node)
}

/// The service's working container that was created first.
pub(super) fn oldest_container<'a>(state: &'a mut State, key: &str) -> Option<&'a mut Container> {
    let all = state.hosts.values_mut().flat_map(|host| &mut host.containers);
    let own = all.filter(|container| container.service() == key && container.works(Instant::now()));
    own.min_by_key(|container| container.id.clone())
}

/// Starts a standby of `web` for each missing replica, and stops the others. The failover crate
/// tests the real rule, with its timers.
pub(super) fn fail_over(state: &mut State) {
    let Some(record) = state.records().deployments.get("web").cloned() else { return };
    let Some(failover) = &record.failover else { return };
    let usable = &usable(state);
    let is_eligible = |node: &str| usable.contains(node) && !record.replaced.contains(node);
    let present = state.containers().filter(|(node, container)| {
        container.service() == "web"
            && container.is_active(Instant::now())
            && !state.records().lists(container)
            && is_eligible(node)
    });
    let mut missing = (record.replicas as usize).saturating_sub(present.count());
    for listed in &failover.standbys {
        let docker = state.docker(&listed.node);
        let standby = docker.containers.iter().find(|own| own.id.starts_with(&listed.container));
        let Some(id) = standby.map(|standby| standby.id.clone()) else { continue };
        if missing > 0 && is_eligible(&listed.node) {
            missing -= 1;
            docker.start(&id).expect("an existing standby");
        } else if missing == 0 {
            docker.stop(&id).expect("an existing standby");
        }
    }
}

fn up(state: &State) -> BTreeSet<&'static str> {
    state.hosts.keys().copied().filter(|node| !state.down.contains(node)).collect()
}

/// Returns `None` if no usable host would remain, or no copy of a release or of the secrets.
fn switch_off(state: &mut State, node: &'static str) -> Option<()> {
    let successor = usable(state).into_iter().find(|other| *other != node)?;
    let records = state.records();
    for project in records.other_projects.values().chain([&records.project]) {
        for id in &project.releases {
            let mut others = up(state).into_iter().filter(|other| *other != node);
            others.find(|other| {
                state.hosts[other].releases_of(&project.name).contains_key(&id.digest)
            })?;
        }
    }
    if state.local == node {
        use_manager(state, successor);
    }
    state.down.insert(node);
    let docker = state.docker(node);
    for container in docker.containers.clone() {
        docker.stop(&container.id).expect("an existing container");
    }
    Some(())
}

/// Docker starts the containers by their restart policy, and the agent stops the replaced ones.
fn boot(state: &mut State, node: &str) {
    state.down.remove(node);
    for container in state.docker(node).containers.clone() {
        let record = state.records().deployments.get(container.service());
        let replaced = record.and_then(|record| record.replaced_containers.get(node));
        let is_replaced = replaced.is_some_and(|ids| ids.contains(&container.short_id()));
        let docker = state.docker(node);
        if is_replaced && container.spec.volumes.is_empty() {
            docker.find(&container.id).expect("an existing container").restart_policy = "no".into();
        } else if container.restart_policy == "always" && container.started.is_some() {
            docker.start(&container.id).expect("an existing container");
        }
    }
}

/// The agent's responses omit a removed node, except as one whose data is lost.
pub(in crate::simulation) fn remove(state: &mut State, node: &str) {
    state.hosts.remove(node);
    state.down.remove(node);
    state.drained.remove(node);
    state.write(|records| {
        records.moves.old.remove(node);
        records.moves.incomplete.remove(node);
        records.moves.unclaimed.retain(|volume| volume.node != node);
        records.moves.pending.take_if(|pending| pending.to == node);
        records.pins.retain(|_, pinned| pinned != node);
        for record in records.deployments.values_mut() {
            if record.data.remove(node).is_some() {
                record.lost_data.insert(node.to_owned());
            }
            record.nodes.remove(node);
            record.replaced.remove(node);
            record.containers.remove(node);
            record.replaced_containers.remove(node);
            record.slots.retain(|_, holder| holder != node);
            if let Some(failover) = &mut record.failover {
                failover.standbys.retain(|standby| standby.node != node);
            }
        }
    });
}

/// The model has no registry, so the user brings the image along.
fn use_manager(state: &mut State, node: &'static str) {
    state.local = node;
    state.docker(node).has_image = true;
}
