//! Selects the flows that the service map shows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::error::harmless;
use api::types::{FlowEdge, FlowPeer};
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};

use crate::layout::{Link, Shape};
use crate::params::Params;

/// The part of the flows that fits on the map.
#[derive(Default)]
pub(crate) struct Graph<'a> {
    /// The map's nodes. They are sorted, so that the same flows give the same [`Shape`].
    pub(crate) peers: Vec<&'a FlowPeer>,
    pub(crate) flows: Vec<&'a FlowEdge>,
}

/// The flows that match the filter and the focus. Denied flows come first, then refused ones, and
/// then the busiest.
pub(crate) fn matching<'a>(flows: &'a [FlowEdge], params: &Params) -> Vec<&'a FlowEdge> {
    let filter = params.filter();
    let focus = params.name.as_ref();
    let is_match = |flow: &&FlowEdge| {
        focus.is_none_or(|name| flow.from.name == *name || flow.to.name == *name)
            && filter(&[&flow.from.name, &flow.to.name, &port(flow)])
    };
    let mut flows: Vec<_> = flows.iter().filter(is_match).collect();
    // Sort by the order of magnitude of the count, so that rows rarely move between refreshes.
    flows.sort_by_key(|flow| {
        (!flow.denied, flow.refused == 0, Reverse(flow.connections.checked_ilog10()))
    });
    flows
}

impl<'a> Graph<'a> {
    /// Takes flows in order, and skips those that would exceed a limit.
    pub(crate) fn new(candidates: &[&'a FlowEdge]) -> Self {
        let mut peers = BTreeSet::new();
        let mut flows = Vec::new();
        let mut per_pair = BTreeMap::<_, usize>::new();
        for flow in candidates {
            let ends = [&flow.from, &flow.to];
            let new_peers = ends.iter().filter(|peer| !peers.contains(**peer)).count();
            let parallel = per_pair.entry(ends).or_default();
            if peers.len() + new_peers <= MAX_PEERS && *parallel < MAX_PER_PAIR {
                *parallel += 1;
                peers.extend(ends);
                flows.push(*flow);
            }
            if flows.len() == MAX_FLOWS {
                break;
            }
        }
        flows.sort_by_key(|flow| (&flow.from, &flow.to, flow.port, &flow.protocol, flow.denied));
        Self { peers: peers.into_iter().collect(), flows }
    }

    /// The input of the layout.
    pub(crate) fn shape(&self, label: impl Fn(&FlowPeer) -> String) -> Shape {
        let index = |peer| self.peers.binary_search(&peer).expect("both ends are listed");
        let link = |flow: &&'a FlowEdge| Link {
            from: index(&flow.from),
            to: index(&flow.to),
            label_width: label_width(flow),
        };
        Shape {
            node_widths: self.peers.iter().map(|peer| node_width(&label(peer))).collect(),
            links: self.flows.iter().map(link).collect(),
        }
    }
}

/// Identifies a flow across refreshes. Containers choose some of the names, so the hash must resist
/// collisions.
pub(crate) fn flow_id(flow: &FlowEdge) -> String {
    let FlowEdge { from, to, protocol, port, denied, policy, .. } = flow;
    let key = format!("{:?}", (from, to, protocol, port, denied, policy));
    HEXLOWER.encode(&digest(&SHA256, key.as_bytes()).as_ref()[..12])
}

/// Formats as `80/tcp` or `icmp`.
pub(crate) fn port(flow: &FlowEdge) -> String {
    flow.port.map_or_else(|| flow.protocol.clone(), |port| format!("{port}/{}", flow.protocol))
}

/// The text on an edge.
pub(crate) fn edge_label(flow: &FlowEdge) -> String {
    let mark = if flow.denied {
        "✕ denied "
    } else if flow.refused > 0 {
        "! refused "
    } else {
        ""
    };
    format!("{mark}{}", shorten(&port(flow)))
}

/// Cuts the middle out of a long name, because names often differ only at one end.
pub(crate) fn shorten(name: &str) -> String {
    // Escape the name before measuring it, because escape sequences make it longer.
    let name = harmless(name, &[]);
    let chars: Vec<_> = name.chars().collect();
    if chars.len() <= MAX_LABEL_CHARS {
        return name.into_owned();
    }
    let half = MAX_LABEL_CHARS / 2;
    chars[..half - 1].iter().chain(&['…']).chain(&chars[chars.len() - half..]).collect()
}

// The map's font is monospace, with 7.8 px per character in nodes and 6.6 px in labels.
fn node_width(label: &str) -> usize {
    (label.chars().count() * 8 + 28).max(108)
}

fn label_width(flow: &FlowEdge) -> usize {
    edge_label(flow).chars().count() * 7 + 16
}

/// The most nodes on the map. A larger map is unreadable, and the layout's cost grows with nodes
/// times edges.
pub(crate) const MAX_PEERS: usize = 30;
pub(crate) const MAX_FLOWS: usize = 40;
/// The most edges from one peer to another, so that a port scan cannot fill the map.
const MAX_PER_PAIR: usize = 4;
const MAX_LABEL_CHARS: usize = 24;
