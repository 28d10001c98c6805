//! Maintains the table of the other members. Each event changes only the entries that it concerns.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use types::NodeId;

use super::{Replica, ReplicaEvent};
use crate::members::{Member, MemberState, Members};
use crate::state::ClusterState;
use crate::sync::message;
use crate::sync::rounds::Candidates;

/// What is known about some peers, apart from their [`Member`] entries.
#[derive(Default)]
pub(super) struct PeerNotes {
    /// The verified addresses of outdated peers, which the data plane must not use.
    pub(super) hidden_addresses: BTreeMap<NodeId, IpAddr>,
    /// Peers that are alive, but whose address is not known yet: gossip about a new node is faster
    /// than its facts.
    without_address: BTreeSet<NodeId>,
    /// Partners that failed a request, and the end of their backoff. The SWIM state is not enough:
    /// two hosts behind NAT see each other as alive, but cannot connect.
    in_backoff: BTreeMap<NodeId, Instant>,
    /// The peers that are shown as equal, and the digest that they were equal to.
    equal: BTreeSet<NodeId>,
    equal_to: [u8; 16],
}

impl Replica {
    /// How this node sees the other members. Takes constant time, and shares its unchanged entries
    /// with earlier results.
    pub fn members(&self) -> Arc<Members> {
        Arc::new(Members(self.peers.clone()))
    }

