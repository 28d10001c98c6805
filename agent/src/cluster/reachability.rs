//! Probes peers through the tunnels to find which are unreachable from this host. Services, DNS and
//! egress use the result.
//!
//! The probe is an ICMPv6 echo request to the peer's router address on a shared network. The peer's
//! kernel replies, whether its agent runs or not. If its agent is down, its keeper is also asked
//! which endpoints have exited. This module does the I/O and publishes the results on watches.
//! [`Tracker`] makes the decisions.

mod echo;
mod exited;
mod hubs;
mod saved;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use desired::Unreachable;
use desired::peer_paths::through_nat;
use desired::test_networks::shared_networks;
use gossip::{ClusterState, EndpointId, MemberState, Members, NodeFacts, NodeId, Tag};
use reachability::{Detours, Tracker, Verdicts, joined_networks};
use tokio::sync::{mpsc, watch};
use tracing::{debug, info, warn};
use types::Diff;

use crate::cluster::joined::Joined;
use crate::cluster::tunnels::{ProbeReport, Transport, Tunnel, TunnelStatus};
use crate::runtime::watches::publish;
pub(crate) use saved::recall;
use sockets::{ProbeReply, ProbeSockets};

/// The state of a peer's host, from SWIM and tunnel probes combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostStatus {
    /// Its agent responds, or did a moment ago.
    Up,
    /// Its agent responds, but probes through at least one tunnel fail.
    NoTunnel,
    /// Its agent is down, but its kernel responds, so its workloads keep running.
    AgentLost,
    /// Neither its agent nor its kernel responds.
    Lost,
}

/// The state of the host of `node`.
pub(crate) fn host(joined: &Joined, node: NodeId) -> HostStatus {
    let probes = joined.probes.borrow().clone();
    let is_blocked = Tunnel::all_to(node).into_iter().any(|tunnel| probes.is_down(tunnel));
    let answers = probes.of_peer(node).map(|status| status != TunnelStatus::Down);
    // When there are more tunnels than the probe budget allows, a tunnel might not be probed until
    // the peer's SWIM state changes.
    let is_unprobed = || {
        probes.is_limited
            && shared_networks(&joined.state(), joined.id, node)
                .any(|network| !network.body.is_physical())
    };
    match (joined.members().0.get(&node).map(|member| member.state), answers) {
        _ if node == joined.id => HostStatus::Up,
        (Some(MemberState::Alive), _) if is_blocked => HostStatus::NoTunnel,
        (Some(MemberState::Alive), _) => HostStatus::Up,
        (Some(MemberState::Down), Some(true)) => HostStatus::AgentLost,
        (Some(MemberState::Down), None) if is_unprobed() => HostStatus::Up,
        (Some(MemberState::Down), None) | (_, Some(false)) => HostStatus::Lost,
        _ => HostStatus::Up,
    }
}

/// Probes peers and publishes which ones are unreachable.
#[derive(Debug)]
pub(crate) struct Prober {
    unreachable: watch::Sender<Arc<Unreachable>>,
    run_dir: PathBuf,
}

impl Prober {
    pub(crate) fn new(run_dir: &Path, unreachable: watch::Sender<Arc<Unreachable>>) -> Self {
        Self { unreachable, run_dir: run_dir.to_owned() }
    }

    /// Runs for the life of a membership. `fast_path` reports the peers that the fast path has
    /// exchanged packets with.
    pub(crate) async fn run(
        self,
        joined: Arc<Joined>,
        fast_path: mpsc::Receiver<Vec<NodeId>>,
    ) -> anyhow::Result<()> {
        let hubs = hubs::run(&joined, |down| self.publish_hubs(down));
        tokio::try_join!(self.probe_peers(&joined, fast_path), hubs).map(drop)
    }

