//! Answers other nodes' requests for ranges. Requests that wait together share one write.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use desired::addresses::{Rings, Space, label, to_holder};
use gossip::net::rpc::{SpaceRefusal, SpaceRequest};
use gossip::{ClusterState, NodeId, RingId, SignedRangeGrant};
use ipam::{Piece, Span};
use tokio::sync::{OwnedMutexGuard, oneshot};
use tracing::info;

use super::reservations::Reservations;
use super::transfer::{GOSSIP_TIMEOUT, has_enough};
use super::{Allocator, grants};

/// A request that waits for the lock of the reservations.
#[derive(Debug)]
pub(super) struct WaitingRequest {
    from: NodeId,
    request: SpaceRequest,
    reply: oneshot::Sender<Result<Vec<SignedRangeGrant>, SpaceRefusal>>,
}

/// What a request gets in the current write.
enum Decision {
    /// Earlier grants that the requester lacks, and new ranges.
    Grant(Vec<SignedRangeGrant>, Vec<Piece>),
    /// The answer depends on the outcome of this write, so the request waits for the next write.
    Later,
}

/// What the current write grants of one ring. The cluster state does not show it yet.
#[derive(Default)]
struct RingBatch {
    recipients: BTreeSet<NodeId>,
    /// What remains of the split-off range, for other requesters in this batch.
    rest: Option<Piece>,
}

impl Allocator {
    /// Answers a request for space. The grants are durable in this node's log before they are
    /// returned. A retried request gets the same grants.
    ///
    /// # Errors
    /// The request is refused, and nothing is granted.
    pub async fn answer(
        &self,
        from: NodeId,
        request: &SpaceRequest,
    ) -> Result<Vec<SignedRangeGrant>, SpaceRefusal> {
        let mut is_current = self.wait_for_known_grants(request).await;
        let mut answer = self.answer_in_turn(from, request).await;
        if answer == Err(SpaceRefusal::NothingFree) && self.seems_to_have_enough(from, request) {
            // The requester's latest records may not have arrived. Wait only briefly, because a
            // peer can queue many requests.
            let sync = self.gossip.caught_up_with(from, Some(self.gossip.now()));
            is_current &= self.gossip.timeout(GOSSIP_TIMEOUT, sync).await.is_some();
            answer = self.answer_in_turn(from, request).await;
        }
        match answer {
            // The requester's latest records, or the grant that gives this node the range, have not
            // arrived. `UnknownRing` makes the requester ask again.
            Err(SpaceRefusal::NothingFree) if !is_current => Err(SpaceRefusal::UnknownRing),
            answer => answer,
        }
    }

    /// Queues a request, and answers queued requests until this one has its answer.
    async fn answer_in_turn(
        &self,
        from: NodeId,
        request: &SpaceRequest,
    ) -> Result<Vec<SignedRangeGrant>, SpaceRefusal> {
        let (reply, mut answered) = oneshot::channel();
        self.waiting.lock().push(WaitingRequest { from, request: request.clone(), reply });
        loop {
            let reservations = tokio::select! {
                biased;
                // cancel-safe: the answer stays in the channel
                answer = &mut answered => return answer.unwrap_or(Err(SpaceRefusal::NotWritten)),
                // cancel-safe: only the place in the lock's queue is lost
                reservations = self.reservations.clone().lock_owned() => reservations,
            };
            if self.waiting.lock().is_empty() {
                // Another caller has written this request's grants, and is about to reply.
                drop(reservations);
                return answered.await.unwrap_or(Err(SpaceRefusal::NotWritten));
            }
            self.answer_waiting(reservations).await;
        }
    }

    fn seems_to_have_enough(&self, from: NodeId, request: &SpaceRequest) -> bool {
        let state = self.state();
        let want = request.want.and_then(|(first, last)| Span::new(first, last));
        let space = Rings::new(&state).space(request.ring);
        space.is_some_and(|space| has_enough(&state, &space, self.id(), from, want))
    }

    /// Waits briefly for the network and the grants that the requester knows. Returns whether this
    /// node has them.
    async fn wait_for_known_grants(&self, request: &SpaceRequest) -> bool {
        let mut states = self.gossip.state();
        let heard = states.wait_for(|state| {
            request.known.iter().all(|grant| grants::is_known(state, grant))
                && Rings::new(state).space(request.ring).is_some()
        });
        self.gossip.timeout(GOSSIP_TIMEOUT, heard).await.is_some()
    }

