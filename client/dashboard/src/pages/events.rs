//! The event history of all hosts, newest first.

use api::events::one_per_change;
use api::types::{Event, EventHistory};
use maud::{Html, html};

use super::widgets::{Tone, ago, badge, gaps, missing, periods, table, toolbar};
use crate::params::{EVENT_MINUTES, Params};

pub(crate) fn render(history: &EventHistory, params: &Params) -> Html {
    let filter = params.filter();
    let is_match = |event: &Event| {
        let [detail, node, requester] = [&event.detail, &event.node, &event.requested_by]
            .map(|field| field.as_deref().unwrap_or_default());
        filter(&[
            &event.subject,
            &event.name,
            &event.display_name(),
            &event.action,
            detail,
            node,
            requester,
        ])
    };
    let mut shown = one_per_change(history.events.clone());
    shown.retain(is_match);
    shown.reverse();
    html! {
        section.card id="events" {
            (toolbar("Events", "Filter by name, action or host", params, &periods(&EVENT_MINUTES, params.event_minutes())))
            (gaps(&history.unreachable, &history.not_asked))
            (missing("Some events are left out on", &history.truncated))
            (table(&["When", "Object", "Action", "Detail", "Host"], &shown, params, row))
        }
    }
}

fn row(event: &Event) -> Html {
    let tone = match event.action.as_str() {
        "down" | "unreachable" | "unhealthy" | "conflicted" | "refused" | "removed_us"
        | "failed" | "missing" => Tone::Bad,
        "started" if event.subject == "standby" => Tone::Warn,
        "suspect" | "appeared" | "restarted" => Tone::Warn,
        "alive" | "reachable" | "healthy" | "settled" | "cleared" => Tone::Good,
        _ => Tone::Neutral,
    };
    html! {
        tr {
            td.nowrap { (ago(event.at_unix_ms)) @if event.delayed { " or earlier" } }
            td { small { (event.subject) } " " b { (event.display_name()) } }
            td { (badge(tone, &event.action)) }
            td { @if let Some(detail) = &event.detail { (detail) } }
            td {
                @if let Some(node) = &event.requested_by { div { small { "requested on " } (node) } }
                @if let Some(nodes) = &event.node { div { small { "seen by " } (nodes) } }
            }
        }
    }
}
