//! `overlayd events --since`: merges the event logs of all members.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::error::Failure;
use api::types::{Event, EventHistory, EventQuery};
use codes::ErrorCode;
use gossip::{ClusterState, MemberState, NodeId};
use serde::{Deserialize, Serialize};

use super::events::entry::{ChangeId, Entry, Origin};
use super::events::{Events, retention};
use super::joined::Joined;
use super::rpc::Call;

/// Reads the matching entries of a node's log, up to the given limit.
pub(crate) const EVENT_LOG: Call<(EventQuery, usize), Excerpt> = Call::new("event_log");

/// The part of one node's log that matches a query.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Excerpt {
    entries: Vec<Entry>,
    truncated: bool,
}

/// The history of the cluster, or of this host alone if it is not a member.
///
/// # Errors
/// The query is too long.
pub(crate) async fn merged(
    events: &Events,
    joined: Option<&Joined>,
    query: EventQuery,
) -> Result<EventHistory, Failure> {
    check(&query)?;
    let Some(joined) = joined else {
        let mut events = events.since(0);
        events.retain(|event| query.matches(event));
        return Ok(EventHistory { events, ..EventHistory::default() });
    };
    let state = joined.state();
    let limit = (MAX_FETCHED / state.nodes.len().max(1)).clamp(MIN_PER_PEER, MAX_PER_PEER);
    let request = &(query, limit);
    let (mut responses, missing) =
        EVENT_LOG.ask_members(joined, &[MemberState::Down], request).await;
    responses.sort_by_key(|(node, _)| *node);

    let entries = events.select(&request.0).into_iter().map(Arc::unwrap_or_clone).collect();
    let mut logs = vec![NodeLog { name: state.node_name(joined.id), is_trusted: true, entries }];
    let mut truncated = Vec::new();
    for (node, excerpt) in responses {
        if excerpt.truncated {
            truncated.push(node);
        }
        let entries = excerpt.entries.into_iter().take(limit).map(Entry::bounded);
        let entries = entries.filter(|entry| request.0.matches(&entry.event)).collect();
        let name = state.node_name(node);
        let is_trusted = state.is_manager(node);
        logs.push(NodeLog { name, is_trusted, entries });
    }
    Ok(EventHistory {
        events: merge(&logs),
        unreachable: state.node_names(missing.unreachable),
        not_asked: state.node_names(missing.not_asked),
        unsupported: Vec::new(),
        truncated: state.node_names(truncated),
    })
}

/// Serves [`EVENT_LOG`]. A worker gets cluster changes, which its own records reveal anyway, agent
/// restarts, and observations about itself.
///
/// # Errors
/// The query is too long.
pub(crate) fn excerpt(
    events: &Events,
    state: &ClusterState,
    from: NodeId,
    (query, limit): (EventQuery, usize),
) -> Result<Excerpt, Failure> {
    check(&query)?;
    let mut entries = events.select(&query);
    if !state.is_manager(from) {
        let own = Origin::node(from);
        // Like a host's problems, the error that stopped its agent is visible only to managers.
        let is_restart = |entry: &Entry| {
            entry.event.subject == "agent"
                && (entry.event.action == "started" || entry.event.detail.is_none())
        };
        entries.retain(|entry| entry.change.is_some() || entry.origin == own || is_restart(entry));
    }
    let matching = entries.len();
    retention::trim(&mut entries, limit.min(MAX_PER_PEER));
    let size = |entry: &Arc<Entry>| serde_json::to_vec(&**entry).map_or(0, |json| json.len() + 1);
    while entries.iter().map(size).sum::<usize>() > MAX_RESPONSE_BYTES {
        let fewer = entries.len() * 3 / 4;
        retention::trim(&mut entries, fewer);
    }
    let truncated = entries.len() < matching;
    Ok(Excerpt { entries: entries.into_iter().map(Arc::unwrap_or_clone).collect(), truncated })
}

fn check(query: &EventQuery) -> Result<(), Failure> {
    let max = EventQuery::MAX_TEXT;
    if query.subject.iter().chain(&query.name).all(|text| text.len() <= max) {
        return Ok(());
    }
    let message = format!("an event filter may have at most {max} bytes");
    Err(Failure::bad_request(ErrorCode::BadRequest, message).hint("filter by a part of the name"))
}

struct NodeLog {
    name: String,
    /// Whether the log is this node's or a manager's. A worker could forge a cluster change, so its
    /// entries stay attributed to it.
    is_trusted: bool,
    entries: Vec<Entry>,
}

