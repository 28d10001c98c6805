//! The problems in `overlayd status`: how they are printed, and which of them fail `--check`.

mod causes;

use std::collections::BTreeSet;

use api::error::harmless;
use api::text::some_of;
use api::types::{SharedProblem, Status};
use codes::Severity;

use crate::terminal::output::{count, timestamp};

/// The least severity that fails `--check`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Threshold {
    Error,
    Warning,
    Info,
}

/// Why the check fails, if it does.
pub(super) fn failed_check(status: &Status, threshold: Threshold) -> Option<String> {
    let least = match threshold {
        Threshold::Error => Severity::Error,
        Threshold::Warning => Severity::Warning,
        Threshold::Info => Severity::Info,
    };
    let mut problems = api::problems::cluster_wide(status);
    problems.retain(|shared| shared.problem.effective_severity() <= least);
    if let Some(first) = problems.first() {
        return Some(format!(
            "{}, starting with {}",
            count(problems.len(), "problem"),
            first.problem.code
        ));
    }
    if status.phase != "joined" {
        return Some(format!("this host is not a running cluster member (phase {})", status.phase));
    }
    // A host without a report counts as a warning, because its problems are unknown.
    let others = status.cluster_problems.as_ref()?;
    let missing = [&others.unreachable[..], &others.not_asked].concat();
    (!missing.is_empty() && Severity::Warning <= least)
        .then(|| format!("no report from {}", some_of(&missing)))
}

/// The `problems` section, and the hosts that it does not cover.
pub(super) fn render(status: &Status) -> String {
    let all = api::problems::cluster_wide(status);
    let roots = causes::roots(&all);
    let shows_hosts = status
        .cluster_problems
        .as_ref()
        .is_some_and(|others| status.members.alive > 1 || !others.problems.is_empty());
    let causes: Vec<_> = (0..all.len()).filter(|index| roots[*index] == *index).collect();
    let lines = abridge(status, &all, &causes, |cause| {
        let mut lines = entry(status, &all[cause], shows_hosts);
        let effects: Vec<_> =
            (0..all.len()).filter(|index| roots[*index] == cause && *index != cause).collect();
        if !effects.is_empty() {
            lines.push("    likely effects:".into());
        }
        let nested =
            abridge(status, &all, &effects, |index| entry(status, &all[index], shows_hosts));
        lines.extend(nested.iter().map(|line| format!("    {line}")));
        lines
    });
    let mut text = section("problems", &lines);
    if let Some(others) = &status.cluster_problems {
        let missing = [
            ("no response", &others.unreachable),
            ("not asked before the deadline", &others.not_asked),
        ];
        let missing = missing.into_iter().filter(|(_, hosts)| !hosts.is_empty());
        let mut lines: Vec<_> =
            missing.map(|(why, hosts)| format!("  {}: {why}", some_of(hosts))).collect();
        if others.omitted > 0 {
            lines.push(format!(
                "  {} more on hosts that have many; run overlayd status --local there",
                others.omitted
            ));
        }
        text += &section("not included", &lines);
    }
    text
}

/// Formats the `selected` problems, but only the first few of other hosts for each code. Messages
/// that name the reporting host cannot be merged, so a large cluster has one for each host.
fn abridge(
    status: &Status,
    all: &[SharedProblem],
    selected: &[usize],
    format: impl Fn(usize) -> Vec<String>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for same_code in selected.chunk_by(|a, b| all[*a].problem.code == all[*b].problem.code) {
        let (own, others): (Vec<usize>, Vec<usize>) =
            same_code.iter().partition(|index| is_own(status, &all[**index]));
        let (first, rest) = others.split_at(others.len().min(OTHERS_PER_CODE));
        lines.extend(own.iter().chain(first).flat_map(|index| format(*index)));
        if !rest.is_empty() {
            let hosts: BTreeSet<_> = rest.iter().flat_map(|index| &all[*index].nodes).collect();
            let hosts = some_of(&Vec::from_iter(hosts));
            let code = &all[rest[0]].problem.code;
            lines.push(format!("  {code}: {} more on {hosts}; --json lists them", rest.len()));
        }
    }
    lines
}

