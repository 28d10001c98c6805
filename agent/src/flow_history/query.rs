//! Answers flow queries: this host's part, and the merge of all members' parts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::error::{Failure, harmless};
use api::types::{FlowEdge, FlowHistory, FlowPeer, FlowPeerKind, FlowQuery};
use codes::ErrorCode;
use gossip::net::unix_ms;
use gossip::{ClusterState, MemberState, NodeId};
use requests::names::own_name;
use serde::{Deserialize, Serialize};

use super::FlowCollector;
use super::history::Gap;
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;

/// Reads a node's matching edges, up to the given limit. The result is `None` if it does not
/// collect flows.
pub(crate) const FLOW_HISTORY: Call<(FlowQuery, usize), Option<Excerpt>> =
    Call::new("flow_history");

/// The number of edges that one query divides among all nodes. The next two constants bound each
/// node's quota, so a large cluster can exceed this number.
const MAX_FETCHED: usize = 50_000;
const MIN_PER_NODE: usize = 200;
const MAX_PER_NODE: usize = 4_000;
/// The size limit of a response. It leaves room for the envelope within the RPC limit of 1 MiB.
const MAX_RESPONSE_BYTES: usize = 900 << 10;
/// The longest filter, name or policy description.
const MAX_TEXT: usize = 300;
/// The most `outbound_hosts` of an edge. Only an edge to a node has several.
const MAX_HOSTS: usize = 16;

/// The edges of one node that match a query.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Excerpt {
    edges: Vec<FlowEdge>,
    truncated: bool,
    /// Whether a restart of the agent is the only reason for `truncated`.
    #[serde(default)]
    restarted: bool,
}

/// The flows of all members. `collector` is `None` if this host does not collect any.
///
/// # Errors
/// A filter is empty or too long.
pub(crate) async fn merged(
    collector: Option<&FlowCollector>,
    joined: &Joined,
    query: FlowQuery,
) -> Result<FlowHistory, Failure> {
    let query = normalize(query)?;
    let state = joined.state();
    let limit = (MAX_FETCHED / state.nodes.len().max(1)).clamp(MIN_PER_NODE, MAX_PER_NODE);
    let request = &(query, limit);
    let others = FLOW_HISTORY.ask_members(joined, &[MemberState::Down], request);
    let own = excerpt(collector, &state, joined.id, request.clone());
    let (own, (responses, missing)) = tokio::join!(own, others);

    let mut edges = Vec::new();
    let mut not_collecting = Vec::new();
    let mut truncated = Vec::new();
    let mut restarted = Vec::new();
    for (node, excerpt) in responses.into_iter().chain([(joined.id, own?)]) {
        let Some(mut excerpt) = excerpt else {
            not_collecting.push(node);
            continue;
        };
        if excerpt.truncated {
            truncated.push(node);
        }
        if excerpt.truncated && excerpt.restarted {
            restarted.push(node);
        }
        excerpt.edges.truncate(limit);
        if node != joined.id && !state.is_manager(node) {
            keep_plausible(&mut excerpt.edges, &state, node, unix_ms());
        }
        edges.extend(excerpt.edges.into_iter().map(printable));
    }
    Ok(FlowHistory {
        edges: sum(edges),
        unreachable: state.node_names(missing.unreachable),
        not_asked: state.node_names(missing.not_asked),
        not_collecting: state.node_names(not_collecting),
        truncated: state.node_names(truncated),
        restarted: state.node_names(restarted),
    })
}

/// Serves [`FLOW_HISTORY`]. A worker gets only the edges that involve its own endpoints.
///
/// # Errors
/// A filter is empty or too long.
pub(crate) async fn excerpt(
    collector: Option<&FlowCollector>,
    state: &ClusterState,
    caller: NodeId,
    (query, limit): (FlowQuery, usize),
) -> Result<Option<Excerpt>, Failure> {
    let query = normalize(query)?;
    let Some(collector) = collector else { return Ok(None) };
    let only = (!state.is_manager(caller)).then_some(caller);
    let (edges, gap) = collector.select(&query, only).await;
    let mut edges = sum(edges);
    let matching = edges.len();
    trim(&mut edges, limit.min(MAX_PER_NODE));
    let gap = if edges.len() < matching { Some(Gap::Limit) } else { gap };
    Ok(Some(Excerpt { truncated: gap.is_some(), restarted: gap == Some(Gap::Restart), edges }))
}

