//! Turns successive readings of a namespace's counters into the traffic between them.
//!
//! A counter restarts at zero when its table is rewritten or its element expires. If a restart
//! cannot be told from an increase, it is taken for an increase, so traffic may be undercounted but
//! is never counted twice.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use dns::server::DeniedName;
use overlay::flow_counters::FlowKey;
use overlay::kernel::{Count, FlowCounter, FlowReading};

/// The last known counters of one namespace.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    /// Identifies the namespace and its table.
    table: (Option<SystemTime>, u64),
    counters: BTreeMap<FlowKey, KnownCounter>,
}

#[derive(Debug)]
struct KnownCounter {
    count: Count,
    read_at: Instant,
    expires_at: Instant,
}

/// The traffic of one counter since the previous reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Delta {
    pub(super) key: FlowKey,
    pub(super) connections: u64,
    pub(super) refused: u64,
    pub(super) bytes: u64,
    /// The time since its last packet.
    pub(super) idle: Duration,
}

impl Baseline {
    /// Takes a reading that is newer than all earlier ones, and returns the counters that
    /// increased.
    pub(super) fn advance(&mut self, reading: &FlowReading, now: Instant) -> Vec<Delta> {
        let table = (reading.mounted_at, reading.table);
        if self.table != table {
            *self = Self { table, counters: BTreeMap::new() };
        }
        let mut deltas = Vec::new();
        for &FlowCounter { key, count, idle, expires_in } in &reading.counters {
            let known = KnownCounter { count, read_at: now, expires_at: now + expires_in + SLACK };
            let before =
                self.counters.insert(key, known).filter(|counter| counter.continues_as(count, now));
            let before = before.map_or_else(Count::default, |counter| counter.count);
            let packets = count.packets - before.packets;
            let bytes = count.bytes - before.bytes;
            if packets > 0 || bytes > 0 {
                let connections = if key.is_first { packets } else { 0 };
                let refused = if key.is_refusal { packets } else { 0 };
                deltas.push(Delta { key, connections, refused, bytes, idle });
            }
        }
        // A dump can skip an element, so a missing one is kept until it must have expired.
        let keeps_missing = self.counters.len() <= reading.counters.len() + MAX_MISSING;
        self.counters.retain(|_, counter| {
            counter.read_at == now || (keeps_missing && counter.expires_at > now)
        });
        deltas
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &FlowKey> {
        self.counters.keys()
    }
}

impl KnownCounter {
    /// Whether `count` can belong to the same nftables set element as this counter. An element
    /// expires unless a new packet refreshes it.
    fn continues_as(&self, count: Count, now: Instant) -> bool {
        let has_decreased = count.packets < self.count.packets || count.bytes < self.count.bytes;
        let has_expired = count.packets == self.count.packets && self.expires_at <= now;
        !has_decreased && !has_expired
    }
}

/// The denied queries since the reading `before`. A count that began before `start_unix_ms` is
/// known to an earlier agent, so its first reading only sets the baseline.
pub(super) fn new_queries(
    before: &[DeniedName],
    current: &[DeniedName],
    start_unix_ms: u64,
) -> Vec<DeniedName> {
    let increase = |new: &DeniedName| {
        let old = before
            .iter()
            .find(|old| (old.first_unix_ms, &old.name) == (new.first_unix_ms, &new.name));
        let old =
            old.map(|old| old.queries).or((new.first_unix_ms >= start_unix_ms).then_some(0))?;
        (new.queries > old).then(|| DeniedName { queries: new.queries - old, ..new.clone() })
    };
    current.iter().filter_map(increase).collect()
}

/// A margin for the time between the kernel's dump and `now`.
const SLACK: Duration = Duration::from_secs(1);
/// The most counters that are kept although a dump lacks them. It bounds the memory for a sandbox
/// that keeps replacing its elements.
const MAX_MISSING: usize = 4096;

#[cfg(test)]
mod tests {
    use overlay::flow_counters::FlowPath;

    use super::*;

    /// Each reading is its time in seconds, its table, and the packets of one element if that is
    /// listed.
    fn connections(readings: &[(u64, u64, Option<u64>)]) -> Vec<u64> {
        let server = [10, 0, 0, 2].into();
        let path = FlowPath::Outbound { addressed: server, server };
        let key = FlowKey { path, protocol: 6, port: 80, is_first: true, is_refusal: false };
        let (mut baseline, start) = (Baseline::default(), Instant::now());
        let advance = |&(at, table, packets): &(u64, u64, Option<u64>)| {
            let counter = |packets| FlowCounter {
                key,
                count: Count { packets, bytes: 60 * packets },
                idle: Duration::ZERO,
                expires_in: Duration::from_secs(600),
            };
            let counters = packets.map(counter).into_iter().collect();
            let reading = FlowReading { table, counters, ..FlowReading::default() };
            let deltas = baseline.advance(&reading, start + Duration::from_secs(at));
            deltas.iter().map(|delta| delta.connections).sum()
        };
        readings.iter().map(advance).collect()
    }

    #[test]
    fn only_the_increase_is_counted() {
        assert_eq!(connections(&[(0, 1, Some(3)), (10, 1, Some(3)), (20, 1, Some(5))]), [3, 0, 2]);
    }

    #[test]
    fn a_restarted_counter_is_counted_from_zero() {
        assert_eq!(connections(&[(0, 1, Some(3)), (10, 2, Some(4))]), [3, 4], "a new table");
        assert_eq!(connections(&[(0, 1, Some(3)), (10, 1, Some(2))]), [3, 2], "a flushed set");
        assert_eq!(connections(&[(0, 1, Some(1)), (610, 1, Some(1))]), [1, 1], "expired unseen");
        assert_eq!(connections(&[(0, 1, Some(1)), (610, 1, None), (620, 1, Some(2))]), [1, 0, 2]);
    }

    #[test]
    fn an_element_that_one_dump_skips_is_not_counted_again() {
        assert_eq!(connections(&[(0, 1, Some(3)), (10, 1, None), (20, 1, Some(4))]), [3, 0, 1]);
    }

    #[test]
    fn each_denied_query_is_counted_once() {
        let name = |first_unix_ms, queries| {
            [DeniedName { name: "a".into(), queries, first_unix_ms, last_unix_ms: 9 }]
        };
        assert_eq!(new_queries(&name(1, 3), &name(1, 5), 5), name(1, 2));
        assert_eq!(new_queries(&name(1, 3), &name(7, 4), 5), name(7, 4), "evicted in between");
        assert_eq!(new_queries(&name(7, 4), &name(7, 4), 5), []);
        assert_eq!(new_queries(&[], &name(1, 3), 5), [], "before this agent");
    }
}
