//! Assigns the slots of a service with client affinity, so that clients keep their backends.
//!
//! Each slot goes to the backend with the best score (weighted rendezvous hashing), without quotas.
//! A new backend therefore takes only the slots that it wins, and a backend that leaves frees only
//! its own. In return, shares are statistical: a share of `s` slots varies by about `sqrt(s)`.
//!
//! The hash range has a fixed number of buckets, [`base`], while that gives each backend [`FINE`]
//! of them. Each further backend splits one bucket in four (linear hashing), which moves at most
//! one more backend's share. The kernel scales a hash to the number of slots, so a slot covers the
//! same clients as four adjacent slots of the next class, and a change of class moves no client.

use std::collections::BTreeMap;

use super::{CLASSES, FINE, digest, mix};

/// The number of buckets of a service that publishes `ports` ports. Each port has its own copy of
/// the slots in every sandbox, so a service with many ports gets fewer.
pub fn base(ports: usize) -> u32 {
    match ports {
        0..=8 => 1024,
        9..=64 => 256,
        _ => 64,
    }
}

/// The number of buckets for this many backends, including those that get no traffic now.
pub(crate) fn buckets(base: u32, backends: usize) -> u32 {
    match backends.min(MOST as usize) as u32 {
        0 | 1 => 1,
        backends => (base + 3 * backends.saturating_sub(base / FINE)).min(MOST),
    }
}

/// The number of slots that hold this many buckets.
pub(crate) fn class(buckets: u32) -> u32 {
    CLASSES.into_iter().find(|class| *class >= buckets).unwrap_or(MOST)
}

/// Returns the owner of each slot, or nothing if all weights are 0. `seed` identifies the service.
pub(crate) fn assign<'a, K: AsRef<[u8]>>(
    seed: &str,
    buckets: u32,
    backends: &'a BTreeMap<K, u32>,
) -> Vec<&'a K> {
    let seed = digest(0, seed.as_bytes());
    let candidates: Vec<_> = backends
        .iter()
        .filter(|(_, weight)| **weight > 0)
        .map(|(key, weight)| (key, digest(seed, key.as_ref()), *weight))
        .collect();
    let slots = class(buckets);
    let split = (buckets - slots / 4) / 3;
    let owner = |slot: u32| {
        // A bucket is identified by its start in the hash range, which is the same in every class.
        let first = if slot / 4 < split { slot } else { slot - slot % 4 };
        let bucket = mix(u64::from(first * (MOST / slots)));
        let best = candidates.iter().min_by_key(|(_, hash, w)| cost(mix(hash ^ bucket), *w));
        best.map(|(key, ..)| *key)
    };
    (0..slots).filter_map(owner).collect()
}

/// `-log2(hash / 2^64) / weight`. No quota corrects the error of a linear interpolation here, so
/// `log2(1 + f)` is approximated as `f + 0.3 * f * (1 - f)`.
fn cost(hash: u64, weight: u32) -> u64 {
    let hash = hash | 1;
    let fraction = ((hash << hash.leading_zeros()) << 1) >> 32;
    let correction = ((fraction * ((1 << 32) - fraction)) >> 32) * 3 / 10;
    (super::cost(hash, 1) - (correction << 24)) / u64::from(weight)
}

const MOST: u32 = CLASSES[CLASSES.len() - 1];

#[cfg(test)]
mod tests {
    use super::*;

    /// The backend of each of `MOST` equal parts of the hash range, among `count` equal backends.
    fn clients(base: u32, count: usize) -> Vec<String> {
        let backends: BTreeMap<_, _> = (0..count).map(|n| (n.to_string(), 1)).collect();
        let owners = assign("web", buckets(base, count), &backends);
        (0..MOST as usize).map(|n| owners[n * owners.len() / MOST as usize].clone()).collect()
    }

    #[test]
    fn a_new_backend_moves_about_its_share_at_every_size() {
        for (base, counts) in [(1024, [1, 2, 8, 32, 128]), (64, [2, 8, 9, 72, 73])] {
            for count in counts {
                let (before, after) = (clients(base, count), clients(base, count + 1));
                let (new, share) = (count.to_string(), MOST as usize / (count + 1));
                let moved = before.iter().zip(&after).filter(|(was, is)| was != is);
                let (taken, swapped): (Vec<_>, Vec<_>) = moved.partition(|(_, is)| **is == new);
                let splits = count >= (base / FINE) as usize;
                assert!(swapped.len() <= if splits { share / 4 } else { 0 }, "{count} in {base}");
                assert!(splits || taken.len().abs_diff(share) < share / 2, "{count} in {base}");
            }
        }
    }

    #[test]
    fn buckets_follow_the_published_ports_and_split_for_further_backends() {
        for (ports, count, backends) in
            [(0, 1024, 128), (8, 1024, 128), (9, 256, 32), (64, 256, 32), (65, 64, 8)]
        {
            assert_eq!(buckets(base(ports), 2), count, "{ports} ports");
            assert_eq!(buckets(base(ports), backends), count, "{ports} ports");
            // One bucket becomes four.
            assert_eq!(buckets(base(ports), backends + 1), count + 3, "{ports} ports");
            assert_eq!(buckets(base(ports), 5000), 4096, "{ports} ports");
        }
    }

    #[test]
    fn shares_follow_the_weights() {
        let backends = BTreeMap::from([("a", 1), ("b", 19), ("c", 0)]);
        let owners = (0..20).flat_map(|seed| assign(&seed.to_string(), MOST, &backends));
        let light = owners.filter(|key| **key != "b").count();
        assert!(light.abs_diff(4096) < 200, "{light}");
    }

    #[test]
    fn same_on_every_node_and_version() {
        let backends = BTreeMap::from([("a", 1), ("b", 2), ("c", 1)]);
        let owners = assign("web", base(1), &backends);
        assert_eq!(
            owners.into_iter().take(24).copied().collect::<String>(),
            "bcaaabccbabbbabbcaabacba"
        );
    }
}
