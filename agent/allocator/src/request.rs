//! Requests ranges from the nodes that own them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use api::error::Chain;
use desired::addresses::{Rings, Space, label, to_holder, to_node};
use gossip::net::rpc::{self, Response, SpaceRefusal, SpaceRequest};
use gossip::net::{CallError, WriteError};
use gossip::{ClusterState, Hash, Member, NodeId, RingId, SignedRangeGrant};
use ipam::{AllocateError, Span};
use tracing::info;

use super::owners::{MAX_STALL, MAX_WAIT};
use super::transfer::{GOSSIP_TIMEOUT, SPARE, has_enough};
use super::{AddressError, Allocator, Quarantine, grants, reclaim};

impl Allocator {
    /// Requests space in a ring, or the range `want`, trying the owners with the most free indices
    /// first. `here` is the local error in the state `seen`. Unsolicited grants are used first,
    /// even if they arrived after `seen`, because their donors would not send them again. `Ok`
    /// means that the caller should try to allocate again. No owner is asked after `deadline`.
    pub(super) async fn ask(
        &self,
        seen: &ClusterState,
        ring: RingId,
        want: Option<Span>,
        here: Option<&AllocateError>,
        deadline: Instant,
    ) -> Result<(), AddressError> {
        let copied = self.copy_grants().await?;
        let state = self.state();
        let usable = |state: &ClusterState| {
            let space = Rings::usable(state, self.id()).space(ring);
            space.map_or(0, |space| self.owned(&space, None))
        };
        if copied || usable(&state) > usable(seen) {
            return Ok(());
        }
        let space = Rings::new(&state).space(ring).ok_or(AddressError::UnknownNetwork)?;
        let before = self.owned(&space, want);
        let mut silent = Vec::new();
        let mut refusers = Vec::new();
        let mut exhausted = Vec::new();
        let asked = self.candidates(&state, &space, want);
        let mut queue = VecDeque::from(asked.clone());
        let mut untried: Vec<_> = asked.iter().map(|(owner, _)| *owner).collect();
        while let Some((owner, free)) = queue.pop_front() {
            untried.retain(|other| *other != owner);
            if self.gossip.now() >= deadline {
                return Err(self.too_slow(ring, Quarantine::from_local_error(here, self.now_ms())));
            }
            match self.ask_one(&state, &space, want, owner, &untried).await? {
                SpaceReply::Grants(sent) => {
                    self.store_grants(&sent).await?;
                    let state = self.state();
                    let space =
                        Rings::new(&state).space(ring).ok_or(AddressError::UnknownNetwork)?;
                    if self.owned(&space, want) > before {
                        let ring = label(&state, ring);
                        let owner = state.node_name(owner);
                        info!(%ring, %owner, "received a range grant");
                        return Ok(());
                    }
                }
                SpaceReply::Refused(refusal) => {
                    refusers.push(owner);
                    if refusal == SpaceRefusal::NothingFree {
                        exhausted.push(owner);
                    }
                }
                // No owner is untried by its second turn, so it then gets the full wait.
                SpaceReply::Deferred => queue.push_back((owner, free)),
                SpaceReply::Unavailable(reason) => {
                    let name = state.node_name(owner);
                    silent.push(format!("{name}, which has {} free, {reason}", amount(free)));
                }
            }
        }
        // An owner that refused may have just granted its free range to this node or to another, so
        // sync and check again.
        self.sync_with(&refusers).await;
        let state = self.state();
        let seen = space;
        let space = Rings::new(&state).space(ring).ok_or(AddressError::UnknownNetwork)?;
        let is_new = |(owner, _): &(NodeId, u128)| asked.iter().all(|(one, _)| one != owner);
        if self.owned(&space, want) > before
            || self.candidates(&state, &space, want).iter().any(is_new)
            || (!refusers.is_empty() && !seen.ring.segments().eq(space.ring.segments()))
        {
            return Ok(());
        }
        let is_removed = |(owner, _): &(NodeId, u128)| state.removed.contains_key(owner);
        if asked.iter().any(is_removed) && self.is_taken_back(ring, want).await {
            return Ok(());
        }
        let mut quarantine = Quarantine::from_local_error(here, self.now_ms());
        if want.is_none() && space.subnet.is_some() {
            // Omit owners that refused because this node has many unused addresses. Such a refusal
            // does not indicate a quarantine.
            exhausted.retain(|owner| !has_enough(&state, &space, *owner, self.id(), None));
            for (owner, free) in self.candidates(&state, &space, None) {
                if exhausted.contains(&owner) {
                    quarantine.elsewhere.push((state.node_name(owner), free));
                    quarantine.may_be_reserved |=
                        state.deployments.values().any(|record| record.nodes.contains_key(&owner));
                }
            }
        }
        if silent.is_empty() {
            return Err(self.full(ring, quarantine));
        }
        let what = describe_ring(&state, &space);
        let owners = silent.join("; ");
        Err(AddressError::Unreachable { what, owners, quarantine })
    }

