//! The parts that several pages use.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{SystemTime, UNIX_EPOCH};

use api::error::Failure;
use api::text::{some_of, span};
use maud::{Html, Output, ToHtml, html};

use crate::params::Params;

/// How good a state is, from worst to best. The style sheet gives each a colour and a symbol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tone {
    Bad,
    Warn,
    Neutral,
    Good,
}

impl ToHtml for Tone {
    fn append_html_to(&self, output: &mut Output) {
        output.push(match self {
            Self::Bad => "bad",
            Self::Warn => "warn",
            Self::Neutral => "neutral",
            Self::Good => "good",
        });
    }
}

pub(super) fn badge(tone: Tone, text: &str) -> Html {
    html! { span class={ "badge " (tone) } { (text) } }
}

/// An error with its causes and hint.
pub(super) fn explain(failure: &Failure) -> Html {
    html! {
        div.failure {
            strong { (failure.message) }
            @for cause in &failure.causes { p { (cause) } }
            @if let Some(hint) = &failure.hint { p { "Try: " (hint) } }
        }
    }
}

/// A note about hosts whose data is missing, if there are any.
pub(super) fn missing(what: &str, hosts: &[String]) -> Html {
    html! { @if !hosts.is_empty() { p.note { (what) ": " (some_of(hosts)) } } }
}

/// Notes about the hosts that a cluster-wide query does not cover.
pub(super) fn gaps(unreachable: &[String], not_asked: &[String]) -> Html {
    html! { (missing("No response from", unreachable)) (missing("Not asked before the deadline", not_asked)) }
}

/// A section's heading with its filter. `controls` are further fields of the form.
pub(super) fn toolbar(title: &str, hint: &str, params: &Params, controls: &Html) -> Html {
    html! {
        header.toolbar {
            h2 { (title) }
            form id="filter" role="search" {
                @if let Some(name) = &params.name { input type="hidden" name="name" value=(name); }
                @if let Some(project) = &params.project { input type="hidden" name="project" value=(project); }
                (controls)
                input id="q" type="search" name="q" value=[params.q.as_ref()] placeholder=(hint)
                    aria-label=(hint) aria-keyshortcuts="/" autocomplete="off" maxlength="200";
            }
        }
    }
}

/// The field that chooses how many minutes a page looks back.
pub(super) fn periods(choices: &[u16], chosen: u16) -> Html {
    html! {
        select id="minutes" name="minutes" aria-label="Period" {
            @for minutes in choices.iter().copied() {
                option value=(minutes) selected[minutes == chosen] {
                    "Last " @if minutes > 60 { (minutes / 60) " h" } @else { (minutes) " min" }
                }
            }
        }
    }
}

/// One page of a table. `row` renders a `tr`. If that has an `id`, the script recognises it after a
/// refresh.
pub(super) fn table<T>(
    columns: &[&str],
    items: &[T],
    params: &Params,
    row: impl Fn(&T) -> Html,
) -> Html {
    paged(items, params, |items| {
        html! {
            div.scroll {
                table.rows {
                    thead { tr { @for column in columns { th scope="col" { (column) } } } }
                    tbody { @for item in items { (row(item)) } }
                }
            }
        }
    })
}

/// Renders the current page of `items`, with links to its neighbours.
pub(super) fn paged<T>(items: &[T], params: &Params, render: impl Fn(&[T]) -> Html) -> Html {
    if items.is_empty() {
        let is_filtered = params.q.as_ref().is_some_and(|filter| !filter.is_empty());
        return html! { p.empty { @if is_filtered { "Nothing matches the filter." } @else { "None." } } };
    }
    let pages = items.len().div_ceil(PAGE_SIZE);
    let page = params.page.unwrap_or(1).clamp(1, pages);
    let start = (page - 1) * PAGE_SIZE;
    let end = items.len().min(page * PAGE_SIZE);
    let link = |to| {
        (1..=pages).contains(&to).then(|| Params { page: Some(to), ..params.clone() }.link(""))
    };
    html! {
        @if pages > 1 {
            nav.pager aria-label="Table pages" {
                span { (start + 1) "–" (end) " of " (items.len()) }
                a id="previous" data-in-place href=[link(page - 1)] { "Previous" }
                a id="next" data-in-place href=[link(page + 1)] { "Next" }
            }
        }
        (render(&items[start..end]))
    }
}

pub(super) fn labels(labels: &BTreeMap<String, String>) -> Html {
    html! { @for (key, value) in labels { code.label { (key) "=" (value) } } }
}

/// One value per line.
pub(super) fn lines(values: impl IntoIterator<Item = impl Display>) -> Html {
    html! { @for value in values { div.mono { (value.to_string()) } } }
}

/// A link to an object's page.
pub(super) fn link(page: &str, name: &str) -> Html {
    html! { a href=(Params::named(name).link(page)) { (name) } }
}

/// Formats the time since a moment in Unix milliseconds.
pub(super) fn ago(unix_ms: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    seconds_ago(now.as_secs().saturating_sub(unix_ms / 1000))
}

pub(super) fn seconds_ago(seconds: u64) -> String {
    format!("{} ago", span(seconds))
}

const PAGE_SIZE: usize = 50;
