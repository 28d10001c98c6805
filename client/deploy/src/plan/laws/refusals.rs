//! Checks that the planner refuses only for a reason that the cluster really has.

use api::error::Failure;

use super::allows;
use crate::model::{Resources, Service};
use crate::plan::simulation::{Cluster, NODES};

pub(super) fn assert_justified(cluster: &Cluster, refusal: &Failure) {
    let message = &refusal.message;
    let named = cluster.project.services.values().find(|service| message.contains(&service.key));
    let service = named.unwrap_or_else(|| panic!("no service is named in: {refusal}"));
    let is_justified = if message.contains("no node can take") {
        certain_room(cluster, service) < service.deploy.replicas
    } else if let Some((_, node)) = message.split_once("away from its data on ") {
        is_displaced(cluster, service, node)
    } else if message.contains("could be a second writer") {
        let record = &cluster.world.deployments[&service.key];
        service.single_writer_mount().is_some()
            && cluster.down.iter().any(|node| record.replaced.contains(*node))
    } else if message.contains("cannot tell which data") {
        let record = cluster.world.deployments.get(&service.key);
        record.is_none_or(|record| record.nodes.is_empty())
            && data_nodes(cluster, service).len() > 1
    } else if message.contains("would write to data that") {
        let mut named =
            cluster.project.services.values().filter(|other| message.contains(&other.key));
        named.any(|other| other.deploy.replicas == 0 && !cluster.running(&other.key).is_empty())
    } else {
        false
    };
    assert!(is_justified, "the refusal has no reason: {refusal}");
}

/// The number of replicas for which there is room, wherever the other services go.
fn certain_room(cluster: &Cluster, service: &Service) -> u32 {
    let is_open = |node: &&str| !cluster.down.contains(node) && !cluster.world.nodes[*node].drained;
    let open = Vec::from_iter(NODES.into_iter().filter(is_open));
    let allowed = open.iter().filter(|node| allows(service, node)).count() as u32;
    let cap = match service.exclusive {
        Some(_) => 1,
        None => service.deploy.max_per_node.unwrap_or(u32::MAX),
    };
    let companions = companions(cluster, service);
    if companions.len() > 1 {
        // Its companions may hold it to any one node.
        let is_free =
            |other: &&Service| other.deploy.constraints.is_empty() && other.deploy.replicas > 0;
        return if open.len() == NODES.len() && companions.iter().all(is_free) { cap } else { 0 };
    }
    if service.reservation == Resources::default() {
        return allowed.saturating_mul(cap);
    }
    // A node has room for two reservations.
    let rivals = cluster
        .project
        .services
        .values()
        .filter(|other| other.key != service.key && other.reservation != Resources::default());
    let taken = rivals.map(|other| other.deploy.replicas).sum();
    (allowed * cap.min(2)).saturating_sub(taken)
}

/// The services that are connected to `service` by namespaces or mounts, including itself.
fn companions<'a>(cluster: &'a Cluster, service: &'a Service) -> Vec<&'a Service> {
    let are_linked = |a: &Service, b: &Service| {
        a.shares.contains(&b.key) || b.shares.contains(&a.key) || a.common_mount(b).is_some()
    };
    let mut found = vec![service];
    while let Some(next) = cluster.project.services.values().find(|other| {
        !found.contains(other) && found.iter().any(|member| are_linked(member, other))
    }) {
        found.push(next);
    }
    found
}

/// Whether the service has data on `node`, and the file may keep a replica from it.
fn is_displaced(cluster: &Cluster, service: &Service, node: &str) -> bool {
    let is_capped = service.deploy.max_per_node.is_some_and(|most| most < service.deploy.replicas);
    data_nodes(cluster, service).contains(&node)
        && (!allows(service, node) || is_capped || !service.shares.is_empty())
}

fn data_nodes(cluster: &Cluster, service: &Service) -> Vec<&'static str> {
    let record = cluster.world.deployments.get(&service.key);
    let has_data = |node: &&str| {
        let volumes =
            &cluster.world.nodes[*node].inventory.as_ref().expect("the true state").volumes;
        let mut sources = service.data_mounts().filter_map(|mount| mount.source.name());
        record.is_some_and(|record| record.data.contains_key(*node))
            || sources.any(|name| volumes.contains(name))
    };
    NODES.into_iter().filter(has_data).collect()
}
