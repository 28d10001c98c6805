//! This host's deployed containers that crash in a loop, or that a prune would delete permanently.

use api::error::escape_untrusted;
use api::text::count;
use api::types::Problem;
use codes::ProblemCode;
use failover::CrashHistory;

use super::problem::problem;
use crate::state::Agent;

/// `node` is this host's name.
pub(super) fn problems(agent: &Agent, node: &str) -> Vec<Problem> {
    let log = agent.docker.crashes.lock();
    let mut problems: Vec<_> =
        log.crash_loops(now_unix_s()).filter_map(|history| crash_loop(history, node)).collect();
    for (service, cause) in agent.docker.unsaved.lock().iter() {
        let message = format!("service {service} would not survive a prune on {node}: {cause}");
        let hint = "until that is corrected, prune with --filter 'label!=overlayd.up'";
        let unsaved = problem(ProblemCode::ContainerNotSaved, message, hint);
        problems.push(unsaved.subject(format!("service/{service}")));
    }
    problems
}

pub(crate) fn now_unix_s() -> i64 {
    (gossip::net::unix_ms() / 1000).cast_signed()
}

fn crash_loop(history: &CrashHistory, node: &str) -> Option<Problem> {
    let CrashHistory { name, service, counts, .. } = history;
    let crash = requests::crashes::describe(counts.last?);
    let message = format!(
        "service {service} keeps crashing: {} on {node} has had {}; last crash: {crash}",
        escape_untrusted(name),
        count(counts.restarts, "restart")
    );
    let hint = if crash.oom_killed {
        "overlayd stack stats; raise deploy.resources.limits.memory".to_owned()
    } else {
        format!("overlayd service logs {service}")
    };
    Some(problem(ProblemCode::CrashLoop, message, &hint).subject(format!("service/{service}")))
}
