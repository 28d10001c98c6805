//! The first page: totals, the first problems, the service map and the table of flows.

use api::text::{bytes, count};
use api::types::{FlowEdge, FlowHistory, Network, NodeRole, Service, Status};
use maud::{Html, html};

use super::widgets::{Tone, ago, badge, explain, gaps, missing, periods, table, toolbar};
use super::{deployments, map, problems, services};
use crate::cache::Shared;
use crate::graph;
use crate::groups::Map;
use crate::layout::Layout;
use crate::params::{FLOW_MINUTES, Params};

/// The flows, and their map.
pub(crate) struct Traffic<'a> {
    pub(crate) history: &'a Shared<FlowHistory>,
    pub(crate) map: Map<'a>,
    /// One for each group of the map.
    pub(crate) layouts: Vec<Shared<Layout>>,
}

pub(crate) fn render(
    status: &Status,
    services: &[Service],
    networks: &[Network],
    traffic: &Traffic<'_>,
    params: &Params,
) -> Html {
    let all = api::problems::cluster_wide(status);
    let worst = all.iter().map(problems::tone).min().unwrap_or(Tone::Good);
    let errors = all.iter().filter(|problem| problems::tone(problem) == Tone::Bad).count();
    let problems = match all.len() {
        0 if status.cluster_problems.is_none() => "none on the connected host".into(),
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
    let endpoints =
        count(networks.iter().map(|network| network.endpoints).sum::<usize>(), "endpoint");
    let tile = |page: &str, title: &str, number: usize, detail: Html| {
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
        (deployments::summary(services))
        section.card id="map" {
            (toolbar("Service map", "Filter by name or port", params, &controls(params)))
            (notes(status, traffic, params))
            @if let Err(failure) = traffic.history { (explain(failure)) }
            @else if traffic.map.flows.is_empty() {
                p.note { "No matching flows in the last " (params.minutes()) " min." }
            }
            @if !traffic.map.groups.is_empty() { (map::render(&traffic.map, &traffic.layouts, params)) }
        }
        @if !traffic.map.flows.is_empty() {
            section.card id="flows" {
                header.toolbar { h2 { "Flows" } }
                (table(&COLUMNS, &traffic.map.flows, params, |flow| row(flow, params)))
            }
        }
    }
}

fn controls(params: &Params) -> Html {
    html! {
        label { input id="denied" type="checkbox" name="denied" value="true" checked[params.denied == Some(true)]; "Denied only" }
        (periods(&FLOW_MINUTES, params.minutes()))
    }
}

/// Says what the map leaves out.
fn notes(status: &Status, traffic: &Traffic<'_>, params: &Params) -> Html {
    let shown: usize = traffic.map.groups.iter().map(|group| group.graph.flows.len()).sum();
    let all = traffic.map.flows.len();
    html! {
        @if let Some(name) = params.name.as_ref().or(params.project.as_ref()) {
            p.note {
                "Focused on " b { (name) } ". "
                a href=(params.unfocused().link("./")) { "Show all" }
            }
        }
        @if traffic.map.is_summary {
            p.note { "The map shows " (shown) " of " (all) " flows, and only denied ones. Select a project or a service to see its flows." }
        } @else if shown < all {
            p.note { "The map shows " (shown) " of " (all) " flows: denied ones first, then the busiest. Filter, or select a box to focus on it." }
        }
        @if status.node.as_ref().is_some_and(|node| node.role() == NodeRole::Worker) {
            p.note { "The connected host is a worker, so it sees only the flows of its own endpoints." }
        }
        @if let Ok(history) = traffic.history {
            (gaps(&history.unreachable, &history.not_asked))
            (missing("Flows are not collected on", &history.not_collecting))
            (missing("Some flows are left out on", &history.truncated))
            (missing("Flows from before an agent restart are missing on", &history.restarted))
        }
    }
}

fn row(flow: &FlowEdge, params: &Params) -> Html {
    let id = graph::flow_id(flow);
    html! {
        tr id={ "row-" (id) } {
            td { a href=(map::focus_link(&flow.from.name, params)) { (flow.from.name) } }
            td { a href=(map::focus_link(&flow.to.name, params)) { (flow.to.name) } }
            td.mono { (graph::port(flow)) }
            td {
                @if flow.denied { (badge(Tone::Bad, "denied")) } @else { (badge(Tone::Good, "allowed")) }
                @if flow.refused > 0 { " " (badge(Tone::Warn, &format!("{} refused", flow.refused))) }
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
