//! Narrows a comparison to the logs that may differ.
//!
//! Under steady writes two digests are never equal, and the summaries of all logs take 45 bytes per
//! member. So the requester divides the node ids into equal ranges, the *buckets*, and sends one
//! hash for each. The reply has the summaries of the buckets that differ.

use types::{Hash, NodeId};

use super::message::Summary;
use crate::store::Store;

/// The bucket hashes for a request; `None` if there are too few logs to gain from them.
pub(crate) fn hashes(store: &Store) -> Option<Vec<[u8; 16]>> {
    let summaries: Vec<_> = Summary::all(store).collect();
    // About 4·√N buckets keep request and reply equally small.
    let count = (4 * summaries.len().isqrt()).min(MAX_BUCKETS);
    (summaries.len() > count.max(FEW_LOGS)).then(|| hash_each(&summaries, count))
}

/// The summaries in the buckets whose hashes differ from `theirs`; all of them if `theirs` has an
/// invalid length.
pub(super) fn differing(mut summaries: Vec<Summary>, theirs: &[[u8; 16]]) -> Vec<Summary> {
    if (1..=MAX_BUCKETS).contains(&theirs.len()) {
        let ours = hash_each(&summaries, theirs.len());
        summaries.retain(|summary| {
            let at = bucket(summary.origin, theirs.len());
            ours[at] != theirs[at]
        });
    }
    summaries
}

/// Hashes what [`Summary::same_records`] compares.
pub(super) fn hash_each(summaries: &[Summary], count: usize) -> Vec<[u8; 16]> {
    let mut buckets = vec![Vec::new(); count];
    for Summary { origin, head: (epoch, version), root, .. } in summaries {
        let bytes = &mut buckets[bucket(*origin, count)];
        bytes.extend_from_slice(origin.as_bytes());
        bytes.extend_from_slice(&epoch.to_be_bytes());
        bytes.extend_from_slice(&version.to_be_bytes());
        bytes.extend_from_slice(root);
    }
    buckets.iter().map(|bytes| Hash::of(&[bytes]).truncated()).collect()
}

fn bucket(origin: NodeId, count: usize) -> usize {
    let [high, low, ..] = *origin.as_bytes();
    (usize::from(u16::from_be_bytes([high, low])) * count) >> u16::BITS
}

const MAX_BUCKETS: usize = 1024;
const FEW_LOGS: usize = 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn summaries(count: u32) -> Vec<Summary> {
        let origin = |n: u32| NodeId::from_bytes(Hash::of(&[&n.to_be_bytes()]).truncated());
        let summary =
            |n| Summary { origin: origin(n), complete: (1, 1), head: (1, 1), root: [0; 16] };
        let mut all: Vec<_> = (0..count).map(summary).collect();
        all.sort_by_key(|summary| summary.origin);
        all
    }

    #[test]
    fn the_reply_has_every_log_that_differs_and_few_others() {
        let mut ours = summaries(1_000);
        let mut theirs = ours.clone();
        theirs.remove(999);
        ours[0].head.1 += 1;
        ours[300].head.0 += 1;
        ours[600].root = [1; 16];
        let reply = differing(ours.clone(), &hash_each(&theirs, 124));
        assert!([0, 300, 600, 999].iter().all(|at| reply.contains(&ours[*at])));
        assert!(reply.len() < 60, "{}", reply.len());
    }

    #[test]
    fn an_invalid_bucket_count_gets_all_summaries() {
        let ours = summaries(10);
        for theirs in [Vec::new(), hash_each(&ours, MAX_BUCKETS + 1)] {
            assert_eq!(differing(ours.clone(), &theirs), ours);
        }
    }

    #[test]
    fn bucket_hashes_keep_their_bytes() {
        crate::golden::check("sync-buckets", &hash_each(&summaries(5), 3).concat());
    }
}
