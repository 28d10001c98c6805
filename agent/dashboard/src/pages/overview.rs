//! The first page: totals, the first problems, the service map and the table of flows.

use std::sync::Arc;

use api::error::Failure;
use api::text::{bytes, count};
use api::types::{FlowEdge, FlowHistory, Network, Service, Status};
use maud::{Markup, html};

use super::widgets::{Tone, ago, badge, explain, missing, table, toolbar};
use super::{map, problems, services};
use crate::graph::{self, Graph};
use crate::layout::Layout;
use crate::params::Params;
use crate::source::Shared;

/// The flows, and their map.
pub(crate) struct Traffic<'a> {
    pub(crate) history: &'a Shared<FlowHistory>,
    /// The flows that match the page's parameters.
    pub(crate) flows: &'a [&'a FlowEdge],
    pub(crate) graph: Graph<'a>,
    pub(crate) layout: Result<Arc<Layout>, Failure>,
}

pub(crate) fn render(
    status: &Status,
    services: &[Service],
    networks: &[Network],
    traffic: &Traffic<'_>,
    params: &Params,
) -> Markup {
    let all = problems::of_all_hosts(status);
    let worst = all.iter().map(problems::tone).min().unwrap_or(Tone::Good);
    let errors = all.iter().filter(|it| problems::tone(it) == Tone::Bad).count();
    let problems = match all.len() {
        0 if status.cluster_problems.is_none() => "none on this host".into(),
        0 => "none reported".into(),
        _ => count(errors, "error"),
    };
    let lost = status.members.suspect + status.members.down;
    let hosts = match lost {
        0 => badge(Tone::Good, "all alive"),
        _ => badge(Tone::Bad, &format!("{lost} unreachable")),
    };
    let unready = services.iter().map(services::tone).filter(|tone| *tone != Tone::Good);
    let ready = match unready.clone().min() {
        None if services.is_empty() => badge(Tone::Neutral, "none yet"),
        None => badge(Tone::Good, "all ready"),
        Some(tone) => badge(tone, &format!("{} not fully ready", unready.count())),
    };
    let endpoints = count(networks.iter().map(|it| it.endpoints).sum::<usize>(), "endpoint");
    let tile = |page: &str, title: &str, number: usize, detail: Markup| {
        html! { a.tile href=(page) { span { (title) } b { (number) } (detail) } }
    };
    html! {
        section.tiles id="totals" aria-label="Totals" {
            (tile("problems", "Problems", all.len(), badge(worst, &problems)))
            (tile("hosts", "Hosts", status.members.alive + lost, hosts))
            (tile("networks", "Networks", networks.len(), badge(Tone::Neutral, &endpoints)))
            (tile("services", "Services", services.len(), ready))
        }
        (problems::summary(&all))
        section.card id="map" {
            (toolbar("Service map", "Filter by name or port", params, &controls(params)))
            (notes(status, traffic, params))
            @match (traffic.history, &traffic.layout) {
                (Err(failure), _) | (_, Err(failure)) => { (explain(failure)) }
                _ if traffic.flows.is_empty() => {
                    p.empty { "No matching flows in the last " (params.minutes()) " min." }
                }
                (_, Ok(layout)) => { (map::render(&traffic.graph, layout, services, params)) }
            }
        }
        @if !traffic.flows.is_empty() {
            section.card id="flows" {
                header.toolbar { h2 { "Flows" } }
                (table(&COLUMNS, traffic.flows, params, |flow| row(flow, params)))
            }
        }
    }
}

fn controls(params: &Params) -> Markup {
    html! {
        label { input id="denied" type="checkbox" name="denied" value="true" checked[params.denied == Some(true)]; "Denied only" }
        select id="minutes" name="minutes" aria-label="Period" {
            @for minutes in [1, 5, 15, 60] {
                option value=(minutes) selected[minutes == params.minutes()] { "Last " (minutes) " min" }
            }
        }
    }
}

/// Says what the map leaves out.
fn notes(status: &Status, traffic: &Traffic<'_>, params: &Params) -> Markup {
    let (shown, all) = (traffic.graph.flows.len(), traffic.flows.len());
    html! {
        @if let Some(name) = &params.name {
            p.note {
                "Focused on " b { (name) } ". "
                a href=(Params { name: None, page: None, ..params.clone() }.link("./")) { "Show all" }
            }
        }
        @if shown < all {
            p.note { "The map shows " (shown) " of " (all) " flows: denied ones first, then the busiest. Filter, or select a box to focus on it." }
        }
        @if status.node.as_ref().is_some_and(|node| node.role == "worker") {
            p.note { "This host is a worker, so it sees only the flows of its own endpoints." }
        }
        @if let Ok(history) = traffic.history {
            (missing("No response from", &history.unreachable))
            (missing("Flows are not collected on", &history.not_collecting))
            (missing("Some flows are left out on", &history.truncated))
        }
    }
}

fn row(flow: &FlowEdge, params: &Params) -> Markup {
    let id = graph::flow_id(flow);
    html! {
        tr id={ "row-" (id) } {
            td { a href=(map::focus_link(&flow.from, params)) { (flow.from.name) } }
            td { a href=(map::focus_link(&flow.to, params)) { (flow.to.name) } }
            td.mono { (graph::port(flow)) }
            td {
                @if flow.denied { (badge(Tone::Bad, "denied")) } @else { (badge(Tone::Good, "allowed")) }
                @if let Some(policy) = &flow.policy { " " small { (policy) } }
            }
            td { (flow.connections) }
            td.nowrap { (bytes(flow.bytes)) }
            td.nowrap { (ago(flow.last_unix_ms)) }
            td { button type="button" data-flow=(id) aria-label={ "Why: " (map::describe(flow)) } { "Why?" } }
        }
    }
}

const COLUMNS: [&str; 8] =
    ["From", "To", "Port", "Verdict", "Connections", "Bytes", "Last seen", "Diagnose"];
