//! States that an operator has set or must act on: drained nodes, watched and isolated networks, and pending joins.

use api::error::told;
use api::text::some_of;
use api::types::Problem;
use codes::ProblemCode;
use gossip::ClusterState;

use super::problem::problem;
use crate::cluster::joined::Joined;

/// Reports the states that are meant to be temporary.
pub(super) fn problems(state: &ClusterState) -> Vec<Problem> {
    let drained = state.drained.iter().filter(|id| state.nodes.contains_key(id)).map(|id| {
        let name = state.node_name(*id);
        let message = format!("{name} is drained: its backends get no new connections");
        let hint = format!("to resume: overlayd node drain {name} --undo");
        problem(ProblemCode::NodeDrained, message, &hint).subject(format!("node/{name}"))
    });
    let watched = state.networks.values().filter(|it| it.settings.watched).map(|network| {
        let name = &network.settings.name;
        let message = format!("hosts are recording connections on network {name} for overlayd policy learn");
        let hint = format!("if that command is no longer running, stop the recording with overlayd policy learn {name} --for 1s");
        problem(ProblemCode::NetworkWatched, message, &hint).subject(format!("network/{name}"))
    });
    drained.chain(watched).collect()
}

/// Isolation is meant to last, so it is a notice and not a problem.
pub(super) fn isolation_notice(state: &ClusterState) -> Option<String> {
    let isolated = state.networks.values().filter(|network| network.settings.isolated);
    let mut names: Vec<_> = isolated.map(|network| &network.settings.name).collect();
    names.sort();
    (!names.is_empty()).then(|| {
        format!(
            "isolated networks, which deny traffic unless a policy allows it: {}",
            some_of(&names)
        )
    })
}

/// Reports the hosts that wait for approval at this node.
pub(super) fn pending_joins(joined: &Joined) -> Option<Problem> {
    let pending = joined.gossip.pending_joins();
    let hosts: Vec<_> =
        pending.iter().map(|it| format!("{} ({})", told(&it.name), it.address)).collect();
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

    use super::*;

    #[test]
    fn drains_watches_and_isolation_are_reported() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        assert_eq!((problems(&cluster.state), isolation_notice(&cluster.state)), (vec![], None));
        cluster.state.drained.insert(cluster.node(1));
        let settings = &mut cluster.state.networks.get_mut(&app).expect("created").settings;
        (settings.watched, settings.isolated) = (true, true);
        let subjects: Vec<_> =
            problems(&cluster.state).into_iter().filter_map(|it| it.subject).collect();
        assert_eq!(subjects, ["node/host1", "network/app"]);
        assert!(isolation_notice(&cluster.state).is_some_and(|text| text.ends_with(": app")));
    }
}
