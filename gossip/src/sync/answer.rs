//! The responding side of anti-entropy: a pure function of the store.

use std::collections::{BTreeMap, BTreeSet};

use types::NodeId;

use super::buckets;
use super::message::{
    self, CHUNK, ListingEntry, LogPart, MAX_SUMMARIES, Summary, SyncReply, SyncRequest,
};
use crate::log::{Log, LogPosition};
use crate::record::{Record, RecordKey};
use crate::store::Store;

/// Answers one request of the node `from`.
pub(crate) fn answer(store: &Store, from: NodeId, request: &SyncRequest) -> SyncReply {
    let answer = match request {
        SyncRequest::Compare { digest } => Some(compare(store, from, *digest, &[])),
        SyncRequest::CompareBuckets { digest, buckets } => {
            Some(compare(store, from, *digest, buckets))
        }
        SyncRequest::Range { origin, above } => range(store, *origin, *above).map(SyncReply::Range),
        SyncRequest::Ranges { origin, above, further } => {
            range(store, *origin, *above).map(|first| ranges(store, first, further))
        }
        SyncRequest::Listing { origin, after } => listing(store, *origin, after.as_ref()),
        SyncRequest::Fetch { origin, keys } => fetch(store, *origin, keys),
    };
    answer.unwrap_or(SyncReply::Unavailable)
}

fn compare(store: &Store, from: NodeId, digest: [u8; 16], theirs: &[[u8; 16]]) -> SyncReply {
    if message::digest(store) == digest {
        return SyncReply::Equal;
    }
    let summaries = buckets::differing(Summary::all(store).collect(), theirs);
    let admits = |origin| store.was_manager(origin) || origin == store.genesis().recovery.id();
    SyncReply::Summaries(limit(summaries, from, admits))
}

/// As many summaries as fit in a reply. The rest follow in later rounds, once the buckets of the
/// logs sent here are equal.
///
/// The requester's own log comes first, because the requester treats its absence as proof that no
/// copy exists. The logs with admissions come next, because no other log can be fetched without
/// them.
fn limit(mut all: Vec<Summary>, from: NodeId, admits: impl Fn(NodeId) -> bool) -> Vec<Summary> {
    if all.len() > MAX_SUMMARIES {
        all.sort_by_cached_key(|summary| (summary.origin != from, !admits(summary.origin)));
        all.truncate(MAX_SUMMARIES);
    }
    all
}

/// The records above `above`: those live as of the complete head, then the later ones, then the
/// strays. The later ones include tombstones, because no head proves those deletions.
fn range(store: &Store, origin: NodeId, above: LogPosition) -> Option<LogPart> {
    let log = store.log(origin)?;
    let complete = log.complete();
    let proved = log.range(above, complete);
    let extras = log.unproved(above.max(complete));
    let (mut records, more) = message::fill(proved.into_iter().chain(extras));
    if !more {
        records.extend(log.strays().cloned());
    }
    Some(LogPart { origin, head: provable_head(log).cloned(), records, more })
}

fn ranges(store: &Store, first: LogPart, asked: &BTreeMap<NodeId, LogPosition>) -> SyncReply {
    let mut size = first.size();
    let fits = |part: &LogPart| {
        size += part.size();
        size <= CHUNK
    };
    let asked = asked.iter().take(SyncRequest::MAX_LOGS);
    let parts = asked.filter_map(|(origin, above)| range(store, *origin, *above));
    SyncReply::Ranges { first, further: parts.take_while(fits).collect() }
}

fn listing(store: &Store, origin: NodeId, after: Option<&RecordKey>) -> Option<SyncReply> {
    let log = store.log(origin)?;
    let head = provable_head(log)?.clone();
    let mut records = log.range((0, 0), head.at());
    records.sort_by_key(|record| record.record_key());
    let mut entries = Vec::new();
    let mut len = 0;
    for record in records {
        let key = record.record_key();
        if after.is_some_and(|after| key <= *after) {
            continue;
        }
        if len > CHUNK {
            return Some(SyncReply::Listing { origin, head, entries, more: true });
        }
        len += key.1.len() + ENTRY_LEN;
        entries.push(ListingEntry { key, version: record.version, hash: record.content_hash() });
    }
    Some(SyncReply::Listing { origin, head, entries, more: false })
}

fn fetch(store: &Store, origin: NodeId, keys: &[RecordKey]) -> Option<SyncReply> {
    let log = store.log(origin)?;
    let keys: BTreeSet<_> = keys.iter().take(SyncRequest::MAX_KEYS).cloned().collect();
    let mut records = log.range((0, 0), provable_head(log)?.at());
    records.retain(|record| keys.contains(&record.record_key()));
    let (records, _) = message::fill(records);
    Some(SyncReply::Records { origin, complete: log.complete(), records })
}

/// The complete head, unless the records contradict it, for which the requester would mark this
/// node as faulty. That happens if a repair has inserted a retirement early, or if the origin has
/// exceeded its quota. A range then has no head, so the requester asks for no listing.
fn provable_head(log: &Log) -> Option<&Record> {
    log.complete_head().filter(|head| log.matches(head))
}

/// The bytes of a listing entry other than its key: kind, length, version and hash.
const ENTRY_LEN: usize = 48;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_comparison_lists_the_logs_that_did_not_fit() {
        let id = |n: usize| NodeId::from_bytes(((n as u128) << 115).to_be_bytes());
        let summary = |n| Summary { origin: id(n), complete: (1, 1), head: (1, 1), root: [0; 16] };
        let all: Vec<_> = (0..MAX_SUMMARIES + 1000).map(summary).collect();
        let first = limit(all.clone(), id(0), |_| false);
        let rest = buckets::differing(all.clone(), &buckets::hash_each(&first, 332));
        assert!(limit(rest, id(0), |_| false).ends_with(&all[MAX_SUMMARIES..]));
    }

    #[test]
    fn a_full_reply_keeps_the_requesters_log_and_those_of_managers() {
        let id = |n: usize| NodeId::from_bytes((n as u128).to_be_bytes());
        let summary = |n| Summary { origin: id(n), complete: (1, 1), head: (1, 1), root: [0; 16] };
        let (from, manager) = (MAX_SUMMARIES + 5, MAX_SUMMARIES + 7);
        let all = (0..MAX_SUMMARIES + 10).map(summary).collect();
        let reply = limit(all, id(from), |origin| origin == id(manager));
        assert_eq!(reply.len(), MAX_SUMMARIES);
        assert_eq!(reply[..3], [from, manager, 0].map(summary));
    }
}
