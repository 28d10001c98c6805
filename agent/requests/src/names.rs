//! Display names of endpoints, and lookup of nodes, networks and services by name or id.

use std::collections::BTreeMap;

use api::compose;
use api::error::Failure;
use codes::ErrorCode;
use desired::replica_names::{is_task_name, may_claim};
use gossip::service::Service;
use gossip::{ClusterState, Deployment, NodeId};

/// The project that a network's labels name.
pub(crate) fn project_in(labels: &BTreeMap<String, String>) -> Option<&str> {
    labels.get(compose::PROJECT).or_else(|| labels.get(LEGACY_PROJECT_LABEL)).map(String::as_str)
}

/// The project label of a stored network that lacks Compose's.
const LEGACY_PROJECT_LABEL: &str = "overlayd.project";

/// The endpoint's name, or its short id if it has none.
pub fn own_name(endpoint: &gossip::Endpoint) -> String {
    endpoint.body.name.clone().unwrap_or_else(|| endpoint.body.id.short())
}

/// The name that `stack ps` gives the endpoint's container, if it is deployed: `shop_db.2`. A worker
/// chooses its labels and aliases, so it gets such a name only for what a manager has placed on it.
pub fn replica_name(endpoint: &gossip::Endpoint, state: &ClusterState) -> Option<String> {
    let node = endpoint.node;
    let labels = &endpoint.body.labels;
    labels.get(compose::STARTED_BY_UP)?;
    let deployment = state.deployment(labels.get(compose::PROJECT)?, labels.get(compose::SERVICE)?);
    let task = endpoint.body.aliases.iter().find(|alias| is_task_name(&endpoint.body, alias));
    let slot = match task {
        Some(task) if !may_claim(state, endpoint, task) => return None,
        Some(task) => task.rsplit('.').nth(1)?.parse::<u32>().ok(),
        // A 0.5.0 agent records no task names.
        None => deployment.and_then(|deployment| only_slot(deployment, node)),
    };
    // The checked slot takes the place of the slot's label.
    let slot_or_node = slot.map_or_else(|| state.node_name(node), |slot| slot.to_string());
    let label = |key: &str| labels.get(key).filter(|_| key != compose::SLOT);
    let name = compose::replica_name(label, &slot_or_node)?;
    let is_placed = deployment.is_some_and(|deployment| {
        deployment.nodes.contains_key(&node)
            || deployment.standbys().iter().any(|standby| standby.node == node)
    });
    (slot.is_some() || is_placed || state.may_name(node, &name)).then_some(name)
}

/// The deployment's slot on `node`, if it has exactly one there.
fn only_slot(deployment: &Deployment, node: NodeId) -> Option<u32> {
    let mut slots = deployment.slots.iter().filter(|(_, holder)| **holder == node);
    let (slot, _) = slots.next()?;
    slots.next().is_none().then_some(*slot)
}

/// The [`replica_name`] and the container's ID, as plans print a name that several containers have.
pub fn unique_replica_name(endpoint: &gossip::Endpoint, state: &ClusterState) -> Option<String> {
    Some(format!("{}.{}", replica_name(endpoint, state)?, crate::containers::id(&endpoint.body)?))
}

/// The endpoints with this [`replica_name`] or [`unique_replica_name`], in any case.
pub fn replicas_named<'a>(state: &'a ClusterState, text: &str) -> Vec<&'a gossip::Endpoint> {
    let text = text.to_ascii_lowercase();
    state.endpoints.values().filter(|endpoint| is_replica_named(state, endpoint, &text)).collect()
}

/// Whether `text`, in lower case, is the endpoint's [`replica_name`] or [`unique_replica_name`].
pub(crate) fn is_replica_named(
    state: &ClusterState,
    endpoint: &gossip::Endpoint,
    text: &str,
) -> bool {
    let project = endpoint.body.labels.get(compose::PROJECT);
    let mut names =
        [replica_name, unique_replica_name].into_iter().filter_map(|name| name(endpoint, state));
    text.contains('.')
        && project.is_some_and(|project| text.starts_with(project))
        && names.any(|name| name.eq_ignore_ascii_case(text))
}

