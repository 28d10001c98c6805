//! Collects the problems of the other members.
//!
//! Only managers may ask, because problems describe a host's firewall, processes and paths. A
//! worker still sees every problem that follows from the replicated records. Reports are untrusted,
//! so they are bounded and escaped on arrival.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::error::escape_untrusted;
use api::types::{ClusterProblems, Problem, SharedProblem, Status};
use codes::ProblemCode;
use gossip::{ClusterState, MemberState, NodeId};
use serde::{Deserialize, Serialize};

use crate::cluster::joined::Joined;
use crate::cluster::rpc::{AT_ONCE, Call, Missing};
use crate::docker_plugin::wait_for_networks;
use crate::state::Agent;
use crate::state::status_cache::Cached;

/// Reads another node's problems.
pub(crate) const PROBLEMS: Call<(), Report> = Call::new("problems");

/// One node's problems.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    problems: Vec<Problem>,
    omitted: u32,
}

impl Report {
    /// Keeps at most [`PER_NODE`] problems.
    fn new(mut problems: Vec<Problem>, omitted: u32) -> Self {
        let dropped = truncate(&mut problems, PER_NODE, |problem| problem);
        Self { problems, omitted: omitted.saturating_add(dropped.try_into().unwrap_or(u32::MAX)) }
    }
}

/// Answers [`PROBLEMS`] from a recent report.
pub(crate) async fn report(agent: &Agent, joined: &Joined) -> Report {
    let problems = async {
        // `apply` asks right after it creates networks, to learn whether Docker has their names.
        let _ = tokio::time::timeout(DOCKER_SYNC, wait_for_networks(agent, joined)).await;
        super::without_kernel_drops(agent).await.problems
    };
    Report::new(cached(&agent.status_cache.own, &joined.state(), problems).await, 0)
}

/// The status of this node, with the other members' problems if it is a manager. In a large
/// cluster, all clients share one cached query.
pub(crate) async fn of_cluster(agent: &Agent) -> Status {
    let others = async {
        let joined = agent.joined().ok().filter(|joined| joined.is_manager())?;
        Some(if joined.state().nodes.len() > AT_ONCE {
            cached(&agent.status_cache.others, &joined.state(), collect(&joined)).await
        } else {
            collect(&joined).await
        })
    };
    let (status, cluster_problems) = tokio::join!(super::local_report(agent), others);
    Status { cluster_problems, ..status }
}

/// The other members' problems, for a metrics scrape. The result is cached, so that frequent
/// scrapes do not each call every member. A slow query would outlast the scraper's timeout, so it
/// finishes in the background, and the scrape gets the previous result.
pub(crate) async fn recent_cluster_problems(agent: &Agent) -> Option<ClusterProblems> {
    let joined = agent.joined().ok().filter(|joined| joined.is_manager())?;
    let cache = agent.status_cache.others.clone();
    let scraped = agent.status_cache.scraped.clone();
    let refresh = tokio::spawn(async move {
        scraped.send_replace(Some(cached(&cache, &joined.state(), collect(&joined)).await));
    });
    let _ = tokio::time::timeout(SCRAPE_WAIT, refresh).await;
    agent.status_cache.scraped.borrow().clone()
}

/// Returns the cached value, or awaits `fresh` if the cache has expired. A larger cluster caches
/// for longer, because a refresh costs more there. A new network expires the cache, because
/// `apply` asks about it at once.
async fn cached<T: Clone>(
    cache: &Cached<T>,
    state: &ClusterState,
    fresh: impl Future<Output = T>,
) -> T {
    let networks = Vec::from_iter(state.networks.keys().copied());
    let nodes = state.nodes.len().try_into().unwrap_or(u32::MAX);
    let max_age = AGE_PER_NODE.saturating_mul(nodes).min(MAX_AGE);
    let mut cache = cache.lock().await;
    match &*cache {
        Some((at, known, value)) if *known == networks && at.elapsed() < max_age => value.clone(),
        _ => {
            let value = fresh.await;
            cache.insert((Instant::now(), networks, value)).2.clone()
        }
    }
}

async fn collect(joined: &Joined) -> ClusterProblems {
    let skipped = [MemberState::Suspect, MemberState::Down];
    let (reports, missing) = PROBLEMS.ask_members(joined, &skipped, &()).await;
    let reports = reports.into_iter().map(|(node, report)| (node, sanitize(report)));
    merge(&joined.state(), reports.collect(), missing)
}

fn sanitize(report: Report) -> Report {
    let mut report = Report::new(report.problems, report.omitted);
    for problem in &mut report.problems {
        let known = problem.code.parse().ok().map(ProblemCode::severity);
        problem.severity = Some(known.unwrap_or_else(|| problem.effective_severity()).to_string());
        let texts = [&mut problem.code, &mut problem.message].into_iter();
        for text in texts.chain(&mut problem.hint).chain(&mut problem.subject) {
            *text = escape_untrusted(text);
        }
    }
    report
}

