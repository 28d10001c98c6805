//! Collects each member's probe results for the connectivity matrix. It sends no probes of its own.
//!
//! Only managers may request other members' results. A report has no text, so a member can falsify
//! only its own row.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{
    LinkQuality, PathKind, PeerReachability, ProbeState, Reachability, ReachabilityReport,
};
use gossip::{MemberState, NodeId};
use serde::{Deserialize, Serialize};

use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::cluster::tunnels::{Tunnel, TunnelStatus};

/// Reads another node's probe results.
pub(crate) const PROBE_RESULTS: Call<(), Vec<PeerProbes>> = Call::new("probe_results");

/// One node's probe results for one peer.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PeerProbes {
    peer: NodeId,
    agent: Option<ProbeState>,
    #[serde(default)]
    path: Option<PathKind>,
    vxlan: Option<ProbeState>,
    wireguard: Option<ProbeState>,
    /// The loss and latency through VXLAN and through WireGuard.
    #[serde(default)]
    quality: [Option<LinkQuality>; 2],
}

/// This node's probe results.
pub(crate) fn local_probe_results(joined: &Joined) -> Vec<PeerProbes> {
    let members = joined.members();
    let probes = joined.probes.borrow().clone();
    let plain = joined.plain_peers();
    let relayed = joined.relayed_peers();
    let of_peer = |(&peer, member): (&NodeId, &gossip::Member)| {
        let agent = match member.state {
            MemberState::Alive => Some(ProbeState::Up),
            MemberState::Suspect => Some(ProbeState::Unstable),
            MemberState::Down => Some(ProbeState::Down),
            MemberState::Unknown => None,
        };
        let [vxlan, wireguard] = Tunnel::all_to(peer).map(|tunnel| {
            probes.tunnels.get(&tunnel).map(|status| match status {
                TunnelStatus::Up => ProbeState::Up,
                TunnelStatus::Recovering { .. } => ProbeState::Unstable,
                TunnelStatus::Down => ProbeState::Down,
            })
        });
        let quality = Tunnel::all_to(peer).map(|tunnel| {
            joined.probe_history.borrow().quality(tunnel).filter(|_| !probes.is_down(tunnel))
        });
        let path = match (relayed.contains(&peer), plain.contains(peer)) {
            (true, _) => PathKind::Relayed,
            (false, true) => PathKind::Plain,
            (false, false) => PathKind::Encrypted,
        };
        PeerProbes { peer, agent, path: Some(path), vxlan, wireguard, quality }
    };
    members.0.iter().map(of_peer).collect()
}

/// This node's results, and on a manager those of the other members.
pub(crate) async fn of_cluster(joined: &Joined) -> Reachability {
    let (answers, missing) = if joined.is_manager() {
        PROBE_RESULTS.ask_members(joined, &[MemberState::Down], &()).await
    } else {
        Default::default()
    };
    let state = joined.state();
    let unreachable = state.node_names(missing.unreachable);
    let not_asked = state.node_names(missing.not_asked);
    let mut merged = Reachability { unreachable, not_asked, ..Reachability::default() };
    // Look up the names once, because each lookup scans all nodes.
    let names = state.nodes.keys().map(|id| (*id, state.node_name(*id))).collect();
    for (node, peers) in answers.into_iter().chain([(joined.id, local_probe_results(joined))]) {
        merged.reports.push(report(&names, node, &peers));
    }
    if state.hub.is_some() {
        mark_direct_paths(&mut merged.reports);
    }
    merged.reports.sort_by(|a, b| a.node.cmp(&b.node));
    merged
}

/// Corrects the reports of hosts that know a peer only by its relay address, although it sends to them
/// directly from behind NAT. Their tunnels follow that peer.
fn mark_direct_paths(reports: &mut [ReachabilityReport]) {
    let mut direct = BTreeMap::<String, BTreeSet<String>>::new();
    for report in reports.iter() {
        for peer in report.peers.iter().filter(|peer| peer.path == Some(PathKind::Encrypted)) {
            direct.entry(peer.node.clone()).or_default().insert(report.node.clone());
        }
    }
    for report in reports {
        let Some(senders) = direct.get(&report.node) else { continue };
        for peer in report.peers.iter_mut().filter(|peer| senders.contains(&peer.node)) {
            if peer.path == Some(PathKind::Relayed) {
                peer.path = Some(PathKind::Encrypted);
            }
        }
    }
}

/// Builds one node's report, with peer names in place of IDs. It keeps at most one entry for each
/// other member, whatever the node has sent.
fn report(
    names: &BTreeMap<NodeId, String>,
    node: NodeId,
    peers: &[PeerProbes],
) -> ReachabilityReport {
    let others = peers.iter().filter(|probes| probes.peer != node);
    let unique: BTreeMap<_, _> = others.map(|probes| (probes.peer, *probes)).collect();
    let named = |PeerProbes { peer, agent, path, vxlan, wireguard, quality }| {
        let node = names.get(&peer)?.clone();
        let [vxlan_quality, wireguard_quality] = quality;
        Some(PeerReachability {
            node,
            agent,
            path,
            vxlan,
            wireguard,
            vxlan_quality,
            wireguard_quality,
        })
    };
    ReachabilityReport {
        node: names.get(&node).cloned().unwrap_or_default(),
        peers: unique.into_values().filter_map(named).collect(),
    }
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn a_report_names_each_other_member_at_most_once() {
        let cluster = Cluster::new(3);
        let ids = [0, 1, 2].map(|n| cluster.node(n));
        let names = BTreeMap::from([(ids[0], "own".into()), (ids[1], "peer".into())]);
        let sent = ids.map(|peer| PeerProbes {
            peer,
            agent: None,
            path: None,
            vxlan: None,
            wireguard: None,
            quality: [None; 2],
        });
        let peers = report(&names, ids[0], &sent.repeat(100)).peers;
        assert_eq!(peers.iter().map(|peer| &peer.node).collect::<Vec<_>>(), ["peer"]);
    }
}
