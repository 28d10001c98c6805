//! Decides on which networks each peer is unreachable. Pure: the time is an argument.
//!
//! Each tunnel has its own verdict, which applies to the networks that use its transport. A host that responds neither to SWIM
//! nor through any tunnel is unreachable on all networks, including physical ones and those that this host has not joined.
//!
//! SWIM never overrules a probe. A suspicion makes the next probe come sooner, and decides where there is no probe result yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Instant;

use desired::Unreachable;
use gossip::{ClusterState, MemberState, Members, NetworkId, NodeId};

use crate::detector::{FailureDetector, Interest, Start};
use crate::paths::{self, SharedNetworks};
use crate::tunnels::{ProbeReport, Transport, Tunnel};

/// The reachability of all peers.
#[derive(Debug)]
pub struct Tracker {
    this: NodeId,
    detector: FailureDetector,
    tunnels: BTreeMap<Tunnel, SharedNetworks>,
    /// This host's overlay networks.
    networks: BTreeMap<NetworkId, Transport>,
    /// The SWIM state of the peers that are not alive.
    not_alive: BTreeMap<NodeId, MemberState>,
    /// The peers that were unreachable on all networks at the last verdict.
    lost: BTreeSet<NodeId>,
    /// Shared networks on which the peer has not replied yet. While its agent is down, it cannot add this host to them, even if
    /// the tunnel works for other networks.
    unprogrammed: BTreeSet<(NodeId, NetworkId)>,
    /// The previous agent's verdicts, until the first call of [`Self::set_paths`].
    recalled: Option<Arc<Unreachable>>,
}

/// The current decisions.
#[derive(Debug)]
pub struct Verdicts {
    /// The value of [`Unreachable::nodes`].
    pub nodes: BTreeSet<NodeId>,
    /// The value of [`Unreachable::networks`].
    pub networks: BTreeMap<NodeId, BTreeSet<NetworkId>>,
    /// The status of each tunnel.
    pub report: ProbeReport,
}

impl Tracker {
    /// Starts with the previous agent's verdicts. They hold until the peers respond.
    pub fn new(this: NodeId, recalled: Arc<Unreachable>) -> Self {
        Self {
            this,
            detector: FailureDetector::default(),
            tunnels: BTreeMap::new(),
            networks: BTreeMap::new(),
            not_alive: BTreeMap::new(),
            lost: recalled.nodes.clone(),
            unprogrammed: BTreeSet::new(),
            recalled: Some(recalled),
        }
    }

    /// Records the SWIM state of the peers.
    pub fn set_members(&mut self, now: Instant, state: &ClusterState, members: &Members) {
        let swim = |id: &NodeId| members.0.get(id).map_or(MemberState::Unknown, |it| it.state);
        let peers = state.nodes.keys().filter(|id| **id != self.this).map(|id| (*id, swim(id)));
        self.not_alive = peers.filter(|(_, swim)| *swim != MemberState::Alive).collect();
        self.unprogrammed.retain(|(peer, _)| state.nodes.contains_key(peer));
        let suspected = self.not_alive.keys().copied().filter(|peer| self.is_suspected(*peer));
        let suspected = suspected.collect();
        self.detector.doubt(now, suspected);
    }

    /// Recomputes the tunnels for the networks in `here`. `exists` says whether a network is already in the kernel.
    pub fn set_paths(
        &mut self,
        now: Instant,
        state: &ClusterState,
        here: &BTreeMap<NetworkId, u32>,
        exists: impl Fn(NetworkId) -> bool,
    ) {
        let (tunnels, recalled) = (paths::tunnels(state, self.this, here), self.recalled.take());
        let mut watched = BTreeMap::new();
        for (tunnel, SharedNetworks { routers, interest }) in &tunnels {
            let (peer, networks) = (tunnel.peer, || routers.keys().copied());
            let swim = self.not_alive.get(&peer).copied();
            let is_joining = networks().any(|network| !self.networks.contains_key(&network));
            let start = match &recalled {
                Some(before) if networks().all(|id| before.has_node(peer, id)) => Start::Down,
                Some(_) if networks().any(&exists) => Start::Inherited,
                _ if swim.is_some() => Start::Unproven,
                _ if is_joining && *interest == Interest::InUse => Start::Unproven,
                _ => Start::Assumed,
            };
            watched.insert(*tunnel, (*interest, start));
            for network in networks() {
                let is_unprogrammed = match &recalled {
                    Some(before) => start != Start::Down && before.has_node(peer, network),
                    None => self.tunnel(peer, network).is_none(),
                };
                if is_unprogrammed {
                    self.unprogrammed.insert((peer, network));
                }
            }
        }
        self.detector.watch(now, watched);
        self.tunnels = tunnels;
        let networks = here.keys().filter_map(|id| state.networks.get(id));
        self.networks = networks.map(|network| (network.id, Transport::of(network))).collect();
        self.unprogrammed.retain(|(peer, network)| {
            let is_joined = |node: &gossip::Node| node.participations.contains(network);
            here.contains_key(network) && state.nodes.get(peer).is_some_and(is_joined)
        });
    }