/// Merges the members' reports.
fn merge(
    state: &ClusterState,
    mut reports: Vec<(NodeId, Report)>,
    missing: Missing,
) -> ClusterProblems {
    // Sort managers first, because they are trusted. A merged problem shows the first member's
    // hint, and operators run hints as root.
    reports.sort_by_key(|(node, _)| (!state.is_manager(*node), *node));
    let mut merged = ClusterProblems::default();
    let mut entries = Vec::new();
    for (node, Report { problems, omitted }) in reports {
        let name = state.node_name(node);
        merged.omitted += u64::from(omitted);
        let entry = |problem| SharedProblem { problem, nodes: vec![name.clone()] };
        entries.extend(problems.into_iter().map(entry));
    }
    merged.problems = api::problems::group(entries);
    merged.omitted += truncate(&mut merged.problems, IN_TOTAL, |shared| &shared.problem) as u64;
    api::problems::sort(&mut merged.problems, |shared| &shared.problem);
    merged.unreachable = state.node_names(missing.unreachable);
    merged.not_asked = state.node_names(missing.not_asked);
    merged
}

/// Shortens a list to `limit`, and returns how many items were dropped. Items are kept round-robin
/// by code, the most severe first, so that many consequences cannot displace their cause.
fn truncate<T>(items: &mut Vec<T>, limit: usize, problem: impl Fn(&T) -> &Problem) -> usize {
    let dropped = items.len().saturating_sub(limit);
    if dropped > 0 {
        let mut turns = BTreeMap::<String, usize>::new();
        let ranked = items.drain(..).map(|item| {
            let turn = turns.entry(problem(&item).code.clone()).or_default();
            *turn += 1;
            ((*turn, problem(&item).effective_severity()), item)
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        items.extend(ranked.into_iter().take(limit).map(|(_, item)| item));
    }
    dropped
}

/// The most problems in one node's report.
const PER_NODE: usize = 50;
/// The most entries after grouping.
const IN_TOTAL: usize = 1000;
/// How long a report waits for new networks to reach Docker. The caller waits 2 s for the report.
const DOCKER_SYNC: Duration = Duration::from_secs(1);
const SCRAPE_WAIT: Duration = Duration::from_secs(3);
const AGE_PER_NODE: Duration = Duration::from_millis(100);
const MAX_AGE: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[tokio::test]
    async fn a_report_is_reused_until_the_networks_change() {
        let mut cluster = Cluster::new(1);
        let never_expires = Instant::now() + Duration::from_secs(3600);
        let cache = Cached::new(Some((never_expires, Vec::new(), "old")));
        assert_eq!(cached(&cache, &cluster.state, async { "new" }).await, "old");
        cluster.network(0, "app", "10.0.0.0/24");
        assert_eq!(cached(&cache, &cluster.state, async { "new" }).await, "new");
    }

    #[test]
    fn a_report_is_bounded_and_escaped_and_keeps_every_code() {
        let flood = Problem {
            severity: Some("\x1b".into()),
            ..Problem::new(ProblemCode::ServiceDown, "a\n".repeat(9000))
        };
        let mut problems = vec![flood; 500];
        problems.push(Problem::new(ProblemCode::NodeDrained, "the cause"));
        let report = sanitize(Report { problems, omitted: 1 });
        assert_eq!((report.problems.len(), report.omitted), (PER_NODE, 452));
        let first = &report.problems[0];
        assert!(first.message.len() < 1000 && !first.message.contains('\n'));
        assert_eq!(first.severity.as_deref(), Some("error"));
        assert_eq!(report.problems[1].message, "the cause");
    }

    #[test]
    fn reports_are_grouped_with_a_managers_hint_and_missing_ones_are_named() {
        let cluster = Cluster::new(6);
        let report = |n: usize| {
            let problem = Problem::new(ProblemCode::Disk, "full").hint(format!("from {n}"));
            (cluster.node(n), Report::new(vec![problem], 0))
        };
        let reports = vec![report(2), report(1)];
        let [unreachable, not_asked] = [4, 5].map(|n| [cluster.node(n)].into());
        let merged = merge(&cluster.state, reports, Missing { unreachable, not_asked });
        assert_eq!(merged.not_asked, ["host5"]);
        let [SharedProblem { problem, nodes }] = &merged.problems[..] else { panic!("{merged:?}") };
        assert_eq!(nodes, &["host1", "host2"]);
        assert_eq!(problem.hint.as_deref(), Some("from 1"));
        assert_eq!(merged.unreachable, ["host4"]);
    }
}
