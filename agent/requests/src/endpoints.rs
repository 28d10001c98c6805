//! Finds the endpoints that a command's argument means.
//!
//! The argument is `[NETWORK/][NODE/]NAME`, in any case. `NAME` may also be the ID of an endpoint
//! or of a container, or a prefix of either.

use api::error::Failure;
use codes::ErrorCode;
use desired::local::Places;
use gossip::{ClusterState, Endpoint, EndpointId, NodeId, Tag};

use crate::containers;
use crate::names::{full_name, is_replica_named, own_name};

/// How well an argument fits an endpoint. The variants are ordered from best to worst, and only the
/// best matches are returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    FullId,
    Name,
    /// The name of another endpoint in the same sandbox.
    Container,
    IdPrefix,
    ContainerIdPrefix,
    /// `NODE/NAME`, which yields to `NETWORK/NAME`.
    OnNode,
    /// `NODE/PREFIX`, with a prefix of either kind of ID.
    PrefixOnNode,
}

/// The `candidates` that `text` means, sorted by network. Matches on the node `local` hide equally
/// good matches on other nodes.
pub fn among<'a>(
    state: &ClusterState,
    candidates: impl Iterator<Item = &'a Endpoint>,
    local: Option<NodeId>,
    text: &str,
) -> Vec<&'a Endpoint> {
    let text = text.to_ascii_lowercase();
    let parts: Vec<_> = text.splitn(3, '/').collect();
    let nodes = parts.iter().rev().nth(1).map_or_else(Vec::new, |node| state.find_nodes(node));
    let ranked = |endpoint: &'a Endpoint| {
        let is_on = |name: &str| {
            let network = state.networks.get(&endpoint.body.network);
            network.is_some_and(|network| network.settings.name.eq_ignore_ascii_case(name))
        };
        let on_node = |name: &str| {
            if !nodes.contains(&endpoint.node) {
                return None;
            }
            match fit(state, endpoint, name) {
                _ if may_have_lost(endpoint, name) => Some(Fit::OnNode),
                Some(Fit::IdPrefix | Fit::ContainerIdPrefix) => Some(Fit::PrefixOnNode),
                found => found.map(|_| Fit::OnNode),
            }
        };
        let found = match *parts.as_slice() {
            [name] => fit(state, endpoint, name),
            [network, name] if is_on(network) => fit(state, endpoint, name),
            [_, name] => on_node(name),
            [network, _, name] if is_on(network) => on_node(name),
            _ => None,
        };
        Some(((found?, Some(endpoint.node) != local), endpoint))
    };
    let mut found: Vec<_> = candidates.filter_map(ranked).collect();
    let best = found.iter().map(|(rank, _)| *rank).min();
    found.retain(|(rank, _)| Some(*rank) == best);
    found.sort_by_cached_key(|(_, endpoint)| full_name(endpoint, state));
    found.into_iter().map(|(_, endpoint)| endpoint).collect()
}

/// Whether `text` means the endpoint only as the prefix of an ID, which yields to any name.
pub fn is_abbreviated(state: &ClusterState, endpoint: &Endpoint, text: &str) -> bool {
    matches!(
        fit(state, endpoint, &text.to_ascii_lowercase()),
        Some(Fit::IdPrefix | Fit::ContainerIdPrefix)
    )
}

fn fit(state: &ClusterState, endpoint: &Endpoint, name: &str) -> Option<Fit> {
    let body = &endpoint.body;
    let id = endpoint.body.id.to_string();
    let abbreviates = |id: &str| name.len() >= MIN_PREFIX && id.starts_with(name);
    let is_taken = || {
        let mut named = state.endpoints.with(Tag::Name(body.network, name));
        named.any(|other| other.node != endpoint.node && other.body.name.as_deref() == Some(name))
    };
    if id == name {
        Some(Fit::FullId)
    } else if own_name(endpoint) == name
        || containers::ids(body).any(|id| Some(id) == containers::short_id(name))
        || (may_have_lost(endpoint, name) && is_taken())
        || is_replica_named(state, endpoint, name)
    {
        Some(Fit::Name)
    } else if containers::name(body) == name {
        Some(Fit::Container)
    } else if abbreviates(&id) {
        Some(Fit::IdPrefix)
    } else {
        containers::ids(body).any(abbreviates).then_some(Fit::ContainerIdPrefix)
    }
}