fn is_own(status: &Status, shared: &SharedProblem) -> bool {
    status.node.as_ref().is_none_or(|own| shared.nodes.contains(&own.name))
}

/// Formats one problem.
fn entry(status: &Status, shared: &SharedProblem, shows_hosts: bool) -> Vec<String> {
    let SharedProblem { problem, nodes } = shared;
    let mut lines = vec![format!("  {}: {}", problem.code, problem.message)];
    if let Some((severity, since)) = problem.severity.as_ref().zip(problem.since) {
        lines.push(format!("    {severity} since {}", timestamp(since)));
    }
    if shows_hosts {
        lines.push(format!("    reported by: {}", some_of(nodes)));
    }
    lines.extend(problem.hint.iter().map(|hint| format!("    try: {hint}")));
    if !is_own(status, shared) {
        let reporter = if let [node] = &nodes[..] { node } else { "the reporting host" };
        lines.iter_mut().for_each(|line| *line = api::text::with_host_name(line, reporter));
    }
    lines
}

fn section(title: &str, lines: &[String]) -> String {
    let body: String = lines.iter().map(|line| format!("{}\n", harmless(line, &[]))).collect();
    if body.is_empty() { body } else { format!("\n{title}:\n{body}") }
}

/// The maximum number of entries per code that are shown for problems that only other hosts report.
const OTHERS_PER_CODE: usize = 5;

#[cfg(test)]
mod tests {
    use api::types::{ClusterProblems, Problem};
    use codes::ProblemCode;

    use super::*;
    use crate::fixtures;

    fn on(node: &str, problem: Problem) -> SharedProblem {
        SharedProblem { problem, nodes: vec![node.into()] }
    }

    #[test]
    fn problems_of_all_hosts_are_grouped_with_causes_first() {
        let down = Problem::new(ProblemCode::ServiceDown, "service web is down").hint("look");
        let firewall = Problem::new(ProblemCode::FirewallDrops, "chain input drops\n  VXLAN");
        let mut problems = vec![on("h2", down.clone()), on("h3", firewall)];
        problems.extend((2..9).map(|n| {
            on(&format!("h{n}"), Problem::new(ProblemCode::TunnelBlocked, format!("from h{n}")))
        }));
        let others = ClusterProblems {
            problems,
            omitted: 4,
            unreachable: vec!["h9".into()],
            ..ClusterProblems::default()
        };
        let status =
            Status { problems: vec![down], cluster_problems: Some(others), ..fixtures::status() };
        insta::assert_snapshot!("all_hosts", render(&status));
    }

    #[test]
    fn the_check_fails_from_its_threshold_on_any_host() {
        let fails = |status: &Status| {
            [Threshold::Error, Threshold::Warning, Threshold::Info]
                .map(|threshold| failed_check(status, threshold).is_some())
        };
        let with = |others| Status { cluster_problems: Some(others), ..fixtures::status() };
        let remote = |code| {
            with(ClusterProblems {
                problems: vec![on("h2", Problem::new(code, ""))],
                ..Default::default()
            })
        };
        assert_eq!(fails(&fixtures::status()), [false; 3]);
        assert_eq!(fails(&fixtures::unjoined()), [true; 3]);
        assert_eq!(fails(&remote(ProblemCode::Disk)), [true; 3]);
        assert_eq!(fails(&remote(ProblemCode::ServiceDegraded)), [false, true, true]);
        assert_eq!(fails(&remote(ProblemCode::NodeDrained)), [false, false, true]);
        let hosts = vec!["h2".to_owned()];
        let not_asked = with(ClusterProblems { not_asked: hosts.clone(), ..Default::default() });
        assert_eq!(fails(&not_asked), [false, true, true]);
        assert!(render(&not_asked).contains("h2: not asked"));
        let late = ClusterProblems { unreachable: hosts, ..Default::default() };
        assert_eq!(fails(&with(late)), [false, true, true]);
        let of_old_agent = Problem { severity: None, ..Problem::new(ProblemCode::Disk, "") };
        assert_eq!(
            fails(&Status { problems: vec![of_old_agent], ..fixtures::status() }),
            [true; 3]
        );
    }
}