    /// Waits briefly until the wanted ranges of removed nodes are reclaimed, and returns whether
    /// they were. Reclaiming follows a removal at once if all members are reachable.
    async fn is_taken_back(&self, ring: RingId, want: Option<Span>) -> bool {
        let mut states = self.gossip.state();
        let taken = states.wait_for(|state| {
            let owners =
                Rings::new(state).space(ring).map(|space| self.candidates(state, &space, want));
            owners.iter().flatten().all(|(owner, _)| !state.removed.contains_key(owner))
        });
        self.gossip.timeout(RECLAIM_TIMEOUT, taken).await.is_some_and(|taken| taken.is_ok())
    }

    /// Waits up to `MAX_STALL` until fewer than `SPARE` of this node's allocations lack a record.
    /// An owner counts an address without a record as unused, and refuses a worker that has many
    /// unused addresses. This happens when many containers start at once.
    ///
    /// Returns the number of addresses that this node's records use, or `None` if missing records
    /// cannot have caused the refusal.
    pub(super) async fn wait_for_records(
        &self,
        ring: RingId,
        here: &AllocateError,
    ) -> Option<usize> {
        match here {
            AllocateError::Full { used, .. } if *used as u128 >= SPARE => {}
            AllocateError::Elsewhere { .. } => {}
            _ => return None,
        }
        let state = self.state();
        let space = Rings::new(&state).space(ring).filter(|space| space.subnet.is_some())?;
        self.candidates(&state, &space, None).first()?;
        let mut states = self.gossip.state();
        let recorded = async {
            loop {
                let unrecorded = {
                    let mut reservations = self.reservations.lock().await;
                    let state = states.borrow_and_update().clone();
                    reservations.observe(&state, self.now_ms());
                    reservations.unrecorded(ring)
                };
                if (unrecorded as u128) < SPARE || states.changed().await.is_err() {
                    return;
                }
            }
        };
        self.gossip.timeout(MAX_STALL, recorded).await;
        Some(space.used(&self.state(), self.id()).len())
    }

    /// The error for an allocation whose requests have taken too long in total.
    pub(super) fn too_slow(&self, ring: RingId, quarantine: Quarantine) -> AddressError {
        let state = self.state();
        let Some(space) = Rings::new(&state).space(ring) else {
            return AddressError::UnknownNetwork;
        };
        let owners = format!("no owner has granted enough within {} s", MAX_WAIT.as_secs());
        AddressError::Unreachable { what: describe_ring(&state, &space), owners, quarantine }
    }

    /// Verifies received grants and copies them into this node's log.
    async fn store_grants(&self, sent: &[SignedRangeGrant]) -> Result<(), WriteError> {
        {
            // The lock keeps this node from writing a reclaim promise during the copy.
            let _reservations = self.reservations.lock().await;
            let fresh = grants::provable(&self.state(), self.id(), sent);
            if !fresh.is_empty() {
                self.copy(&fresh).await?;
            }
        }
        // Wait for the parent grants, because one that the donor reclaimed may not have arrived
        // yet.
        let parents: Vec<_> = sent.iter().filter_map(|grant| grant.grant.parent).collect();
        let mut states = self.gossip.state();
        let heard = states.wait_for(|state| parents.iter().all(|id| grants::is_known(state, id)));
        drop(self.gossip.timeout(GOSSIP_TIMEOUT, heard).await);
        Ok(())
    }

    /// The error for a ring in which no owner has a free index.
    pub(super) fn full(&self, ring: RingId, quarantine: Quarantine) -> AddressError {
        let state = self.state();
        let Some(space) = Rings::new(&state).space(ring) else {
            return AddressError::UnknownNetwork;
        };
        let mut holders = holders(&state, &space);
        let used = space.used(&state, self.id());
        let stopped = self.replicas.indices(&space).difference(&used).count();
        if stopped > 0 {
            holders += &format!("; {stopped} reserved for stopped replicas on this node");
        }
        AddressError::Full {
            what: describe_ring(&state, &space),
            size: space.capacity(),
            holders,
            quarantine,
        }
    }

    /// The owners to ask, each with its number of free indices in `state`, highest first.
    fn candidates(
        &self,
        state: &ClusterState,
        space: &Space,
        want: Option<Span>,
    ) -> Vec<(NodeId, u128)> {
        let mut owners = space.owners(state);
        owners.retain(|(owner, free)| {
            let has_wanted = |want| space.ring.within(want).any(|s| to_node(s.holder) == *owner);
            *owner != self.id() && want.map_or(*free > 0, has_wanted)
        });
        owners
    }

