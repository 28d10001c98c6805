//! Signs, verifies and copies range grants. The donor signs a grant, and the recipient copies it
//! with its ancestors.

use std::collections::{BTreeMap, BTreeSet};

use desired::addresses::{Rings, ValidGrants, to_holder};
use gossip::{ClusterState, Hash, NodeId, NodeKey, RangeGrantBody, RingId, SignedRangeGrant};
use ipam::Piece;

/// Signs one grant to `to` for each piece, with consecutive serial numbers.
pub(super) fn cut(
    state: &ClusterState,
    key: &NodeKey,
    pieces: &[(RingId, Piece)],
    to: NodeId,
) -> Vec<SignedRangeGrant> {
    cut_for_each(state, key, pieces.iter().map(|(ring, piece)| (*ring, *piece, to)))
}

/// As [`cut`], with a recipient for each piece.
pub(super) fn cut_for_each(
    state: &ClusterState,
    key: &NodeKey,
    pieces: impl IntoIterator<Item = (RingId, Piece, NodeId)>,
) -> Vec<SignedRangeGrant> {
    let from = key.id();
    let next = next_serial(state, from);
    let grant = |(serial, (ring, piece, to)): (u64, (RingId, Piece, NodeId))| RangeGrantBody {
        ring,
        first: piece.span.first(),
        last: piece.span.last(),
        from,
        to,
        parent: piece.parent.map(|parent| Hash::from_bytes(parent.0)),
        epoch: next.0,
        serial,
    };
    (next.1..).zip(pieces).map(grant).map(|grant| SignedRangeGrant::sign(grant, key)).collect()
}

/// A grant's ancestors in the cluster state, nearest first.
pub(super) fn ancestors(state: &ClusterState, grant: &SignedRangeGrant) -> Vec<SignedRangeGrant> {
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    let mut next = grant.grant.parent;
    while let Some(id) = next.filter(|id| seen.insert(*id)) {
        let Some(parent) = state.range_grants.get(&id) else { break };
        found.push(parent.signed.clone());
        next = parent.signed.grant.parent;
    }
    found
}

/// The grants from `donor` to `requester` that are not in `known`. They are resent after a lost
/// response.
pub(super) fn unknown_to(
    state: &ClusterState,
    ring: RingId,
    donor: NodeId,
    requester: NodeId,
    known: &BTreeSet<Hash>,
) -> Vec<SignedRangeGrant> {
    let made = state.range_grants.iter().filter(|(id, grant)| {
        let grant = &grant.signed.grant;
        (grant.ring, grant.from, grant.to) == (ring, donor, requester) && !known.contains(id)
    });
    made.map(|(_, grant)| grant.signed.clone()).collect()
}

/// The IDs of the grants from `donor` to `requester`.
pub(super) fn known(
    state: &ClusterState,
    ring: RingId,
    donor: NodeId,
    requester: NodeId,
) -> BTreeSet<Hash> {
    unknown_to(state, ring, donor, requester, &BTreeSet::new())
        .iter()
        .map(SignedRangeGrant::id)
        .collect()
}

/// The effective grants to `node`, with their ancestors, that its log lacks. The node copies these
/// grants so that they stay valid after their donors are removed.
///
/// Any member can sign useless or single-address grants to `node`, and grants between members are
/// not deleted. So ineffective grants are skipped, and copying stops when half of the node's record
/// quota is used.
pub(super) fn to_copy(state: &ClusterState, node: NodeId) -> Vec<SignedRangeGrant> {
    let mut lacking = BTreeSet::new();
    let mut seen = BTreeSet::new();
    for (id, grant) in state.range_grants.iter().filter(|(_, grant)| grant.signed.grant.to == node)
    {
        let mut next = Some(*id);
        while let Some(id) = next.filter(|id| seen.insert(*id)) {
            let Some(line) = state.range_grants.get(&id) else { break };
            if !line.logs.contains(&node) {
                lacking.insert(grant.signed.grant.ring);
            }
            next = line.signed.grant.parent;
        }
    }
    let Some(known) = state.nodes.get(&node).filter(|_| !lacking.is_empty()) else {
        return Vec::new();
    };
    let room = (known.share.records / 2).saturating_sub(known.written.records);
    let room =
        room.min((known.share.bytes / 2).saturating_sub(known.written.bytes) / MAX_GRANT_BYTES);
    let rings = Rings::new(state);
    let mut copies = Vec::new();
    let mut seen = BTreeSet::new();
    for space in lacking.into_iter().filter_map(|ring| rings.space(ring)) {
        for segment in space.ring.spans_of(to_holder(node)) {
            let mut next = segment.tip.map(|tip| Hash::from_bytes(tip.0));
            while let Some(id) = next.filter(|id| seen.insert(*id)) {
                let Some(grant) = state.range_grants.get(&id) else { break };
                if !grant.logs.contains(&node) {
                    copies.push(grant.signed.clone());
                }
                next = grant.signed.grant.parent;
            }
        }
    }
    copies.truncate(room);
    copies
}

