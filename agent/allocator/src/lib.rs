#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod allocate;
mod answer;
mod bases;
mod environment;
mod error;
mod grants;
mod owners;
mod pending;
mod propose;
mod quarantine;
mod reclaim;
mod replicas;
mod request;
mod reservations;
mod status;
mod transfer;
mod vips;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use desired::addresses::{Rings, manager_rings, to_holder};
use gossip::net::WriteError;
use gossip::{Body as _, ClusterState, NodeId, NodeKey, OwnLog, Role, SignedRangeGrant};
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tracing::{debug, info, warn};

pub use allocate::{Addresses, Claim, NetworkAllocation, SubnetExclusions, SubnetRequest};
pub use environment::Environment;
pub use error::AddressError;
pub use pending::PendingAddresses;
pub use quarantine::Quarantine;
pub use status::ring_status;

pub use propose::proposed;

use answer::WaitingRequest;
use reclaim::ReclaimProgress;
use replicas::ReplicaAddresses;
use reservations::Reservations;
use transfer::Sharing;

/// This node's allocator for all rings.
#[derive(Debug)]
pub struct Allocator {
    gossip: Arc<dyn Environment>,
    key: NodeKey,
    started: Instant,
    /// Locked from choosing an index until it is reserved or its grant is durable. Never held
    /// during a request to another node.
    reservations: Arc<Mutex<Reservations>>,
    /// Shared with `reservations`.
    replicas: ReplicaAddresses,
    /// The requests of other nodes that wait for the lock on `reservations`.
    waiting: parking_lot::Mutex<Vec<WaitingRequest>>,
}

impl Allocator {
    /// The allocator of the node with this key.
    pub fn new(gossip: impl Environment + 'static, key: NodeKey) -> Self {
        let reservations = Reservations::new(key.id());
        Self {
            started: gossip.now(),
            gossip: Arc::new(gossip),
            key,
            replicas: reservations.replicas.clone(),
            reservations: Arc::new(Mutex::new(reservations)),
            waiting: Default::default(),
        }
    }

    /// Sets the addresses that this node keeps for its replicas, each with the name of its service.
    /// They are granted to no node, and only [`take_address`](Self::take_address) allocates one, on
    /// a request for it.
    pub fn set_replica_addresses(&self, services: BTreeMap<IpAddr, String>) {
        self.replicas.set(services);
    }

    /// Runs the background work while the node is a member. It tracks freed indices, copies grants
    /// to this node into its log, and takes part in reclaiming. On a manager it also requests
    /// ranges of VNIs and subnets, and shares addresses with another manager.
    pub async fn run(self: Arc<Self>) {
        let mut states = self.gossip.state();
        let mut own_log = self.gossip.own_log();
        let mut failing = false;
        let mut reclaiming = ReclaimProgress::default();
        let mut sharing = Sharing::NotStarted;
        loop {
            let state = {
                let mut reservations = self.reservations.lock().await;
                // Read under the lock, so that the state is no older than the one that the last
                // allocation used.
                let state = states.borrow_and_update().clone();
                reservations.observe(&state, self.now_ms());
                state
            };
            let kept = self.keep_up(&state, &mut reclaiming, &mut sharing).await;
            match &kept {
                Err(error) if !failing => {
                    warn!(error = %api::error::Chain(error), "cannot update this node's address ranges; retrying");
                }
                Ok(()) if failing => info!("this node's address ranges are up to date again"),
                _ => {}
            }
            failing = kept.is_err();
            tokio::select! {
                // Poll in a fixed order, so that simulations are reproducible.
                biased;
                // cancel-safe: a watch; the next iteration sees any missed change
                changed = states.changed() => if changed.is_err() { return },
                // cancel-safe: a watch
                changed = own_log.changed() => if changed.is_err() { return },
                // cancel-safe: a new timer in each iteration
                () = self.gossip.sleep(RETRY), if failing || sharing == Sharing::Postponed => {}
            }
        }
    }

    async fn keep_up(
        &self,
        state: &ClusterState,
        reclaiming: &mut ReclaimProgress,
        sharing: &mut Sharing,
    ) -> Result<(), AddressError> {
        if self.require_own_log().is_err() {
            // `run` calls this again when the status of the log changes.
            return Ok(());
        }
        self.copy_grants().await?;
        self.reclaim(reclaiming).await?;
        let manager = state.nodes.get(&self.id()).is_some_and(|node| node.role == Role::Manager);
        if !manager {
            return Ok(());
        }
        self.write_bases(reclaiming).await?;
        self.share_networks(sharing).await?;
        let rings = Rings::new(state);
        for ring in manager_rings(state) {
            let holder = to_holder(self.id());
            let lacking =
                rings.space(ring).is_some_and(|s| s.ring.spans_of(holder).next().is_none());
            if lacking {
                self.ask(state, ring, None, None, self.gossip.now() + owners::MAX_WAIT).await?;
            }
        }
        Ok(())
    }

    /// Copies the grants that this node has received into its own log. A grant must be copied
    /// before it is used. Returns whether any grant was copied.
    async fn copy_grants(&self) -> Result<bool, WriteError> {
        // The lock keeps this node from writing a reclaim promise during the copy.
        let _reservations = self.reservations.lock().await;
        let copies = grants::to_copy(&self.state(), self.id());
        if !copies.is_empty() {
            debug!(grants = copies.len(), "copying range grants to this node's log");
            self.copy(&copies).await?;
        }
        Ok(!copies.is_empty())
    }

    /// Fails while this node's own log may be incomplete, or another machine has the same identity.
    fn require_own_log(&self) -> Result<(), AddressError> {
        match *self.gossip.own_log().borrow() {
            OwnLog::Current => Ok(()),
            OwnLog::Asking => Err(AddressError::WaitingForPeer),
            OwnLog::Contested => Err(AddressError::Forked),
        }
    }

    fn id(&self) -> NodeId {
        self.key.id()
    }

    fn state(&self) -> Arc<ClusterState> {
        self.gossip.state().borrow().clone()
    }

    fn now_ms(&self) -> u64 {
        u64::try_from((self.gossip.now() - self.started).as_millis()).unwrap_or(u64::MAX)
    }

    /// Copies grants into this node's log.
    async fn copy(&self, grants: &[SignedRangeGrant]) -> Result<(), WriteError> {
        self.gossip.write(grants.iter().map(SignedRangeGrant::draft).collect()).await.map(drop)
    }

    /// Writes this node's grants, and holds the lock until they are durable, even if the caller is
    /// cancelled. Two grants of one index from one parent would be a fork.
    async fn give(
        &self,
        reservations: OwnedMutexGuard<Reservations>,
        grants: &[SignedRangeGrant],
    ) -> Result<Arc<ClusterState>, WriteError> {
        self.write_locked(reservations, grants.iter().map(SignedRangeGrant::draft).collect()).await
    }

    /// As [`give`](Self::give), for any records that change which grant is the parent of this
    /// node's next one.
    async fn write_locked(
        &self,
        reservations: OwnedMutexGuard<Reservations>,
        drafts: Vec<gossip::Draft>,
    ) -> Result<Arc<ClusterState>, WriteError> {
        let gossip = self.gossip.clone();
        let (reply, written) = oneshot::channel();
        self.gossip.spawn(Box::pin(async move {
            let written = gossip.write(drafts).await;
            drop(reservations);
            // The caller may have been cancelled.
            let _ = reply.send(written);
        }));
        written.await.unwrap_or(Err(WriteError::Ended))
    }
}

/// The delay before a retry, unless the state changes earlier.
const RETRY: Duration = Duration::from_secs(5);
