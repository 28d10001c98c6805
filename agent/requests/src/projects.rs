//! Converts projects between their API form and their records. A project's services become the
//! requests that define them, which `overlayd up` applies to keep a service or to roll it back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::error::Failure;
use api::names::check_project_name;
use api::types::{
    Dialect, PortRequest, Project, ProjectState, Published, ReleaseId, ServiceOnNetwork,
    ServiceRequest,
};
use codes::ErrorCode;
use desired::addresses::{Rings, vips_on};
use gossip::service::{PublishedPort, Service, SourceList};
use gossip::{ClusterState, NetworkId, NodeId, ServiceId};

use crate::deployments;
use crate::runs::{self, is_digest};
use crate::service_keys::with_plain_keys;

/// The services and deployments of `project`.
pub fn describe(state: &ClusterState, project: &str) -> ProjectState {
    let is_own = |service: &&Service| {
        service.conflict.is_none() && service.body.spec.project.as_deref() == Some(project)
    };
    let mut services: Vec<_> = state.services.values().filter(is_own).collect();
    services.sort_by_key(|service| service.name());
    let vips = valid_vips(state, &services);
    let records = state.deployments.values().filter(|deployment| deployment.project == project);
    let Project { dialect, releases, .. } = summary(state, project);
    ProjectState {
        dialect,
        releases,
        crashes: crate::crashes::in_project(state, project),
        moves: crate::data_moves::describe(state, project),
        history: Some(runs::describe(state, project)),
        services: services.iter().map(|service| request(state, service, &vips)).collect(),
        deployments: records.map(|record| deployments::describe(state, record)).collect(),
    }
}

/// The projects that have services, placed containers or saved releases, sorted by name.
pub fn list(state: &ClusterState) -> Vec<Project> {
    let services = state.services.values().filter(|service| service.conflict.is_none());
    let mut names: BTreeSet<_> =
        services.filter_map(|service| service.body.spec.project.as_ref()).collect();
    let placed = state.deployments.values().filter(|record| !record.nodes.is_empty());
    names.extend(placed.map(|record| &record.project));
    let saved = state.projects.values().filter(|record| !record.releases.is_empty());
    names.extend(saved.map(|record| &record.name).filter(|name| *name != Project::STORE));
    names.into_iter().map(|name| summary(state, name)).collect()
}

/// The record that stores `request`, or `None` if nothing changes.
///
/// # Errors
/// The name or the list of releases is invalid.
pub fn update(state: &ClusterState, request: &Project) -> Result<Option<gossip::Project>, Failure> {
    let Project { name, dialect, releases } = request.clone();
    if name != Project::STORE {
        check_project_name(&name)?;
    }
    let is_valid = releases.len() <= Project::MAX_RELEASES
        && releases.is_sorted_by(|older, newer| older.number < newer.number)
        && releases.iter().all(|release| is_digest(&release.digest));
    if !is_valid {
        return Err(Failure::bad_request(ErrorCode::BadRequest, "the list of releases is invalid")
            .hint(format!(
                "give at most {}, in ascending order, each with a digest of 64 hexadecimal digits",
                Project::MAX_RELEASES
            )));
    }
    let known = crate::data_moves::current(state, &name);
    Ok((summary(state, &name) != *request).then(|| gossip::Project {
        revision: known.revision + 1,
        is_swarm: dialect == Dialect::Swarm,
        releases: releases.into_iter().map(|release| (release.number, release.digest)).collect(),
        ..known
    }))
}

fn summary(state: &ClusterState, name: &str) -> Project {
    let record = state.projects.get(name).cloned().unwrap_or_default();
    // A digest becomes a file name on the managers.
    let releases = record.releases.into_iter().filter(|(_, digest)| is_digest(digest));
    Project {
        name: name.to_owned(),
        dialect: if record.is_swarm { Dialect::Swarm } else { Dialect::Compose },
        releases: releases.map(|(number, digest)| ReleaseId { number, digest }).collect(),
    }
}

type Vips = BTreeMap<(ServiceId, NetworkId), Vec<IpAddr>>;

/// The valid VIPs on the networks of `services`. A request for any other VIP could fail.
fn valid_vips(state: &ClusterState, services: &[&Service]) -> Vips {
    let rings = Rings::new(state);
    let mut vips = Vips::new();
    let networks: BTreeSet<_> =
        services.iter().flat_map(|service| service.body.networks.keys()).collect();
    for network in networks.into_iter().filter_map(|id| state.networks.get(id)) {
        for ((service, vip), claim) in vips_on(state, &rings, network) {
            let valid = vips.entry((service, network.id)).or_default();
            if claim.is_valid() {
                valid.push(vip);
            }
        }
    }
    vips
}

fn request(state: &ClusterState, service: &Service, vips: &Vips) -> ServiceRequest {
    let networks = service.body.networks.iter().map(|(id, on)| {
        let named = state.networks.get(id).filter(|network| network.conflict.is_none());
        let name = named.map_or_else(|| id.to_string(), |network| network.settings.name.clone());
        let vips = vips.get(&(service.id, *id)).cloned().unwrap_or_default();
        (name, ServiceOnNetwork { aliases: on.aliases.clone(), vips })
    });
    let spec = service.body.spec.clone();
    let ports = spec.ports.into_iter().enumerate();
    with_plain_keys!(
        spec,
        ServiceRequest {
            name: spec.name,
            networks: networks.collect(),
            select: spec.select.iter().map(Into::into).collect(),
            nodes: node_ids(&service.body.nodes),
            lenient_aliases: false,
            drain_grace_ms: Some(spec.drain_grace_ms),
            ports: ports
                .map(|(index, published)| port(published, service.body.spec.own_sources_of(index)))
                .collect(),
            allow_from: service.body.spec.allowed_clients().map(|list| list.texts()),
            allow_to: spec.allow_to.map(|list| list.texts()),
            sources: spec.sources.map(|list| list.texts()),
            host_data: spec.host_data,
            swarm: spec.swarm,
            static_addresses: spec.static_addresses,
            external: spec.external.iter().map(ToString::to_string).collect(),
        }
    )
}

fn port(port: PublishedPort, sources: Option<&SourceList>) -> PortRequest {
    PortRequest {
        target: port.target,
        count: port.count,
        published: Published::Fixed(port.published),
        protocol: port.protocol,
        mode: port.mode,
        host_ip: port.host_ip,
        interface: port.interface,
        source_ip: port.source_ip,
        nodes: node_ids(&port.nodes),
        name: port.name,
        sources: sources.map(SourceList::texts),
        place: None,
    }
}

/// Removed nodes stay in the set, because an empty set would allow all nodes.
fn node_ids(nodes: &BTreeSet<NodeId>) -> BTreeSet<String> {
    nodes.iter().map(ToString::to_string).collect()
}
