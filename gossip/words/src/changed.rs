//! What differs between two maps, without a lookup: a host may have many of everything.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter;

/// The keys at which two maps differ, with what each has there.
pub fn changed<'a, K: Ord, V: PartialEq>(
    left: &'a BTreeMap<K, V>,
    right: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, [Option<&'a V>; 2])> {
    side_by_side(left, right).filter(|(_, [left, right])| left != right)
}

/// Every key of either map, in order, with what each has there.
pub fn side_by_side<'a, K: Ord, V>(
    left: &'a BTreeMap<K, V>,
    right: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, [Option<&'a V>; 2])> {
    let (mut left, mut right) = (left.iter().peekable(), right.iter().peekable());
    iter::from_fn(move || {
        let both = left.peek().zip(right.peek());
        let order = both.map_or(Ordering::Equal, |((left, _), (right, _))| left.cmp(right));
        let next = [left.next_if(|_| order.is_le()), right.next_if(|_| order.is_ge())];
        let (key, _) = next[0].or(next[1])?;
        Some((key, next.map(|entry| entry.map(|(_, value)| value))))
    })
}
