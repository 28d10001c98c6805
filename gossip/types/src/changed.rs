//! Diffs two ordered maps in one pass, without a lookup per key.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// An ordered map that can list its differences from another.
pub trait Diff<K, V> {
    /// The keys at which the maps differ, in order, with the old and new values.
    fn changed<'a>(
        &'a self,
        current: &'a Self,
    ) -> impl Iterator<Item = (&'a K, [Option<&'a V>; 2])>
    where
        K: 'a,
        V: 'a;
}

impl<K: Ord, V: PartialEq> Diff<K, V> for BTreeMap<K, V> {
    fn changed<'a>(&'a self, current: &'a Self) -> impl Iterator<Item = (&'a K, [Option<&'a V>; 2])>
    where
        K: 'a,
        V: 'a,
    {
        side_by_side(self, current).filter(|(_, [before, current])| before != current)
    }
}

/// If one map descends from a clone of the other, the cost depends on the changes and not on the
/// size.
impl<K: Ord, V: PartialEq> Diff<K, V> for OrdMap<K, V> {
    fn changed<'a>(&'a self, current: &'a Self) -> impl Iterator<Item = (&'a K, [Option<&'a V>; 2])>
    where
        K: 'a,
        V: 'a,
    {
        self.diff(current).map(|item| match item {
            DiffItem::Add(key, new) => (key, [None, Some(new)]),
            DiffItem::Update { old, new } => (old.0, [Some(old.1), Some(new.1)]),
            DiffItem::Remove(key, old) => (key, [Some(old), None]),
        })
    }
}

/// Every key of either ordered map, in order, with its value in each.
pub fn side_by_side<'a, K: Ord + 'a, V: 'a, M: IntoIterator<Item = (&'a K, &'a V)>>(
    left: M,
    right: M,
) -> impl Iterator<Item = (&'a K, [Option<&'a V>; 2])> {
    let mut left = left.into_iter().peekable();
    let mut right = right.into_iter().peekable();
    iter::from_fn(move || {
        let both = left.peek().zip(right.peek());
        let order = both.map_or(Ordering::Equal, |((left, _), (right, _))| left.cmp(right));
        let next = [left.next_if(|_| order.is_le()), right.next_if(|_| order.is_ge())];
        let (key, _) = next[0].or(next[1])?;
        Some((key, next.map(|entry| entry.map(|(_, value)| value))))
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// imbl before 7.0.2 missed differences directly after a shared subtree.
        #[test]
        fn maps_that_share_most_differ_as_plain_ones_do(
            len in 0..2_000_u16,
            rounds in vec(vec((0..4_000_u16, 1..20_u16, any::<Option<bool>>()), 1..4), 1..6),
        ) {
            let mut plain: BTreeMap<_, _> = (0..len).map(|key| (key * 2, false)).collect();
            let mut shared: OrdMap<u16, bool> = plain.clone().into();
            for changes in rounds {
                let before = (plain.clone(), shared.clone());
                for (first, count, value) in changes {
                    for key in first..first + count {
                        match value {
                            Some(value) => (plain.insert(key, value), shared.insert(key, value)),
                            None => (plain.remove(&key), shared.remove(&key)),
                        };
                    }
                    let around = first.saturating_sub(count)..=first + count;
                    prop_assert!(plain.range(around.clone()).eq(shared.range(around)));
                }
                prop_assert!(before.0.changed(&plain).eq(before.1.changed(&shared)));
            }
        }
    }
}