/// Whether `name` may be the name of the endpoint's container. The CNI and netavark plugins turn a
/// name that is taken into an alias.
fn may_have_lost(endpoint: &Endpoint, name: &str) -> bool {
    endpoint.body.name.is_none() && endpoint.body.aliases.iter().any(|alias| alias == name)
}

/// The endpoints of the cluster that `text` means on the node `local`.
pub fn matching<'a>(state: &'a ClusterState, local: NodeId, text: &str) -> Vec<&'a Endpoint> {
    let Ok(id) = text.parse::<EndpointId>() else {
        return among(state, state.endpoints.values(), Some(local), text);
    };
    // Programs pass full ids, often of endpoints that are already gone, so these must not cause a
    // scan. A full id that is unknown can match only as a name.
    let named = state.networks.keys().flat_map(|on| state.endpoints.with(Tag::Name(*on, text)));
    match state.endpoints.get(&id) {
        Some(endpoint) => vec![endpoint],
        None => among(state, named, Some(local), text),
    }
}

/// Finds an endpoint. If the container is on several networks, returns its endpoint on the network
/// whose name sorts first. `places` are the sandboxes of the node `local`.
///
/// # Errors
/// Nothing matches, or several containers do.
pub fn find<'a>(
    state: &'a ClusterState,
    local: NodeId,
    places: &Places,
    text: &str,
) -> Result<&'a Endpoint, Failure> {
    let found = matching(state, local, text);
    let first = one_container(state, &found, text)?;
    let sandbox = |endpoint: &Endpoint| places.get(&endpoint.body.id).map(|place| &place.sandbox);
    if found.iter().all(|endpoint| sandbox(endpoint) == sandbox(first)) {
        Ok(first)
    } else {
        Err(ambiguous(state, &found, text))
    }
}

/// Finds exactly one endpoint of the node `local`.
///
/// # Errors
/// Nothing matches, the match is ambiguous, or the endpoint is on another node.
pub fn find_own(state: &ClusterState, local: NodeId, text: &str) -> Result<EndpointId, Failure> {
    let found = matching(state, local, text);
    let endpoint = one_container(state, &found, text)?;
    if endpoint.node != local {
        let node = state.node_name(endpoint.node);
        let message = format!("endpoint {} is on {node}", full_name(endpoint, state));
        return Err(
            Failure::conflict(ErrorCode::NotHere, message).hint(format!("run it on {node}"))
        );
    }
    if found.len() > 1 {
        return Err(ambiguous(state, &found, text));
    }
    Ok(endpoint.body.id)
}

/// The first of the endpoints that were `found` for `text`.
///
/// # Errors
/// There is none, or they belong to several containers.
pub fn one_container<'a>(
    state: &ClusterState,
    found: &[&'a Endpoint],
    text: &str,
) -> Result<&'a Endpoint, Failure> {
    let first = found.first().copied().ok_or_else(|| {
        Failure::not_found(ErrorCode::UnknownEndpoint, format!("no endpoint {text}"))
            .hint("overlayd endpoint ls")
    })?;
    if found.iter().all(|endpoint| containers::key(endpoint) == containers::key(first)) {
        Ok(first)
    } else {
        Err(ambiguous(state, found, text))
    }
}

/// The error for a `text` that matches too many endpoints.
pub fn ambiguous(state: &ClusterState, found: &[&Endpoint], text: &str) -> Failure {
    let shown = |endpoint: &&Endpoint| {
        format!(
            "{} on {} ({})",
            full_name(endpoint, state),
            state.node_name(endpoint.node),
            endpoint.body.id.short()
        )
    };
    let mut names: Vec<_> = found.iter().map(shown).collect();
    names.sort();
    let is_one_node = found.windows(2).all(|pair| pair[0].node == pair[1].node);
    let form = if is_one_node { "NETWORK/NAME" } else { "NODE/NAME" };
    let message = format!("{text} is ambiguous: it matches {}", names.join(", "));
    Failure::bad_request(ErrorCode::Ambiguous, message)
        .hint(format!("use {form} or one of these ids"))
}

const MIN_PREFIX: usize = 4;

#[cfg(test)]
mod tests {
    use desired::local::LocalEndpoint;
    use desired::testing::Cluster;

    use super::*;

    const ID: &str = "cafe456789ab";

