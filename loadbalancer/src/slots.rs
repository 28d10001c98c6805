//! Assigns the hash slots of a service to its backends.
//!
//! A flow's hash picks one of `n` slots, and a map gives the slot's backend. `n` is one of
//! [`CLASSES`]: the smallest that gives the lightest backend at least [`FINE`] slots (the last one,
//! if none does), and 1 for a lone backend. `n` is computed from all backends of the service,
//! including those that get no traffic now. If `n` depended on health, every flap would reassign
//! all slots.
//!
//! Shares are exact: a backend of weight `w` out of a total `W` has `n * w / W` slots, rounded down
//! or up. Slots are assigned by scores that depend only on slot and backend (weighted rendezvous
//! hashing), best scores first, until each backend's share is full. The result depends only on the
//! backends and the seed, so it is the same on every node. A change moves slightly more slots than
//! the minimum. The table shows the fraction that moves when one of several equal backends leaves
//! and `n` is unchanged (`cargo test -p loadbalancer moved -- --nocapture`):
//!
//! | backends | slots | must move | moves |
//! |---|---|---|---|
//! | 2 | 16 | 0.500 | 0.500 |
//! | 3 | 64 | 0.333 | 0.356 |
//! | 8 | 64 | 0.125 | 0.181 |
//! | 16 | 256 | 0.062 | 0.101 |
//! | 32 | 256 | 0.031 | 0.075 |
//!
//! More slots move when an added backend needs the next class: 0.61 from 2 to 3 backends, 0.71 from
//! 8 to 9, 0.77 from 32 to 33 (a random assignment moves 0.67, 0.89 and 0.97). Established flows
//! always keep their backend. A moved slot affects only new flows, so it matters only with
//! `client-ip` affinity. Such services use [`consistent`] instead.

pub mod consistent;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// Numbers of slots that a service may have. Each has its own rules.
pub const CLASSES: [u32; 6] = [1, 16, 64, 256, 1024, 4096];

/// The minimum number of slots for the lowest-weight backend, except in the largest class.
pub const FINE: u32 = 8;

/// The number of slots for backends of these weights. Weights of 0 are ignored.
pub fn count(weights: impl IntoIterator<Item = u32>) -> u32 {
    let weights: Vec<u64> = weights.into_iter().filter(|w| *w > 0).map(u64::from).collect();
    let Some(lightest) = weights.iter().min() else { return 1 };
    if weights.len() == 1 {
        return 1;
    }
    let total: u64 = weights.iter().sum();
    let enough = |n: &u32| u64::from(*n) * lightest >= u64::from(FINE) * total;
    CLASSES.into_iter().find(enough).unwrap_or(CLASSES[CLASSES.len() - 1])
}

/// Assigns `n` slots to backends by weight and returns the owner of each slot, or nothing if all
/// weights are 0. `seed` identifies the service, so that services with the same backends get
/// different assignments.
pub fn assign<'a, K>(seed: &str, n: u32, backends: &'a BTreeMap<K, u32>) -> Vec<&'a K>
where
    K: Ord + AsRef<[u8]>,
{
    let seed = digest(0, seed.as_bytes());
    let mut candidates: Vec<Candidate<'a, K>> = backends
        .iter()
        .filter(|(_, weight)| **weight > 0)
        .map(|(key, weight)| Candidate {
            key,
            weight: *weight,
            hash: digest(seed, key.as_ref()),
            left: 0,
        })
        .collect();
    if candidates.is_empty() {
        return Vec::new();
    }
    fill_quotas(n, &mut candidates);
    let mut owners: Vec<Option<&K>> = vec![None; n as usize];
    // Assign the best-scoring pair first. For each slot, the heap holds only its best backend with
    // quota left.
    let mut heap: BinaryHeap<_> = (0..n).filter_map(|slot| best(slot, &candidates)).collect();
    while let Some(Reverse((_, slot, candidate))) = heap.pop() {
        if candidates[candidate].left == 0 {
            heap.extend(best(slot, &candidates));
            continue;
        }
        candidates[candidate].left -= 1;
        owners[slot as usize] = Some(candidates[candidate].key);
    }
    owners.into_iter().flatten().collect()
}

struct Candidate<'a, K> {
    key: &'a K,
    weight: u32,
    hash: u64,
    /// Its remaining quota of slots.
    left: u32,
}

