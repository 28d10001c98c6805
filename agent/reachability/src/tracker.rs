//! Decides on which networks each peer is unreachable. Pure: the time is an argument.
//!
//! Each tunnel has its own verdict, which applies to the networks that use its transport. A host
//! that responds neither to SWIM nor through any tunnel is unreachable on all networks, including
//! physical ones and those that this host has not joined.
//!
//! SWIM never overrules a probe. A suspicion makes the next probe come sooner. The SWIM state
//! decides the verdict only if there is no probe result yet.
//!
//! The tracker compares each cluster state and member list with the previous one, and revisits only
//! the peers that differ.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Instant;

use desired::peer_paths::PlainPeers;
use desired::{PROBE_BUDGET, Unreachable};
use gossip::{ClusterState, MacAddr, MemberState, Members, NetworkId, NodeId, Tag};
use overlay::link_local;
use types::Diff;

use crate::detector::{FailureDetector, Interest, Start};
use crate::paths::{self, JoinedNetwork, SharedNetworks};
use crate::tunnels::{ProbeReport, Tunnel};

/// The reachability of all peers.
#[derive(Debug)]
pub struct Tracker {
    this: NodeId,
    detector: FailureDetector,
    tunnels: BTreeMap<Tunnel, SharedNetworks>,
    /// The number of peers in `tunnels`.
    peers: usize,
    /// The peer that has each router address.
    router_owners: BTreeMap<Ipv6Addr, NodeId>,
    /// This host's overlay networks.
    networks: BTreeMap<NetworkId, JoinedNetwork>,
    /// The peers that get plain VXLAN.
    plain: PlainPeers,
    /// The peers whose entry in `plain` has changed since the last call of [`Self::set_paths`].
    moved: BTreeSet<NodeId>,
    /// The SWIM state of the peers that are not alive.
    not_alive: BTreeMap<NodeId, MemberState>,
    /// The peers that were unreachable on all networks at the last verdict.
    lost: BTreeSet<NodeId>,
    /// Shared networks on which the peer has not replied to a probe yet. The peer may not have
    /// programmed its side for this host, and cannot do so while its agent is down. Such a network
    /// can therefore fail although the tunnel works for other networks.
    unprogrammed: BTreeSet<(NodeId, NetworkId)>,
    /// The previous agent's verdicts, until the first call of [`Self::set_paths`].
    recalled: Option<Arc<Unreachable>>,
    /// The last arguments of [`Self::set_members`].
    last_members: Option<(ClusterState, Members)>,
    /// The last argument of [`Self::set_paths`].
    last_state: Option<ClusterState>,
    /// Whether the verdicts may have changed for a reason outside the detector.
    has_changed: bool,
}