/// Checks the filters, and converts addresses, DNS names and container IDs to the form that the
/// history stores.
fn normalize(mut query: FlowQuery) -> Result<FlowQuery, Failure> {
    for text in query.from.iter_mut().chain(&mut query.to) {
        let name = text.trim_end_matches('.');
        if name.is_empty() || text.len() > MAX_TEXT {
            let message = format!("a flow filter must be a name of 1 to {MAX_TEXT} bytes");
            return Err(Failure::bad_request(ErrorCode::BadRequest, message)
                .hint("name a service, an endpoint, a DNS name or an address"));
        }
        let name = requests::containers::short_id(name).unwrap_or(name);
        *text = name.parse::<IpAddr>().map_or_else(|_| name.to_owned(), |at| at.to_string());
    }
    Ok(query)
}

/// Sums the edges that differ only in their counts, and sorts them.
fn sum(mut edges: Vec<FlowEdge>) -> Vec<FlowEdge> {
    fn key(edge: &FlowEdge) -> impl Ord {
        let from = (&edge.from.name, edge.from.kind);
        let to = (&edge.to.name, edge.to.kind);
        (from, to, edge.port, &edge.protocol, edge.denied, &edge.policy)
    }
    edges.sort_by(|a, b| key(a).cmp(&key(b)));
    edges.dedup_by(|edge, total| {
        let is_same = key(edge) == key(total);
        if is_same {
            let room = MAX_HOSTS.saturating_sub(total.outbound_hosts.len());
            total.outbound_hosts.extend(edge.outbound_hosts.iter().take(room).cloned());
            total.connections = total.connections.saturating_add(edge.connections);
            total.refused = total.refused.saturating_add(edge.refused);
            total.bytes = total.bytes.saturating_add(edge.bytes);
            total.last_unix_ms = total.last_unix_ms.max(edge.last_unix_ms);
        }
        is_same
    });
    edges
}

/// Truncates the edges to fit one response. Edges are kept round-robin by source, the most recent
/// first, so a port scan cannot displace other sources.
fn trim(edges: &mut Vec<FlowEdge>, limit: usize) {
    edges.sort_by_key(|edge| std::cmp::Reverse(edge.last_unix_ms));
    let mut taken: BTreeMap<FlowPeer, usize> = BTreeMap::new();
    let turn = |edge: FlowEdge| {
        let taken = taken.entry(edge.from.clone()).or_default();
        *taken += 1;
        (*taken, edge)
    };
    let mut ranked: Vec<_> = edges.drain(..).map(turn).collect();
    ranked.sort_by_key(|(turn, _)| *turn);
    let mut bytes = 0;
    let fits = |edge: &FlowEdge| {
        bytes += serde_json::to_vec(edge).map_or(0, |json| json.len() + 1);
        bytes <= MAX_RESPONSE_BYTES
    };
    edges.extend(ranked.into_iter().map(|(_, edge)| edge).take(limit).take_while(fits));
}

/// Keeps the edges that a worker can have counted itself: those of its own workloads.
///
/// A workload may be gone by now, so a name is accepted unless it belongs to another node's
/// endpoint, or to a service that the worker may not serve.
fn keep_plausible(
    edges: &mut Vec<FlowEdge>,
    state: &ClusterState,
    worker: NodeId,
    now_unix_ms: u64,
) {
    if edges.is_empty() {
        return;
    }
    let mut endpoints: BTreeMap<String, bool> = BTreeMap::new();
    for endpoint in state.endpoints.values() {
        *endpoints.entry(own_name(endpoint)).or_default() |= endpoint.node == worker;
    }
    let may_serve = |service: &gossip::service::Service| {
        if service.body.nodes.is_empty() {
            state.may_serve(worker, service.body.requested_by)
        } else {
            service.body.nodes.contains(&worker)
        }
    };
    let services: BTreeMap<_, _> =
        state.services.values().map(|service| (service.name(), may_serve(service))).collect();
    let is_own = |peer: &FlowPeer| {
        let endpoint = endpoints.get(&peer.name);
        let service = services.get(&peer.name);
        // Endpoints and services look alike in the output, so an unknown name is also checked
        // against the other kind.
        match peer.kind {
            FlowPeerKind::Endpoint => endpoint.or(service).is_none_or(|own| *own),
            FlowPeerKind::Service => service.or(endpoint).is_none_or(|own| *own),
            FlowPeerKind::Node | FlowPeerKind::External => false,
        }
    };
    edges.retain_mut(|edge| {
        edge.last_unix_ms = edge.last_unix_ms.min(now_unix_ms);
        if !is_own(&edge.from) {
            edge.outbound_hosts.clear();
        }
        // The server's host counts outside clients, and attempts that the client's host did not
        // deny.
        let is_outside = matches!(edge.from.kind, FlowPeerKind::Node | FlowPeerKind::External);
        is_own(&edge.from) || ((is_outside || edge.denied) && is_own(&edge.to))
    });
}

