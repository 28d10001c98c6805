//! Tracks allocations that the cluster state does not show.
//!
//! An index is reserved from its allocation until a record uses it. A freed index is quarantined,
//! and preferably returns to the name that used it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use desired::addresses::{Space, families, to_holder, vip_label};
use gossip::{ClusterState, Endpoint, Endpoints, NetworkId, NodeId, RingId, Tag};
use ipam::{AllocateError, History, Piece, Span};
use parking_lot::Mutex;
use types::Diff;

use super::replicas::ReplicaAddresses;

/// One node's reservations and quarantine. Times are milliseconds on a monotonic clock.
#[derive(Debug)]
pub(super) struct Reservations {
    node: NodeId,
    rings: BTreeMap<RingId, RingUsage>,
    held: ReservationMap,
    pub(super) replicas: ReplicaAddresses,
    /// The endpoints at the last observation.
    endpoints: Endpoints,
    /// The VIPs that this node had assigned at the last observation, with their users.
    vips: BTreeMap<(NetworkId, IpAddr), String>,
}

type ReservationMap = Arc<Mutex<BTreeMap<(RingId, u128), ReservationState>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReservationState {
    Held,
    /// Held, and used by a record, so the cluster state now tracks it.
    Recorded,
    /// Dropped, possibly while a record that uses it is still being written.
    Dropped,
    /// Dropped, and free from this time.
    FreeFrom(u64),
}

#[derive(Debug)]
struct RingUsage {
    history: History,
    /// Indices in use, each with the name of its user.
    seen: BTreeMap<u128, Option<String>>,
}

/// A reserved index. Keep it until a record of this node uses the index. If it is dropped earlier,
/// the index is freed after the quarantine period.
#[derive(Debug)]
pub(super) struct Reservation {
    ring: RingId,
    index: u128,
    held: ReservationMap,
}

/// The constraints for allocating one index.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IndexRequest<'a> {
    /// A specific index that is required.
    pub(super) index: Option<u128>,
    /// The name whose previous index is preferred.
    pub(super) name: Option<&'a str>,
    /// The index at which the search starts.
    pub(super) start: u128,
    /// Indices to skip for this allocation.
    pub(super) avoid: Option<&'a BTreeSet<u128>>,
}