/// The endpoint's [`replica_name`], or else its own. If two containers of a host have the same
/// replica name, the container's ID follows.
pub fn display_name(endpoint: &gossip::Endpoint, state: &ClusterState) -> String {
    let Some(name) = replica_name(endpoint, state) else { return own_name(endpoint) };
    let neighbours = state.endpoints.with(gossip::Tag::Node(endpoint.body.network, endpoint.node));
    // This skips the tasks of other slots without computing their names.
    let prefix = format!("{name}.");
    let has_prefix =
        |body: &gossip::EndpointBody| body.aliases.iter().any(|alias| alias.starts_with(&prefix));
    let is_task = has_prefix(&endpoint.body);
    let mut siblings = neighbours.filter(|other| {
        other.body.id != endpoint.body.id
            && other.body.service == endpoint.body.service
            && has_prefix(&other.body) == is_task
    });
    if siblings.any(|other| replica_name(other, state).as_ref() == Some(&name)) {
        unique_replica_name(endpoint, state).unwrap_or(name)
    } else {
        name
    }
}

/// `network/name`, with the start of the id where there is no name.
pub fn full_name(endpoint: &gossip::Endpoint, state: &ClusterState) -> String {
    format!("{}/{}", network_name(endpoint, state), own_name(endpoint))
}

/// Like [`full_name`], but with the [`display_name`]. It is for messages, and not for their subjects.
pub fn full_display_name(endpoint: &gossip::Endpoint, state: &ClusterState) -> String {
    format!("{}/{}", network_name(endpoint, state), display_name(endpoint, state))
}

fn network_name(endpoint: &gossip::Endpoint, state: &ClusterState) -> String {
    let id = endpoint.body.network;
    state.networks.get(&id).map_or_else(|| id.short(), |network| network.settings.name.clone())
}

/// The endpoint's name and where it is: `web on host3`.
pub fn place(endpoint: &gossip::Endpoint, state: &ClusterState) -> String {
    format!("{} on {}", own_name(endpoint), state.node_name(endpoint.node))
}

/// The endpoints of a node. It does not visit those of other nodes.
pub fn own_endpoints(
    state: &ClusterState,
    node: NodeId,
) -> impl Iterator<Item = &gossip::Endpoint> {
    let on = move |network| state.endpoints.with(gossip::Tag::Node(network, node));
    state.networks.keys().copied().flat_map(on)
}

/// Finds a member by name or id prefix.
///
/// # Errors
/// Nothing matches, or the match is ambiguous.
pub fn find_node(state: &ClusterState, name: &str) -> Result<NodeId, Failure> {
    match state.find_nodes(name).as_slice() {
        [id] => Ok(*id),
        [] => Err(Failure::not_found(ErrorCode::UnknownNode, format!("no node {name}"))
            .hint("overlayd node ls")),
        several => {
            let shown = |id: &NodeId| {
                let facts = state.nodes.get(id).and_then(|node| node.facts.as_ref());
                let at = facts.map(|facts| format!(" at {}", facts.advertise.ip()));
                format!("{} ({id}{})", state.node_name(*id), at.unwrap_or_default())
            };
            let names: Vec<_> = several.iter().map(shown).collect();
            let message = format!("{name} is ambiguous: it matches {}", names.join(", "));
            Err(Failure::bad_request(ErrorCode::Ambiguous, message)
                .hint("use a prefix of the node's id"))
        }
    }
}

/// The network of this name or id.
///
/// # Errors
/// No network matches.
pub fn find_network<'a>(
    state: &'a ClusterState,
    name: &str,
) -> Result<&'a gossip::Network, Failure> {
    state.find_network(name).ok_or_else(|| {
        Failure::not_found(ErrorCode::UnknownNetwork, format!("no network {name}"))
            .hint(format!("overlayd network ls, or overlayd network create {name}"))
    })
}

