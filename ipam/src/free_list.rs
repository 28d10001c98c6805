//! One holder's free list: picks indices to allocate, and ranges to grant to other holders.

use std::collections::BTreeSet;

use crate::history::History;
use crate::ring::{GrantId, Holder, Owner, Ring};
use crate::span::{Span, SpanMap};

/// The free list of one holder in a ring.
#[derive(Clone, Copy, Debug)]
pub struct FreeList<'a> {
    /// The ring.
    pub ring: &'a Ring,
    /// The holder.
    pub holder: Holder,
    /// The indices in use.
    pub used: &'a BTreeSet<u128>,
    /// The indices that are never allocated.
    pub reserved: &'a BTreeSet<u128>,
    /// The range for automatic allocation. An index outside it must be requested explicitly.
    pub range: Span,
    /// The indices that the holder has freed.
    pub history: &'a History,
    /// The current time in milliseconds, on the clock that `history` uses.
    pub now_ms: u64,
}

/// A range to grant, and its parent grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The range.
    pub span: Span,
    /// The last grant of its chain; `None` if the donor is the root.
    pub parent: Option<GrantId>,
}

/// The reason why no index can be allocated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AllocateError {
    /// The wanted index is not in the ring.
    #[error("index {index} is outside the space")]
    Outside {
        /// The wanted index.
        index: u128,
    },
    /// The wanted index is reserved.
    #[error("index {index} is reserved")]
    Reserved {
        /// The wanted index.
        index: u128,
    },
    /// The holder itself uses the wanted index.
    #[error("index {index} is in use")]
    Taken {
        /// The wanted index.
        index: u128,
    },
    /// Another holder owns the wanted index.
    #[error("index {index} is owned by another node")]
    Elsewhere {
        /// The wanted index.
        index: u128,
        /// Its owner.
        holder: Holder,
    },
    /// The holder's ranges have no free index.
    #[error("no free index: {owned} owned, {used} in use, {quarantined} quarantined")]
    Full {
        /// The number of owned indices, excluding reserved ones.
        owned: u128,
        /// Indices in use.
        used: usize,
        /// Indices in quarantine.
        quarantined: usize,
        /// When the first quarantine ends, on the clock that the history uses.
        next_ms: Option<u64>,
    },
}