    async fn probe_peers(
        &self,
        joined: &Joined,
        mut fast_path: mpsc::Receiver<Vec<NodeId>>,
    ) -> anyhow::Result<()> {
        let mut states = joined.gossip.state();
        let mut members = joined.gossip.members();
        let mut persisted = joined.host.local.clone();
        let mut tracker = Tracker::new(joined.id, self.unreachable.borrow().clone());
        let mut sockets = ProbeSockets::default();
        let mut detours = Detours::default();
        // Restored detours last 30 s, because the failure count is not saved.
        for peer in &self.unreachable.borrow().detours {
            detours.failed(Instant::now(), *peer);
        }
        let mut down_peers = BTreeSet::new();
        // Endpoints that a keeper reported as exited. Each stays here until its record is deleted
        // or the keeper reports it as running.
        let mut ended: BTreeMap<EndpointId, NodeId> = BTreeMap::new();
        let mut last = None;
        let mut here = BTreeMap::new();
        let mut provisional = joined.gossip.provisional();
        let mut is_alone = false;
        let mut next_traffic_poll = Instant::now();
        loop {
            let now = Instant::now();
            let (state, swim) =
                (states.borrow_and_update().clone(), members.borrow_and_update().clone());
            let was_here = mem::replace(
                &mut here,
                joined_networks(&state, &persisted.borrow_and_update().uplinks),
            );
            sockets.keep(&joined.host.kernel, &here);
            // Replies wake this loop many times a second, so the inputs are compared only after a
            // change.
            let (is_same_state, is_same_swim) = match last.replace((state.clone(), swim.clone())) {
                Some(last) => (Arc::ptr_eq(&last.0, &state), Arc::ptr_eq(&last.1, &swim)),
                None => (false, false),
            };
            if !is_same_state || !is_same_swim {
                tracker.set_members(now, &state, &swim);
                self.publish_dead_agents(&swim);
            }
            if !is_same_state || was_here != here || tracker.has_moved_peers() {
                tracker.set_paths(now, &state, &here, |network| sockets.is_open(network));
            }
            while let Ok(peers) = fast_path.try_recv() {
                for peer in peers {
                    tracker.saw_tunnel_traffic(now, Tunnel { peer, transport: Transport::Vxlan });
                }
            }
            if tracker.is_limited() && now >= next_traffic_poll {
                next_traffic_poll = now + TRAFFIC_POLL;
                for (network, mac) in sockets.recent_macs() {
                    if let Some(peer) = tracker.peer_with_mac(network, mac) {
                        tracker.saw_traffic(now, peer, network);
                    }
                }
            }
            ended.retain(|id, _| state.endpoints.contains_key(id));
            for tunnel in tracker.due(now) {
                let peer = tunnel.peer;
                let in_doubt = tracker.is_suspected(peer) || ended.values().any(|n| *n == peer);
                let mut is_sent = false;
                for (network, router) in tracker.routers(tunnel) {
                    is_sent |= sockets.ask(network, router, peer);
                    if in_doubt {
                        let its = state.endpoints.with(Tag::Node(network, peer));
                        let its: Vec<_> = its.map(|endpoint| endpoint.body.id).collect();
                        sockets.ask_ended(network, router, peer, &its);
                    }
                }
                if !is_sent {
                    tracker.not_sent(now, tunnel);
                }
            }
            let has_same_ended = self.unreachable.borrow().ended.iter().eq(ended.keys());
            let was_alone = mem::replace(&mut is_alone, *provisional.borrow_and_update());
            let is_stale = !has_same_ended || was_alone != is_alone;
            let verdicts = tracker.changed_verdicts();
            let last_report = joined.probes.borrow().clone();
            if let Some(mut verdicts) = verdicts.or_else(|| is_stale.then(|| tracker.verdicts())) {
                // No peer knows the provisional endpoints, even if its kernel answers probes.
                if is_alone {
                    verdicts.nodes.extend(state.nodes.keys().filter(|node| **node != joined.id));
                    verdicts.networks.clear();
                    verdicts.unproven.clear();
                }
                self.publish(joined, &state, verdicts, ended.keys().copied().collect());
            }
            let report = joined.probes.borrow().clone();
            if !Arc::ptr_eq(&last_report, &report) || !is_same_state || !is_same_swim {
                down_peers = detour_candidates(&state, joined.id, &swim, &report);
                for peer in &down_peers {
                    let status = last_report.tunnels.get(&wireguard_tunnel(*peer));
                    if status.is_some_and(|status| *status != TunnelStatus::Down) {
                        detours.failed(now, *peer);
                    }
                }
            }
            self.publish_detours(&state, detours.update(now, &down_peers));
            let mut next = tracker.next_due(now);
            if tracker.is_limited() {
                next = next.min(next_traffic_poll);
            }
            next = next.max(now + TURN);
            loop {
                let (answer, network) = tokio::select! {
                    // cancel-safe: watches
                    changed = states.changed() => break changed?,
                    changed = members.changed() => break changed?,
                    changed = persisted.changed() => break changed?,
                    changed = provisional.changed() => break changed?,
                    // cancel-safe: a timer
                    () = tokio::time::sleep_until(next.into()) => break,
                    // cancel-safe: an unread reply stays in its socket
                    answered = sockets.answer() => answered,
                };
                match answer {
                    ProbeReply::Alive(peer, sample) => {
                        if let Some((tunnel, sample)) =
                            tracker.measured_tunnel(peer, network).zip(sample)
                        {
                            joined
                                .probe_history
                                .send_modify(|history| history.record(tunnel, sample));
                        }
                        tracker.answered(Instant::now(), peer, network);
                    }
                    ProbeReply::Ended(exits) if tracker.tunnel(exits.node, network).is_some() => {
                        ended.retain(|id, _| !exits.live.contains(id));
                        ended.extend(exits.ended.into_iter().map(|id| (id, exits.node)));
                    }
                    ProbeReply::Ended(_) => continue,
                }
                next = next.min(now + TURN);
            }
        }
    }

