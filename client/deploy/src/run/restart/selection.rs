//! Decides from containers and records alone what a restart touches, and in which order.

use std::cmp::Reverse;
use std::time::Duration;

use api::compose::DRAIN_MS;
use api::error::Failure;
use api::types::ServiceRequest;
use serde_json::json;

use crate::advice::Advice;
use crate::model::{Container, Kind, Project, ReplicaSelector, Service, ServiceName, State, World};
use crate::run::definitions::is_held;

/// The longest drain that a worker's label can ask for.
const MAX_DRAIN: Duration = Duration::from_secs(3600);

/// The containers of one host that restart together.
pub(super) struct Group<'a> {
    /// A container, followed by those that use its namespaces and would lose them.
    pub(super) members: Vec<&'a Container>,
    /// The container through whose network namespace the first member gets its traffic.
    pub(super) network_owner: Option<&'a Container>,
}

/// The groups that restart the `services`. Within a service, those that serve come last.
pub(super) fn groups<'a>(
    world: &'a World,
    definitions: &[ServiceRequest],
    services: &[(String, Option<ReplicaSelector>)],
    advice: &Advice,
) -> Result<Vec<Group<'a>>, Failure> {
    let eligible = || world.all_containers().filter(|container| is_eligible(world, container));
    let mut groups = Vec::<Group<'_>>::new();
    for (name, replica) in services {
        let mut own: Vec<_> = eligible().filter(|container| belongs(container, name)).collect();
        if own.is_empty() {
            check_no_update(world, name, advice)?;
            return Err(Failure::new(format!(
                "{name} has no container to restart on the reachable hosts"
            ))
            .hint("deploy the stack again to create its replicas; a job is not run again"));
        }
        if let Some(replica) = replica {
            own.retain(|container| container.is_selected_by(replica));
            if own.is_empty() {
                return Err(Failure::new(format!(
                    "there is no replica {replica} to restart on the reachable hosts"
                ))
                .hint("`overlayd stack ps` lists the replicas"));
            }
        }
        own.sort_by_key(|container| {
            let is_held =
                definitions.iter().any(|definition| is_held(container, &definition.weights));
            (
                Reverse((container.condition(), container.draining || is_held)),
                container.is_standby(),
            )
        });
        for first in own {
            if groups.iter().any(|group| group.members.contains(&first)) {
                continue;
            }
            let mut members = vec![first];
            while let Some(sidecar) = eligible().find(|other| {
                !members.contains(other) && members.iter().any(|owner| joins(other, owner))
            }) {
                members.push(sidecar);
            }
            groups.retain(|group| !members.contains(&group.members[0]));
            let network_owner = eligible().find(|owner| joins_network(first, owner));
            groups.push(Group { members, network_owner });
        }
    }
    let mut touched =
        groups.iter().flat_map(|group| group.members.iter().chain(&group.network_owner));
    touched.try_for_each(|container| {
        check_no_update(world, &ServiceName::new(&container.service), advice)
    })?;
    Ok(groups)
}

/// Whether `node` may have a container of the service `name` that restarts. A `replica` that a
/// reachable host has needs no other host.
pub(super) fn may_have(
    world: &World,
    name: &str,
    replica: Option<&ReplicaSelector>,
    node: &str,
) -> bool {
    let eligible = world.all_containers().filter(|container| is_eligible(world, container));
    let selected =
        eligible.filter(|container| replica.is_some_and(|own| container.is_selected_by(own)));
    let hosts = Vec::from_iter(selected.map(|container| container.node.as_str()));
    if hosts.is_empty() { has_replicas(world, name, node) } else { hosts.contains(&node) }
}

/// Whether the records place replicas of the service `name` on `node`.
fn has_replicas(world: &World, name: &str, node: &str) -> bool {
    match world.deployments.get(name) {
        Some(record) if !record.nodes.is_empty() => record.nodes.contains_key(node),
        _ => world.backends.get(name).is_some_and(|nodes| nodes.contains_key(node)),
    }
}

/// The settings that draining and waiting need, as far as the containers show them.
pub(super) fn project(name: &str, world: &World) -> Project {
    let describe = |container: &Container| {
        let settings = &container.snapshot.host_config;
        let mode = match world.all_containers().find(|owner| joins_network(container, owner)) {
            Some(owner) => format!("service:{}", owner.service),
            None => settings.network_mode.clone(),
        };
        let exposed = Vec::from_iter(container.snapshot.config.exposed_ports.keys());
        let drain_ms = container.label(DRAIN_MS).and_then(|millis| millis.parse().ok());
        let drain = drain_ms.map(|millis| Duration::from_millis(millis).min(MAX_DRAIN));
        let record = world.deployments.get(&container.service);
        let may_exit = record.is_some_and(|record| record.replicas == 0);
        Service {
            key: container.service.clone(),
            kind: if may_exit { Kind::MayExit } else { Kind::Server },
            deploy: compose::Deploy { drain, ..Default::default() },
            body: json!({"network_mode": mode, "expose": exposed}),
            ..Service::default()
        }
    };
    // The last one decides: a replica that the records place, and no leftover.
    let mut containers = Vec::from_iter(world.all_containers());
    containers.sort_by_key(|container| {
        (is_eligible(world, container), has_replicas(world, &container.service, &container.node))
    });
    let services =
        containers.into_iter().map(|container| (container.service.clone(), describe(container)));
    Project { name: name.to_owned(), services: services.collect(), ..Project::default() }
}

/// Whether a container runs in its service, or is a replica that should.
pub(super) fn is_eligible(world: &World, container: &Container) -> bool {
    let record = world.deployments.get(&container.service);
    if container.parked || record.is_some_and(|record| record.replaced.contains(&container.node)) {
        return false;
    }
    let servers = record.filter(|record| record.replicas > 0);
    let replicas = servers.and_then(|record| record.containers.get(&container.node));
    matches!(container.state, State::Running | State::Restarting)
        || replicas.is_some_and(|ids| ids.contains(&container.short_id()))
}

/// Refuses a service whose update is unfinished. Only a deployment knows which containers stay.
fn check_no_update(world: &World, name: &str, advice: &Advice) -> Result<(), Failure> {
    let is_left_over = |container: &&Container| {
        if container.is_standby() {
            !world.listed_standbys(name).contains(&container.as_standby())
        } else {
            container.parked || container.is_half_parked || container.state == State::Created
        }
    };
    let own = || world.all_containers().filter(|container| belongs(container, name));
    let count =
        own().filter(|container| !container.is_standby() && is_eligible(world, container)).count();
    let wanted = world.deployments.get(name).map_or(0, |record| record.replicas as usize);
    let cause = match own().find(is_left_over) {
        Some(left) => format!("it has left {} on {}", left.replica(), left.node),
        None if wanted > 0 && count > wanted => format!("it has {count} replicas, not {wanted}"),
        None => return Ok(()),
    };
    Err(Failure::new(format!("cannot restart {name}, because its last update is unfinished"))
        .because_of(cause)
        .hint(format!("run `{}` again first", advice.deploy)))
}

fn belongs(container: &Container, name: &str) -> bool {
    container.service.eq_ignore_ascii_case(name)
}

/// Whether `container` uses a namespace of `owner`.
fn joins(container: &Container, owner: &Container) -> bool {
    let mut owners = container.snapshot.host_config.namespace_owners();
    container.node == owner.node && owners.any(|id| id == owner.id)
}

fn joins_network(container: &Container, owner: &Container) -> bool {
    container.node == owner.node
        && container.snapshot.host_config.network_owner() == Some(&owner.id)
}