/// Like [`find_network`], but rejects a name that two networks claim. Use it for irreversible
/// operations.
pub fn find_one_network<'a>(
    state: &'a ClusterState,
    name: &str,
) -> Result<&'a gossip::Network, Failure> {
    let found = find_network(state, name)?;
    let named = state.networks.values().filter(|n| n.settings.name.eq_ignore_ascii_case(name));
    let named: Vec<_> = named.map(|network| network.id.to_string()).collect();
    if named.len() < 2 || name.parse() == Ok(found.id) {
        return Ok(found);
    }
    let message = format!("{name} is ambiguous: it matches the networks {}", named.join(", "));
    Err(Failure::bad_request(ErrorCode::Ambiguous, message)
        .hint("overlayd network inspect ID shows the details of each; use an id prefix instead of the name"))
}

/// Finds a service by full name, name or id prefix.
///
/// # Errors
/// Nothing matches, or the match is ambiguous.
pub fn find_service<'a>(state: &'a ClusterState, text: &str) -> Result<&'a Service, Failure> {
    match state.find_services(text).as_slice() {
        [service] => Ok(service),
        [] => Err(Failure::not_found(ErrorCode::UnknownService, format!("no service {text}"))
            .hint("overlayd service ls")),
        several => {
            let shown = |service: &&Service| format!("{} ({})", service.name(), service.id);
            let names: Vec<_> = several.iter().map(shown).collect();
            Err(Failure::bad_request(
                ErrorCode::Ambiguous,
                format!("{text} is ambiguous: it matches {}", names.join(", ")),
            )
            .hint("use the service's full name or an id"))
        }
    }
}

