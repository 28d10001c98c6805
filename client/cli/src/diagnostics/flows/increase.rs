//! Derives the new traffic of each edge from successive flow histories, for
//! `overlayd flows --follow`.
//!
//! A history has totals over a sliding window and over the hosts that responded, so a total also
//! changes without traffic:
//!
//! - It falls when old traffic leaves the window or an agent restarts. That hides new traffic in
//!   the same poll.
//! - It falls when a host is missing, and rises when the host is back. The fall is remembered and
//!   deducted from the rise.
//! - It rises by an unknown amount when a host responds for the first time, or when truncation no
//!   longer omits the edge.
//!
//! An increase is therefore a lower bound. It is zero if only the edge's timestamp shows that there
//! was traffic.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{FlowEdge, FlowHistory, FlowPeer};

/// The totals that the next history is compared with.
#[derive(Debug)]
pub(super) struct Baseline {
    edges: BTreeMap<EdgeKey, EdgeTotals>,
    /// The hosts that the last history lacks.
    missing: BTreeSet<String>,
    /// The hosts that every history has lacked.
    never_seen: BTreeSet<String>,
    is_truncated: bool,
    polled_unix_ms: u64,
}

/// Source, destination, protocol, port and verdict. The policy is left out, so that replacing one
/// does not look like traffic.
type EdgeKey = (FlowPeer, FlowPeer, String, Option<u16>, bool);

#[derive(Debug, Default)]
struct EdgeTotals {
    connections: Counter,
    refused: Counter,
    bytes: Counter,
    last_unix_ms: u64,
}

#[derive(Debug, Default)]
struct Counter {
    total: u64,
    /// How far the total fell when hosts went missing.
    hidden: u64,
}

/// How the set of responding hosts changed since the previous history. A truncated history is
/// treated like one with missing hosts.
#[derive(Clone, Copy)]
struct Coverage {
    has_lost: bool,
    has_regained: bool,
    is_partial: bool,
}

impl Baseline {
    /// Starts from `history`, whose traffic is not reported.
    pub(super) fn new(history: &FlowHistory, now_unix_ms: u64) -> Self {
        let mut baseline = Self {
            edges: BTreeMap::new(),
            missing: BTreeSet::new(),
            never_seen: missing_hosts(history),
            is_truncated: false,
            polled_unix_ms: now_unix_ms,
        };
        baseline.advance(history, now_unix_ms);
        baseline
    }

    /// Moves on to `history`. Returns the edges that have new traffic, with the increases in place
    /// of the totals.
    pub(super) fn advance(&mut self, history: &FlowHistory, now_unix_ms: u64) -> Vec<FlowEdge> {
        let missing = missing_hosts(history);
        // A restarted agent omits no new traffic.
        let is_truncated = history.truncated.len() > history.restarted.len();
        let coverage = Coverage {
            has_lost: is_truncated || !missing.is_subset(&self.missing),
            has_regained: self.is_truncated || !self.missing.is_subset(&missing),
            is_partial: is_truncated || !missing.is_empty(),
        };
        let has_new_host = !self.never_seen.is_subset(&missing);
        let current = merge_policies(&history.edges);
        self.edges.retain(|key, totals| {
            if current.contains_key(key) {
                return true;
            }
            totals.connections.advance(0, coverage);
            totals.refused.advance(0, coverage);
            totals.bytes.advance(0, coverage);
            let may_return = totals.connections.hidden > 0 || totals.bytes.hidden > 0;
            may_return && now_unix_ms.saturating_sub(totals.last_unix_ms) < FORGET_AFTER_MS
        });
        let mut increases = Vec::new();
        for (key, edge) in current {
            let is_known = self.edges.contains_key(&key);
            let totals = self.edges.entry(key).or_default();
            let connections = totals.connections.advance(edge.connections, coverage);
            let refused = totals.refused.advance(edge.refused, coverage);
            let bytes = totals.bytes.advance(edge.bytes, coverage);
            let is_later = edge.last_unix_ms > totals.last_unix_ms;
            totals.last_unix_ms = totals.last_unix_ms.max(edge.last_unix_ms);
            if has_new_host || (self.is_truncated && !is_known) {
                if is_later && edge.last_unix_ms > self.polled_unix_ms {
                    increases.push(FlowEdge { connections: 0, refused: 0, bytes: 0, ..edge });
                }
            } else if is_later || connections > 0 || bytes > 0 {
                increases.push(FlowEdge { connections, refused, bytes, ..edge });
            }
        }
        self.never_seen.retain(|host| missing.contains(host));
        self.missing = missing;
        self.is_truncated = is_truncated;
        self.polled_unix_ms = now_unix_ms;
        increases
    }
}

