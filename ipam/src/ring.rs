//! Computes the owner of every index from the root and the range grants.
//!
//! Ownership is resolved from the root down. Among the grants with the same parent that cover an
//! index, the one with the lowest order wins, and its recipient is the next holder. A donor that
//! signs two such grants has forked; both are reported. A grant is ignored if it is not reachable
//! from the root, or if its recipient is its donor.
//!
//! A *base* restates an owner's ranges as a new root. It overrides the root, bases of lower
//! generations, and all grants derived from them. The overridden bases and grants can be deleted.
//!
//! Any holder can write any number of grants, so the cost of one grant must not grow with their
//! number.

use std::collections::BTreeMap;

use crate::span::{Span, SpanMap};

/// The ID of a node that can own indices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Holder(pub [u8; 16]);

/// The ID of a range grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GrantId(pub [u8; 32]);

/// A range grant, which transfers a range from one holder to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    /// The grant's ID.
    pub id: GrantId,
    /// The grant under which the donor holds the range; `None` if the donor is the root.
    pub parent: Option<GrantId>,
    /// The range. Only the part that the parent covers is transferred.
    pub span: Span,
    /// The donor. The grant is ignored unless this is the parent's recipient.
    pub from: Holder,
    /// The recipient.
    pub to: Holder,
    /// Among conflicting grants, the lowest order wins. The ID breaks a tie.
    pub order: (u64, u64),
}

/// Ranges that one holder owns without a chain of grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// The ID that grants name as their parent.
    pub id: GrantId,
    /// Among overlapping bases, the highest generation wins. The ID breaks a tie.
    pub generation: u64,
    /// The owner.
    pub holder: Holder,
    /// The ranges.
    pub spans: Vec<Span>,
}

/// The ownership of one index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The last recipient in its chain of grants.
    pub holder: Holder,
    /// The last grant of the chain, which is the parent of the next; `None` for the root.
    pub tip: Option<GrantId>,
    /// Whether a forked donor granted it twice. It still has one holder.
    pub contested: bool,
}

/// A range with one holder and one chain of grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The range.
    pub span: Span,
    /// The holder.
    pub holder: Holder,
    /// The last grant of its chain; `None` for the root.
    pub tip: Option<GrantId>,
}

/// Proof that a donor forked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Contest {
    /// The range that was granted twice.
    pub span: Span,
    /// The winning grant.
    pub holds: GrantId,
    /// The losing grant.
    pub loses: GrantId,
}

/// One index space and who owns which part of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    space: Span,
    segments: SpanMap<(Holder, Option<GrantId>)>,
    contests: Vec<Contest>,
    /// The indices that `contests` cover.
    contested: SpanMap<()>,
}

impl Ring {
    /// Computes the ring from its grants, in any order.
    pub fn new(space: Span, root: Holder, grants: impl IntoIterator<Item = Grant>) -> Self {
        Self::with_bases(space, root, [], grants)
    }