    /// `web` is on the network `app` on host 0. A container of the same name on host 1 is on `app`
    /// and on `back`.
    fn replicas() -> (Cluster, [EndpointId; 3]) {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let back = cluster.network(0, "back", "10.0.1.0/24");
        let ids = [(0, app, "10.0.0.2"), (1, app, "10.0.0.3"), (1, back, "10.0.1.3")]
            .map(|(node, network, address)| cluster.endpoint(node, network, "web", address));
        for id in &ids[1..] {
            cluster.body(*id).aliases = vec![ID.into()];
        }
        (cluster, ids)
    }

    fn found(cluster: &Cluster, node: usize, text: &str) -> Result<EndpointId, String> {
        let found = find(&cluster.state, cluster.node(node), &Places::default(), text);
        found.map(|endpoint| endpoint.body.id).map_err(|failure| failure.message)
    }

    #[test]
    fn a_replica_is_found_by_its_node_by_its_container_or_locally() {
        let (cluster, [first, second, back]) = replicas();
        let (full, short) = (format!("{ID:0<64}"), second.short());
        for text in ["Host1/WEB", "app/host1/web", ID, "cafe", full.as_str(), short.as_str()] {
            assert_eq!(found(&cluster, 0, text), Ok(second), "{text}");
        }
        for text in ["back/web", "back/host1/web", "back/cafe"] {
            assert_eq!(found(&cluster, 0, text), Ok(back), "{text}");
        }
        for text in ["web", "App/web"] {
            assert_eq!([0, 1].map(|node| found(&cluster, node, text)), [Ok(first), Ok(second)]);
            assert!(found(&cluster, 2, text).expect_err(text).contains("app/web on host1"));
        }
        for text in ["", "/", "/web", "caf", "host2/web", "back/host0/web", "app/host1/web/"] {
            assert_eq!(found(&cluster, 0, text), Err(format!("no endpoint {text}")));
        }
    }

    #[test]
    fn networks_names_and_full_ids_take_precedence_even_over_local_matches() {
        let (mut cluster, [first, ..]) = replicas();
        let network = cluster.network(0, "host1", "10.0.2.0/24");
        let id = first.to_string();
        let [web, cafe, impostor] =
            ["web", "cafe", id.as_str()].map(|name| cluster.endpoint(2, network, name, "10.0.2.2"));
        assert_eq!(found(&cluster, 1, "host1/web"), Ok(web));
        assert_eq!(found(&cluster, 1, "cafe"), Ok(cafe));
        assert_eq!(found(&cluster, 2, &id), Ok(first));
        cluster.state.endpoints.remove(&first);
        assert_eq!(found(&cluster, 2, &id), Ok(impostor));
    }

    #[test]
    fn a_name_that_a_plugin_turned_into_an_alias_still_means_its_container() {
        let (mut cluster, [_, second, _]) = replicas();
        cluster.body(second).name = None;
        cluster.body(second).aliases.push("web".into());
        assert_eq!(found(&cluster, 1, "app/web"), Ok(second));
        assert_eq!(found(&cluster, 0, "app/host1/web"), Ok(second));
    }

    #[test]
    fn two_local_sandboxes_are_ambiguous_and_a_detach_needs_one_local_endpoint() {
        let (cluster, [_, second, back]) = replicas();
        let (state, local) = (&cluster.state, cluster.node(1));
        let mut places = Places::default();
        for id in [second, back] {
            let (sandbox, ifname) = (id.short(), "eth0".into());
            places
                .insert(id, LocalEndpoint { sandbox, ifname, default_route: true, process: None });
        }
        assert_eq!(find(state, local, &places, "web").expect_err("two").code, "ambiguous");
        assert_eq!(find_own(state, local, ID).expect_err("two").code, "ambiguous");
        assert_eq!(find_own(state, local, "host0/web").expect_err("remote").code, "not_here");
        assert_eq!(find_own(state, local, "app/web"), Ok(second));
    }

    #[test]
    fn a_name_takes_precedence_over_the_prefix_of_an_id() {
        let (mut cluster, [first, second, _]) = replicas();
        let prefix = first.to_string()[..20].to_owned();
        let network = cluster.body(second).network;
        let named = cluster.endpoint(0, network, &prefix, "10.0.0.9");
        for text in [format!("host0/{prefix}"), format!("app/{prefix}"), prefix] {
            assert_eq!(found(&cluster, 0, &text), Ok(named), "{text}");
        }
    }
}