/// Like [`find_service`], but rejects a name that two services claim. Use it for irreversible
/// operations.
pub fn find_one_service<'a>(state: &'a ClusterState, text: &str) -> Result<&'a Service, Failure> {
    let found = find_service(state, text)?;
    let name = found.body.spec.full_name();
    let is_id = found.id.to_string().starts_with(&text.to_ascii_lowercase());
    let same = state.services.values().filter(|other| other.body.spec.full_name() == name);
    let same: Vec<_> = same.map(|service| service.id.to_string()).collect();
    if is_id || same.len() < 2 {
        return Ok(found);
    }
    let message = format!("{text} is ambiguous: it matches the services {}", same.join(", "));
    Err(Failure::bad_request(ErrorCode::Ambiguous, message)
        .hint("overlayd service inspect ID shows the details of each; use an id prefix instead of the name"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    #[test]
    fn a_deployed_container_has_the_name_that_stack_ps_shows() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(1, app, "shop-web-1", "10.0.0.2");
        let shown = |cluster: &Cluster| display_name(&cluster.state.endpoints[&id], &cluster.state);
        assert_eq!(shown(&cluster), "shop-web-1");
        cluster.label_as_deployed(id);
        let twin = cluster.endpoint(1, app, "shop-web-2", "10.0.0.3");
        assert_eq!(shown(&cluster), "shop_web.host1");
        cluster.label_as_deployed(twin);
        cluster.body(id).aliases = vec!["cafe456789ab".into()];
        assert_eq!(shown(&cluster), "shop_web.host1.cafe456789ab");
        assert_eq!(replicas_named(&cluster.state, &shown(&cluster)).len(), 1);
        assert_eq!(replicas_named(&cluster.state, "Shop_Web.host1").len(), 2);
        cluster.body(id).aliases.push("shop_web.2.0123456789abcdef".into());
        for (label, value, expected) in [
            (compose::SLOT, "7", "shop_web.2"),
            (compose::STANDBY, "true", "shop_web.standby"),
            (compose::SERVICE, "$(reboot)", "shop-web-1"),
            (compose::SERVICE, "web", "shop_web.standby"),
            (gossip::EndpointBody::ONE_OFF, "True", "shop-web-1"),
        ] {
            cluster.body(id).labels.insert(label.into(), value.into());
            assert_eq!(shown(&cluster), expected);
        }
    }

    #[test]
    fn a_worker_has_a_replica_name_only_for_what_is_placed_on_it() {
        let mut cluster = Cluster::new(3);
        let worker = cluster.node(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        cluster.state.services.get_mut(&web).expect("made").body.spec.project = Some("shop".into());
        let id = cluster.endpoint(2, app, "shop-web-1", "10.0.0.2");
        let shown = |cluster: &Cluster| display_name(&cluster.state.endpoints[&id], &cluster.state);
        cluster.label_as_deployed(id);
        cluster.body(id).labels.insert(compose::SLOT.into(), "2".into());
        assert_eq!(shown(&cluster), "shop-web-1");
        cluster.deployment().nodes.insert(worker, 1);
        assert_eq!(shown(&cluster), "shop_web.host2");
        cluster.deployment().slots.insert(1, worker);
        assert_eq!(shown(&cluster), "shop_web.1");
        cluster.body(id).aliases.push("shop_web.2.0123456789abcdef".into());
        assert_eq!(shown(&cluster), "shop-web-1");
        cluster.deployment().slots.insert(2, worker);
        assert_eq!(shown(&cluster), "shop_web.2");
    }

    #[test]
    fn a_name_that_two_nodes_have_means_neither() {
        let mut cluster = Cluster::new(3);
        let [first, second, other] = [0, 1, 2].map(|n| cluster.node(n));
        let facts = cluster.state.nodes.get_mut(&second).and_then(|node| node.facts.as_mut());
        facts.expect("it has them").name = "host0".into();
        let refusal = find_node(&cluster.state, "host0").expect_err("two have it").to_string();
        for expected in [first.to_string(), second.to_string(), "192.0.2.2".into()] {
            assert!(refusal.contains(&expected), "{refusal}");
        }
        let marked = [first, second].map(|id| cluster.state.node_name(id));
        let marked = marked.iter().find(|name| name.contains('~')).expect("one of them is marked");
        assert_ne!(find_node(&cluster.state, marked).expect("one"), other);
        assert_eq!(find_node(&cluster.state, &first.to_string()).expect("one"), first);
        assert_eq!(find_node(&cluster.state, "HOST2").expect("one"), other);
    }

    #[test]
    fn a_name_that_two_networks_claim_removes_neither() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        assert_eq!(find_one_network(&cluster.state, "App").expect("one").id, app);
        let other = cluster.network(0, "app", "10.0.1.0/24");
        cluster.state.networks.get_mut(&other).expect("made").conflict = Some(app);
        assert_eq!(find_network(&cluster.state, "app").expect("who holds it").id, app);
        let refusal = find_one_network(&cluster.state, "app").expect_err("two").to_string();
        assert!([app, other].iter().all(|id| refusal.contains(&id.to_string())), "{refusal}");
        assert_eq!(find_one_network(&cluster.state, &other.to_string()).expect("by id").id, other);
    }

    #[test]
    fn full_id_takes_precedence_over_a_name() {
        let mut cluster = Cluster::new(3);
        let (node, worker) = (cluster.node(1), cluster.node(2));
        let facts = cluster.state.nodes.get_mut(&worker).and_then(|worker| worker.facts.as_mut());
        facts.expect("a member").name = node.to_string();
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.network(0, &app.to_string(), "10.0.1.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        cluster.service(0, app, &web.to_string(), "10.0.0.101");
        let state = &cluster.state;
        assert_eq!(find_node(state, &node.to_string()), Ok(node));
        assert_eq!(find_one_network(state, &app.to_string()).map(|found| found.id), Ok(app));
        assert_eq!(find_one_service(state, &web.to_string()).map(|found| found.id), Ok(web));
    }
}
