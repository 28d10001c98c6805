//! The problems of all hosts, grouped by code, with root causes first.

use api::text::some_of;
use api::types::{SharedProblem, Status};
use codes::{ProblemCode, Severity};
use maud::{Html, html};

use super::widgets::{Tone, ago, badge, gaps, paged, toolbar};
use crate::params::Params;

pub(crate) fn render(status: &Status, params: &Params) -> Html {
    let all = api::problems::cluster_wide(status);
    let filter = params.filter();
    let is_match = |shared: &&SharedProblem| {
        filter(&[&shared.problem.code, &shared.problem.message, &shared.nodes.join(" ")])
    };
    let matching: Vec<_> = all.iter().filter(is_match).collect();
    // One outage can cause hundreds of problems with one code, which must not push the other codes
    // off the page.
    let has_one_code =
        matching.iter().all(|shared| shared.problem.code == matching[0].problem.code);
    let per_code = if has_one_code { usize::MAX } else { MAX_PER_CODE };
    let groups = matching.chunk_by(|a, b| a.problem.code == b.problem.code);
    let shown: Vec<_> = groups.flat_map(|group| group.iter().take(per_code).copied()).collect();
    html! {
        section.card {
            (toolbar("Problems", "Filter by code, text or host", params, &html! {}))
            @if let Some(others) = &status.cluster_problems {
                (gaps(&others.unreachable, &others.not_asked))
                @if others.omitted > 0 {
                    p.note { (others.omitted) " more are left out. Run " code { "overlayd status --local" } " on the hosts that have many." }
                }
            } @else {
                p.note { "The connected host is a worker. Only a manager shows the problems that other hosts report." }
            }
            (paged(&shown, params, |page| html! {
                @for same_code in page.chunk_by(|a, b| a.problem.code == b.problem.code) {
                    (group(same_code, &all, has_one_code))
                }
            }))
        }
        @if !status.notices.is_empty() {
            section.card {
                header.toolbar { h2 { "Notices" } }
                ul.notices { @for notice in &status.notices { li { (notice) } } }
            }
        }
    }
}

/// The first problem of each of the first few codes, for the overview.
pub(super) fn summary(all: &[SharedProblem]) -> Html {
    let groups = all.chunk_by(|a, b| a.problem.code == b.problem.code);
    html! {
        @if !all.is_empty() {
            section.card id="top-problems" aria-label="First problems" {
                @for group in groups.take(3) {
                    @let problem = &group[0].problem;
                    a.summary href=(code_link(&problem.code)) {
                        (severity(&group[0]))
                        span { (problem.message) }
                        @if group.len() > 1 { small { "and " (group.len() - 1) " similar" } }
                    }
                }
            }
        }
    }
}

fn group(entries: &[&SharedProblem], all: &[SharedProblem], is_alone: bool) -> Html {
    let name = &entries[0].problem.code;
    let code = name.parse::<ProblemCode>().ok();
    let causes = code.map_or(&[][..], ProblemCode::causes).iter().map(|cause| cause.as_str());
    let causes: Vec<_> =
        causes.filter(|cause| all.iter().any(|p| p.problem.code == *cause)).collect();
    let total = all.iter().filter(|shared| shared.problem.code == *name).count();
    html! {
        article.problem id={ "problem-" (name) } {
            header {
                (severity(entries[0]))
                @if let Some(code) = code { h3 { (code.title()) } }
                code { (name) }
                @if !causes.is_empty() { small { "possible cause: " (causes.join(", ")) } }
            }
            @for SharedProblem { problem, nodes } in entries {
                div.entry {
                    p { (problem.message) }
                    @if let Some(hint) = &problem.hint { p.hint { "Try: " (hint) } }
                    small {
                        "Reported by " (some_of(nodes))
                        @if let Some(since) = problem.since { " · started " (ago(since)) }
                    }
                }
            }
            @if !is_alone && entries.len() < total {
                div.entry { a href=(code_link(name)) { "Show all " (total) } }
            }
        }
    }
}

fn code_link(code: &str) -> String {
    Params { q: Some(code.to_owned()), ..Params::default() }.link("problems")
}

pub(super) fn tone(shared: &SharedProblem) -> Tone {
    match shared.problem.effective_severity() {
        Severity::Error => Tone::Bad,
        Severity::Warning => Tone::Warn,
        Severity::Info => Tone::Neutral,
    }
}

fn severity(shared: &SharedProblem) -> Html {
    badge(tone(shared), shared.problem.effective_severity().as_str())
}

const MAX_PER_CODE: usize = 5;
