//! Binds the node names in a physical network's parent interfaces to node ids.
//!
//! A host can be renamed, and another host can take its name. Neither may move endpoints to a
//! different physical network. The names stay in the record, because a request may name a host that
//! has not joined yet.

use std::collections::BTreeMap;

use api::types::NetworkRequest;
use gossip::{ClusterState, NodeId, Parents};

use super::check;
use crate::advice::Advice;

/// The parent interfaces to store for a request. Each node name is bound to the member that
/// currently has the name. If no member has it, the name keeps its binding in `before`, so that
/// applying an unchanged file after a rename changes nothing.
pub fn requested(request: &NetworkRequest, before: &Parents, state: &ClusterState) -> Parents {
    let parents = bind(check::parents(request), state);
    bind_with(parents, |name| {
        before.ids.get(name).copied().filter(|id| state.nodes.contains_key(id))
    })
}

/// Releases the names of former members, and binds each unbound name to the member that has it.
pub fn bind(mut parents: Parents, state: &ClusterState) -> Parents {
    parents.ids.retain(|_, id| state.nodes.contains_key(id));
    bind_with(parents, |name| member(state, name))
}

/// Binds each unbound name to the node that `find` returns. A node gets at most one name, so that
/// it has only one parent interface.
fn bind_with(mut parents: Parents, find: impl Fn(&str) -> Option<NodeId>) -> Parents {
    for name in parents.by_node.keys() {
        if !parents.ids.contains_key(name)
            && let Some(id) = find(name)
            && !parents.ids.values().any(|bound| *bound == id)
        {
            parents.ids.insert(name.clone(), id);
        }
    }
    parents
}

/// The member with exactly this display name or id.
fn member(state: &ClusterState, name: &str) -> Option<NodeId> {
    let by_id = name.parse().ok().filter(|id| state.nodes.contains_key(id));
    // `node_name` scans all nodes, so it is called only for those that can match.
    let candidates = state.nodes.values().filter(|node| {
        node.facts.as_ref().is_some_and(|facts| name.starts_with(facts.name.as_str()))
    });
    by_id.or_else(|| candidates.map(|node| node.id).find(|id| state.node_name(*id) == name))
}

/// The per-node parent interfaces, by the names that the nodes have now.
pub fn by_current_name(parents: &Parents, state: &ClusterState) -> BTreeMap<String, String> {
    let mut shown = parents.by_node.clone();
    shown.retain(|name, _| !parents.ids.contains_key(name));
    shown.extend(
        parents.ids.iter().filter_map(|(name, id)| {
            Some((state.node_name(*id), parents.by_node.get(name)?.clone()))
        }),
    );
    shown
}

/// A notice for each network that sets a parent interface for the name of node `own`, but has bound
/// that name to a different node.
pub fn notices(state: &ClusterState, own: NodeId) -> Vec<String> {
    let name = state.node_name(own);
    let notice = |network: &gossip::Network| {
        let parents = &network.settings.parents;
        let other = parents.ids.get(&name)?;
        let parent = parents.by_node.get(&name)?;
        (state.nodes.contains_key(other) && parents.ids.values().all(|id| *id != own)).then(|| {
            format!(
                "network {} sets parent {parent} for an earlier node named {name} ({}), not for this host; to use it here, run {} or recreate the network",
                network.settings.name,
                other.short(),
                Advice::for_network(state, network).update_command()
            )
        })
    };
    state.networks.values().filter_map(notice).collect()
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    fn request(entries: &[(&str, &str)]) -> NetworkRequest {
        let parents = entries.iter().map(|(node, parent)| ((*node).into(), (*parent).into()));
        NetworkRequest {
            parent: Some("eth0".into()),
            parents: parents.collect(),
            ..NetworkRequest::default()
        }
    }

    fn rename(cluster: &mut Cluster, node: usize, name: &str) {
        let id = cluster.node(node);
        let facts = cluster.state.nodes.get_mut(&id).and_then(|node| node.facts.as_mut());
        facts.expect("it has facts").name = name.into();
    }

    /// The parent interface of each of the three nodes.
    fn used<'a>(parents: &'a Parents, cluster: &Cluster) -> [&'a str; 3] {
        let is_member = |id: &NodeId| cluster.state.nodes.contains_key(id);
        let of = |id| {
            parents
                .interface_for(id, &cluster.state.node_name(id), is_member)
                .expect("there is a default")
        };
        [0, 1, 2].map(|node| of(cluster.node(node)))
    }

    #[test]
    fn parent_stays_with_its_node_when_names_change() {
        let mut cluster = Cluster::new(3);
        let parents =
            requested(&request(&[("host1", "dmz0")]), &Parents::default(), &cluster.state);
        // The older manager keeps the plain name, and node 1 is shown with a suffix.
        rename(&mut cluster, 0, "host1");
        assert_eq!(used(&parents, &cluster), ["eth0", "dmz0", "eth0"]);
        rename(&mut cluster, 1, "other");
        assert_eq!(used(&parents, &cluster), ["eth0", "dmz0", "eth0"]);
        assert_eq!(bind(parents.clone(), &cluster.state), parents);
        let shown = by_current_name(&parents, &cluster.state);
        assert_eq!(shown, [("other".into(), "dmz0".into())].into());

        let lan = cluster.network(0, "lan", "10.0.0.0/24");
        cluster.state.networks.get_mut(&lan).expect("just made").settings.parents = parents;
        assert_eq!([0, 1, 2].map(|n| notices(&cluster.state, cluster.node(n)).len()), [1, 0, 0]);
    }

    #[test]
    fn unchanged_request_keeps_a_renamed_node_until_another_has_its_name() {
        let mut cluster = Cluster::new(3);
        let request = request(&[("host1", "dmz0")]);
        let first = requested(&request, &Parents::default(), &cluster.state);
        rename(&mut cluster, 1, "other");
        assert_eq!(requested(&request, &first, &cluster.state), first);
        rename(&mut cluster, 2, "host1");
        let second = requested(&request, &first, &cluster.state);
        assert_eq!(used(&second, &cluster), ["eth0", "eth0", "dmz0"]);
    }

    #[test]
    fn reinstalled_host_gets_the_parent_of_its_removed_predecessor() {
        let mut cluster = Cluster::new(3);
        let parents =
            requested(&request(&[("host1", "dmz0")]), &Parents::default(), &cluster.state);
        let (old, new) = (cluster.node(1), cluster.node(2));
        cluster.state.nodes.remove(&old);
        rename(&mut cluster, 2, "host1");
        assert_eq!(parents.interface_for(new, "host1", |id| *id != old), Some("dmz0"));
        assert_eq!(bind(parents, &cluster.state).ids, [("host1".into(), new)].into());
    }

    #[test]
    fn unbound_name_matches_by_name_and_is_bound_later() {
        let mut cluster = Cluster::new(3);
        let id = cluster.node(0).to_string();
        let request = request(&[("later", "dmz0"), (&id, "eth9")]);
        let parents = requested(&request, &Parents::default(), &cluster.state);
        rename(&mut cluster, 2, "later");
        assert_eq!(used(&parents, &cluster), ["eth9", "eth0", "dmz0"]);
        let parents = bind(parents, &cluster.state);
        rename(&mut cluster, 2, "other");
        assert_eq!(used(&parents, &cluster), ["eth9", "eth0", "dmz0"]);
    }
}