    /// Computes the ring from its bases and grants, in any order.
    pub fn with_bases(
        space: Span,
        root: Holder,
        bases: impl IntoIterator<Item = Base>,
        grants: impl IntoIterator<Item = Grant>,
    ) -> Self {
        let by_id: BTreeMap<GrantId, Grant> = grants.into_iter().map(|d| (d.id, d)).collect();
        let mut by_parent: BTreeMap<Option<GrantId>, Vec<Grant>> = BTreeMap::new();
        for grant in by_id.into_values() {
            by_parent.entry(grant.parent).or_default().push(grant);
        }
        for children in by_parent.values_mut() {
            children.sort_by_key(|grant| (grant.order, grant.id));
        }
        let segments = SpanMap::new();
        let contested = SpanMap::new();
        let mut ring = Self { space, segments, contests: Vec::new(), contested };
        let mut bases: Vec<_> = bases.into_iter().collect();
        bases.sort_by_key(|base| (base.generation, base.id));
        let mut open = Vec::new();
        let mut of_root = SpanMap::new();
        of_root.insert(space, ());
        for base in bases.into_iter().rev() {
            let spans = base.spans.iter().flat_map(|span| of_root.cut(*span)).collect();
            open.push((Some(base.id), base.holder, spans));
        }
        open.push((None, root, of_root.iter().map(|(span, ())| span).collect()));
        while let Some((tip, holder, spans)) = open.pop() {
            let children = by_parent.get(&tip).map(Vec::as_slice).unwrap_or_default();
            let children =
                children.iter().filter(|grant| grant.from == holder && grant.to != holder);
            ring.settle(tip, holder, spans, children, &mut open);
        }
        ring.contests.sort();
        let mut next = Some(0);
        for Contest { span, .. } in &ring.contests {
            let rest = next.and_then(|next| Span::new(span.first().max(next), span.last()));
            if let Some(rest) = rest {
                ring.contested.insert(rest, ());
                next = rest.last().checked_add(1);
            }
        }
        ring
    }

