//! Grants ranges without a request: half of each network to a second manager, and all of this
//! node's ranges when it leaves. It also decides whether a requester already has enough addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use desired::addresses::{Rings, Space, to_holder};
use gossip::{ClusterState, MemberState, NetworkId, NodeId, RingId};
use ipam::{Piece, Span};
use tokio::sync::OwnedMutexGuard;
use tracing::{debug, info};

use super::reservations::Reservations;
use super::{AddressError, Allocator, grants};

/// How far this node is with sharing its networks with another manager.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sharing {
    NotStarted,
    /// No other manager is up. One that never returns would keep the addresses until `node rm`.
    Postponed,
    /// Done for these other managers, and this number of reclaimed ranges.
    Done {
        managers: BTreeSet<NodeId>,
        reclaimed: usize,
    },
}

impl Allocator {
    /// Grants half of a newly created network to another manager, so that both can allocate from
    /// it. Does nothing if there is no other manager.
    ///
    /// # Errors
    /// The grant cannot be written.
    pub async fn share_new_network(&self, network: NetworkId) -> Result<(), AddressError> {
        let reservations = self.reservations.clone().lock_owned().await;
        let state = self.state();
        let known = state.networks.get(&network).ok_or(AddressError::UnknownNetwork)?;
        let Some(manager) = self.other_manager(&state) else { return Ok(()) };
        let mut spaces = Rings::new(&state).of_network(known);
        spaces.retain(|space| !self.is_shared(&state, space));
        self.share(reservations, &state, &spaces, manager).await
    }

    /// Shares the existing networks in the same way: at the start, and after a change of managers
    /// or a reclamation. This node keeps at least [`SPARE`] free addresses, as for its standbys.
    ///
    /// # Errors
    /// The grants cannot be written.
    pub(super) async fn share_networks(&self, sharing: &mut Sharing) -> Result<(), AddressError> {
        let mut reservations = self.reservations.clone().lock_owned().await;
        let state = self.state();
        self.require_own_log()?;
        let managers = self.other_managers(&state).collect();
        let done = Sharing::Done { managers, reclaimed: state.reclaimed.len() };
        if *sharing == done {
            return Ok(());
        }
        let Some(manager) = self.other_manager(&state) else {
            *sharing = done;
            return Ok(());
        };
        if self.member_state(manager) != MemberState::Alive {
            *sharing = Sharing::Postponed;
            return Ok(());
        }
        reservations.observe(&state, self.now_ms());
        let rings = Rings::usable(&state, self.id());
        let spaces: Vec<_> = state
            .networks
            .values()
            .flat_map(|network| rings.of_network(network))
            .filter(|space| !self.is_shared(&state, space))
            .filter(|space| space.free(&state, self.id()) >= 2 * SPARE)
            .collect();
        self.share(reservations, &state, &spaces, manager).await?;
        *sharing = done;
        Ok(())
    }

    /// Whether another manager that is not down owns a range of the ring.
    fn is_shared(&self, state: &ClusterState, space: &Space) -> bool {
        self.other_managers(state)
            .filter(|manager| self.member_state(*manager) != MemberState::Down)
            .any(|manager| space.ring.spans_of(to_holder(manager)).next().is_some())
    }

    /// Grants `manager` half of this node's largest free range in each ring.
    async fn share(
        &self,
        reservations: OwnedMutexGuard<Reservations>,
        state: &ClusterState,
        spaces: &[Space],
        manager: NodeId,
    ) -> Result<(), AddressError> {
        let pieces: Vec<_> = spaces
            .iter()
            .flat_map(|space| reservations.give(state, space, None, self.now_ms()))
            .collect();
        if pieces.is_empty() {
            return Ok(());
        }
        self.give(reservations, &grants::cut(state, &self.key, &pieces, manager)).await?;
        debug!(grants = pieces.len(), to = %state.node_name(manager), "shared addresses with another manager");
        Ok(())
    }

    /// Grants all of this node's ranges to another manager before this node leaves. The caller must
    /// have removed this node's endpoints. The VIPs that this node allocated are not transferred,
    /// so their services keep them.
    ///
    /// # Errors
    /// There is no other manager, or the grants cannot be written.
    pub async fn give_everything_back(&self) -> Result<(), AddressError> {
        let reservations = self.reservations.clone().lock_owned().await;
        let state = self.state();
        self.require_own_log()?;
        let manager = self.other_manager(&state).ok_or(AddressError::NoManager)?;
        let mut pieces: Vec<(RingId, Piece)> = Vec::new();
        for space in Rings::new(&state).all() {
            // A VIP is valid only while the node that assigned it owns the address.
            let kept = match space.subnet {
                Some(_) => space.used(&state, self.id()),
                None => BTreeSet::new(),
            };
            for segment in space.ring.spans_of(to_holder(self.id())) {
                let spans = without(segment.span, &kept).into_iter();
                pieces.extend(spans.map(|span| (space.id, Piece { span, parent: segment.tip })));
            }
        }
        self.give(reservations, &grants::cut(&state, &self.key, &pieces, manager)).await?;
        info!(to = %state.node_name(manager), grants = pieces.len(), "transferred all address ranges");
        Ok(())
    }

    /// Another manager, preferably a reachable one.
    fn other_manager(&self, state: &ClusterState) -> Option<NodeId> {
        self.other_managers(state).min_by_key(|id| (self.member_state(*id), *id))
    }