    /// Whether SWIM suspects a peer or reports it down.
    pub fn is_suspected(&self, peer: NodeId) -> bool {
        matches!(self.not_alive.get(&peer), Some(MemberState::Suspect | MemberState::Down))
    }

    /// The tunnel to a peer on a network, if both hosts are on that network.
    pub fn tunnel(&self, peer: NodeId, network: NetworkId) -> Option<Tunnel> {
        let tunnel = Tunnel { peer, transport: *self.networks.get(&network)? };
        self.tunnels.get(&tunnel)?.routers.contains_key(&network).then_some(tunnel)
    }

    /// Where to send the probes of a tunnel.
    pub fn routers(&self, tunnel: Tunnel) -> impl Iterator<Item = (NetworkId, Ipv6Addr)> {
        let routers = self.tunnels.get(&tunnel).into_iter().flat_map(|shared| &shared.routers);
        routers.map(|(network, router)| (*network, *router))
    }

    /// Returns the tunnels to probe now, and schedules their next probes.
    pub fn due(&mut self, now: Instant) -> Vec<Tunnel> {
        self.detector.due(now)
    }

    /// When the next probe is due.
    pub fn next_due(&self, now: Instant) -> Instant {
        self.detector.next_due(now)
    }

    /// Records that a due probe could not be sent on any network.
    pub fn not_sent(&mut self, now: Instant, tunnel: Tunnel) {
        self.detector.not_sent(now, tunnel);
    }

    /// Records a reply.
    pub fn answered(&mut self, now: Instant, peer: NodeId, network: NetworkId) {
        if let Some(tunnel) = self.tunnel(peer, network) {
            self.detector.answered(now, tunnel);
            self.unprogrammed.remove(&(peer, network));
        }
    }

    /// Combines the probe results with the SWIM state.
    pub fn verdicts(&mut self) -> Verdicts {
        let mut report = ProbeReport {
            tunnels: self.detector.statuses(),
            settled: self.networks.keys().copied().collect(),
        };
        let avoided = self.detector.avoided();
        let is_lost = |peer: NodeId, swim: MemberState| {
            let tunnels = Tunnel::all_to(peer).into_iter();
            let mut tunnels = tunnels.filter(|tunnel| self.tunnels.contains_key(tunnel));
            let has_failed = tunnels.clone().any(|tunnel| report.is_down(tunnel));
            let is_silent = |tunnel: Tunnel| match report.tunnels.contains_key(&tunnel) {
                true => report.is_down(tunnel),
                false => avoided.contains(&tunnel),
            };
            (swim == MemberState::Down || has_failed || self.lost.contains(&peer))
                && tunnels.all(is_silent)
        };
        let lost = self.not_alive.iter().filter(|(peer, swim)| is_lost(**peer, **swim));
        let nodes: BTreeSet<_> = lost.map(|(peer, _)| *peer).collect();
        self.lost.clone_from(&nodes);

        let mut networks = BTreeMap::<NodeId, BTreeSet<NetworkId>>::new();
        for tunnel in avoided.iter().filter(|tunnel| !nodes.contains(&tunnel.peer)) {
            // Networks that the peer has not joined are included, so that the verdict precedes its first endpoint there.
            let carried = self.networks.iter().filter(|(_, by)| **by == tunnel.transport);
            networks.entry(tunnel.peer).or_default().extend(carried.map(|(id, _)| *id));
        }
        for (peer, network) in self.unprogrammed.iter().filter(|(peer, _)| !nodes.contains(peer)) {
            if let Some(MemberState::Down | MemberState::Unknown) = self.not_alive.get(peer) {
                networks.entry(*peer).or_default().insert(*network);
            }
        }
        // A peer without an agent is avoided on a new network, whatever its probes say.
        let is_awaited = |Tunnel { peer, .. }: &Tunnel| {
            !nodes.contains(peer) && self.not_alive.get(peer) != Some(&MemberState::Down)
        };
        for tunnel in self.detector.pending().filter(is_awaited) {
            for (network, _) in self.routers(tunnel) {
                report.settled.remove(&network);
            }
        }
        Verdicts { nodes, networks, report }
    }
}

#[cfg(test)]
mod tests;