    /// Cuts the granted ranges out of `spans`, and assigns the rest to `holder`.
    fn settle<'a>(
        &mut self,
        tip: Option<GrantId>,
        holder: Holder,
        spans: Vec<Span>,
        children: impl Iterator<Item = &'a Grant>,
        open: &mut Vec<(Option<GrantId>, Holder, Vec<Span>)>,
    ) {
        let mut kept = SpanMap::new();
        for span in spans {
            kept.insert(span, ());
        }
        let mut given: SpanMap<GrantId> = SpanMap::new();
        for grant in children {
            let twice = given.overlaps(grant.span);
            let twice = twice.map(|(span, holds)| Contest { span, holds: *holds, loses: grant.id });
            self.contests.extend(twice);
            // Remove the range from `given`, so that only one conflict is reported per index.
            given.cut(grant.span);
            let parts = kept.cut(grant.span);
            for part in &parts {
                given.insert(*part, grant.id);
            }
            if !parts.is_empty() {
                open.push((Some(grant.id), grant.to, parts));
            }
        }
        for (span, ()) in kept.iter() {
            self.segments.insert(span, (holder, tip));
        }
    }

    /// The whole index space.
    pub fn space(&self) -> Span {
        self.space
    }

    /// The owner of `index`; `None` outside the space.
    pub fn owner(&self, index: u128) -> Option<Owner> {
        let (_, (holder, tip)) = self.segments.get(index)?;
        let contested = self.contested.get(index).is_some();
        Some(Owner { holder: *holder, tip: *tip, contested })
    }

    /// Every range with its holder, in order; together they are the whole space.
    pub fn segments(&self) -> impl Iterator<Item = Segment> {
        self.segments.iter().map(|(span, (holder, tip))| Segment {
            span,
            holder: *holder,
            tip: *tip,
        })
    }

    /// The ranges of one holder, in order.
    pub fn spans_of(&self, holder: Holder) -> impl Iterator<Item = Segment> {
        self.segments().filter(move |segment| segment.holder == holder)
    }

    /// The parts of `span`, each with its holder, in order.
    pub fn within(&self, span: Span) -> impl Iterator<Item = Segment> {
        self.segments.overlaps(span).map(|(span, (holder, tip))| Segment {
            span,
            holder: *holder,
            tip: *tip,
        })
    }

    /// The conflicts, in order. If more than two grants cover an index, only the first two are
    /// reported.
    pub fn contests(&self) -> &[Contest] {
        &self.contests
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const A: Holder = Holder([1; 16]);
    const B: Holder = Holder([2; 16]);
    const C: Holder = Holder([3; 16]);

    fn span(first: u128, last: u128) -> Span {
        Span::new(first, last).expect("first <= last")
    }

    fn grant(id: u8, parent: Option<u8>, range: (u128, u128), from: Holder, to: Holder) -> Grant {
        Grant {
            id: GrantId([id; 32]),
            parent: parent.map(|p| GrantId([p; 32])),
            span: span(range.0, range.1),
            from,
            to,
            order: (1, u64::from(id)),
        }
    }

    fn holders(ring: &Ring) -> Vec<(Span, Holder)> {
        ring.segments().map(|s| (s.span, s.holder)).collect()
    }

    #[test]
    fn the_root_owns_everything_at_first() {
        let ring = Ring::new(span(0, 255), A, []);
        assert_eq!(holders(&ring), [(span(0, 255), A)]);
        assert_eq!(ring.owner(256), None);
    }

    #[test]
    fn last_recipient_owns_a_range_even_after_it_was_returned() {
        let there = grant(1, None, (128, 255), A, B);
        let on = grant(2, Some(1), (192, 255), B, C);
        let back = grant(3, Some(2), (200, 200), C, A);

        let ring = Ring::new(span(0, 255), A, [back, on, there]);

        let expected = [
            (span(0, 127), A),
            (span(128, 191), B),
            (span(192, 199), C),
            (span(200, 200), A),
            (span(201, 255), C),
        ];
        assert_eq!(holders(&ring), expected);
        assert_eq!(ring.owner(200).and_then(|o| o.tip), Some(GrantId([3; 32])));
    }

    #[test]
    fn a_base_overrides_older_grants_and_bases_only_in_its_ranges() {
        let base = |id, generation, holder, spans| Base {
            id: GrantId([id; 32]),
            generation,
            holder,
            spans,
        };
        let bases = [base(8, 2, A, vec![span(0, 49)]), base(9, 1, C, vec![span(0, 99)])];
        let old = [grant(1, None, (0, 199), A, B), grant(2, Some(9), (0, 59), C, B)];
        let new = grant(3, Some(8), (0, 9), A, C);
        let ring = Ring::with_bases(span(0, 255), A, bases, old.into_iter().chain([new]));
        let expected =
            [(0, 9, C), (10, 49, A), (50, 59, B), (60, 99, C), (100, 199, B), (200, 255, A)];
        assert_eq!(holders(&ring), expected.map(|(first, last, by)| (span(first, last), by)));
        assert_eq!(ring.contests(), []);
    }

    #[test]
    fn grant_from_a_non_owner_is_ignored() {
        let stolen = grant(1, None, (0, 255), B, C);
        let unknown_parent = grant(2, Some(9), (0, 255), A, C);
        let ring = Ring::new(span(0, 255), A, [stolen, unknown_parent]);
        assert_eq!(holders(&ring), [(span(0, 255), A)]);
    }

    #[test]
    fn grant_is_limited_to_the_range_of_its_parent() {
        let there = grant(1, None, (128, 255), A, B);
        let greedy = grant(2, Some(1), (0, 130), B, C);
        let ring = Ring::new(span(0, 255), A, [there, greedy]);
        assert_eq!(holders(&ring), [(span(0, 127), A), (span(128, 130), C), (span(131, 255), B)]);
    }

    #[test]
    fn lower_of_two_conflicting_grants_wins_and_the_conflict_is_reported() {
        let first = grant(1, None, (10, 20), A, B);
        let second = grant(2, None, (15, 30), A, C);

        let ring = Ring::new(span(0, 255), A, [second, first]);

        assert_eq!(ring.owner(17), Some(Owner { holder: B, tip: Some(first.id), contested: true }));
        assert_eq!(ring.owner(25).map(|o| (o.holder, o.contested)), Some((C, false)));
        let contest = Contest { span: span(15, 20), holds: first.id, loses: second.id };
        assert_eq!(ring.contests(), [contest]);
    }

    #[test]
    fn descendants_of_a_losing_grant_are_ignored() {
        let first = grant(1, None, (10, 20), A, B);
        let second = grant(2, None, (10, 20), A, C);
        let passed_on = grant(3, Some(2), (10, 20), C, A);
        let ring = Ring::new(span(0, 31), A, [first, second, passed_on]);
        assert_eq!(ring.owner(10).map(|o| o.holder), Some(B));
    }

    #[test]
    fn chain_of_a_hundred_thousand_grants_is_resolved() {
        let id = |n: u32| {
            let mut bytes = [0; 32];
            bytes[..4].copy_from_slice(&n.to_be_bytes());
            GrantId(bytes)
        };
        let pair = |n: u32| if n.is_multiple_of(2) { (A, B) } else { (B, A) };
        let grants = (0..100_000).map(|n: u32| Grant {
            id: id(n),
            parent: n.checked_sub(1).map(id),
            span: Span::one(7),
            from: pair(n).0,
            to: pair(n).1,
            order: (1, u64::from(n)),
        });
        let ring = Ring::new(span(0, 255), A, grants);
        assert_eq!(ring.owner(7).map(|o| o.holder), Some(A));
    }

    #[test]
    fn ten_thousand_conflicting_grants_are_resolved_quickly() {
        let id = |n: u32| {
            let mut bytes = [0; 32];
            bytes[..4].copy_from_slice(&n.to_be_bytes());
            GrantId(bytes)
        };
        let grants = (0..20_000).map(|n: u32| Grant {
            id: id(n),
            parent: None,
            span: if n < 10_000 { Span::one(u128::from(n) * 2) } else { span(0, 1 << 64) },
            from: A,
            to: B,
            order: (1, u64::from(n)),
        });
        let ring = Ring::new(span(0, 1 << 64), A, grants);
        assert!(ring.contests().len() <= 20_001, "{}", ring.contests().len());
        let contested = |index| ring.owner(index).map(|owner| owner.contested);
        assert_eq!([0, 1, 1 << 64].map(contested), [Some(true); 3]);
    }

    /// Arbitrary grants. Parents may be missing, cyclic or another holder's, and ranges may
    /// overlap.
    fn any_grants() -> impl Strategy<Value = Vec<Grant>> {
        let one =
            (0..12u8, prop::option::of(0..12u8), 0..64u128, 0..64u128, 0..3u8, 0..3u8, 0..3u64);
        prop::collection::vec(one, 0..24).prop_map(|all| {
            let mut grants: BTreeMap<u8, Grant> = BTreeMap::new();
            for (id, parent, a, b, from, to, order) in all {
                let (from, to) = (Holder([from; 16]), Holder([to; 16]));
                let mut grant = grant(id, parent, (a.min(b), a.max(b)), from, to);
                grant.order = (1, order);
                grants.insert(id, grant);
            }
            grants.into_values().collect()
        })
    }

    proptest! {
        #[test]
        fn every_index_has_one_holder_for_any_grants(grants in any_grants()) {
            let ring = Ring::new(span(0, 63), Holder([0; 16]), grants);
            let mut next = 0;
            for segment in ring.segments() {
                prop_assert_eq!(segment.span.first(), next);
                next = segment.span.last() + 1;
            }
            prop_assert_eq!(next, 64);
        }

        #[test]
        fn the_order_of_arrival_changes_nothing(
            (grants, shuffled) in any_grants().prop_flat_map(|d| (Just(d.clone()), Just(d).prop_shuffle())),
        ) {
            let root = Holder([0; 16]);
            prop_assert_eq!(Ring::new(span(0, 63), root, grants), Ring::new(span(0, 63), root, shuffled));
        }

        #[test]
        fn grant_does_not_affect_indices_outside_its_range(grants in any_grants()) {
            let root = Holder([0; 16]);
            let Some((last, others)) = grants.split_last() else { return Ok(()) };
            let (with, without) = (
                Ring::new(span(0, 63), root, grants.iter().copied()),
                Ring::new(span(0, 63), root, others.iter().copied()),
            );
            for index in (0..64).filter(|i| !last.span.contains(*i)) {
                prop_assert_eq!(with.owner(index), without.owner(index));
            }
        }
    }
}