impl FreeList<'_> {
    /// Picks the next index to allocate. In order of preference:
    ///
    /// 1. `want`, if given, even if it is quarantined.
    /// 2. The index that `name` freed last, if it is still free.
    /// 3. The first index that was never used, starting at `start` and wrapping around.
    /// 4. The least recently freed index that is out of quarantine.
    ///
    /// # Errors
    /// The wanted index is not available to this holder, or no index is free.
    pub fn pick(
        &self,
        want: Option<u128>,
        name: Option<&str>,
        start: u128,
    ) -> Result<u128, AllocateError> {
        match self.preferred(want, name)? {
            Some(index) => Ok(index),
            None => self.first_of(&self.runs(self.range, self.history.indices()), start),
        }
    }

    /// Like [`pick`](Self::pick) for several requests, each a wanted index and a name. The results
    /// are distinct.
    ///
    /// # Errors
    /// The position of the first request that fails, and the reason.
    pub fn pick_all<'n>(
        &self,
        wishes: impl IntoIterator<Item = (Option<u128>, Option<&'n str>)>,
    ) -> Result<Vec<u128>, (usize, AllocateError)> {
        let mut used = self.used.clone();
        let mut unused = self.runs(self.range, self.history.indices());
        let mut picked = Vec::new();
        for (want, name) in wishes {
            let left = FreeList { used: &used, ..*self };
            let index = match left.preferred(want, name) {
                Ok(Some(index)) => Ok(index),
                Ok(None) => left.first_of(&unused, 0),
                Err(error) => Err(error),
            };
            let index = index.map_err(|error| (picked.len(), error))?;
            unused.cut(Span::one(index));
            used.insert(index);
            picked.push(index);
        }
        Ok(picked)
    }

    /// The wanted index if one is given, or else the last index of `name` that is still free.
    fn preferred(
        &self,
        want: Option<u128>,
        name: Option<&str>,
    ) -> Result<Option<u128>, AllocateError> {
        if let Some(index) = want {
            return self.check(index).map(|()| Some(index));
        }
        let mut sticky = name.into_iter().flat_map(|name| self.history.last_of(name));
        Ok(sticky.find(|index| self.check(*index).is_ok()))
    }

    /// Picks an index from the `unused` runs, or else the least recently freed index that is out of
    /// quarantine.
    fn first_of(&self, unused: &Runs, start: u128) -> Result<u128, AllocateError> {
        let from_start = unused.iter().find(|(span, _)| span.last() >= start);
        if let Some((span, _)) = from_start.or_else(|| unused.iter().next()) {
            let first = if span.contains(start) { start } else { span.first() };
            return Ok(first);
        }
        let mut by_age = self.history.by_age();
        let is_free = |i: &u128| self.range.contains(*i) && self.check(*i).is_ok();
        let rested = |i: &u128| !self.history.is_quarantined(*i, self.now_ms) && is_free(i);
        by_age.find(rested).ok_or_else(|| self.full())
    }

    /// The ranges to grant to a requester: the free parts of `want`, or half of the largest free
    /// range if `want` is `None`. The split is aligned, so that both halves divide well again.
    /// Empty if nothing is free.
    pub fn give(&self, want: Option<Span>) -> Vec<Piece> {
        let Some(want) = want else {
            let free = self.free_runs(self.range, self.quarantined());
            let largest = free.iter().rev().max_by_key(|(span, _)| span.count());
            let half =
                |(span, parent): &(Span, _)| Piece { span: upper_half(*span), parent: *parent };
            return largest.map(half).into_iter().collect();
        };
        let free = self.free_runs(want, self.quarantined().filter(|index| !want.contains(*index)));
        let wanted = free.iter().filter_map(|(span, parent)| {
            Some(Piece { span: span.intersection(&want)?, parent: *parent })
        });
        wanted.collect()
    }

    /// All ranges of the holder, including reserved indices. For a node that is leaving.
    pub fn everything(&self) -> Vec<Piece> {
        let spans = self.ring.spans_of(self.holder);
        spans.map(|segment| Piece { span: segment.span, parent: segment.tip }).collect()
    }

    /// The number of free indices, including quarantined ones.
    pub fn free(&self) -> u128 {
        let runs = self.free_runs(self.range, std::iter::empty());
        runs.iter().fold(0, |sum: u128, (span, _)| sum.saturating_add(span.count()))
    }

    fn check(&self, index: u128) -> Result<(), AllocateError> {
        let owner = self.ring.owner(index).ok_or(AllocateError::Outside { index })?;
        if self.reserved.contains(&index) {
            return Err(AllocateError::Reserved { index });
        }
        if owner.holder != self.holder {
            return Err(AllocateError::Elsewhere { index, holder: owner.holder });
        }
        if self.used.contains(&index) {
            return Err(AllocateError::Taken { index });
        }
        Ok(())
    }

    fn full(&self) -> AllocateError {
        let owned = self.ring.spans_of(self.holder);
        let owned = owned.filter_map(|segment| segment.span.intersection(&self.range));
        let owned = owned.fold(0, |sum: u128, span| sum.saturating_add(span.count()));
        let mine = |index: &u128| {
            let is_own = |owner: Owner| owner.holder == self.holder;
            self.range.contains(*index) && self.ring.owner(*index).is_some_and(is_own)
        };
        let reserved = self.reserved.iter().filter(|index| mine(index)).count();
        let quarantined = self.history.quarantined(self.now_ms);
        let quarantined: Vec<_> =
            quarantined.filter(|(index, _)| self.check(*index).is_ok()).collect();
        AllocateError::Full {
            owned: owned - reserved as u128,
            used: self.used.iter().filter(|index| mine(index)).count(),
            quarantined: quarantined.len(),
            next_ms: quarantined.iter().map(|(_, ends)| *ends).min(),
        }
    }

    fn quarantined(&self) -> impl Iterator<Item = u128> {
        self.history.quarantined(self.now_ms).map(|(index, _)| index)
    }

    /// The holder's runs of indices `within` a range that are neither used, nor reserved, nor in
    /// `except`, in order.
    fn free_runs(
        &self,
        within: Span,
        except: impl Iterator<Item = u128>,
    ) -> Vec<(Span, Option<GrantId>)> {
        self.runs(within, except).iter().map(|(span, tip)| (span, *tip)).collect()
    }

    fn runs(&self, within: Span, except: impl Iterator<Item = u128>) -> Runs {
        let mut runs = SpanMap::new();
        for segment in self.ring.spans_of(self.holder) {
            if let Some(span) = segment.span.intersection(&within) {
                runs.insert(span, segment.tip);
            }
        }
        // Most taken indices are consecutive, so cut them out as runs.
        let taken: Vec<_> = self.used.iter().chain(self.reserved).copied().chain(except).collect();
        for run in taken.chunk_by(|a, b| a.checked_add(1) == Some(*b)) {
            runs.cut(Span::new(run[0], run[run.len() - 1]).expect("the run is in ascending order"));
        }
        runs
    }
}