    fn publish_dead_agents(&self, members: &Members) {
        let down = members.0.iter().filter(|(_, member)| member.state == MemberState::Down);
        let agents: BTreeSet<_> = down.map(|(node, _)| *node).collect();
        if self.unreachable.borrow().agents != agents {
            self.unreachable.send_modify(|current| Arc::make_mut(current).agents = agents);
        }
    }

    fn publish_detours(&self, state: &ClusterState, detours: BTreeSet<NodeId>) {
        let before = self.unreachable.borrow().detours.clone();
        if before != detours {
            for peer in detours.difference(&before) {
                info!(peer = %state.node_name(*peer), "the tunnel to this peer moves to the hub");
            }
            for peer in before.difference(&detours) {
                info!(peer = %state.node_name(*peer), "the tunnel to this peer tries its direct path");
            }
            self.unreachable.send_modify(|current| Arc::make_mut(current).detours = detours);
            self.save();
        }
    }

    fn publish_hubs(&self, hubs: BTreeSet<NodeId>) {
        if self.unreachable.borrow().hubs != hubs {
            self.unreachable.send_modify(|current| Arc::make_mut(current).hubs = hubs);
            self.save();
        }
    }

    fn save(&self) {
        let unreachable = self.unreachable.borrow().clone();
        if let Err(error) = saved::save(&self.run_dir, &unreachable) {
            debug!(%error, "cannot save the list of unreachable peers");
        }
    }

