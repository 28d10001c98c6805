//! The service map: a frame for each project, with its flows as SVG and its other services as a
//! list. An edge is a button that runs `why`, and a name is a link that focuses the map.

use std::cmp::Reverse;

use api::text::{abridged, count};
use api::types::{FlowEdge, FlowPeer, FlowPeerKind, Service};
use maud::{Html, html};

use super::services;
use super::widgets::{Tone, badge, explain};
use crate::cache::Shared;
use crate::graph;
use crate::groups::{Group, Map, short_name};
use crate::layout::{LABEL_HEIGHT, Layout, NODE_HEIGHT, Rect, Route};
use crate::params::Params;

pub(super) fn render(map: &Map<'_>, layouts: &[Shared<Layout>], params: &Params) -> Html {
    let mut shown: Vec<_> = map.groups.iter().zip(layouts).collect();
    shown.sort_by_key(|(group, _)| (group.graph.flows.is_empty(), worst(group)));
    shown.truncate(MAX_GROUPS);
    // Groups of similar size share a row, and a change of health moves none.
    shown.sort_by_key(|(group, _)| {
        (group.graph.flows.is_empty(), Reverse(group.services.len()), group.project)
    });
    let total =
        |limit: usize| shown.iter().map(|entry| entry.0.services.len().min(limit)).sum::<usize>();
    let limit = (1..=MAX_LISTED).rfind(|limit| total(*limit) <= MAX_LISTED).unwrap_or(1);
    html! {
        @if shown.len() < map.groups.len() {
            p.note { (shown.len()) " of " (map.groups.len()) " projects are shown, including those with faults. Filter to find the others." }
        }
        div.canvas id="canvas" tabindex="0" role="group" aria-label="Service map" {
            svg width="0" height="0" aria-hidden="true" {
                @for id in ["arrow", "arrow-denied", "arrow-active"] {
                    marker id=(id) markerUnits="userSpaceOnUse" markerWidth="8" markerHeight="8" refY="4" orient="auto" {
                        path d="M0 0L8 4L0 8z" {}
                    }
                }
            }
            div id="world" {
                @for (group, layout) in &shown {
                    section.group id={ "project-" (group.project.unwrap_or_default()) } {
                        (heading(group, params))
                        @match layout {
                            Ok(layout) => { (drawing(map, group, layout, params)) }
                            Err(failure) => { (explain(failure)) }
                        }
                        (list(group, limit, params))
                        @if map.is_summary && !group.calls.is_empty() {
                            footer { "→ " (abridged(&Vec::from_iter(&group.calls), 3, ", ")) }
                        }
                    }
                }
            }
        }
        footer.legend {
            span { i.line {} "allowed" }
            span { i.line.denied {} "✕ denied" }
            span { i.foreign {} "outside the project" }
            span.push { "Select an edge to run " code { "why" } ", or a name to focus on it." }
            span.zoom {
                @for (key, text, name) in [("-", "−", "Zoom out"), ("+", "+", "Zoom in"), ("0", "Fit", "Fit to the window")] {
                    button type="button" data-zoom=(key) aria-label=(name) title={ (name) " (" (key) ")" } { (text) }
                }
            }
        }
    }
}

fn worst(group: &Group<'_>) -> Tone {
    let tones = group.services.iter().map(|service| services::tone(service));
    tones.chain((group.denied > 0).then_some(Tone::Bad)).min().unwrap_or(Tone::Good)
}

fn heading(group: &Group<'_>, params: &Params) -> Html {
    let link = |name: &str| Params { project: Some(name.into()), ..params.unfocused() }.link("./");
    html! {
        header {
            h3 {
                @if let Some(name) = group.project { a href=(link(name)) title=(name) { (graph::shorten(name)) } }
                @else { "No project" }
            }
            @if group.services.len() > 1 { small { (count(group.services.len(), "service")) } }
            @if group.denied > 0 { (badge(Tone::Bad, &format!("{} denied", group.denied))) }
        }
    }
}