impl Reservations {
    /// Creates an empty set of reservations.
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            rings: BTreeMap::new(),
            held: ReservationMap::default(),
            replicas: ReplicaAddresses::default(),
            endpoints: Endpoints::default(),
            vips: BTreeMap::new(),
        }
    }

    /// The node that these reservations belong to.
    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// Records which addresses are now in use by this node's endpoints or as VIPs that this node
    /// allocated. Quarantines the addresses that were freed.
    pub(super) fn observe(&mut self, state: &ClusterState, now_ms: u64) {
        let mut vips = BTreeMap::new();
        for service in state.services.values() {
            for vip in service.vips.iter().filter(|claim| claim.at.1 == self.node) {
                vips.insert((vip.network, vip.address), vip_label(&service.body.spec.full_name()));
            }
        }
        let is_own = |endpoint: &&Endpoint| endpoint.node == self.node;
        let changed = self.endpoints.changed(&state.endpoints).filter(is_own);
        let changed =
            changed.flat_map(|e| e.body.addresses().map(|address| (e.body.network, address)));
        for (network, address) in changed.chain(self.vips.changed(&vips).map(|(at, _)| *at)) {
            let index = |(ring, net)| Some((ring, ipam::subnet::index(net, address)?));
            let Some((ring, index)) =
                state.networks.get(&network).and_then(|n| families(n).find_map(index))
            else {
                continue;
            };
            let endpoint =
                state.endpoints.with(Tag::Address(network, address)).filter(is_own).last();
            let service = vips.get(&(network, address)).cloned().map(Some);
            let usage = self.rings.entry(ring).or_default();
            match service.or(endpoint.map(|endpoint| endpoint.body.name.clone())) {
                Some(name) => usage.taken(index, name),
                None => usage.freed(index, now_ms),
            }
        }
        self.endpoints = state.endpoints.clone();
        self.vips = vips;
        self.rings.retain(|ring, _| state.has_ring(*ring));
        let recorded = |(ring, index): &(RingId, u128)| {
            self.rings.get(ring).is_some_and(|usage| usage.seen.contains_key(index))
        };
        self.held.lock().retain(|reserved_key, reservation_state| match reservation_state {
            ReservationState::Held if recorded(reserved_key) => {
                *reservation_state = ReservationState::Recorded;
                true
            }
            ReservationState::Held | ReservationState::Recorded => true,
            ReservationState::Dropped | ReservationState::FreeFrom(_) if recorded(reserved_key) => {
                false
            }
            ReservationState::Dropped => {
                *reservation_state = ReservationState::FreeFrom(now_ms + QUARANTINE_MS);
                true
            }
            ReservationState::FreeFrom(at_ms) => *at_ms > now_ms,
        });
    }

    /// Picks the next index of a ring without reserving it. To allocate several, pick all before
    /// calling [`hold`](Self::hold).
    ///
    /// # Errors
    /// The wanted index is not available, or no index is free.
    pub(super) fn pick(
        &self,
        state: &ClusterState,
        space: &Space,
        wish: IndexRequest<'_>,
        now_ms: u64,
    ) -> Result<u128, AllocateError> {
        let mut used = self.used(state, space);
        used.extend(wish.avoid.into_iter().flatten());
        let none = History::new(QUARANTINE_MS);
        let history = self.rings.get(&space.id).map_or(&none, |usage| &usage.history);
        let free_list = space.free_list(to_holder(self.node), &used, history, now_ms);
        free_list.pick(wish.index, wish.name, wish.start)
    }

    /// Picks one index for each request, without reserving them. The addresses in `avoid`, and
    /// those of replicas and static containers, go only to requests that ask for them specifically.
    ///
    /// # Errors
    /// The position of the first request that fails, and the reason.
    pub(super) fn pick_all(
        &self,
        state: &ClusterState,
        space: &Space,
        wishes: &[IndexRequest<'_>],
        avoid: &BTreeSet<IpAddr>,
        now_ms: u64,
    ) -> Result<Vec<u128>, (usize, AllocateError)> {
        let mut used = self.used(state, space);
        let none = History::new(QUARANTINE_MS);
        let history = self.rings.get(&space.id).map_or(&none, |usage| &usage.history);
        let mut picked = vec![0; wishes.len()];
        let mut pick = |positions: &[usize], used: &BTreeSet<u128>| {
            let free_list = space.free_list(to_holder(self.node), used, history, now_ms);
            let indices =
                free_list.pick_all(positions.iter().map(|n| (wishes[*n].index, wishes[*n].name)));
            let indices = indices.map_err(|(at, error)| (positions[at], error))?;
            positions.iter().zip(indices).for_each(|(n, index)| picked[*n] = index);
            Ok::<_, (usize, AllocateError)>(())
        };
        let (specific, any): (Vec<_>, Vec<_>) =
            (0..wishes.len()).partition(|n| wishes[*n].index.is_some());
        if !specific.is_empty() {
            pick(&specific, &used)?;
        }
        if !any.is_empty() {
            used.extend(wishes.iter().filter_map(|wish| wish.index));
            used.extend(avoid.iter().filter_map(|address| space.index(*address)));
            used.extend(space.static_addresses(state));
            used.extend(self.replicas.indices(space));
            pick(&any, &used)?;
        }
        Ok(picked)
    }

    /// Chooses the part of a ring to grant to a requester.
    pub(super) fn give(
        &self,
        state: &ClusterState,
        space: &Space,
        want: Option<Span>,
        now_ms: u64,
    ) -> Vec<(RingId, Piece)> {
        let mut used = self.used(state, space);
        used.extend(self.replicas.indices(space));
        if want.is_none() {
            // Treat static addresses as used, because the requester could not allocate them
            // automatically.
            used.extend(space.static_addresses(state));
        }
        let none = History::new(QUARANTINE_MS);
        let history = self.rings.get(&space.id).map_or(&none, |usage| &usage.history);
        let pieces = space.free_list(to_holder(self.node), &used, history, now_ms).give(want);
        pieces.into_iter().map(|piece| (space.id, piece)).collect()
    }

    /// Counts dropped reservations as quarantined in a [`AllocateError::Full`] of `ring`. The free
    /// list sees them as used.
    pub(super) fn count_dropped(&self, ring: RingId, error: &mut AllocateError) {
        let AllocateError::Full { quarantined, next_ms, .. } = error else { return };
        for (_, reservation) in self.held.lock().range((ring, 0)..=(ring, u128::MAX)) {
            if let ReservationState::FreeFrom(at_ms) = *reservation {
                *quarantined += 1;
                *next_ms = Some(next_ms.map_or(at_ms, |next_ms| next_ms.min(at_ms)));
            }
        }
    }

    /// The number of reserved indices of a ring that no record uses yet.
    pub(super) fn unrecorded(&self, ring: RingId) -> usize {
        let held = self.held.lock();
        let of_ring = held.range((ring, 0)..=(ring, u128::MAX));
        of_ring.filter(|(_, state)| **state == ReservationState::Held).count()
    }

    /// Reserves an index.
    pub(super) fn hold(&self, ring: RingId, index: u128) -> Reservation {
        self.held.lock().insert((ring, index), ReservationState::Held);
        Reservation { ring, index, held: self.held.clone() }
    }

    fn used(&self, state: &ClusterState, space: &Space) -> BTreeSet<u128> {
        let held = self.held.lock();
        let reserved_indices = held.keys().filter(|(ring, _)| *ring == space.id);
        let reserved_indices = reserved_indices.map(|(_, index)| *index);
        let mut used = space.used(state, self.node);
        used.extend(reserved_indices);
        used
    }
}