    fn publish(
        &self,
        joined: &Joined,
        state: &ClusterState,
        Verdicts { nodes, networks, unproven, down_since, report }: Verdicts,
        ended: BTreeSet<EndpointId>,
    ) {
        let before = self.unreachable.borrow().clone();
        for endpoint in ended.difference(&before.ended) {
            warn!(endpoint = %endpoint.short(), "endpoint exited while its agent is down; it gets no new connections");
        }
        for peer in nodes.difference(&before.nodes) {
            warn!(peer = %state.node_name(*peer), "peer is unreachable; its endpoints get no new connections");
        }
        for peer in before.nodes.difference(&nodes) {
            info!(peer = %state.node_name(*peer), "peer is reachable again");
        }
        let last_report = joined.probes.borrow().clone();
        for (tunnel, [_, status]) in last_report.tunnels.changed(&report.tunnels) {
            if status.is_none() {
                joined.probe_history.send_modify(|history| history.forget(*tunnel));
            }
        }
        let failed = log_tunnels(state, &last_report, &report);
        let mut lost: BTreeSet<_> = failed.iter().map(|tunnel| tunnel.peer).collect();
        lost.extend(nodes.difference(&before.nodes));
        try_other_addresses(joined, state, lost.iter());

        let has_changed = before.nodes != nodes || before.networks != networks;
        if has_changed
            || before.ended != ended
            || before.down_since != down_since
            || before.unproven != unproven
        {
            self.unreachable.send_modify(|current| {
                let current = Arc::make_mut(current);
                current.nodes = nodes;
                current.networks = networks;
                current.ended = ended;
                current.unproven = unproven;
                current.down_since = down_since;
            });
        }
        if has_changed {
            self.save();
        }
        // Publish the report after `unreachable`, so that a reconcile pass that starts once the
        // report is visible uses the same results.
        publish(&joined.probes, Arc::new(report));
    }
}

/// The peers that this host reaches through NAT, and whose WireGuard tunnel is down.
///
/// The peer's SWIM state is ignored, because its containers run without its agent.
fn detour_candidates(
    state: &ClusterState,
    own: NodeId,
    members: &Members,
    report: &ProbeReport,
) -> BTreeSet<NodeId> {
    // `Unreachable` selects only each peer's path, not the set of peers.
    let peers = through_nat(state, own, members, &Unreachable::default()).into_keys();
    peers.filter(|peer| report.is_down(wireguard_tunnel(*peer))).collect()
}

fn wireguard_tunnel(peer: NodeId) -> Tunnel {
    Tunnel { peer, transport: Transport::Wireguard }
}

/// Logs the tunnels that have failed or recovered, and returns the failed ones.
fn log_tunnels(state: &ClusterState, before: &ProbeReport, current: &ProbeReport) -> Vec<Tunnel> {
    let mut failed = Vec::new();
    for (tunnel, [was, is]) in before.tunnels.changed(&current.tunnels) {
        let peer = tunnel.peer;
        let port = tunnel.transport.port(state);
        match (was, is) {
            (_, Some(TunnelStatus::Down)) => {
                warn!(peer = %state.node_name(peer), port, "peer is unreachable through this tunnel");
                failed.push(*tunnel);
            }
            (Some(_), Some(TunnelStatus::Up)) => {
                info!(peer = %state.node_name(peer), port, "peer is reachable again through this tunnel");
            }
            _ => {}
        }
    }
    failed
}

/// Tries the other addresses of newly unreachable peers, because only one link may have
/// failed.
fn try_other_addresses<'a>(
    joined: &Joined,
    state: &ClusterState,
    lost: impl Iterator<Item = &'a NodeId>,
) {
    let facts = |node: &NodeId| state.nodes.get(node)?.facts.as_ref();
    let has_choice = |facts: &NodeFacts| !facts.others.is_empty() || facts.hub_link.is_some();
    for node in lost.copied().filter(|node| facts(node).is_some_and(has_choice)) {
        let gossip = joined.gossip.clone();
        let cancel = joined.lifetime.cancel.clone();
        joined.lifetime.tasks.spawn(async move {
            cancel.run_until_cancelled(gossip.dial_other_addresses(node)).await
        });
    }
}

/// How often the bridges' traffic entries are read while the probe budget is exceeded. The entries
/// expire after 3 s.
const TRAFFIC_POLL: Duration = Duration::from_secs(1);
/// The shortest interval between two rounds of probes.
const TURN: Duration = Duration::from_millis(25);
