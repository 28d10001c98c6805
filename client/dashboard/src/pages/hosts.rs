//! The hosts: the connectivity matrix and the list of members.

use api::types::{Node, NodeState, Reachability};
use maud::{Html, html};

use super::matrix;
use super::widgets::{Tone, badge, explain, lines, seconds_ago, table, toolbar};
use crate::cache::Shared;
use crate::params::Params;

pub(crate) fn render(nodes: &[Node], reachability: &Shared<Reachability>, params: &Params) -> Html {
    let filter = params.filter();
    let is_match = |node: &&Node| {
        filter(&[&node.name, &node.role, &node.state, node.address.as_deref().unwrap_or_default()])
    };
    let matching: Vec<_> = nodes.iter().filter(is_match).collect();
    let mut worst_first = matching.clone();
    worst_first.sort_by_key(|node| tone(node));
    html! {
        section.card {
            (toolbar("Connectivity", "Filter by host, role or state", params, &html! {}))
            @match reachability {
                Ok(reachability) => { (matrix::render(&matching, nodes, reachability)) }
                Err(failure) => { (explain(failure)) }
            }
        }
        section.card {
            header.toolbar { h2 { "Hosts" } }
            (table(&["Name", "State", "Role", "Address", "Version", "Last contact"], &worst_first, params, |node| row(node)))
        }
    }
}

fn row(node: &Node) -> Html {
    html! {
        tr id={ "host-" (node.id) } {
            td { b { (node.name) } @if node.this { " " small { "connected host" } } }
            td { (badge(tone(node), &node.state)) }
            td { (node.role) }
            td { (lines(node.address.iter().flat_map(|all| all.split(", ")))) }
            td { (node.version.as_deref().unwrap_or("unknown")) }
            td { (node.last_contact_seconds.map_or_else(|| "–".into(), seconds_ago)) }
        }
    }
}

fn tone(node: &Node) -> Tone {
    match node.state() {
        NodeState::Alive => Tone::Good,
        NodeState::Suspect | NodeState::AgentLost => Tone::Warn,
        NodeState::Unknown => Tone::Neutral,
        _ => Tone::Bad,
    }
}