/// Computes quotas by the largest remainder method. Ties are broken by hash, so that name order
/// favours no backend.
fn fill_quotas<K: Ord>(n: u32, candidates: &mut [Candidate<'_, K>]) {
    let total: u64 = candidates.iter().map(|d| u64::from(d.weight)).sum();
    let mut rest = n;
    let mut order = Vec::with_capacity(candidates.len());
    for (i, candidate) in candidates.iter_mut().enumerate() {
        let exact = u64::from(n) * u64::from(candidate.weight);
        candidate.left = u32::try_from(exact / total).expect("a quota is at most n");
        rest -= candidate.left;
        order.push((Reverse(exact % total), candidate.hash, i));
    }
    order.sort_unstable();
    for (_, _, i) in order.into_iter().take(rest as usize) {
        candidates[i].left += 1;
    }
}

fn best<K>(slot: u32, candidates: &[Candidate<'_, K>]) -> Option<Reverse<(u64, u32, usize)>> {
    let open = candidates.iter().enumerate().filter(|(_, d)| d.left > 0);
    open.map(|(i, d)| (cost(mix(d.hash ^ mix(u64::from(slot))), d.weight), slot, i))
        .min()
        .map(Reverse)
}

/// `-log2(hash / 2^64) / weight`, with the logarithm interpolated linearly between powers of two.
/// Integer arithmetic gives the same result on every node, and the quotas keep the shares exact.
fn cost(hash: u64, weight: u32) -> u64 {
    let hash = hash | 1;
    let zeros = hash.leading_zeros();
    let fraction = ((hash << zeros) << 1) >> 32;
    let log = ((u64::from(zeros) + 1) << 32) - fraction;
    (log << 24) / u64::from(weight)
}

/// FNV-1a (64 bits).
pub(crate) fn digest(seed: u64, bytes: &[u8]) -> u64 {
    let start = 0xcbf2_9ce4_8422_2325_u64 ^ seed;
    let fnv = |h: u64, b: &u8| (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3);
    mix(bytes.iter().fold(start, fnv))
}

/// The finalizer of SplitMix64.
fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn equal(of: u32, names: impl IntoIterator<Item = u32>) -> BTreeMap<String, u32> {
        names.into_iter().map(|i| (format!("{of}-backend-{i}"), 1)).collect()
    }

    fn moved(before: &[&String], after: &[&String]) -> f64 {
        let n = before.iter().zip(after).filter(|(a, b)| a != b).count();
        n as f64 / before.len() as f64
    }

    fn shares<'a>(slots: &[&'a String]) -> BTreeMap<&'a str, u32> {
        slots.iter().fold(BTreeMap::new(), |mut shares, key| {
            *shares.entry(key.as_str()).or_default() += 1;
            shares
        })
    }

    #[test]
    fn number_of_slots_follows_the_lightest_backend() {
        assert_eq!(count([]), 1);
        assert_eq!(count([0, 7]), 1);
        assert_eq!(count([1, 1]), 16);
        assert_eq!(count([1, 1, 1]), 64);
        assert_eq!(count([1; 8]), 64);
        assert_eq!(count([1; 9]), 256);
        assert_eq!(count([1, 100]), 1024);
        assert_eq!(count([1; 2000]), 4096);
    }

    /// Checks the quotas, because a whole assignment of this size computes millions of scores.
    #[test]
    fn at_most_4096_backends_get_a_slot() {
        for backends in [4096, 4097, 5000] {
            let mut candidates: Vec<_> = (0..backends)
                .map(|hash| Candidate { key: &(), weight: 1, hash, left: 0 })
                .collect();
            let slots = count(candidates.iter().map(|candidate| candidate.weight));
            fill_quotas(slots, &mut candidates);
            let served = candidates.iter().filter(|candidate| candidate.left > 0).count();
            assert_eq!(served, 4096, "{backends} backends");
        }
    }

    #[test]
    fn no_slots_are_assigned_without_weights() {
        assert!(assign("s", 16, &BTreeMap::from([("a", 0)])).is_empty());
        assert!(assign::<&str>("s", 16, &BTreeMap::new()).is_empty());
    }

    #[test]
    fn services_with_the_same_backends_differ() {
        let backends = equal(0, 0..4);
        assert_ne!(assign("a", 64, &backends), assign("b", 64, &backends));
    }

    #[test]
    fn same_on_every_node_and_version() {
        let backends = BTreeMap::from([("a", 1), ("b", 2), ("c", 1)]);
        assert_eq!(
            assign("web", 16, &backends).into_iter().copied().collect::<String>(),
            "bbbccbbaaabbaccb"
        );
    }

    /// Compares the minimum and the actual share of slots that move when one backend leaves,
    /// averaged over many sets.
    #[test]
    fn moved_when_one_leaves_is_little_more_than_its_share() {
        for (k, n, bound) in
            [(2, 16, 0.001), (3, 64, 0.05), (8, 64, 0.08), (16, 256, 0.05), (32, 256, 0.06)]
        {
            let (mut must, mut moves, mut rounds) = (0.0, 0.0, 0.0);
            for of in 0..40 {
                let all = equal(of, 0..k);
                let before = assign("web", n, &all);
                for gone in 0..k.min(4) {
                    let name = format!("{of}-backend-{gone}");
                    let rest = equal(of, (0..k).filter(|i| *i != gone));
                    must += f64::from(shares(&before)[name.as_str()]) / f64::from(n);
                    moves += moved(&before, &assign("web", n, &rest));
                    rounds += 1.0;
                }
            }
            let (must, moves) = (must / rounds, moves / rounds);
            println!("{k} backends, {n} slots: must move {must:.3}, moves {moves:.3}");
            assert!(moves - must < bound, "{k} of {n}: {moves:.3} for {must:.3}");
        }
    }

    #[test]
    fn next_class_moves_less_than_a_random_assignment() {
        for (k, bound) in [(2, 0.67), (8, 0.80), (32, 0.85)] {
            let mut moves = 0.0;
            for of in 0..20 {
                let (few, more) = (equal(of, 0..k), equal(of, 0..=k));
                let number = |of: &BTreeMap<String, u32>| count(of.values().copied());
                assert!(number(&few) < number(&more));
                let after = assign("web", number(&more), &more);
                let before = assign("web", number(&few), &few);
                let before: Vec<_> = before.into_iter().cycle().take(after.len()).collect();
                moves += moved(&before, &after) / 20.0;
            }
            println!("{k} backends and one more: moves {moves:.3}");
            assert!(moves < bound, "{k}: {moves:.3}");
        }
    }

    proptest! {
        #[test]
        fn shares_are_exact_within_one_slot(
            weights in proptest::collection::vec(0_u32..1000, 1..40),
            class in 0..CLASSES.len(),
        ) {
            let n = CLASSES[class];
            let backends: BTreeMap<String, u32> =
                weights.iter().enumerate().map(|(i, w)| (format!("b{i}"), *w)).collect();
            let slots = assign("s", n, &backends);
            let total: u32 = weights.iter().sum();
            prop_assert_eq!(slots.len(), if total == 0 { 0 } else { n as usize });
            let shares = shares(&slots);
            for (key, weight) in backends.iter().filter(|_| total > 0) {
                let exact = f64::from(n) * f64::from(*weight) / f64::from(total);
                let share = f64::from(shares.get(key.as_str()).copied().unwrap_or_default());
                prop_assert!((share - exact).abs() < 1.0, "{key}: {share} of {exact}");
                prop_assert!(*weight > 0 || share == 0.0);
            }
        }

        /// The remaining backends lose less than a third of their slots. A random reassignment
        /// would move nearly all.
        #[test]
        fn remaining_backends_keep_most_slots(k in 4_u32..24, of in 0_u32..1_000_000, gone in 0_u32..4) {
            let all = equal(of, 0..k);
            let n = count(all.values().copied());
            let before = assign("s", n, &all);
            let rest = equal(of, (0..k).filter(|i| *i != gone));
            let after = assign("s", n, &rest);
            let name = format!("{of}-backend-{gone}");
            let theirs: Vec<_> = before.iter().zip(&after).filter(|(a, _)| ***a != name).collect();
            let lost = theirs.iter().filter(|(a, b)| a != b).count();
            prop_assert!(lost * 3 < theirs.len(), "{lost} of {}", theirs.len());
        }
    }
}