impl Counter {
    /// Stores the new total, and returns the part of its rise that is new traffic.
    fn advance(&mut self, total: u64, coverage: Coverage) -> u64 {
        let rise = total.saturating_sub(self.total);
        let fall = self.total.saturating_sub(total);
        let regained = if coverage.has_regained { rise.min(self.hidden) } else { 0 };
        let lost = if coverage.has_lost { fall } else { 0 };
        let hidden = (self.hidden - regained).saturating_add(lost);
        *self = Self { total, hidden: if coverage.is_partial { hidden } else { 0 } };
        rise - regained
    }
}

fn missing_hosts(history: &FlowHistory) -> BTreeSet<String> {
    let missing = history.unreachable.iter().chain(&history.not_asked);
    missing.chain(&history.not_collecting).cloned().collect()
}

/// Sums the edges that differ only in their policy. Each sum has the policy of the edge with the
/// most recent traffic.
fn merge_policies(edges: &[FlowEdge]) -> BTreeMap<EdgeKey, FlowEdge> {
    let mut merged = BTreeMap::<EdgeKey, FlowEdge>::new();
    for edge in edges {
        let FlowEdge { from, to, protocol, port, denied, .. } = edge.clone();
        let add = |sum: &mut FlowEdge| {
            sum.connections = sum.connections.saturating_add(edge.connections);
            sum.refused = sum.refused.saturating_add(edge.refused);
            sum.bytes = sum.bytes.saturating_add(edge.bytes);
            if edge.last_unix_ms > sum.last_unix_ms {
                sum.last_unix_ms = edge.last_unix_ms;
                sum.policy = edge.policy.clone();
            }
        };
        let entry = merged.entry((from, to, protocol, port, denied));
        entry.and_modify(add).or_insert_with(|| edge.clone());
    }
    merged
}

