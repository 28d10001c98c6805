//! Which members get plain VXLAN and which get WireGuard, and cleartext on untrusted paths.

use api::text::some_of;
use api::types::{PathStatus, Status};
use codes::ProblemCode;
use desired::peer_paths::{advertised, is_trusted_path};
use desired::test_networks::is_test_network;
use gossip::{ClusterState, Level, Member, Members, Network, NodeId};

use super::problem::problem;
use crate::cluster::joined::Joined;

/// Adds the paths, and the problem of a cluster whose level cannot encrypt them.
pub(super) fn report(status: &mut Status, joined: &Joined) {
    let state = joined.state();
    let members = joined.members();
    let plain_peers = joined.plain_peers();
    let cleartext = cleartext_peers(&state, joined.id, &members);
    let others = members.0.keys().copied().filter(|node| !cleartext.contains(node));
    let (plain, encrypted): (Vec<_>, Vec<_>) = others.partition(|node| plain_peers.contains(*node));
    let paths = PathStatus {
        trusted: state.trusted_ranges().map(ToString::to_string),
        plain: state.node_names(plain),
        encrypted: state.node_names(encrypted),
        cleartext: state.node_names(cleartext),
    };
    if !paths.cleartext.is_empty() && state.networks.values().any(may_be_plain) {
        let message = format!(
            "unencrypted networks send cleartext to {}, over addresses that are not private",
            some_of(&paths.cleartext)
        );
        let hint = "upgrade all hosts, then run overlayd cluster raise-level on a manager";
        status.problems.push(problem(ProblemCode::Cleartext, message, hint));
    }
    status.paths = Some(paths);
}

/// The members that get plain VXLAN only because the cluster is below [`Level::PATHS`]. The link to
/// the hub encrypts a relayed path.
fn cleartext_peers(state: &ClusterState, own: NodeId, members: &Members) -> Vec<NodeId> {
    if state.level() >= Level::PATHS {
        return Vec::new();
    }
    let own = advertised(state, own);
    let is_cleartext = |(id, member): &(&NodeId, &Member)| {
        member.address.is_some()
            && !state.is_relayed(**id, member)
            && !is_trusted_path(member, &own, types::is_private)
    };
    members.0.iter().filter(is_cleartext).map(|(id, _)| *id).collect()
}

fn may_be_plain(network: &Network) -> bool {
    !network.is_encrypted() && !network.body.is_physical() && !is_test_network(network)
}
