//! Feeds the event log from a membership's cluster state, SWIM state and tunnel probes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use gossip::{ClusterState, MemberState, Members, Node, NodeId};
use imbl::OrdMap;
use tokio::time::timeout;
use types::Diff as _;

use super::events::Events;
use super::events::changes::Transition;
use super::events::entry::{Entry, Origin};
use super::joined::Joined;
use super::tunnels::{ProbeReport, Transport, Tunnel, TunnelStatus};

/// The state that a membership's first events are relative to.
pub(crate) enum Baseline {
    /// The stored records. Whatever peers add to them happened while the agent was down.
    Stored(Arc<ClusterState>),
    /// The first records of a new cluster.
    Founded(Arc<ClusterState>),
    /// The records after the first sync, on a new member or after the loss of the database.
    AfterSync,
}

/// Runs for the life of a membership.
pub(crate) async fn run(joined: Arc<Joined>, baseline: Baseline) -> anyhow::Result<()> {
    let events = &joined.host.events;
    let (mut before, mut catching_up) = match baseline {
        Baseline::Stored(state) => (state, true),
        Baseline::Founded(state) => {
            let mut created = Entry::new("cluster", &state.genesis.name, "created");
            created.event.requested_by = Some(state.node_name(joined.id));
            events.record(created.origin(Origin::Managers).unique(state.id));
            (state, false)
        }
        Baseline::AfterSync => {
            first_sync(&joined).await;
            (joined.state(), false)
        }
    };
    let mut states = joined.gossip.state();
    let mut members = joined.gossip.members();
    let mut probes = joined.probes.subscribe();
    let mut synced = pin!(synced(&joined));
    let mut is_synced = !catching_up;
    let mut peers = Peers::default();
    loop {
        let after = states.borrow_and_update().clone();
        if !Arc::ptr_eq(&before, &after) {
            let own = joined.id;
            let requests = events.requests();
            let transition =
                Transition { before: &before, after: &after, own, requests, catching_up };
            transition.entries().into_iter().for_each(|entry| events.record(entry));
        }
        // Update the flag only after recording the events, because the state that completes the
        // sync still contains changes that this host missed.
        catching_up = !is_synced;
        let (liveness, report) =
            (members.borrow_and_update().clone(), probes.borrow_and_update().clone());
        peers.liveness(events, &after, &liveness);
        peers.tunnels(events, &after, &report);
        before = after;
        tokio::select! {
            // cancel-safe: watches
            changed = states.changed() => changed?,
            changed = members.changed() => changed?,
            changed = probes.changed() => changed?,
            // cancel-safe: it is pinned outside the loop
            () = &mut synced, if !is_synced => is_synced = true,
        }
    }
}

/// Waits until the state has all records of some peer, or until the timeout.
async fn synced(joined: &Joined) {
    let _ = timeout(SYNC_TIMEOUT, joined.synced()).await;
}

/// As [`synced`], but returns no later than `overlayd join` does, so that the changes made by the
/// user's next command are logged.
async fn first_sync(joined: &Joined) {
    let issuer = joined.state().nodes.get(&joined.id).and_then(|node| node.admitted_by);
    let Some((issuer, _)) = issuer else { return synced(joined).await };
    tokio::select! {
        () = joined.gossip.caught_up_with(issuer, None) => {}
        () = synced(joined) => {}
    }
}

/// What was last reported about each peer.
#[derive(Default)]
struct Peers {
    liveness: BTreeMap<NodeId, MemberState>,
    /// The inputs that `liveness` was computed from.
    last: (OrdMap<NodeId, Node>, Members),
    failed_tunnels: BTreeSet<Tunnel>,
    last_report: Arc<ProbeReport>,
}

impl Peers {
    fn liveness(&mut self, events: &Events, state: &ClusterState, members: &Members) {
        let (old_nodes, old_members) =
            replace(&mut self.last, (state.nodes.clone(), members.clone()));
        let changed = old_nodes.changed(&state.nodes).map(|(id, _)| id);
        for id in changed.chain(old_members.0.changed(&members.0).map(|(id, _)| id)) {
            if !state.nodes.contains_key(id) {
                self.liveness.remove(id);
                continue;
            }
            let Some(member) = members.0.get(id) else { continue };
            let action = match member.state {
                MemberState::Alive => "alive",
                MemberState::Suspect => "suspect",
                MemberState::Down => "down",
                MemberState::Unknown => continue,
            };
            let entry = || Entry::new("node", state.node_name(*id), action);
            match self.liveness.insert(*id, member.state) {
                Some(known) if known == member.state => {}
                // Stream the first contact without logging it. Otherwise each start of the agent
                // would log an event for every member.
                None if member.state == MemberState::Alive => events.stream(entry().event),
                _ => events.record(entry().origin(Origin::node(*id))),
            }
        }
    }

    fn tunnels(&mut self, events: &Events, state: &ClusterState, report: &Arc<ProbeReport>) {
        self.failed_tunnels.retain(|tunnel| state.nodes.contains_key(&tunnel.peer));
        let before = replace(&mut self.last_report, report.clone());
        for (tunnel, [_, status]) in before.tunnels.changed(&report.tunnels) {
            let action = match status {
                Some(TunnelStatus::Down) if self.failed_tunnels.insert(*tunnel) => "unreachable",
                Some(TunnelStatus::Up) if self.failed_tunnels.remove(tunnel) => "reachable",
                _ => continue,
            };
            let protocol = match tunnel.transport {
                Transport::Vxlan => "VXLAN",
                Transport::Wireguard => "WireGuard",
            };
            let detail = format!("{protocol}, udp/{}", tunnel.transport.port(state));
            let entry = Entry::new("node", state.node_name(tunnel.peer), action).detail(detail);
            events.record(entry.origin(Origin::node(tunnel.peer)));
        }
    }
}

const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use desired::testing::{Cluster, member};

    use super::*;

    #[test]
    fn only_transitions_of_peers_are_logged() {
        let (cluster, events, mut peers) = (Cluster::new(2), Events::default(), Peers::default());
        let peer = cluster.node(1);
        for state in [MemberState::Alive, MemberState::Down, MemberState::Down, MemberState::Alive]
        {
            peers.liveness(&events, &cluster.state, &Members::from_iter([(peer, member(state))]));
        }
        let tunnel = Tunnel { peer, transport: Transport::Wireguard };
        for status in [TunnelStatus::Up, TunnelStatus::Down, TunnelStatus::Down, TunnelStatus::Up] {
            let tunnels = [(tunnel, status)].into_iter().collect();
            let report = ProbeReport { tunnels, ..Default::default() };
            peers.tunnels(&events, &cluster.state, &Arc::new(report));
        }
        let actions: Vec<_> = events.since(0).into_iter().map(|event| event.action).collect();
        assert_eq!(actions, ["down", "alive", "unreachable", "reachable"]);
    }

    #[test]
    fn a_peer_that_is_down_is_logged_when_its_admission_arrives() {
        let (cluster, events, mut peers) = (Cluster::new(2), Events::default(), Peers::default());
        let members = Members::from_iter([(cluster.node(1), member(MemberState::Down))]);
        let mut without = cluster.state.clone();
        without.nodes.remove(&cluster.node(1));
        for (state, logged) in [(&without, 0), (&cluster.state, 1), (&cluster.state, 1)] {
            peers.liveness(&events, state, &members);
            assert_eq!(events.since(0).len(), logged);
        }
    }
}