/// How long the edges of a missing host are kept. This is longer than a host keeps its history.
const FORGET_AFTER_MS: u64 = 24 * 60 * 60 * 1000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    /// A history with an edge for each `(port, connections, second of the last traffic)`. A
    /// connection has 100 bytes.
    fn history(edges: &[(u16, u64, u64)], unreachable: &[&str]) -> FlowHistory {
        let template = fixtures::flows::history(u64::MAX).edges.swap_remove(0);
        let edges = edges.iter().map(|&(port, connections, second)| FlowEdge {
            port: Some(port),
            connections,
            bytes: connections * 100,
            last_unix_ms: second * 1000,
            ..template.clone()
        });
        let unreachable = unreachable.iter().map(ToString::to_string).collect();
        FlowHistory { edges: edges.collect(), unreachable, ..FlowHistory::default() }
    }

    /// The `(second, port, new connections)` that are reported if the histories are polled at
    /// seconds 10, 20 and so on.
    fn reported(histories: &[FlowHistory]) -> Vec<(u64, u16, u64)> {
        let mut baseline = Baseline::new(&histories[0], 10_000);
        let mut reported = Vec::new();
        for (history, second) in histories[1..].iter().zip((20..).step_by(10)) {
            for edge in baseline.advance(history, second * 1000) {
                assert_eq!(edge.bytes, edge.connections * 100);
                reported.push((second, edge.port.expect("a port"), edge.connections));
            }
        }
        reported
    }

    #[test]
    fn only_new_traffic_is_reported() {
        let second = history(&[(1, 7, 15), (2, 9, 5), (3, 1, 15)], &[]);
        let polls = [history(&[(1, 5, 5), (2, 9, 5)], &[]), second.clone(), second];
        assert_eq!(reported(&polls), [(20, 1, 2), (20, 3, 1)]);
    }

    #[test]
    fn traffic_that_leaves_the_window_is_no_increase() {
        let polls = [
            history(&[(1, 9, 5), (2, 9, 5)], &[]),
            history(&[(1, 4, 5), (2, 4, 15)], &[]),
            history(&[(2, 5, 25)], &[]),
            history(&[(1, 2, 35), (2, 5, 25)], &[]),
        ];
        assert_eq!(reported(&polls), [(20, 2, 0), (30, 2, 1), (40, 1, 2)]);
    }

    #[test]
    fn a_returning_host_adds_only_its_new_traffic() {
        // h2 has all of port 1, 60 connections of port 2, and nothing of port 3.
        let polls = [
            history(&[(1, 50, 5), (2, 100, 5), (3, 1, 5)], &[]),
            history(&[(2, 40, 5), (3, 2, 15)], &["h2"]),
            history(&[(2, 43, 25), (3, 2, 15)], &["h2"]),
            history(&[(1, 50, 5), (2, 107, 35), (3, 3, 35)], &[]),
        ];
        assert_eq!(reported(&polls), [(20, 3, 1), (30, 2, 3), (40, 2, 4), (40, 3, 1)]);
    }

    #[test]
    fn hosts_may_return_one_at_a_time() {
        let polls = [
            history(&[(1, 30, 5)], &[]),
            history(&[], &["h2", "h3"]),
            history(&[(1, 10, 4)], &["h3"]),
            history(&[(1, 30, 5)], &[]),
        ];
        assert_eq!(reported(&polls), []);
    }

    #[test]
    fn the_history_of_a_host_that_was_missing_from_the_start_is_no_increase() {
        let polls = [
            history(&[(1, 5, 5)], &["h2"]),
            history(&[(1, 6, 15)], &["h2"]),
            history(&[(1, 80, 16), (2, 70, 1), (3, 70, 25)], &[]),
            history(&[(1, 81, 35), (2, 70, 1), (3, 70, 25)], &[]),
        ];
        assert_eq!(reported(&polls), [(20, 1, 1), (30, 3, 0), (40, 1, 1)]);
    }

    #[test]
    fn a_restarted_host_counts_from_its_new_total() {
        let polls = [
            history(&[(1, 50, 5)], &[]),
            history(&[], &["h2"]),
            history(&[], &[]),
            history(&[(1, 2, 35)], &[]),
        ];
        assert_eq!(reported(&polls), [(40, 1, 2)]);
    }

    #[test]
    fn an_edge_that_truncation_omitted_is_no_increase() {
        let truncated = |edges| FlowHistory { truncated: vec!["h1".into()], ..history(edges, &[]) };
        let polls = [
            truncated(&[(1, 50, 5)]),
            truncated(&[(2, 60, 5), (3, 70, 15)]),
            truncated(&[(1, 51, 25)]),
        ];
        assert_eq!(reported(&polls), [(20, 3, 0), (30, 1, 1)]);
    }

    #[test]
    fn a_replaced_policy_is_no_increase() {
        let mut second = history(&[(1, 50, 5), (1, 2, 15)], &[]);
        (second.edges[0].policy, second.edges[1].policy) = (None, Some("new".into()));
        let increases =
            Baseline::new(&history(&[(1, 50, 5)], &[]), 10_000).advance(&second, 20_000);
        assert_eq!(increases, second.edges[1..]);
    }
}