/// The received grants to copy: correctly signed, not yet in the log of `node`, and addressed to
/// `node` or an ancestor of such a grant. A grant of a removed donor is skipped unless a member
/// already has it. So is one of an unused ring, which members at level 6 may be unable to read.
pub(super) fn provable(
    state: &ClusterState,
    node: NodeId,
    sent: &[SignedRangeGrant],
) -> Vec<SignedRangeGrant> {
    let sent: BTreeMap<Hash, &SignedRangeGrant> =
        sent.iter().map(|grant| (grant.id(), grant)).collect();
    let mut wanted = BTreeSet::new();
    for (id, _) in sent.iter().filter(|(_, grant)| grant.grant.to == node) {
        let mut next = Some(*id);
        while let Some(id) = next.filter(|id| wanted.insert(*id)) {
            next = sent.get(&id).and_then(|grant| grant.grant.parent);
        }
    }
    let key_of = |id: NodeId| {
        let removed = || state.removed.get(&id).and_then(|removed| removed.key);
        state.nodes.get(&id).map(|node| node.key).or_else(removed)
    };
    let relied_on = ValidGrants::new(state);
    let good = |id: &Hash, grant: &SignedRangeGrant| {
        let known = state.range_grants.get(id);
        let is_late = state.removed.contains_key(&grant.grant.from)
            && known.is_none_or(|known| !relied_on.is_valid(id, known));
        let signed = || key_of(grant.grant.from).is_some_and(|key| grant.verify(&key));
        let is_copied = known.is_some_and(|known| known.logs.contains(&node));
        let is_needed = wanted.contains(id) && state.has_ring(grant.grant.ring);
        is_needed && !is_copied && !is_late && signed()
    };
    sent.iter().filter(|(id, grant)| good(id, grant)).map(|(_, grant)| (*grant).clone()).collect()
}

/// Whether the cluster state has this grant, signed by a donor or created by reclaiming, or a ring
/// base with this id.
pub(super) fn is_known(state: &ClusterState, grant: &Hash) -> bool {
    state.range_grants.contains_key(grant)
        || state.reclaimed.contains_key(grant)
        || state.retired.bases.contains_key(grant)
}

/// The epoch and serial number of the donor's next grant, which sort after all its earlier ones.
fn next_serial(state: &ClusterState, donor: NodeId) -> (u64, u64) {
    let made =
        state.range_grants.values().map(|grant| &grant.signed.grant).filter(|d| d.from == donor);
    let last = made.map(|grant| (grant.epoch, grant.serial)).max();
    let epoch = state.nodes.get(&donor).map_or(FIRST_EPOCH, |node| node.epoch.max(FIRST_EPOCH));
    match last {
        Some((last, serial)) if last >= epoch => (last, serial + 1),
        _ => (epoch, 1),
    }
}

