//! Fills a persistent map from sorted entries without wasting half of its memory.
//!
//! A B-tree splits a full leaf in the middle, so insertion in key order leaves every leaf half
//! empty. Here every second entry is held back, and then fills the other half. `OrdMap::extend`
//! builds full leaves by itself in an empty map, but not before existing keys.

use imbl::OrdMap;

/// Inserts `sorted`, whose keys must be distinct, into `map`.
pub fn extend_packed<K: Ord + Clone, V: Clone>(
    map: &mut OrdMap<K, V>,
    sorted: impl IntoIterator<Item = (K, V)>,
) {
    let mut sorted = sorted.into_iter().fuse();
    let mut held_back = Vec::<(K, V)>::new();
    while let Some((key, value)) = sorted.next() {
        map.insert(key, value);
        held_back.extend(sorted.next());
    }
    map.extend(held_back);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The entries of one leaf are adjacent in memory.
    fn count_leaves(map: &OrdMap<u64, u64>) -> usize {
        let addresses: Vec<_> = map.keys().map(|key| std::ptr::from_ref(key).addr()).collect();
        addresses.chunk_by(|entry, next| entry + size_of::<(u64, u64)>() == *next).count()
    }

    #[test]
    fn a_packed_map_has_the_same_entries_in_half_of_the_leaves() {
        let entries = || (0..1_001_u64).map(|key| (key, key * 2));
        let mut plain = OrdMap::unit(u64::MAX, 0_u64);
        let mut packed = plain.clone();
        plain.extend(entries());
        extend_packed(&mut packed, entries());
        assert_eq!(packed, plain);
        assert!(count_leaves(&packed) <= count_leaves(&plain) / 2 + 3);
    }
}