/// Keeps every observation, and takes each cluster change from only the most authoritative log. No
/// clocks are compared to find duplicates.
fn merge(logs: &[NodeLog]) -> Vec<Event> {
    // Entries are referred to by log and position.
    let mut kept = Vec::new();
    let mut changes: BTreeMap<ChangeId, BTreeMap<usize, Vec<usize>>> = BTreeMap::new();
    for (log, NodeLog { entries, .. }) in logs.iter().enumerate() {
        for (position, entry) in entries.iter().enumerate() {
            match entry.change {
                Some(id) => changes.entry(id).or_default().entry(log).or_default().push(position),
                None => kept.push((log, position)),
            }
        }
    }
    for copies in changes.into_values() {
        let rank = |(log, positions): &(usize, Vec<usize>)| {
            let NodeLog { is_trusted, entries, .. } = &logs[*log];
            let first = &entries[positions[0]];
            let occurrences = std::cmp::Reverse(positions.len());
            (!is_trusted, occurrences, first.witness, first.event.at_unix_ms)
        };
        if let Some((log, positions)) = copies.into_iter().min_by_key(rank) {
            kept.extend(positions.into_iter().map(|position| (log, position)));
        }
    }
    kept.sort_by_key(|&(log, position)| {
        (logs[log].entries[position].event.at_unix_ms, log, position)
    });
    let event = |(log, position): (usize, usize)| {
        let (log, entry) = (&logs[log], &logs[log].entries[position]);
        let node = (entry.change.is_none() || !log.is_trusted).then(|| log.name.clone());
        Event { node, ..entry.event.clone() }
    };
    kept.into_iter().map(event).collect()
}

/// The number of entries that one query divides among all peers. A large cluster exceeds it,
/// because each peer is asked for at least [`MIN_PER_PEER`].
const MAX_FETCHED: usize = 20_000;
const MIN_PER_PEER: usize = 200;
const MAX_PER_PEER: usize = 2_000;
const MAX_RESPONSE_BYTES: usize = gossip::net::rpc::MAX_LEN - 1024;

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::super::events::entry::Witness;
    use super::*;

    fn at(at_unix_ms: u64, mut entry: Entry) -> Entry {
        entry.event.at_unix_ms = at_unix_ms;
        entry
    }

    #[test]
    fn a_change_appears_once_and_an_observation_once_per_node() {
        let removed = |ms, witness| Entry {
            witness,
            ..at(ms, Entry::new("service", "web", "removed").unique("id"))
        };
        let drained = |ms| at(ms, Entry::new("backend", "app/web", "drained").recurring("id"));
        let down = |ms| at(ms, Entry::new("node", "h4", "down"));
        let invented = at(9, Entry::new("network", "app", "removed").unique("id"));
        let log =
            |name: &str, is_trusted, entries| NodeLog { name: name.into(), is_trusted, entries };
        let merged = merge(&[
            log("h1", true, vec![removed(2, Witness::Live), drained(4), down(7)]),
            log("h2", true, vec![removed(3, Witness::Writer), drained(5), drained(6), down(8)]),
            log("h3", false, vec![removed(1, Witness::Writer), invented]),
        ]);
        let merged: Vec<_> =
            merged.iter().map(|entry| (entry.at_unix_ms, entry.node.as_deref())).collect();
        let observed = [(7, Some("h1")), (8, Some("h2")), (9, Some("h3"))];
        assert_eq!(merged, [[(3, None), (5, None), (6, None)], observed].concat());
    }

    #[test]
    fn a_worker_gets_no_observations_about_other_hosts() {
        let (cluster, events) = (Cluster::new(3), Events::default());
        let (manager, worker) = (cluster.node(1), cluster.node(2));
        events.record(Entry::new("network", "app", "created").unique("id"));
        events.record(Entry::new("node", "worker", "down").origin(Origin::node(worker)));
        events.record(Entry::new("node", "manager", "down").origin(Origin::node(manager)));
        events.announce("port", "80/tcp", "refused", None);
        let names = |from| {
            let excerpt = excerpt(&events, &cluster.state, from, (EventQuery::default(), 10));
            excerpt
                .expect("valid")
                .entries
                .into_iter()
                .map(|entry| entry.event.name)
                .collect::<Vec<_>>()
        };
        assert_eq!(names(worker), ["app", "worker"]);
        assert_eq!(names(manager).len(), 4);
    }

    #[test]
    fn an_excerpt_of_long_entries_fits_into_one_response() {
        let (cluster, events) = (Cluster::new(1), Events::default());
        let long = "\"".repeat(5_000);
        for n in 0..1_200 {
            events.announce("port", format!("{n}{long}"), "refused", Some(long.clone()));
        }
        let request = (EventQuery::default(), usize::MAX);
        let excerpt = excerpt(&events, &cluster.state, cluster.node(0), request).expect("valid");
        assert!(excerpt.truncated && excerpt.entries.len() > 500);
        assert!(serde_json::to_vec(&excerpt).expect("JSON").len() < gossip::net::rpc::MAX_LEN);
    }
}