const FIRST_EPOCH: u64 = 1;
/// The maximum size of a grant's record, in bytes.
const MAX_GRANT_BYTES: usize = 400;

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;
    use gossip::NetworkId;
    use ipam::{GrantId, Span};

    fn piece(first: u128, last: u128, parent: Option<Hash>) -> Piece {
        let parent = parent.map(|parent| GrantId(*parent.as_bytes()));
        Piece { span: Span::new(first, last).expect("first <= last"), parent }
    }

    #[test]
    fn grants_are_signed_and_have_increasing_serials() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ring = RingId::Addresses4(app);
        let first = cluster.grant(0, 1, app, (200, 254));
        let last = cluster.state.range_grants[&first].signed.grant.serial;

        let pieces = [(ring, piece(10, 19, None)), (ring, piece(30, 39, None))];
        let made = cut(&cluster.state, &cluster.keys[0], &pieces, cluster.node(1));

        assert!(made.iter().all(|grant| grant.verify(&cluster.keys[0].public())));
        let serials: Vec<_> = made.iter().map(|grant| grant.grant.serial).collect();
        assert_eq!(serials, [last + 1, last + 2]);
        assert_eq!((made[1].grant.first, made[1].grant.last), (30, 39));
    }

    #[test]
    fn grants_of_a_higher_epoch_sort_after_lost_ones() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.grant(0, 1, app, (200, 254));
        let donor = cluster.node(0);
        cluster.state.nodes.get_mut(&donor).expect("a member").epoch = 2;
        assert_eq!(next_serial(&cluster.state, donor), (2, 1));
    }

    #[test]
    fn grant_to_this_node_is_copied_once_with_its_ancestors() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ring = RingId::Addresses4(app);
        let grandparent = cluster.grant(0, 1, app, (128, 254));
        let mine = cluster.sign_grant(ring, 1, 2, (192, 254), Some(grandparent));
        cluster.grant(0, 1, app, (64, 127));

        let copies = to_copy(&cluster.state, cluster.node(2));
        let ids: BTreeSet<_> = copies.iter().map(SignedRangeGrant::id).collect();
        assert_eq!(ids, BTreeSet::from([grandparent, mine]));

        for copy in copies {
            cluster.hold(2, copy);
        }
        assert_eq!(to_copy(&cluster.state, cluster.node(2)), []);
    }

    #[test]
    fn ineffective_grants_are_not_copied_and_copies_leave_record_quota() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ring = RingId::Addresses4(app);
        let node = cluster.node(2);
        let mut sign =
            |ring, from, to, parent| cluster.sign_grant(ring, from, to, (2, 254), parent);
        sign(ring, 1, 2, None);
        sign(RingId::Addresses4(NetworkId::from_bytes([9; 16])), 1, 2, None);
        let to_itself = sign(ring, 0, 0, None);
        sign(ring, 0, 2, Some(to_itself));
        assert_eq!(to_copy(&cluster.state, node), []);
        cluster.sign_grant(ring, 0, 2, (2, 254), None);
        assert_eq!(to_copy(&cluster.state, node).len(), 1);
        let known = cluster.state.nodes.get_mut(&node).expect("a member");
        known.written.records = known.share.records / 2;
        assert_eq!(to_copy(&cluster.state, node), []);
    }

    #[test]
    fn grant_is_resent_only_if_the_requester_lacks_it() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ring = RingId::Addresses4(app);
        let (donor, requester) = (cluster.node(0), cluster.node(1));
        let lost = cluster.grant(0, 1, app, (128, 254));

        let again = unknown_to(&cluster.state, ring, donor, requester, &BTreeSet::new());
        assert_eq!(again.iter().map(SignedRangeGrant::id).collect::<Vec<_>>(), [lost]);
        let known = known(&cluster.state, ring, donor, requester);
        assert_eq!(unknown_to(&cluster.state, ring, donor, requester, &known), []);
    }

    #[test]
    fn only_verified_grants_to_this_node_and_their_ancestors_are_accepted() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ring = RingId::Addresses4(app);
        let parent = cluster.grant(0, 1, app, (128, 254));
        let mine = cluster.grant_in_ring(ring, 1, 2, (192, 254), Some(parent));
        let unrelated = cluster.grant(0, 1, app, (2, 3));
        let mut forged = cluster.state.range_grants[&mine].signed.clone();
        forged.grant.first = 128;
        let take = |id| cluster.state.range_grants[&id].signed.clone();
        let sent = [take(parent), take(mine), take(unrelated), forged];
        cluster.state.range_grants.clear();

        let taken = provable(&cluster.state, cluster.node(2), &sent);

        let ids: BTreeSet<_> = taken.iter().map(SignedRangeGrant::id).collect();
        assert_eq!(ids, BTreeSet::from([parent, mine]));
    }

    /// Members at level 6 could not read the copy.
    #[test]
    fn grant_of_a_pool_that_the_cluster_lacks_is_not_copied() {
        let mut cluster = Cluster::new(2);
        let id = cluster.sign_grant(RingId::LaterPool([1; 8]), 1, 0, (2, 9), None);
        let sent = [cluster.state.range_grants[&id].signed.clone()];

        assert_eq!(provable(&cluster.state, cluster.node(0), &sent), []);
        assert_eq!(to_copy(&cluster.state, cluster.node(0)), []);
    }

    #[test]
    fn ancestors_are_listed_nearest_first() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ring = RingId::Addresses4(app);
        let first = cluster.grant(0, 1, app, (128, 254));
        let second = cluster.grant_in_ring(ring, 1, 2, (192, 254), Some(first));
        let third = cluster.grant_in_ring(ring, 2, 0, (200, 200), Some(second));
        let line = ancestors(&cluster.state, &cluster.state.range_grants[&third].signed.clone());
        assert_eq!(line.iter().map(SignedRangeGrant::id).collect::<Vec<_>>(), [second, first]);
    }
}