/// Bounds an edge's text and escapes its control characters.
fn printable(mut edge: FlowEdge) -> FlowEdge {
    let clean = |text: &String| {
        harmless(&text.chars().take(MAX_TEXT).collect::<String>(), &[]).into_owned()
    };
    edge.outbound_hosts = edge.outbound_hosts.iter().take(MAX_HOSTS).map(clean).collect();
    let texts = [&mut edge.from.name, &mut edge.to.name, &mut edge.protocol].into_iter();
    for text in texts.chain(&mut edge.policy) {
        *text = clean(text);
    }
    edge
}

#[cfg(test)]
mod tests {
    use FlowPeerKind::{Endpoint, External, Service};
    use desired::testing::Cluster;

    use super::*;

    fn edge(from: (FlowPeerKind, &str), to: (FlowPeerKind, &str), port: u16) -> FlowEdge {
        let [from, to] = [from, to].map(|(kind, name)| FlowPeer { kind, name: name.into() });
        FlowEdge {
            from,
            to,
            protocol: "tcp".into(),
            port: Some(port),
            denied: false,
            policy: None,
            outbound_hosts: [].into(),
            connections: u64::MAX,
            refused: 0,
            bytes: 1,
            last_unix_ms: port.into(),
        }
    }

    #[test]
    fn a_worker_cannot_report_edges_between_other_workloads() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.endpoint(0, app, "web", "10.0.0.2");
        cluster.endpoint(2, app, "job", "10.0.0.3");
        let db = cluster.service(0, app, "db", "10.0.0.100");
        cluster.state.services.get_mut(&db).expect("made").body.nodes = [cluster.node(0)].into();
        let (web, job, db, outside) =
            ((Endpoint, "web"), (Endpoint, "job"), (Service, "db"), (External, "(outside)"));
        let own = [(job, db), (outside, job), ((Endpoint, "exited"), web)];
        let others = [(web, db), (db, web), (outside, db), (web, job), ((Service, "web"), db)];
        let mut edges = own.iter().chain(&others).map(|(from, to)| edge(*from, *to, 80)).collect();
        keep_plausible(&mut edges, &cluster.state, cluster.node(2), 7);
        assert_eq!(edges, own.map(|(from, to)| FlowEdge { last_unix_ms: 7, ..edge(from, to, 80) }));
    }

    #[test]
    fn equal_edges_are_summed_without_overflow() {
        let [a, b] = [80, 81].map(|port| edge((Endpoint, "web"), (Service, "db"), port));
        let summed = sum(vec![b.clone(), a.clone(), b.clone()]);
        assert_eq!(summed, [a, FlowEdge { bytes: 2, ..b }]);
    }

    #[test]
    fn a_scan_does_not_displace_other_sources_from_a_response() {
        let mut edges: Vec<_> =
            (2..50).map(|n| edge((Endpoint, "scan"), (Service, "db"), n)).collect();
        edges.push(edge((Endpoint, "web"), (Service, "db"), 1));
        trim(&mut edges, 3);
        assert_eq!(edges.iter().filter_map(|edge| edge.port).collect::<Vec<_>>(), [49, 1, 48]);
    }

    #[test]
    fn filters_are_bounded_and_normalized() {
        let to = |text: &str| {
            let query = FlowQuery { to: Some(text.into()), ..FlowQuery::default() };
            normalize(query).ok().and_then(|query| query.to)
        };
        assert_eq!(to("FD00:0::01").as_deref(), Some("fd00::1"));
        assert_eq!(to("example.org.").as_deref(), Some("example.org"));
        assert_eq!((to(""), to(&"x".repeat(MAX_TEXT + 1))), (None, None));
    }
}