fn drawing(map: &Map<'_>, group: &Group<'_>, layout: &Layout, params: &Params) -> Html {
    html! {
        @if !layout.routes.is_empty() {
            svg width=(layout.width) height=(layout.height) {
                @for (flow, route) in group.graph.flows.iter().zip(&layout.routes) { (edge(flow, route)) }
                @for (peer, rect) in group.graph.peers.iter().zip(&layout.nodes) { (node(map, group, peer, *rect, params)) }
            }
        }
    }
}

/// Up to `limit` of the services that are not in the drawing, with the faulty ones first.
fn list(group: &Group<'_>, limit: usize, params: &Params) -> Html {
    let is_drawn = |service: &Service| {
        group
            .graph
            .peers
            .iter()
            .any(|at| at.kind == FlowPeerKind::Service && at.name == service.name)
    };
    let mut rest: Vec<_> =
        group.services.iter().copied().filter(|service| !is_drawn(service)).collect();
    rest.sort_by_key(|service| services::tone(service));
    html! {
        div.chips {
            @for service in rest.iter().take(limit) {
                a class={ "chip " (services::tone(service)) } id={ "chip-" (service.id) } href=(focus_link(&service.name, params))
                    title={ (service.name) ": " (services::readiness(service)) } { (short_name(service)) }
            }
            @if rest.len() > limit { small { "and " (rest.len() - limit) " more" } }
        }
    }
}

fn edge(flow: &FlowEdge, Route { path, label }: &Route) -> Html {
    let id = graph::flow_id(flow);
    let description = describe(flow);
    html! {
        g.edge.denied[flow.denied].refused[!flow.denied && flow.refused > 0].busy[flow.connections >= 1000] id={ "edge-" (id) } data-flow=(id)
            role="button" tabindex="0" aria-label=(description) {
            title { (description) }
            path.target d=(path) {}
            path.line d=(path) {}
            rect x=(label.x - label.width / 2.0) y=(label.y - LABEL_HEIGHT / 2.0) width=(label.width) height=(LABEL_HEIGHT) rx="11" {}
            text x=(label.x) y=(label.y + 4.0) { (graph::edge_label(flow)) }
        }
    }
}

fn node(map: &Map<'_>, group: &Group<'_>, peer: &FlowPeer, rect: Rect, params: &Params) -> Html {
    let kind = match peer.kind {
        FlowPeerKind::Service => "service",
        FlowPeerKind::Endpoint => "endpoint",
        FlowPeerKind::Node => "host",
        FlowPeerKind::External => "external",
    };
    let service = map.service(peer);
    let is_foreign = service.and_then(|service| service.project.as_deref()) != group.project;
    let tone = service.map_or(Tone::Neutral, services::tone);
    let detail = service.map_or_else(|| kind.to_owned(), services::readiness);
    let left = rect.x - rect.width / 2.0;
    let top = rect.y - NODE_HEIGHT / 2.0;
    html! {
        a class={ "node " (kind) " " (tone) @if is_foreign { " foreign" } }
            id={ "node-" (group.project.unwrap_or_default()) "/" (kind) "-" (peer.name) } href=(focus_link(&peer.name, params)) {
            title { (kind) " " (peer.name) }
            rect x=(left) y=(top) width=(rect.width) height=(NODE_HEIGHT) rx="9" {}
            text.name x=(left + 14.0) y=(top + 21.0) { (map.label(group, peer)) }
            circle cx=(left + 18.0) cy=(top + 33.5) r="3.5" {}
            text.detail x=(left + 27.0) y=(top + 37.0) { (detail) }
        }
    }
}

/// A link to the map with only the flows of the peer `name`.
pub(super) fn focus_link(name: &str, params: &Params) -> String {
    Params { name: Some(name.to_owned()), ..params.unfocused() }.link("./")
}

pub(super) fn describe(flow: &FlowEdge) -> String {
    let verdict = if flow.denied { "denied" } else { "allowed" };
    format!("{} to {}, {}, {verdict}", flow.from.name, flow.to.name, graph::port(flow))
}

const MAX_GROUPS: usize = 100;
/// The most services in the lists of all groups together.
const MAX_LISTED: usize = 400;