    /// Whether `node` is another member.
    pub fn is_peer(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// Records the addresses that `node` has proved: `address`, which is in use, and `others`.
    pub fn verified_address(&mut self, node: NodeId, address: IpAddr, others: Vec<IpAddr>) {
        let Some(peer) = self.peers.get(&node) else { return };
        let mut address = Some(address);
        if peer.outdated.is_some() {
            self.notes.hidden_addresses.extend(address.take().map(|address| (node, address)));
        }
        if (peer.address != address || peer.others != others)
            && let Some(peer) = self.peers.get_mut(&node)
        {
            peer.address = address;
            peer.others = others;
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
    }

    /// Stops the data plane from sending to `node`, if its address `is_unfit`.
    pub(crate) fn withdraw_address(&mut self, node: NodeId, is_unfit: impl Fn(IpAddr) -> bool) {
        if self.notes.hidden_addresses.get(&node).copied().is_some_and(&is_unfit) {
            self.notes.hidden_addresses.remove(&node);
        }
        if self.peers.get(&node).and_then(|peer| peer.address).is_some_and(is_unfit)
            && let Some(peer) = self.peers.get_mut(&node)
        {
            peer.address = None;
            peer.others = Vec::new();
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
    }

    /// Sets [`Member::direct`] and [`Member::seen_as`].
    pub(crate) fn set_direct_address(
        &mut self,
        node: NodeId,
        direct: Option<IpAddr>,
        seen_as: Option<IpAddr>,
    ) {
        if self
            .peers
            .get(&node)
            .is_some_and(|peer| peer.direct != direct || peer.seen_as != seen_as)
            && let Some(peer) = self.peers.get_mut(&node)
        {
            peer.direct = direct;
            peer.seen_as = seen_as;
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
    }

    /// Records how far the wall clock of `node` is ahead of this node's.
    pub fn saw_clock(&mut self, node: NodeId, ahead_ms: i64) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.clock_ahead_ms = Some(ahead_ms);
        }
    }

    /// Records a message from `node`. Returns `false` if it is not a member, or is outdated.
    pub(super) fn hears(&mut self, now: Instant, node: NodeId) -> bool {
        let peer = self.peers.get_mut(&node).filter(|peer| peer.outdated.is_none());
        let Some(peer) = peer else { return false };
        if peer.last_heard.replace(now).is_none() {
            self.events.push_back(ReplicaEvent::MemberChanged(node));
            self.review_partner(node);
        }
        true
    }

    /// Makes the peers equal to `members`, apart from this node.
    pub(super) fn set_peers(&mut self, now: Instant, members: &BTreeSet<NodeId>) {
        let gone: Vec<_> =
            self.peers.keys().filter(|peer| !members.contains(peer)).copied().collect();
        for node in gone {
            self.peers.remove(&node);
            self.notes.forget(node);
            self.partners.update(node, false);
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
        for node in members.iter().copied().filter(|node| *node != self.node) {
            if !self.peers.contains_key(&node) {
                self.peers.insert(node, Member::UNKNOWN);
                self.events.push_back(ReplicaEvent::MemberChanged(node));
            }
        }
        self.swim.set_peers(now, members.iter().copied());
        self.rounds.retain(|node| members.contains(node));
        self.follow_swim();
    }

    /// Copies the states that SWIM has changed, and sends its packets.
    pub(super) fn follow_swim(&mut self) {
        for (node, state) in self.swim.take_changed() {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.state = state;
                self.notes.in_backoff.remove(&node);
                self.review_partner(node);
                self.events.push_back(ReplicaEvent::MemberChanged(node));
            }
        }
        self.send_swim();
    }

    /// Reviews the peers that had no address, because a newly derived state may have their facts.
    pub(super) fn follow_facts(&mut self) {
        for node in std::mem::take(&mut self.notes.without_address) {
            self.review_partner(node);
        }
    }

    /// All peers, and those that are alive and can be dialled. Takes linear time.
    pub(super) fn candidates(&self) -> Candidates {
        let alive = self.peers.iter().filter(|(node, peer)| is_dialable(&self.state, node, peer));
        let alive = alive.map(|(node, _)| *node).collect();
        Candidates { alive, all: self.peers.keys().copied().collect() }
    }

    /// Whether `node` may be a partner.
    pub(super) fn is_eligible(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| is_dialable(&self.state, &node, peer))
            && !self.notes.in_backoff.contains_key(&node)
    }

    /// Replaces the partners that were lost or are due for rotation.
    pub(super) fn refresh_partners(&mut self, now: Instant) {
        let state = &self.state;
        let in_backoff = &self.notes.in_backoff;
        let eligible = self.peers.iter().filter(|(node, peer)| {
            is_dialable(state, node, peer) && !in_backoff.contains_key(node)
        });
        self.partners.refresh(now, eligible.map(|(node, _)| *node));
    }

    /// In a large cluster, puts `node` in backoff if it is a partner. Another peer replaces it
    /// until a connection with it works or its backoff is over.
    pub(super) fn back_off(&mut self, now: Instant, node: NodeId) {
        if self.is_large() && self.partners.contains(node) {
            self.notes.in_backoff.insert(node, now + BACKOFF);
            self.partners.update(node, false);
        }
    }

    /// Ends the backoff of `node`, after a connection with it has worked.
    pub(super) fn clear_backoff(&mut self, node: NodeId) {
        if self.notes.in_backoff.remove(&node).is_some() {
            self.review_partner(node);
        }
    }

    pub(super) fn end_backoffs(&mut self, now: Instant) {
        let over = self.notes.in_backoff.extract_if(.., |_, until| *until <= now);
        for (node, _) in over.collect::<Vec<_>>() {
            self.review_partner(node);
        }
    }

    /// Updates `Member::equal` with the result of the last comparison with `node`.
    pub(super) fn note_compared(&mut self, node: NodeId) {
        self.expire_equal();
        let digest = message::digest(&self.store);
        let equal = self.rounds.equal(node, digest);
        self.notes.equal_to = digest;
        match equal {
            Some(true) => self.notes.equal.insert(node),
            _ => self.notes.equal.remove(&node),
        };
        self.show_equal(node, equal);
    }

    /// Marks all equal peers as differing if this node's records have changed. The digest is
    /// computed only for the first change after a comparison.
    pub(super) fn expire_equal(&mut self) {
        if !self.notes.equal.is_empty() && message::digest(&self.store) != self.notes.equal_to {
            for node in std::mem::take(&mut self.notes.equal) {
                self.show_equal(node, Some(false));
            }
        }
    }

    fn show_equal(&mut self, node: NodeId, equal: Option<bool>) {
        if self.peers.get(&node).is_some_and(|peer| peer.equal != equal)
            && let Some(peer) = self.peers.get_mut(&node)
        {
            peer.equal = equal;
            self.events.push_back(ReplicaEvent::Compared(node));
        }
    }

    fn review_partner(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get(&node) else { return };
        if peer.state == MemberState::Alive && !is_dialable(&self.state, &node, peer) {
            self.notes.without_address.insert(node);
        }
        self.partners.update(node, self.is_eligible(node));
    }
}

impl PeerNotes {
    fn forget(&mut self, node: NodeId) {
        self.hidden_addresses.remove(&node);
        self.without_address.remove(&node);
        self.in_backoff.remove(&node);
        self.equal.remove(&node);
    }
}

/// Whether a peer is alive, and has an address.
fn is_dialable(state: &ClusterState, node: &NodeId, peer: &Member) -> bool {
    let has_facts = || state.nodes.get(node).is_some_and(|node| node.facts.is_some());
    peer.state == MemberState::Alive && (peer.last_heard.is_some() || has_facts())
}

const BACKOFF: Duration = Duration::from_secs(300);
