//! Selects the recent events that concern a path.

use std::collections::BTreeSet;

use api::types::{Event, WhyRequest};
use desired::rules::claims;
use gossip::{ClusterState, NodeId, Party};
use requests::names;

use super::path::Path;

/// The latest events about the path's endpoints, service, networks, policies, nodes and published
/// port, oldest first.
pub(super) fn concerning(
    state: &ClusterState,
    this: NodeId,
    request: &WhyRequest,
    path: &Path,
    mut events: Vec<Event>,
) -> Vec<Event> {
    let ids = path.client.into_iter().chain(path.servers.iter().map(|server| server.id));
    let endpoints: Vec<_> = ids.filter_map(|id| state.endpoints.get(&id)).collect();
    let networks = endpoints.iter().map(|endpoint| endpoint.body.network).chain(path.network);
    let networks = networks.filter_map(|id| state.networks.get(&id));
    let networks: BTreeSet<_> = networks.map(|network| network.settings.name.as_str()).collect();
    let endpoints: BTreeSet<_> =
        endpoints.iter().map(|endpoint| names::full_name(endpoint, state)).collect();
    let nodes = state.node_names(path.peers().into_iter().chain([path.origin]));
    let service = path.service.and_then(|id| state.services.get(&id));
    // A removed object is no longer in the records, so it is recognised by name: `db`, `shop_db` or
    // `shop-db-1` for `db`.
    let wanted = service.map_or(request.to.as_str(), |service| &service.body.spec.name);
    let wanted = wanted.to_ascii_lowercase();
    let project = service.and_then(|service| service.body.spec.project.as_deref());
    let is_replica = |name: &str| {
        namesake_project(name, &wanted)
            .is_some_and(|found| found.is_empty() || project.is_none_or(|own| own == found))
    };
    let is_on_path = |project: &str| {
        let mut parts = endpoints.iter().flat_map(|name| name.split('/'));
        parts
            .any(|part| part.strip_prefix(project).is_some_and(|rest| rest.starts_with(SEPARATORS)))
    };
    let may_have_served = |name: &str| {
        let Some(project) = namesake_project(name, &wanted) else { return false };
        let is_removed = state.services.values().all(|service| service.name() != name);
        project.is_empty() || is_on_path(project) || (is_removed && path.servers.is_empty())
    };
    let servers = path.servers.iter().filter_map(|server| state.endpoints.get(&server.id));
    let mut targets: BTreeSet<_> = servers.flat_map(claims).chain([wanted.clone()]).collect();
    if let Some((service, network)) = service.zip(path.network) {
        targets.extend(service.body.names_on(network));
    }
    let port = path.port.filter(|_| path.is_published && path.origin == this);
    let port = port.map(|port| format!("{port}/{}", path.protocol));
    events.retain(|Event { subject, name, .. }| match subject.as_str() {
        "node" | "agent" => nodes.contains(name),
        "network" => networks.contains(name.as_str()),
        "policy" => name.split_once(": ").is_some_and(|(network, policy)| {
            networks.contains(network)
                && named_target(policy).is_none_or(|name| targets.contains(name))
        }),
        "service" => {
            service.map_or_else(|| may_have_served(name), |service| service.name() == *name)
        }
        "endpoint" | "backend" => {
            endpoints.contains(name)
                || name.split_once('/').is_some_and(|(network, own)| {
                    networks.contains(network) && (own == wanted || is_replica(own))
                })
        }
        // Match by port alone, because this node's log has events only for its own ports.
        "port" => port.as_deref().is_some_and(|port| name.rsplit(':').next() == Some(port)),
        _ => false,
    });
    events.sort_by_key(|event| event.at_unix_ms);
    events.split_off(events.len().saturating_sub(MAX_EVENTS))
}

/// The target of a policy that reads `web to db:5432/tcp`, unless it is a label or `*`.
fn named_target(policy: &str) -> Option<&str> {
    let (_, rest) = policy.split_once(' ')?;
    let target = rest.strip_prefix("to ")?.split(':').next()?;
    matches!(target.parse(), Ok(Party::Named(_))).then_some(target)
}

/// The project in a name of `service` or of its replica: `shop` in `shop-db-1`, and empty in `db`.
fn namesake_project<'a>(name: &'a str, service: &str) -> Option<&'a str> {
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end_matches(SEPARATORS);
    let prefix = name.strip_suffix(service).or_else(|| stem.strip_suffix(service))?;
    if prefix.is_empty() { Some(prefix) } else { prefix.strip_suffix(SEPARATORS) }
}

const SEPARATORS: [char; 2] = ['-', '_'];
/// How far back events count as recent.
pub(super) const WINDOW_MS: u64 = 3_600_000;
const MAX_EVENTS: usize = 8;

#[cfg(test)]
mod tests {
    use super::namesake_project;

    #[test]
    fn a_services_name_may_end_in_a_digit() {
        assert_eq!(namesake_project("s3", "s3"), Some(""));
        assert_eq!(namesake_project("shop_s3", "s3"), Some("shop"));
        assert_eq!(namesake_project("shop-s3-1", "s3"), Some("shop"));
        assert_eq!(namesake_project("shop_s4", "s3"), None);
        assert_eq!(namesake_project("shop_aws3", "s3"), None);
    }
}
