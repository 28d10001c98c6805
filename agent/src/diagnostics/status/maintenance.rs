//! States that an operator has set or must act on: drains, recordings, isolation, policies, pins
//! and pending joins.

use std::collections::BTreeMap;

use api::error::escape_untrusted;
use api::text::some_of;
use api::types::Problem;
use codes::ProblemCode;
use gossip::ClusterState;

use super::problem::problem;
use crate::cluster::joined::Joined;

/// Reports the states that are meant to be temporary.
pub(super) fn problems(state: &ClusterState) -> Vec<Problem> {
    let drained = state.drained.iter().filter(|id| state.nodes.contains_key(*id)).map(|id| {
        let name = state.node_name(*id);
        let message = format!("{name} is drained: its backends get no new connections");
        let hint = format!("to resume: overlayd node drain {name} --undo");
        problem(ProblemCode::NodeDrained, message, &hint).subject(format!("node/{name}"))
    });
    let watched = state.networks.values().filter(|network| network.settings.watched).map(|network| {
        let name = &network.settings.name;
        let message = format!("hosts are recording connections on network {name} for overlayd policy learn");
        let hint = format!("if that command is no longer running, stop the recording with overlayd policy learn {name} --for 1s");
        problem(ProblemCode::NetworkWatched, message, &hint).subject(format!("network/{name}"))
    });
    drained.chain(watched).collect()
}

/// Reports the states that are meant to last, and are therefore not problems.
pub(super) fn notices(state: &ClusterState) -> Vec<String> {
    let isolated = state.networks.values().filter(|network| network.settings.isolated);
    let mut isolated: Vec<_> = isolated.map(|network| network.settings.name.clone()).collect();
    isolated.sort();
    let restricted = policy_counts(state).into_iter().filter(|(_, count)| *count > 0);
    let restricted = restricted.map(|(network, count)| format!("{network} ({count})")).collect();
    let pinned = pins(state).into_iter().map(|(service, node)| format!("{service} to {node}"));
    let lists = [
        ("isolated networks, which deny traffic unless a policy allows it", isolated),
        ("networks with policies", restricted),
        ("pinned services", pinned.collect()),
    ];
    let lists = lists.into_iter().filter(|(_, names)| !names.is_empty());
    let lists = lists.map(|(what, names)| format!("{what}: {}", some_of(&names)));
    let encrypted =
        state.settings.encrypted.then(|| "new networks are encrypted by default".into());
    lists.chain(encrypted).collect()
}

/// The number of policies on each network. A service's `allow_from` counts as one.
pub(crate) fn policy_counts(state: &ClusterState) -> BTreeMap<&str, u64> {
    let policies =
        state.policies.values().filter(|policy| policy.holds).map(|policy| &policy.network);
    let services = state.services.values().filter(|service| service.body.spec.allow_from.is_some());
    let mut counts = BTreeMap::<_, u64>::new();
    for network in policies.chain(services.flat_map(|service| service.body.networks.keys())) {
        *counts.entry(network).or_default() += 1;
    }
    let named = state.networks.values().filter(|network| network.conflict.is_none());
    named
        .map(|network| {
            (network.settings.name.as_str(), counts.get(&network.id).copied().unwrap_or(0))
        })
        .collect()
}

/// The recorded pin of each service that is limited to one replica. A pin to a removed node stays
/// until another node takes it, because the alert for a move compares consecutive values.
pub(crate) fn pins(state: &ClusterState) -> BTreeMap<String, String> {
    let single = state.services.values().filter(|service| state.is_limited_to_one_replica(service));
    single
        .filter_map(|service| Some((service.name(), state.node_name(service.pin.as_ref()?.node?))))
        .collect()
}

/// Reports the hosts that wait for approval at this node.
pub(super) fn pending_joins(joined: &Joined) -> Option<Problem> {
    let pending = joined.gossip.pending_joins();
    let hosts: Vec<_> = pending
        .iter()
        .map(|host| format!("{} ({})", escape_untrusted(&host.name), host.address))
        .collect();
    (!hosts.is_empty()).then(|| {
        let message = format!("waiting for approval to join: {}", some_of(&hosts));
        let hint = format!(
            "run overlayd node approve CODE on {}, with the code that the joining host shows",
            joined.state().node_name(joined.id)
        );
        problem(ProblemCode::JoinPending, message, &hint)
    })
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;
    use gossip::service::PinnedNode;
    use gossip::{Party, PolicyBody};

    use super::*;

    #[test]
    fn drains_watches_and_isolation_are_reported() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        assert_eq!((problems(&cluster.state), notices(&cluster.state)), (vec![], vec![]));
        let drained = cluster.node(1);
        cluster.state.drained.insert(drained);
        let settings = &mut cluster.state.networks.get_mut(&app).expect("created").settings;
        (settings.watched, settings.isolated) = (true, true);
        let subjects: Vec<_> =
            problems(&cluster.state).into_iter().filter_map(|problem| problem.subject).collect();
        assert_eq!(subjects, ["node/host1", "network/app"]);
        assert!(notices(&cluster.state).concat().ends_with("allows it: app"));
    }

    #[test]
    fn policies_pins_and_default_encryption_are_notices() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.network(0, "open", "10.0.1.0/24");
        for (client, holds) in [("web", true), ("removed", false)] {
            let (from, to) = (Party::Named(client.into()), Party::Named("db".into()));
            let policy = PolicyBody { holds, ..PolicyBody::new(app, from, to, [].into()) };
            cluster.state.policies.insert(policy.id(), policy);
        }
        let (id, node) = (cluster.service(0, app, "db", "10.0.0.100"), Some(cluster.node(1)));
        let db = cluster.state.services.get_mut(&id).expect("created");
        (db.body.spec.one_replica, db.body.spec.allow_from) = (true, Some([].into()));
        db.pin = Some(PinnedNode { service: db.name(), revision: 1, node, others: [].into() });
        cluster.state.settings.encrypted = true;
        assert_eq!(
            notices(&cluster.state),
            [
                "networks with policies: app (2)",
                "pinned services: db to host1",
                "new networks are encrypted by default"
            ]
        );
    }

    #[test]
    fn pin_is_still_reported_after_its_node_is_removed() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.service(0, app, "db", "10.0.0.100");
        let removed = cluster.node(1);
        let db = cluster.state.services.get_mut(&id).expect("created");
        db.body.spec.one_replica = true;
        let node = Some(removed);
        db.pin = Some(PinnedNode { service: db.name(), revision: 1, node, others: [].into() });
        cluster.state.nodes.remove(&removed);
        let name = cluster.state.node_name(removed);
        assert_eq!(pins(&cluster.state), [("db".into(), name)].into());
    }

    #[test]
    fn service_with_standbys_is_not_reported_as_pinned() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.service(0, app, "web", "10.0.0.100");
        let node = Some(cluster.node(0));
        let web = cluster.state.services.get_mut(&id).expect("created");
        web.body.spec.project = Some("shop".into());
        web.body.spec.one_replica = true;
        web.pin = Some(PinnedNode { service: web.name(), revision: 1, node, others: [].into() });
        assert_eq!(pins(&cluster.state).len(), 1);
        let standbys = vec![gossip::Standby { node: cluster.node(1), container: "c1".into() }];
        cluster.deployment().failover = Some(gossip::Failover { standbys, ..Default::default() });
        assert!(pins(&cluster.state).is_empty());
    }
}