    /// Answers the first waiting request, and all others that can share its write.
    async fn answer_waiting(&self, mut reservations: OwnedMutexGuard<Reservations>) {
        let state = self.state();
        reservations.observe(&state, self.now_ms());
        let rings = Rings::new(&state);
        let mut batches = BTreeMap::new();
        let mut pieces = Vec::new();
        let mut granted = Vec::new();
        let mut later = Vec::new();
        let waiting = mem::take(&mut *self.waiting.lock());
        // Skip requests whose caller was cancelled, because no reply can be sent. The requester
        // asks again.
        for one in waiting.into_iter().filter(|one| !one.reply.is_closed()) {
            let ring = one.request.ring;
            let batch = batches.entry(ring).or_default();
            match self.decide(&state, &rings, &reservations, batch, &one) {
                Err(refusal) => drop(one.reply.send(Err(refusal))),
                Ok(Decision::Later) => later.push(one),
                Ok(Decision::Grant(earlier, new)) if new.is_empty() => {
                    drop(one.reply.send(Ok(with_ancestors(&state, earlier))));
                }
                Ok(Decision::Grant(earlier, new)) => {
                    pieces.extend(new.into_iter().map(|piece| (ring, piece, one.from)));
                    granted.push((one, earlier));
                }
            }
        }
        self.waiting.lock().splice(..0, later);
        if pieces.is_empty() {
            return;
        }
        let new = grants::cut_for_each(&state, &self.key, pieces);
        let written = self.give(reservations, &new).await;
        for (WaitingRequest { from, request, reply }, mut given) in granted {
            let answer = written.as_ref().map_err(|_| SpaceRefusal::NotWritten).map(|state| {
                let own = new
                    .iter()
                    .filter(|grant| (grant.grant.ring, grant.grant.to) == (request.ring, from));
                given.extend(own.cloned());
                let ring = label(state, request.ring);
                let to = state.node_name(from);
                info!(%ring, %to, grants = given.len(), "granted a range");
                with_ancestors(state, given)
            });
            drop(reply.send(answer));
        }
    }

    fn decide(
        &self,
        state: &ClusterState,
        rings: &Rings<'_>,
        reservations: &Reservations,
        batch: &mut RingBatch,
        WaitingRequest { from, request, .. }: &WaitingRequest,
    ) -> Result<Decision, SpaceRefusal> {
        let from: NodeId = *from;
        let ring: RingId = request.ring;
        let want = request.want.and_then(|(first, last)| Span::new(first, last));
        let is_first = batch.recipients.is_empty();
        if !is_first && (want.is_some() || batch.rest.is_none() || batch.recipients.contains(&from))
        {
            return Ok(Decision::Later);
        }
        if self.require_own_log().is_err() || state.forked.contains_key(&from) {
            return Err(SpaceRefusal::Fenced);
        }
        if !state.nodes.contains_key(&from) || (ring.network().is_none() && !state.is_manager(from))
        {
            return Err(SpaceRefusal::NotAManager);
        }
        let space = rings.space(ring).ok_or(SpaceRefusal::UnknownRing)?;
        let known: BTreeSet<_> = request.known.iter().copied().collect();
        let earlier = grants::unknown_to(state, ring, self.id(), from, &known);
        let covers = |grant: &SignedRangeGrant| {
            want.is_none_or(|want| {
                grant.grant.first <= want.first() && want.last() <= grant.grant.last
            })
        };
        if earlier.iter().any(covers) {
            return Ok(Decision::Grant(earlier, Vec::new()));
        }
        if has_enough(state, &space, self.id(), from, want) {
            return Err(SpaceRefusal::NothingFree);
        }
        let mut new: Vec<_> = batch.rest.take().into_iter().collect();
        if is_first {
            let free = reservations.give(state, &space, want, self.now_ms());
            new.extend(free.into_iter().map(|(_, piece)| piece));
        }
        if let (None, [half]) = (want, new.as_mut_slice()) {
            batch.rest = split_off(half, size_limit(state, &space, from, batch.recipients.len()));
        }
        if new.is_empty() && earlier.is_empty() {
            return Err(SpaceRefusal::NothingFree);
        }
        if !new.is_empty() {
            batch.recipients.insert(from);
        }
        Ok(Decision::Grant(earlier, new))
    }
}

/// The most addresses that `requester` gets at once. `pending` other requesters are about to get a
/// range.
///
/// Halving exhausts the owner of a /24 after eight requests. So in a larger cluster the k-th holder
/// gets 1/(8k) of the network: the first few get large ranges, and a thousand together get less
/// than the whole. A node that needs more triples its ranges with each request.
fn size_limit(state: &ClusterState, space: &Space, requester: NodeId, pending: usize) -> u128 {
    if space.subnet.is_none() || state.nodes.len() <= SMALL_CLUSTER {
        return u128::MAX;
    }
    let holders: BTreeSet<_> = space.ring.segments().map(|segment| segment.holder).collect();
    let own = space.ring.spans_of(to_holder(requester)).map(|segment| segment.span.count());
    let owned = own.fold(0, u128::saturating_add);
    let part = space.capacity() / (8 * (holders.len() + pending) as u128);
    part.max(owned.saturating_mul(2)).max(1)
}

/// Reduces a piece to its last `limit` indices, and returns the rest.
fn split_off(piece: &mut Piece, limit: u128) -> Option<Piece> {
    let first = piece.span.first();
    let last = piece.span.last();
    let rest = Span::new(first, last.checked_sub(limit)?)?;
    piece.span = Span::new(rest.last() + 1, last)?;
    Some(Piece { span: rest, ..*piece })
}

/// The grants and all their ancestors, without duplicates.
fn with_ancestors(state: &ClusterState, given: Vec<SignedRangeGrant>) -> Vec<SignedRangeGrant> {
    let mut seen: BTreeSet<_> = given.iter().map(SignedRangeGrant::id).collect();
    let mut all = given.clone();
    for grant in &given {
        let line = grants::ancestors(state, grant).into_iter();
        all.extend(line.filter(|ancestor| seen.insert(ancestor.id())));
    }
    all
}

/// In a cluster of at most this many members, a requester gets half of the owner's largest free
/// range.
const SMALL_CLUSTER: usize = 8;
