//! The service map as SVG. An edge is a button that runs `why`, and a node is a link that focuses
//! the map.

use api::types::{FlowEdge, FlowPeer, FlowPeerKind, Service};
use maud::{Markup, html};

use super::services;
use super::widgets::Tone;
use crate::graph::{self, Graph};
use crate::layout::{LABEL_HEIGHT, Layout, NODE_HEIGHT, Rect, Route};
use crate::params::Params;

pub(super) fn render(
    graph: &Graph<'_>,
    layout: &Layout,
    services: &[Service],
    params: &Params,
) -> Markup {
    // A wider map would be unreadable if it shrank to the window, so it scrolls.
    let can_fit = layout.width <= 1300.0;
    let scale = if can_fit { 1.0 } else { 0.875 };
    html! {
        div.canvas id="canvas" {
            svg.fit[can_fit] width=(layout.width * scale) height=(layout.height * scale)
                viewBox={ "0 0 " (layout.width) " " (layout.height) } role="group" aria-label="Service map" {
                defs {
                    @for id in ["arrow", "arrow-denied", "arrow-active"] {
                        marker id=(id) markerUnits="userSpaceOnUse" markerWidth="8" markerHeight="8" refY="4" orient="auto" {
                            path d="M0 0L8 4L0 8z" {}
                        }
                    }
                }
                @for (flow, route) in graph.flows.iter().zip(&layout.routes) { (edge(flow, route)) }
                @for (peer, rect) in graph.peers.iter().zip(&layout.nodes) { (node(peer, *rect, services, params)) }
            }
        }
        footer.legend {
            span { i.line {} "allowed" }
            span { i.line.denied {} "✕ denied" }
            span.push { "Select an edge to run " code { "why" } ", or a box to focus on it." }
        }
    }
}

fn edge(flow: &FlowEdge, Route { path, label }: &Route) -> Markup {
    let (id, description) = (graph::flow_id(flow), describe(flow));
    html! {
        g.edge.denied[flow.denied].busy[flow.connections >= 1000] id={ "edge-" (id) } data-flow=(id)
            role="button" tabindex="0" aria-label=(description) {
            title { (description) }
            path.target d=(path) {}
            path.line d=(path) {}
            rect x=(label.x - label.width / 2.0) y=(label.y - LABEL_HEIGHT / 2.0) width=(label.width) height=(LABEL_HEIGHT) rx="11" {}
            text x=(label.x) y=(label.y + 4.0) { (graph::edge_label(flow)) }
        }
    }
}

fn node(peer: &FlowPeer, rect: Rect, services: &[Service], params: &Params) -> Markup {
    let kind = match peer.kind {
        FlowPeerKind::Service => "service",
        FlowPeerKind::Endpoint => "endpoint",
        FlowPeerKind::Node => "host",
        FlowPeerKind::External => "external",
    };
    let service = services.iter().find(|it| kind == "service" && it.name == peer.name);
    let tone = service.map_or(Tone::Neutral, services::tone);
    let detail = service.map_or_else(|| kind.to_owned(), services::readiness);
    let (left, top) = (rect.x - rect.width / 2.0, rect.y - NODE_HEIGHT / 2.0);
    html! {
        a class={ "node " (kind) " " (tone) } id={ "node-" (kind) "-" (peer.name) } href=(focus_link(peer, params)) {
            title { (kind) " " (peer.name) }
            rect x=(left) y=(top) width=(rect.width) height=(NODE_HEIGHT) rx="9" {}
            text.name x=(left + 14.0) y=(top + 21.0) { (graph::shorten(&peer.name)) }
            circle cx=(left + 18.0) cy=(top + 33.5) r="3.5" {}
            text.detail x=(left + 27.0) y=(top + 37.0) { (detail) }
        }
    }
}

/// A link to the map with only the flows of `peer`.
pub(super) fn focus_link(peer: &FlowPeer, params: &Params) -> String {
    Params { minutes: params.minutes, denied: params.denied, ..Params::named(&peer.name) }
        .link("./")
}

pub(super) fn describe(flow: &FlowEdge) -> String {
    let verdict = if flow.denied { "denied" } else { "allowed" };
    format!("{} to {}, {}, {verdict}", flow.from.name, flow.to.name, graph::port(flow))
}