impl Reservation {
    /// Frees the index immediately. The caller must know that no record that uses it is being
    /// written.
    pub(super) fn release(self) {
        self.held.lock().remove(&(self.ring, self.index));
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut held = self.held.lock();
        match held.remove(&(self.ring, self.index)) {
            Some(ReservationState::Recorded) | None => {}
            _ => _ = held.insert((self.ring, self.index), ReservationState::Dropped),
        }
    }
}

impl RingUsage {
    fn taken(&mut self, index: u128, name: Option<String>) {
        self.history.taken(index);
        self.seen.insert(index, name);
    }

    fn freed(&mut self, index: u128, now_ms: u64) {
        if let Some(name) = self.seen.remove(&index) {
            self.history.freed(index, name.as_deref(), now_ms);
        }
    }
}

impl Default for RingUsage {
    fn default() -> Self {
        Self { history: History::new(QUARANTINE_MS), seen: BTreeMap::new() }
    }
}

/// The quarantine of a freed address: six times the default DNS TTL, and longer than gossip takes
/// to converge.
pub(super) const QUARANTINE_MS: u64 = 30_000;

#[cfg(test)]
mod tests {
    use super::*;
    use desired::addresses::Rings;
    use desired::testing::Cluster;

    fn space(cluster: &Cluster, ring: RingId) -> Space {
        Rings::new(&cluster.state).space(ring).expect("a ring")
    }

    #[test]
    fn reserved_index_stays_unavailable_for_a_while_after_its_reservation_is_dropped() {
        let mut cluster = Cluster::new(1);
        let ring = RingId::Addresses4(cluster.network(0, "app", "10.0.0.0/29"));
        let (mut reservations, space) = (Reservations::new(cluster.node(0)), space(&cluster, ring));
        let pick = |reservations: &Reservations| {
            let index = reservations
                .pick(&cluster.state, &space, IndexRequest::default(), 0)
                .expect("free");
            (index, reservations.hold(ring, index))
        };

        let ((two, first), (three, _second)) = (pick(&reservations), pick(&reservations));
        assert_eq!((two, three), (2, 3));
        let given =
            reservations.give(&cluster.state, &space, Some(Span::new(2, 4).expect("a span")), 0);
        assert_eq!(given.iter().map(|(_, p)| p.span).collect::<Vec<_>>(), [Span::one(4)]);
        drop(first);
        reservations.observe(&cluster.state, 1_000);
        let (four, fourth) = pick(&reservations);
        assert_eq!(four, 4, "a record may still be on its way to the disk");
        fourth.release();
        assert_eq!(pick(&reservations).0, 4, "none is");
        reservations.observe(&cluster.state, 1_000 + QUARANTINE_MS);
        assert_eq!(pick(&reservations).0, 2);
    }

