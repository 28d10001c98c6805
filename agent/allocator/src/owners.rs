//! Waits for other owners. A wait continues while the owner keeps granting ranges, up to
//! `MAX_WAIT`, so that an overloaded owner delays an allocation rather than failing it.

use std::mem;
use std::pin::pin;
use std::time::Duration;

use desired::addresses::Rings;
use futures_util::future::join_all;
use gossip::net::CallError;
use gossip::net::rpc::{Request, Response, RpcError, SpaceRefusal, SpaceRequest};
use gossip::{MemberState, NodeId};

use super::Allocator;

impl Allocator {
    /// Sends a request to an owner. While the owner is up, the request is repeated if it gets no
    /// response, or if the owner still lacks the records that it refers to.
    ///
    /// Returns the result of the last attempt, or `None` if `alternatives` should be asked first:
    /// one of them is up, and the owner neither responds nor grants anything. Such an owner may be
    /// up only through indirect probes, with no path from this node.
    pub(super) async fn call_owner(
        &self,
        owner: NodeId,
        request: SpaceRequest,
        alternatives: &[NodeId],
    ) -> Option<Result<Response, RpcError>> {
        let ring = request.ring;
        let request = Request::Space(request);
        let begun = self.gossip.now();
        let mut last = None;
        let granted_before = self.granted_by(owner);
        let is_busy = || self.granted_by(owner) > granted_before;
        let mut is_deferred = false;
        let attempts = async {
            loop {
                let timeout = if is_busy() { ATTEMPT_IF_BUSY } else { ATTEMPT };
                let may_pass = match last.insert(self.gossip.call(owner, &request, timeout).await) {
                    Ok(Response::Space(Err(SpaceRefusal::UnknownRing))) => {
                        Rings::new(&self.state()).space(ring).is_some()
                    }
                    Err(RpcError::Call(
                        CallError::Unreachable { .. } | CallError::Deadline { .. },
                    )) => {
                        let has_alternative = alternatives.iter().any(|other| self.is_up(*other));
                        is_deferred = has_alternative && self.is_up(owner) && !is_busy();
                        !is_deferred
                    }
                    Err(RpcError::Call(_)) => true,
                    _ => false,
                };
                if !may_pass || !self.is_up(owner) {
                    return;
                }
                self.gossip.sleep(POLL_INTERVAL).await;
            }
        };
        self.wait_for_owner(owner, attempts).await;
        if is_deferred {
            return None;
        }
        let after = Duration::from_secs((self.gossip.now() - begun).as_secs());
        Some(last.unwrap_or_else(|| Err(CallError::Deadline { node: owner, after }.into())))
    }

    /// Waits until this node has received the current records of `owners`, or until they stop
    /// responding.
    pub(super) async fn sync_with(&self, owners: &[NodeId]) {
        let since = Some(self.gossip.now());
        let sync = |id: &NodeId| self.wait_for_owner(*id, self.gossip.caught_up_with(*id, since));
        join_all(owners.iter().map(sync)).await;
    }

    /// Waits for `done`. Gives up when `owner` has granted nothing for too long, or after
    /// [`MAX_WAIT`]. The stall is measured in polls, so time in which this process does not run is
    /// not counted.
    async fn wait_for_owner(&self, owner: NodeId, done: impl Future<Output = ()>) {
        let mut done = pin!(done);
        let deadline = self.gossip.now() + MAX_WAIT;
        let mut seen = self.granted_by(owner);
        let mut stalled = Duration::ZERO;
        while self.gossip.timeout(POLL_INTERVAL, &mut done).await.is_none() {
            let has_granted = mem::replace(&mut seen, self.granted_by(owner)) < seen;
            stalled = if has_granted { Duration::ZERO } else { stalled + POLL_INTERVAL };
            let max_stall = if self.is_up(owner) { MAX_STALL } else { MAX_STALL_IF_DOWN };
            if stalled >= max_stall || self.gossip.now() >= deadline {
                return;
            }
        }
    }

    /// The number of grants that `owner` has made, as far as this node knows.
    fn granted_by(&self, owner: NodeId) -> usize {
        let state = self.state();
        state.range_grants.values().filter(|grant| grant.signed.grant.from == owner).count()
    }

    /// Whether the owner's agent may be running. This includes `Suspect`, because an overloaded
    /// agent is often in that state briefly.
    fn is_up(&self, owner: NodeId) -> bool {
        let state = self.gossip.members().borrow().0.get(&owner).map(|member| member.state);
        matches!(state, Some(MemberState::Alive | MemberState::Suspect))
    }
}

/// The limit on one wait, and on the time in which an allocation starts new requests.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(120);
/// How long to wait for an owner that is up, but neither responds nor grants anything.
pub(super) const MAX_STALL: Duration = Duration::from_secs(15);
const MAX_STALL_IF_DOWN: Duration = Duration::from_secs(1);
/// The timeout of one call.
const ATTEMPT: Duration = Duration::from_secs(5);
/// The timeout of a repeated call to an owner that is serving others. Each timeout discards the
/// owner's work on the handshake, so short ones from many nodes keep it overloaded.
const ATTEMPT_IF_BUSY: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