/// Ranges of indices, each with its parent grant.
type Runs = SpanMap<Option<GrantId>>;

/// Roughly the upper half of a run; the whole run if it has one index. The split is aligned to a
/// power of two, and lies within an eighth of the run's length from the middle.
fn upper_half(run: Span) -> Span {
    let half = run.count() / 2;
    let middle = run.first() + half;
    let unit = 1u128 << (half / 2).max(1).ilog2();
    let below = middle - middle % unit;
    let nearest = match below.checked_add(unit) {
        Some(above) if middle - below > unit / 2 => above,
        _ => below,
    };
    Span::new(nearest, run.last()).expect("the cut lies within the run")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const A: Holder = Holder([1; 16]);
    const B: Holder = Holder([2; 16]);

    fn span(first: u128, last: u128) -> Span {
        Span::new(first, last).expect("first <= last")
    }

    struct Shelf {
        ring: Ring,
        used: BTreeSet<u128>,
        reserved: BTreeSet<u128>,
        history: History,
    }

    impl Shelf {
        fn new(last: u128) -> Self {
            Self {
                ring: Ring::new(span(0, last), A, []),
                used: BTreeSet::new(),
                reserved: BTreeSet::from([0, 1, last]),
                history: History::new(1_000),
            }
        }

        fn at(&self, now_ms: u64) -> FreeList<'_> {
            let Self { ring, used, reserved, history } = self;
            FreeList { ring, holder: A, used, reserved, range: ring.space(), history, now_ms }
        }
    }

    #[test]
    fn a_wanted_index_is_given_or_refused_with_the_reason() {
        let mut shelf = Shelf::new(15);
        shelf.used.insert(5);
        let pick = |shelf: &Shelf, want| shelf.at(0).pick(Some(want), None, 0);

        assert_eq!(pick(&shelf, 7), Ok(7));
        assert_eq!(pick(&shelf, 5), Err(AllocateError::Taken { index: 5 }));
        assert_eq!(pick(&shelf, 1), Err(AllocateError::Reserved { index: 1 }));
        assert_eq!(pick(&shelf, 16), Err(AllocateError::Outside { index: 16 }));
        shelf.ring = Ring::new(span(0, 15), B, []);
        assert_eq!(pick(&shelf, 7), Err(AllocateError::Elsewhere { index: 7, holder: B }));
    }

    #[test]
    fn quarantined_index_returns_only_to_its_previous_name() {
        let mut shelf = Shelf::new(4);
        shelf.history.freed(2, Some("web"), 100);

        assert_eq!(shelf.at(200).pick(None, Some("web"), 0), Ok(2));
        assert_eq!(shelf.at(200).pick(None, Some("db"), 0), Ok(3));
        shelf.used.insert(3);
        let full = AllocateError::Full { owned: 2, used: 1, quarantined: 1, next_ms: Some(1_100) };
        assert_eq!(shelf.at(200).pick(None, Some("db"), 0), Err(full));
        assert_eq!(shelf.at(1_100).pick(None, Some("db"), 0), Ok(2));
    }

    #[test]
    fn what_was_never_used_comes_first_then_what_was_freed_longest_ago() {
        let mut shelf = Shelf::new(6);
        shelf.history.freed(3, None, 200);
        shelf.history.freed(2, None, 300);
        shelf.used.insert(5);

        assert_eq!(shelf.at(9_000).pick(None, None, 0), Ok(4));
        shelf.used.insert(4);
        assert_eq!(shelf.at(9_000).pick(None, None, 0), Ok(3));
    }

    #[test]
    fn picking_begins_at_the_start_and_wraps() {
        let mut shelf = Shelf::new(15);
        assert_eq!(shelf.at(0).pick(None, None, 9), Ok(9));
        shelf.used.extend(9..15);
        assert_eq!(shelf.at(0).pick(None, None, 9), Ok(2));
    }

    #[test]
    fn pick_all_equals_repeated_pick() {
        let mut shelf = Shelf::new(9);
        shelf.history.freed(4, Some("web"), 100);
        shelf.used.insert(3);
        let wishes = [(None, None), (Some(6), None), (None, Some("web")), (None, Some("db"))];
        let all = shelf.at(200).pick_all(wishes);
        assert_eq!(all, Ok(vec![2, 6, 4, 5]));
        for ((want, name), index) in wishes.into_iter().zip([2, 6, 4, 5]) {
            assert_eq!(shelf.at(200).pick(want, name, 0), Ok(index));
            shelf.used.insert(index);
        }
        let taken = AllocateError::Taken { index: 7 };
        assert_eq!(shelf.at(200).pick_all([(None, None), (Some(7), None)]), Err((1, taken)));
    }

    #[test]
    fn half_of_the_largest_free_run_is_given_and_at_last_the_last_index() {
        let mut shelf = Shelf::new(255);
        shelf.used.extend([2, 3]);
        assert_eq!(shelf.at(0).give(None), [Piece { span: span(128, 254), parent: None }]);
        shelf.used.extend(4..=253);
        assert_eq!(shelf.at(0).give(None), [Piece { span: span(254, 254), parent: None }]);
        shelf.used.insert(254);
        assert_eq!(shelf.at(0).give(None), []);
    }

    #[test]
    fn of_a_wanted_range_all_that_is_free_is_given() {
        let mut shelf = Shelf::new(31);
        shelf.used.insert(10);
        shelf.history.freed(9, None, 0);
        let pieces: Vec<_> = shelf.at(1).give(Some(span(8, 12))).iter().map(|p| p.span).collect();
        assert_eq!(pieces, [span(8, 9), span(11, 12)]);
    }

    #[test]
    fn index_outside_the_range_needs_an_explicit_request() {
        let mut shelf = Shelf::new(15);
        shelf.history.freed(3, None, 0);
        let ranged =
            |shelf: &Shelf| FreeList { range: span(8, 9), ..shelf.at(9_000) }.pick(None, None, 0);
        assert_eq!(ranged(&shelf), Ok(8));
        let free_list = FreeList { range: span(8, 9), ..shelf.at(9_000) };
        assert_eq!((free_list.free(), free_list.pick(Some(3), None, 0)), (2, Ok(3)));
        assert_eq!(free_list.give(None), [Piece { span: span(9, 9), parent: None }]);
        assert_eq!(free_list.give(Some(span(2, 3))), [Piece { span: span(2, 3), parent: None }]);
        shelf.used.extend([8, 9, 5]);
        let full = AllocateError::Full { owned: 2, used: 2, quarantined: 0, next_ms: None };
        assert_eq!(ranged(&shelf), Err(full));
    }

    #[test]
    fn quarantined_index_is_granted_only_on_explicit_request() {
        let mut shelf = Shelf::new(3);
        shelf.history.freed(2, None, 0);
        assert_eq!(shelf.at(999).give(None), []);
        assert_eq!(shelf.at(1_000).give(None), [Piece { span: span(2, 2), parent: None }]);
    }

    #[test]
    fn the_whole_of_a_space_of_2_to_the_128_is_halved() {
        let whole = span(0, u128::MAX);
        assert_eq!(upper_half(whole).first(), 1 << 127);
    }

    proptest! {
        #[test]
        fn a_half_is_never_empty_and_leaves_a_fair_part(first in 0u128..1 << 70, count in 1u128..1 << 66) {
            let run = span(first, first + count - 1);
            let given = upper_half(run);
            prop_assert_eq!(given.last(), run.last());
            prop_assert!(given.first() >= run.first());
            prop_assert!(given.count() >= count / 4 && (count == 1 || given.count() <= count - count / 4));
        }
    }
}