/// The current decisions.
#[derive(Debug)]
pub struct Verdicts {
    /// The value of [`Unreachable::nodes`].
    pub nodes: BTreeSet<NodeId>,
    /// The value of [`Unreachable::networks`].
    pub networks: BTreeMap<NodeId, BTreeSet<NetworkId>>,
    /// The value of [`Unreachable::unproven`].
    pub unproven: BTreeSet<(NodeId, NetworkId)>,
    /// The value of [`Unreachable::down_since`].
    pub down_since: BTreeMap<(NodeId, NetworkId), Instant>,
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
            peers: 0,
            router_owners: BTreeMap::new(),
            networks: BTreeMap::new(),
            plain: PlainPeers::All,
            moved: BTreeSet::new(),
            not_alive: BTreeMap::new(),
            lost: recalled.nodes.clone(),
            unprogrammed: BTreeSet::new(),
            recalled: Some(recalled),
            last_members: None,
            last_state: None,
            has_changed: true,
        }
    }

    /// Records the SWIM state and the addresses of the peers.
    pub fn set_members(&mut self, now: Instant, state: &ClusterState, members: &Members) {
        let changed: Vec<_> = match &self.last_members {
            Some((last_state, last)) => {
                let nodes = last_state.nodes.changed(&state.nodes).map(|(id, _)| *id);
                nodes.chain(last.0.changed(&members.0).map(|(id, _)| *id)).collect()
            }
            None => state.nodes.keys().copied().collect(),
        };
        for peer in changed.into_iter().filter(|peer| *peer != self.this) {
            let swim = members.0.get(&peer).map_or(MemberState::Unknown, |member| member.state);
            let swim =
                (swim != MemberState::Alive && state.nodes.contains_key(&peer)).then_some(swim);
            let before = match swim {
                Some(swim) => self.not_alive.insert(peer, swim),
                None => self.not_alive.remove(&peer),
            };
            self.has_changed |= before != swim;
            self.detector.set_suspected(now, peer, self.is_suspected(peer));
            if let Some(at) = members.0.get(&peer).and_then(|member| member.last_heard) {
                self.detector.heard(at, peer);
            }
        }
        let plain = PlainPeers::new(state, self.this, members);
        self.moved.extend(self.plain.changed(&plain, state));
        self.plain = plain;
        self.last_members = Some((state.clone(), members.clone()));
    }

    /// Whether a peer has changed its transport, so that [`Self::set_paths`] must be called.
    pub fn has_moved_peers(&self) -> bool {
        !self.moved.is_empty()
    }

    /// Updates the tunnels for the networks in `here`. `exists` says whether a network is already
    /// in the kernel.
    pub fn set_paths(
        &mut self,
        now: Instant,
        state: &ClusterState,
        here: &BTreeMap<NetworkId, u32>,
        exists: impl Fn(NetworkId) -> bool,
    ) {
        let networks = paths::networks(state, here);
        let recalled = self.recalled.take();
        let updates = self.changed_tunnels(state, &networks);
        self.detector.set_limited(now, self.peers > PROBE_BUDGET);
        // A new endpoint waits until the unproven tunnels have been probed. Above the budget it
        // waits only for a sample of them, and the others are assumed to work.
        let mut sample = 0..if self.detector.is_limited() { PROBE_BUDGET } else { usize::MAX };
        self.has_changed |= !updates.is_empty() || networks != self.networks;
        // Removals come first, because a network can move from one tunnel of a peer to the other.
        for (tunnel, shared) in &updates {
            let before = self.tunnels.get(tunnel).into_iter().flat_map(|shared| &shared.routers);
            let routers = shared.as_ref().map_or(&[][..], |shared| &shared.routers);
            for (network, router) in before.filter(|router| !routers.contains(router)) {
                self.router_owners.remove(router);
                self.unprogrammed.remove(&(tunnel.peer, *network));
            }
        }
        for (tunnel, shared) in updates {
            let peer = tunnel.peer;
            let before =
                self.tunnels.remove(&tunnel).map(|shared| shared.routers).unwrap_or_default();
            let Some(shared) = shared else {
                self.detector.forget(tunnel);
                continue;
            };
            let carried = || shared.routers.iter().map(|(network, _)| *network);
            let is_joining = carried().any(|network| !self.networks.contains_key(&network));
            let start = match (&recalled, shared.interest) {
                (Some(recalled), _) if carried().all(|id| recalled.has_node(peer, id)) => {
                    Start::Down
                }
                (Some(_), _) if carried().any(&exists) => Start::Inherited,
                _ if self.not_alive.contains_key(&peer) => Start::Unproven,
                _ if !is_joining || !before.is_empty() => Start::Assumed,
                (_, Interest::Egress) => Start::Unproven,
                (_, Interest::InUse) if sample.next().is_some() => Start::Unproven,
                _ => Start::Assumed,
            };
            self.detector.watch(now, tunnel, shared.interest, start);
            for (network, router) in shared.routers.iter().filter(|router| !before.contains(router))
            {
                self.router_owners.insert(*router, peer);
                if recalled.as_ref().is_none_or(|recalled| {
                    start != Start::Down && recalled.has_node(peer, *network)
                }) {
                    self.unprogrammed.insert((peer, *network));
                }
            }
            self.tunnels.insert(tunnel, shared);
        }
        self.networks = networks;
        self.last_state = Some(state.clone());
    }

    /// The tunnels that differ from `self.tunnels`, each with its new value. This also updates the
    /// number of peers.
    fn changed_tunnels(
        &mut self,
        state: &ClusterState,
        networks: &BTreeMap<NetworkId, JoinedNetwork>,
    ) -> Vec<(Tunnel, Option<SharedNetworks>)> {
        let mut peers = mem::take(&mut self.moved);
        match self.last_state.as_ref().filter(|_| *networks == self.networks) {
            Some(last) => {
                peers.extend(last.nodes.changed(&state.nodes).map(|(id, _)| *id));
                let endpoints = last.endpoints.changed(&state.endpoints);
                let endpoints =
                    endpoints.filter(|endpoint| networks.contains_key(&endpoint.body.network));
                peers.extend(endpoints.map(|endpoint| endpoint.node));
            }
            None => peers
                .extend(state.nodes.keys().chain(self.tunnels.keys().map(|tunnel| &tunnel.peer))),
        }
        peers.remove(&self.this);
        let mut changed = Vec::new();
        // Each host starts after its own id, so that hosts do not all sample the same peers.
        for peer in peers.range(self.this..).chain(peers.range(..self.this)) {
            let both = Tunnel::all_to(*peer).map(|tunnel| {
                (tunnel, paths::shared_networks(state, networks, &self.plain, tunnel))
            });
            self.peers += usize::from(both.iter().any(|(_, shared)| shared.is_some()));
            self.peers -=
                usize::from(both.iter().any(|(tunnel, _)| self.tunnels.contains_key(tunnel)));
            changed.extend(
                both.into_iter().filter(|(tunnel, new)| self.tunnels.get(tunnel) != new.as_ref()),
            );
        }
        changed
    }

    /// Whether this host shares networks with more than [`PROBE_BUDGET`] peers. Only then does
    /// workload traffic affect the probe schedule.
    pub fn is_limited(&self) -> bool {
        self.detector.is_limited()
    }

    /// Records that workloads have just exchanged traffic with a peer on a network.
    pub fn saw_traffic(&mut self, now: Instant, peer: NodeId, network: NetworkId) {
        if let Some(tunnel) = self.tunnel(peer, network) {
            self.saw_tunnel_traffic(now, tunnel);
        }
    }

    /// Records that workloads have just exchanged traffic through a tunnel, on any network.
    pub fn saw_tunnel_traffic(&mut self, now: Instant, tunnel: Tunnel) {
        self.detector.saw_traffic(now, tunnel);
    }

    /// The peer that has a MAC on a network, for an endpoint or for its router.
    pub fn peer_with_mac(&self, network: NetworkId, mac: MacAddr) -> Option<NodeId> {
        let endpoint = || self.last_state.as_ref()?.endpoints.with(Tag::Mac(network, mac)).next();
        self.router_owners.get(&link_local(mac)).copied().or_else(|| Some(endpoint()?.node))
    }

    /// Whether SWIM suspects a peer or reports it down.
    pub fn is_suspected(&self, peer: NodeId) -> bool {
        matches!(self.not_alive.get(&peer), Some(MemberState::Suspect | MemberState::Down))
    }

    /// The tunnel to a peer on a network, if both hosts are on that network.
    pub fn tunnel(&self, peer: NodeId, network: NetworkId) -> Option<Tunnel> {
        let tunnel =
            Tunnel { peer, transport: self.networks.get(&network)?.transport(&self.plain, peer) };
        self.routers(tunnel).any(|(id, _)| id == network).then_some(tunnel)
    }

    /// The tunnel whose loss is measured on this network, if any. Each tunnel uses one network, so
    /// that an interruption counts once. The peer must have replied on it before, because probes
    /// are lost until the peer has programmed its side.
    pub fn measured_tunnel(&self, peer: NodeId, network: NetworkId) -> Option<Tunnel> {
        let tunnel = self.tunnel(peer, network)?;
        let first =
            self.routers(tunnel).find(|(id, _)| !self.unprogrammed.contains(&(peer, *id)))?;
        (first.0 == network).then_some(tunnel)
    }

    /// Where to send the probes of a tunnel.
    pub fn routers(&self, tunnel: Tunnel) -> impl Iterator<Item = (NetworkId, Ipv6Addr)> {
        self.tunnels.get(&tunnel).into_iter().flat_map(|shared| &shared.routers).copied()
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
            self.has_changed |= self.unprogrammed.remove(&(peer, network));
        }
    }

    /// The verdicts, if they may have changed since the last call.
    pub fn changed_verdicts(&mut self) -> Option<Verdicts> {
        let has_changed = self.detector.take_changed() | mem::take(&mut self.has_changed);
        has_changed.then(|| self.verdicts())
    }

    /// Combines the probe results with the SWIM state. The cost does not depend on the number of
    /// healthy peers.
    pub fn verdicts(&mut self) -> Verdicts {
        let mut report = ProbeReport {
            tunnels: self.detector.statuses().clone(),
            active: self.detector.active().clone(),
            blocked: self.detector.blocked().clone(),
            is_limited: self.is_limited(),
            settled: self.networks.keys().copied().collect(),
        };
        let avoided = self.detector.avoided();
        let is_lost = |peer: NodeId, swim: MemberState| {
            let tunnels = Tunnel::all_to(peer).into_iter();
            let mut tunnels = tunnels.filter(|tunnel| self.tunnels.contains_key(tunnel));
            let has_failed = tunnels.clone().any(|tunnel| report.is_down(tunnel));
            let is_silent = |tunnel: Tunnel| {
                if report.tunnels.contains_key(&tunnel) {
                    report.is_down(tunnel)
                } else {
                    avoided.contains(&tunnel)
                }
            };
            (swim == MemberState::Down || has_failed || self.lost.contains(&peer))
                && tunnels.all(is_silent)
        };
        let lost = self.not_alive.iter().filter(|(peer, swim)| is_lost(**peer, **swim));
        let nodes: BTreeSet<_> = lost.map(|(peer, _)| *peer).collect();
        self.lost.clone_from(&nodes);

        let mut networks = BTreeMap::<NodeId, BTreeSet<NetworkId>>::new();
        for tunnel in avoided.iter().filter(|tunnel| !nodes.contains(&tunnel.peer)) {
            // Networks that the peer has not joined are included, so that the verdict already
            // applies when the peer adds its first endpoint to one of them.
            let carried = self.networks.iter().filter(|(_, network)| {
                network.transport(&self.plain, tunnel.peer) == tunnel.transport
            });
            networks.entry(tunnel.peer).or_default().extend(carried.map(|(id, _)| *id));
        }
        for (peer, swim) in self.not_alive.iter().filter(|(peer, _)| !nodes.contains(peer)) {
            // Skip tunnels that are still being verified. SWIM may report a stopped agent down
            // before its host was ever probed, and that host must keep its DNS records.
            let tunnels = Tunnel::all_to(*peer).into_iter();
            let tunnels = tunnels.filter(|tunnel| !self.detector.is_verifying(*tunnel));
            let shared = tunnels.flat_map(|tunnel| self.routers(tunnel));
            for (network, _) in shared.filter(|_| *swim != MemberState::Suspect) {
                if self.unprogrammed.contains(&(*peer, network)) {
                    networks.entry(*peer).or_default().insert(network);
                }
            }
        }
        // Do not wait for a peer whose agent is down. It is avoided on a new network regardless of
        // the probe results.
        let is_awaited = |Tunnel { peer, .. }: &Tunnel| {
            !nodes.contains(peer) && self.not_alive.get(peer) != Some(&MemberState::Down)
        };
        for tunnel in self.detector.pending().iter().copied().filter(is_awaited) {
            for (network, _) in self.routers(tunnel) {
                report.settled.remove(&network);
            }
        }
        let mut unproven = BTreeSet::new();
        for tunnel in self.detector.pending().intersection(avoided) {
            let swim = self.not_alive.get(&tunnel.peer);
            if matches!(swim, None | Some(MemberState::Suspect)) && !nodes.contains(&tunnel.peer) {
                unproven.extend(self.routers(*tunnel).map(|(id, _)| (tunnel.peer, id)));
            }
        }
        let mut down_since = BTreeMap::new();
        for tunnel in avoided {
            if let Some(since) = self.detector.down_since(*tunnel) {
                down_since.extend(self.routers(*tunnel).map(|(id, _)| ((tunnel.peer, id), since)));
            }
        }
        Verdicts { nodes, networks, unproven, down_since, report }
    }
}

#[cfg(test)]
mod large_tests;
#[cfg(test)]
mod tests;