    #[test]
    fn explicitly_requested_address_is_available_as_soon_as_its_record_is_gone() {
        for seen_before_let_go in [true, false] {
            let mut cluster = Cluster::new(1);
            let app = cluster.network(0, "app", "10.0.0.0/29");
            let ring = RingId::Addresses4(app);
            let (mut reservations, space) =
                (Reservations::new(cluster.node(0)), space(&cluster, ring));
            let wish = IndexRequest { index: Some(2), ..IndexRequest::default() };
            let first = reservations.hold(ring, 2);
            let web = cluster.endpoint(0, app, "web", "10.0.0.2");
            if seen_before_let_go {
                reservations.observe(&cluster.state, 0);
                drop(first);
            } else {
                drop(first);
                reservations.observe(&cluster.state, 0);
            }
            assert!(reservations.pick(&cluster.state, &space, wish, 1_000).is_err(), "web has it");
            cluster.state.endpoints.remove(&web);
            reservations.observe(&cluster.state, 1_000);
            assert!(reservations.pick(&cluster.state, &space, wish, 1_000).is_ok());
        }
    }

    #[test]
    fn freed_address_is_quarantined_and_returns_to_the_same_name() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/29");
        let (ring, node) = (RingId::Addresses4(app), cluster.node(0));
        let web = cluster.endpoint(0, app, "web", "10.0.0.2");
        let mut reservations = Reservations::new(node);
        reservations.observe(&cluster.state, 1_000);
        cluster.state.endpoints.remove(&web);
        reservations.observe(&cluster.state, 2_000);
        let space = space(&cluster, ring);
        let pick = |name, now_ms| {
            let wish = IndexRequest { name, ..IndexRequest::default() };
            reservations.pick(&cluster.state, &space, wish, now_ms)
        };

        assert_eq!(pick(None, 3_000), Ok(3));
        assert_eq!(pick(Some("web"), 3_000), Ok(2));
    }

    #[test]
    fn freed_vip_is_quarantined_and_returns_only_to_its_service() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/29");
        let (ring, node) = (RingId::Addresses4(app), cluster.node(0));
        let web = cluster.service(0, app, "web", "10.0.0.2");
        let mut reservations = Reservations::new(node);
        reservations.observe(&cluster.state, 1_000);
        cluster.state.services.remove(&web);
        reservations.observe(&cluster.state, 2_000);
        let space = space(&cluster, ring);
        let pick = |name| {
            let wish = IndexRequest { name, ..IndexRequest::default() };
            reservations.pick(&cluster.state, &space, wish, 3_000)
        };
        assert_eq!(pick(Some("web")), Ok(3), "an endpoint of the same name");
        assert_eq!(pick(Some("service web")), Ok(2));
    }

    #[test]
    fn address_of_a_stopped_replica_is_allocated_only_on_request_and_never_granted() {
        let mut cluster = Cluster::new(1);
        let ring = RingId::Addresses4(cluster.network(0, "app", "10.0.0.0/30,fd00::/64"));
        let reservations = Reservations::new(cluster.node(0));
        reservations.replicas.set([([10, 0, 0, 2].into(), "shop_db".into())].into());
        let space = space(&cluster, ring);
        let pick = |index| {
            let wishes = [IndexRequest { index, ..IndexRequest::default() }];
            reservations.pick_all(&cluster.state, &space, &wishes, &BTreeSet::new(), u64::MAX).ok()
        };
        assert_eq!(pick(None), None, "even as the last address");
        assert_eq!(pick(Some(2)), Some(vec![2]));
        for want in [None, Some(Span::one(2))] {
            assert!(reservations.give(&cluster.state, &space, want, u64::MAX).is_empty());
        }
        reservations.replicas.set(BTreeMap::new());
        assert_eq!(pick(None), Some(vec![2]));
    }

    #[test]
    fn avoided_index_is_not_allocated_but_can_be_granted() {
        let cluster = Cluster::new(1);
        let (reservations, space) =
            (Reservations::new(cluster.node(0)), space(&cluster, RingId::Subnets4));
        let avoid = BTreeSet::from([0, 1, 2]);
        let wish = IndexRequest { avoid: Some(&avoid), ..IndexRequest::default() };
        assert_eq!(reservations.pick(&cluster.state, &space, wish, 0), Ok(3));
        assert_eq!(reservations.give(&cluster.state, &space, Some(Span::one(1)), 0).len(), 1);
    }
}
