//! Inclusive ranges of indices.

use std::collections::BTreeMap;
use std::fmt;

/// The indices from `first` to `last`, both included; never empty.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    first: u128,
    last: u128,
}

impl Span {
    /// The indices from `first` to `last`; `None` if there are none.
    pub const fn new(first: u128, last: u128) -> Option<Self> {
        if first <= last { Some(Self { first, last }) } else { None }
    }

    /// One index.
    pub const fn one(index: u128) -> Self {
        Self { first: index, last: index }
    }

    /// The first index.
    pub const fn first(&self) -> u128 {
        self.first
    }

    /// The last index.
    pub const fn last(&self) -> u128 {
        self.last
    }

    /// The number of indices, saturating at `u128::MAX`.
    pub const fn count(&self) -> u128 {
        (self.last - self.first).saturating_add(1)
    }

    /// Whether the span contains `index`.
    pub const fn contains(&self, index: u128) -> bool {
        self.first <= index && index <= self.last
    }

    /// The indices in both.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        Self::new(self.first.max(other.first), self.last.min(other.last))
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Span({self})")
    }
}

/// Disjoint spans, each with a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SpanMap<T> {
    by_first: BTreeMap<u128, (Span, T)>,
}

impl<T: Clone> SpanMap<T> {
    pub(crate) fn new() -> Self {
        Self { by_first: BTreeMap::new() }
    }

    /// Adds a span. The caller must ensure that it overlaps no span in the map.
    pub(crate) fn insert(&mut self, span: Span, value: T) {
        self.by_first.insert(span.first, (span, value));
    }

    pub(crate) fn get(&self, index: u128) -> Option<(Span, &T)> {
        let (_, (span, value)) = self.by_first.range(..=index).next_back()?;
        span.contains(index).then_some((*span, value))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Span, &T)> {
        self.by_first.values().map(|(span, value)| (*span, value))
    }

    /// The parts of `span` that the map covers, in order.
    pub(crate) fn overlaps(&self, span: Span) -> impl Iterator<Item = (Span, &T)> {
        let start = self.get(span.first).map_or(span.first, |(found, _)| found.first);
        let from_start = self.by_first.range(start..=span.last);
        from_start.filter_map(move |(_, (s, value))| Some((s.intersection(&span)?, value)))
    }

    /// Removes and returns the parts of `span` that the map covers, in order.
    pub(crate) fn cut(&mut self, span: Span) -> Vec<Span> {
        let parts: Vec<Span> = self.overlaps(span).map(|(part, _)| part).collect();
        for part in &parts {
            let Some((whole, value)) = self.get(part.first).map(|(s, v)| (s, v.clone())) else {
                continue;
            };
            self.by_first.remove(&whole.first);
            if let Some(first) = part.first.checked_sub(1)
                && let Some(before) = Span::new(whole.first, first)
            {
                self.insert(before, value.clone());
            }
            if let Some(last) = part.last.checked_add(1)
                && let Some(after) = Span::new(last, whole.last)
            {
                self.insert(after, value);
            }
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(first: u128, last: u128) -> Span {
        Span::new(first, last).expect("first <= last")
    }

    #[test]
    fn a_span_is_never_empty_and_reaches_the_boundary_values() {
        assert_eq!(Span::new(1, 0), None);
        assert_eq!(span(0, u128::MAX).count(), u128::MAX);
        assert_eq!(Span::one(u128::MAX).count(), 1);
        assert_eq!(span(3, 9).to_string(), "3-9");
    }

    #[test]
    fn cutting_takes_out_what_is_there_and_leaves_the_rest() {
        let mut map = SpanMap::new();
        map.insert(span(0, 9), 'a');
        map.insert(span(20, u128::MAX), 'b');

        let cut = map.cut(span(5, 24));

        assert_eq!(cut, [span(5, 9), span(20, 24)]);
        let left: Vec<_> = map.iter().map(|(s, v)| (s, *v)).collect();
        assert_eq!(left, [(span(0, 4), 'a'), (span(25, u128::MAX), 'b')]);
        assert_eq!(map.cut(span(5, 24)), []);
    }

    #[test]
    fn cutting_everything_leaves_nothing() {
        let mut map = SpanMap::new();
        map.insert(span(0, u128::MAX), ());
        assert_eq!(map.cut(span(0, u128::MAX)), [span(0, u128::MAX)]);
        assert_eq!(map.iter().count(), 0);
    }
}
