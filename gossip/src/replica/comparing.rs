//! Decides which peers this node compares its records with, and how.
//!
//! In a small cluster any peer is asked. In a large one each request to a random peer would need a
//! handshake, so anti-entropy runs with the [partners](crate::sync::push). The other members
//! are *swept*: in each round, at most one of them gets the digest in a datagram and replies with
//! its own. That keeps [`Member::equal`] current for all members, and finds records that no partner
//! has.

use std::time::Instant;

use rand::RngExt;
use types::NodeId;

use super::{Payload, Replica, Transmit};
use crate::members::{Member, SMALL_CLUSTER};
use crate::sync::message::{self, DigestDatagram};
use crate::sync::rounds::Candidates;
use crate::sync::{SyncRequest, buckets};

/// The progress of the comparisons with peers that are not partners.
pub(super) struct Sweep {
    /// The member that was looked at last.
    cursor: NodeId,
    /// The digest at the last round, and whether it was the same at the round before.
    digest: [u8; 16],
    is_quiet: bool,
    /// A peer that was found to have other records.
    pub(super) differing: Option<NodeId>,
}

impl Sweep {
    pub(super) fn new(own: NodeId) -> Self {
        Self { cursor: own, digest: [0; 16], is_quiet: false, differing: None }
    }
}

impl Replica {
    /// Whether the cluster has too many members for a connection to each.
    pub(super) fn is_large(&self) -> bool {
        self.peers.len() > SMALL_CLUSTER
    }

    /// Starts the anti-entropy round that is due.
    pub(super) fn start_round(&mut self, now: Instant) {
        let digest = message::digest(&self.store);
        self.sweep.is_quiet = std::mem::replace(&mut self.sweep.digest, digest) == digest;
        self.expire_equal();
        self.end_backoffs(now);
        let candidates = self.bounded_candidates(now).unwrap_or_else(|| {
            let Candidates { alive, all } = self.candidates();
            Candidates { alive: self.worth_asking(alive), all: self.worth_asking(all) }
        });
        let round = self.rounds.handle_timeout(now, &self.store, &candidates, &mut self.rng);
        if let Some((to, request)) = round {
            self.send_first_request(to, request);
        }
    }

    /// Sends the request that starts a comparison, with bucket hashes if the records are likely to
    /// differ.
    pub(super) fn send_first_request(&mut self, to: NodeId, mut request: SyncRequest) {
        if let SyncRequest::Compare { digest } = request
            && self.asking.is_none()
            && (!self.sweep.is_quiet || self.rounds.has_differed(to))
            && let Some(buckets) = buckets::hashes(&self.store)
        {
            request = SyncRequest::CompareBuckets { digest, buckets };
        }
        self.transmits.push_back(Transmit { to, what: Payload::Request(request) });
    }

    /// Sends the digest to many members at once. A caller that waits for all members to be equal
    /// calls this repeatedly.
    pub fn expedite_sweep(&mut self) {
        if self.is_large() {
            self.advance_sweep(self.peers.len(), EXPEDITED_DATAGRAMS, true);
        }
    }

    /// Handles a digest from the peer `from`, and replies with this node's digest if it was
    /// requested.
    pub(super) fn handle_digest(&mut self, from: NodeId, datagram: DigestDatagram) {
        let ours = message::digest(&self.store);
        let (DigestDatagram::Request(theirs) | DigestDatagram::Reply(theirs)) = datagram;
        self.rounds.was_compared(from, theirs, theirs == ours);
        self.note_compared(from);
        match datagram {
            DigestDatagram::Request(_) => self.send_digest(from, DigestDatagram::Reply(ours)),
            // Act on a difference only if the store is quiet. During writes, it usually means that
            // a push is in flight.
            DigestDatagram::Reply(_) if theirs != ours && self.sweep.is_quiet => {
                self.sweep.differing = Some(from);
            }
            DigestDatagram::Reply(_) => {}
        }
    }

    /// The partners and the few other peers that are worth a handshake. `None` if all peers are
    /// candidates.
    fn bounded_candidates(&mut self, now: Instant) -> Option<Candidates> {
        if !self.is_large() || self.asking.is_some() {
            return None;
        }
        self.refresh_partners(now);
        let mut alive = Some(self.partners.all()).filter(|partners| !partners.is_empty())?;
        if let Some(partner) = self.rounds.overdue(&alive) {
            return Some(Candidates { alive: vec![partner], all: vec![partner] });
        }
        let point = NodeId::from_bytes(self.rng.random());
        let (node, peer) = self.peer_after(point)?;
        // Occasionally ask an ineligible member, because SWIM may be wrong about it. Also ask a
        // member with a skewed clock, because only a reply shows that the clock was corrected.
        let has_wrong_clock = peer.clock_ahead_ms.is_some_and(|ms| ms.unsigned_abs() > SKEW_MS);
        let all =
            if has_wrong_clock || !self.is_eligible(node) { vec![node] } else { alive.clone() };
        self.advance_sweep(SWEEP_STEPS, SWEEP_DATAGRAMS, self.sweep.is_quiet);
        alive.extend(self.sweep.differing.take().filter(|node| self.is_peer(*node)));
        Some(Candidates { alive, all })
    }

    /// Visits the next `steps` members, and sends the digest to at most `limit`: those never
    /// compared and, if `again`, those that differ.
    fn advance_sweep(&mut self, steps: usize, mut limit: usize, again: bool) {
        let request = DigestDatagram::Request(message::digest(&self.store));
        for _ in 0..steps.min(self.peers.len()) {
            let Some((node, peer)) = self.peer_after(self.sweep.cursor) else { return };
            let is_due = peer.equal.is_none_or(|equal| !equal && again);
            self.sweep.cursor = node;
            if !is_due || !self.is_eligible(node) {
                continue;
            }
            self.send_digest(node, request);
            limit -= 1;
            if limit == 0 {
                break;
            }
        }
    }

    /// The next peer on the ring of node ids.
    fn peer_after(&self, point: NodeId) -> Option<(NodeId, &Member)> {
        let next = u128::from_be_bytes(*point.as_bytes()).wrapping_add(1);
        let next = self.peers.get_next(&NodeId::from_bytes(next.to_be_bytes()));
        next.or_else(|| self.peers.iter().next()).map(|(node, peer)| (*node, peer))
    }

    fn send_digest(&mut self, to: NodeId, datagram: DigestDatagram) {
        self.transmits.push_back(Transmit { to, what: Payload::Swim(datagram.encode().into()) });
    }
}

/// The maximum number of members that one round visits, and of digests that it sends.
const SWEEP_STEPS: usize = 32;
const SWEEP_DATAGRAMS: usize = 1;
/// The maximum number of digests in a hurried sweep. The replies must fit the rate limit for
/// datagrams from new addresses.
const EXPEDITED_DATAGRAMS: usize = 128;
/// A peer's clock is measured again if its skew exceeds this.
const SKEW_MS: u64 = 10_000;
