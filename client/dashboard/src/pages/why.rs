//! The content of the side panel: the stages of `why` for one flow.

use api::error::Failure;
use api::types::{FlowEdge, StageResult, WhyAnswer};
use maud::{Html, html};

use super::widgets::{Tone, ago, explain};
use crate::graph;
use crate::probe::Probe;

pub(crate) fn render(flow: &FlowEdge, probe: &Probe, answer: &WhyAnswer) -> Html {
    let first = |result| answer.stages.iter().find(|stage| stage.result == result);
    let mut unchecked = answer.stages.iter().filter(|row| row.result == StageResult::NotChecked);
    let is_server_unchecked = unchecked.any(|row| row.stage == "server");
    let (tone, verdict) = match first(StageResult::Failed) {
        Some(cause) => (Tone::Bad, format!("Fails at the {} stage", stage_name(&cause.stage))),
        None if !answer.ok => (Tone::Warn, "No fault found, but not confirmed".into()),
        None if probe.request.port.is_none() => (Tone::Good, "Ping works".into()),
        None if is_server_unchecked => {
            (Tone::Warn, "The port responds, but the server's state was not checked".into())
        }
        None => (Tone::Good, "The connection works".into()),
    };
    let cause = first(StageResult::Failed).or_else(|| first(StageResult::Warning));
    html! {
        (heading(Some(flow)))
        p.client { "Probed from " (probe.client) }
        div class={ "verdict " (tone) } {
            strong { (verdict) }
            @if let Some(hint) = cause.and_then(|stage| stage.hint.as_ref()) { p { (hint) } }
        }
        ol.stages {
            @for stage in &answer.stages {
                @let (tone, result) = match stage.result {
                    StageResult::Ok => (Tone::Good, "ok"),
                    StageResult::NotChecked => (Tone::Neutral, "not checked"),
                    StageResult::Warning => (Tone::Warn, "warning"),
                    StageResult::Failed => (Tone::Bad, "failed"),
                };
                li class=(tone) {
                    i role="img" aria-label=(result) {}
                    b { (stage_name(&stage.stage)) }
                    span { @if tone == Tone::Neutral { "not checked: " } (stage.message) }
                }
            }
        }
        @if !answer.events.is_empty() {
            details {
                summary { "Recent events on this path (" (answer.events.len()) ")" }
                @for event in &answer.events {
                    p {
                        small { (ago(event.at_unix_ms)) } " " (event.subject) " " (event.display_name()) " " (event.action)
                        @if let Some(detail) = &event.detail { ": " (detail) }
                    }
                }
            }
        }
    }
}

/// Explains why there is no diagnosis.
pub(crate) fn impossible(flow: Option<&FlowEdge>, failure: &Failure) -> Html {
    html! { (heading(flow)) p.client { "The connection was not checked." } (explain(failure)) }
}

fn heading(flow: Option<&FlowEdge>) -> Html {
    html! {
        h2 {
            @if let Some(flow) = flow {
                (flow.from.name) " → " (flow.to.name) " " code { (graph::port(flow)) }
            } @else { "Diagnosis" }
        }
    }
}

fn stage_name(stage: &str) -> String {
    match stage {
        "dns" | "vip" | "mtu" => stage.to_uppercase(),
        _ => stage.to_owned(),
    }
}