    async fn ask_one(
        &self,
        state: &ClusterState,
        space: &Space,
        want: Option<Span>,
        owner: NodeId,
        alternatives: &[NodeId],
    ) -> Result<SpaceReply, AddressError> {
        let ring = space.id;
        if !state.nodes.contains_key(&owner) {
            let pending = reclaim::pending(state, &self.gossip.members().borrow());
            return Ok(SpaceReply::Unavailable(format!("was removed from the cluster: {pending}")));
        }
        if state.forked.contains_key(&owner) {
            return Ok(SpaceReply::Unavailable(
                "is fenced: two machines run with its identity".into(),
            ));
        }
        let mut known = grants::known(state, ring, owner, self.id());
        let theirs = space.ring.within(want.unwrap_or(space.ring.space()));
        let theirs = theirs.filter(|segment| to_node(segment.holder) == owner);
        known.extend(theirs.filter_map(|s| Some(Hash::from_bytes(s.tip?.0))).take(MAX_TIPS));
        let known = known.into_iter().collect();
        let want = want.map(|span| (span.first(), span.last()));
        let request = SpaceRequest { ring, want, known };
        let Some(response) = self.call_owner(owner, request, alternatives).await else {
            return Ok(SpaceReply::Deferred);
        };
        Ok(match response {
            Ok(Response::Space(Ok(sent))) => SpaceReply::Grants(sent),
            Ok(Response::Space(Err(refusal))) => {
                info!(owner = %state.node_name(owner), ring = %label(state, ring), %refusal, "the owner refused a range request");
                SpaceReply::Refused(refusal)
            }
            Ok(_other) => SpaceReply::Unavailable("sent an unexpected response".into()),
            Err(error) => {
                let member = self.gossip.members().borrow().0.get(&owner).cloned();
                SpaceReply::Unavailable(silence(&error, member.as_ref(), self.gossip.now()))
            }
        })
    }

    /// How much of the ring, or of `want`, this node owns.
    pub(super) fn owned(&self, space: &Space, want: Option<Span>) -> u128 {
        let mine = to_holder(self.id());
        let within = space.ring.within(want.unwrap_or(space.ring.space()));
        let own = within.filter(|segment| segment.holder == mine);
        own.fold(0, |sum: u128, segment| sum.saturating_add(segment.span.count()))
    }
}

/// The result of a request to one owner.
enum SpaceReply {
    Grants(Vec<SignedRangeGrant>),
    Refused(SpaceRefusal),
    /// The owner has not responded, and is asked again after the others.
    Deferred,
    Unavailable(String),
}

fn silence(error: &rpc::RpcError, member: Option<&Member>, now: Instant) -> String {
    let heard = member.and_then(|member| member.last_heard);
    let contact = heard.map_or_else(
        || "no contact since this agent started".into(),
        |heard| format!("last contact {} s ago", (now - heard).as_secs()),
    );
    let why = match error {
        // Use only the cause, because the message below already says that the node is unreachable.
        rpc::RpcError::Call(CallError::Unreachable { source, .. }) => Chain(source).to_string(),
        error => Chain(error).to_string(),
    };
    format!("cannot be reached ({contact}): {why}")
}

/// Formats a count, with "many" for the unreadably large ones of IPv6.
fn amount(free: u128) -> String {
    if free > 1 << 24 { "many".into() } else { free.to_string() }
}

/// Describes a ring for an error message.
pub(super) fn describe_ring(state: &ClusterState, space: &Space) -> String {
    match (space.id, space.subnet) {
        (RingId::Addresses4(network) | RingId::Addresses6(network), Some(net)) => {
            let name = state.networks.get(&network).map(|n| n.settings.name.as_str());
            format!("network {} ({net})", name.unwrap_or("?"))
        }
        (RingId::Subnets4 | RingId::LaterPool(_), _) => {
            format!("subnet pool {}", state.pool().net)
        }
        (RingId::Subnets6, _) => format!("subnet pool {}", state.genesis.ula),
        _ => "the VNI space".into(),
    }
}

fn holders(state: &ClusterState, space: &Space) -> String {
    let mut holders: Vec<_> = space.owners(state).into_iter().map(|(node, _)| node).collect();
    holders.sort_by_key(|node| state.node_name(*node));
    let uses = |node: &NodeId| {
        let used =
            space.used(state, *node).iter().filter(|i| space.owner(**i) == Some(*node)).count();
        format!("{} uses {used}", state.node_name(*node))
    };
    holders.iter().map(uses).collect::<Vec<_>>().join(", ")
}

/// How long to wait for the ranges of a removed node to be reclaimed.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(3);
/// A request lists at most this many of the grants under which the owner holds its ranges.
const MAX_TIPS: usize = 64;