    /// The other managers that are not fenced.
    fn other_managers(&self, state: &ClusterState) -> impl Iterator<Item = NodeId> {
        let managers = state.managers().map(|node| node.id);
        managers.filter(|id| *id != self.id() && !state.forked.contains_key(id))
    }

    fn member_state(&self, node: NodeId) -> MemberState {
        let members = self.gossip.members();
        members.borrow().0.get(&node).map_or(MemberState::Unknown, |member| member.state)
    }
}

/// Whether `requester` has so many unused addresses that `owner` should refuse it. A request for
/// one specific address is refused once `requester` owns [`SPARE`] unused single-address ranges.
///
/// Managers have no limit. A manager writes a batch of services at once, so it must own all their
/// VIPs before any record uses one.
pub(super) fn has_enough(
    state: &ClusterState,
    space: &Space,
    owner: NodeId,
    requester: NodeId,
    want: Option<Span>,
) -> bool {
    if state.is_manager(requester) {
        return false;
    }
    let mut used = space.used(state, requester);
    if want.is_none() {
        // The requester cannot allocate static addresses automatically, so they are not spare.
        used.extend(space.static_addresses(state));
    }
    let idle = |span: Span| span.count() - used.range(span.first()..=span.last()).count() as u128;
    // Addresses outside the allocation range are usable only by a request for a specific address.
    let within = if want.is_some() { space.ring.space() } else { space.range };
    let of_requester = || {
        let segments = space.ring.spans_of(to_holder(requester));
        segments.filter_map(|segment| segment.span.intersection(&within))
    };
    match want {
        Some(want) if want.count() > 1 => true,
        Some(_) => of_requester().filter(|span| span.count() == 1).map(idle).sum::<u128>() >= SPARE,
        None => {
            let idle = of_requester().map(idle).fold(0, u128::saturating_add);
            let left = || space.owners(state).into_iter().find(|(node, _)| *node == owner);
            idle >= SPARE && idle > left().map_or(0, |(_, free)| free)
        }
    }
}

/// How long to wait for records that the peer already has.
pub(super) const GOSSIP_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of unused addresses that a node may always own, to allow for pending attachments and
/// the quarantine.
pub(super) const SPARE: u128 = 32;

/// A span without some indices.
pub(super) fn without(span: Span, kept: &BTreeSet<u128>) -> Vec<Span> {
    let mut spans = Vec::new();
    let mut first = Some(span.first());
    for index in kept.range(span.first()..=span.last()) {
        let before = first.zip(index.checked_sub(1));
        spans.extend(before.and_then(|(first, last)| Span::new(first, last)));
        first = index.checked_add(1);
    }
    spans.extend(first.and_then(|first| Span::new(first, span.last())));
    spans
}

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    #[test]
    fn worker_gets_more_than_half_only_if_it_uses_its_addresses() {
        let mut cluster = Cluster::new(4);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let (owner, requester) = (cluster.node(0), cluster.node(2));
        let enough = |cluster: &Cluster, want: Option<u128>| {
            let space = Rings::new(&cluster.state).space(RingId::Addresses4(app)).expect("a ring");
            has_enough(&cluster.state, &space, owner, requester, want.map(Span::one))
        };
        assert!(!enough(&cluster, None));
        cluster.grant(0, 2, app, (128, 254));
        assert!(enough(&cluster, None));
        for n in 0..120 {
            cluster.endpoint(2, app, &format!("e{n}"), &format!("10.0.0.{}", 128 + n));
        }
        assert!(!enough(&cluster, None), "it uses most of that");

        // Request specific addresses one at a time, until the limit is reached.
        for n in 2..34 {
            assert!(!enough(&cluster, Some(n)), "{n}");
            cluster.grant(0, 2, app, (n, n));
        }
        assert!(enough(&cluster, Some(34)));
        let space = Rings::new(&cluster.state).space(RingId::Addresses4(app)).expect("a ring");
        let all = Some(space.ring.space());
        assert!(has_enough(&cluster.state, &space, owner, cluster.node(3), all), "all at once");
    }

    #[test]
    fn span_is_split_at_excluded_indices() {
        let span = |first, last| Span::new(first, last).expect("first <= last");
        let rest = |kept: &[u128]| without(span(2, 9), &kept.iter().copied().collect());
        assert_eq!(rest(&[]), [span(2, 9)]);
        assert_eq!(rest(&[1, 5, 10]), [span(2, 4), span(6, 9)]);
        assert_eq!(rest(&[2, 3, 9]), [span(4, 8)]);
        assert_eq!(rest(&[2, 3, 4, 5, 6, 7, 8, 9]), []);
        let all = span(0, u128::MAX);
        let ends = without(all, &BTreeSet::from([0, u128::MAX]));
        assert_eq!(ends, [span(1, u128::MAX - 1)]);
    }

    #[test]
    fn a_node_that_owns_only_static_addresses_gets_another_range() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/26");
        let db = cluster.service(0, app, "db", "10.0.0.2");
        cluster.grant(0, 2, app, (10, 62));
        let is_refused = |cluster: &Cluster| {
            let space = Rings::new(&cluster.state).space(RingId::Addresses4(app)).expect("a ring");
            has_enough(&cluster.state, &space, cluster.node(0), cluster.node(2), None)
        };
        assert!(is_refused(&cluster));
        let spec = &mut cluster.state.services.get_mut(&db).expect("created").body.spec;
        spec.static_addresses = (10..=62).map(|last| [10, 0, 0, last].into()).collect();
        assert!(!is_refused(&cluster));
    }
}
