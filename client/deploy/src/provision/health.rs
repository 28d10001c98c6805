//! Decides whether a member's agent is healthy, and stays so.

use std::time::Duration;

use api::client::Client;
use api::error::{Failure, escape_untrusted};
use api::types::Problem;
use codes::{ProblemCode, Severity};
use tokio::time::{Instant, sleep};

use super::member::Member;
use super::version::Version;
use super::wait::{alive, until};
use crate::host::operation::HostOperation;
use crate::supervisor::waiting_for;

const MONITOR_INTERVAL: Duration = Duration::from_secs(1);

/// What a host must reach before the next one is changed.
pub(super) struct HealthCheck<'a> {
    pub(super) client: &'a Client,
    pub(super) version: &'a Version,
    pub(super) timeout: Duration,
    /// The problems that are tolerated.
    pub(super) known: &'a [&'a Problem],
}

/// The process ID of an agent, as systemd prints it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AgentProcess(String);

impl AgentProcess {
    /// Fails if this process is known to have exited. It asks only the member's own host.
    pub(super) async fn still_runs(&self, member: &Member<'_>) -> Result<(), Failure> {
        match member.machine.query(HostOperation::ReadAgentPid).await {
            Ok(pid) if pid != self.0 => Err(restarted()),
            _ => Ok(()),
        }
    }
}

impl HealthCheck<'_> {
    /// Waits for the first successful probe.
    pub(super) async fn wait(&self, member: &Member<'_>) -> Result<AgentProcess, Failure> {
        let what = format!("{} to become healthy", member.node.name);
        let late = format!("it was not healthy after {} s", self.timeout.as_secs());
        let result = until(&what, self.timeout, async || self.probe(member).await).await;
        result.map_err(|cause| cause.within(late))
    }

    /// Waits until one agent process has been healthy for `period`. Until the timeout, a failed
    /// probe only starts the period again.
    pub(super) async fn monitor(
        &self,
        member: &Member<'_>,
        period: Duration,
    ) -> Result<AgentProcess, Failure> {
        let began = Instant::now();
        let first = self.wait(member).await?;
        let monitoring = async {
            let mut healthy_since = Instant::now();
            loop {
                match self.probe(member).await {
                    Ok(process) if process != first => return Err(restarted()),
                    Ok(process) if healthy_since.elapsed() >= period => return Ok(process),
                    Ok(_) => {}
                    Err(_) if began.elapsed() < self.timeout => healthy_since = Instant::now(),
                    Err(cause) => return Err(cause.within("it did not stay healthy")),
                }
                sleep(MONITOR_INTERVAL).await;
            }
        };
        let what = || format!("{} to stay healthy for {} s", member.node.name, period.as_secs());
        Box::pin(waiting_for(what, monitoring)).await
    }

    /// Checks that the agent process that was monitored is still healthy.
    pub(super) async fn recheck(
        &self,
        member: &Member<'_>,
        monitored: &AgentProcess,
    ) -> Result<(), Failure> {
        if self.wait(member).await? == *monitored { Ok(()) } else { Err(restarted()) }
    }

    /// Whether the member is healthy, except that its agent could not replace the keeper.
    pub(super) async fn needs_keeper_restart(&self, member: &Member<'_>) -> bool {
        let Ok(status) = member.machine.status().await else { return false };
        let is_keeper = |problem: &&Problem| problem.code == ProblemCode::KeeperVersion.as_str();
        let Some(keeper) = status.problems.iter().find(is_keeper) else { return false };
        let known = &[self.known, &[keeper]].concat();
        new_problem(&status.problems, self.known).is_some()
            && HealthCheck { known, ..*self }.probe(member).await.is_ok()
    }

    async fn probe(&self, member: &Member<'_>) -> Result<AgentProcess, Failure> {
        let Member { node, machine, .. } = member;
        let unresponsive = |error| Failure::new("its agent does not respond").because(&error);
        // The status comes second, so that it has the problems of the first reconciliation.
        let synced = machine.query(HostOperation::AwaitSync).await;
        let status = machine.status().await.map_err(unresponsive)?;
        if status.version != self.version.to_string() {
            return Err(Failure::new(format!(
                "its agent runs {}",
                escape_untrusted(&status.version)
            )));
        }
        if let Some(problem) = new_problem(&status.problems, self.known) {
            return Err(Failure::new(format!("it reports {problem}")));
        }
        synced.map_err(|error| Failure::new("it is not in sync").because(&error))?;
        if status.node.is_none_or(|found| found.id != node.id) {
            return Err(Failure::new("its SSH destination is not that node"));
        }
        alive(self.client, &node.id).await?;
        machine.query(HostOperation::ReadAgentPid).await.map(AgentProcess).map_err(unresponsive)
    }
}

fn restarted() -> Failure {
    Failure::new("it did not stay healthy").because_of("its agent has exited or restarted")
}

/// Describes the first error that is not among `known`. An outdated keeper counts as one.
pub(super) fn new_problem(problems: &[Problem], known: &[&Problem]) -> Option<String> {
    let is_new = |problem: &&Problem| {
        !known.iter().any(|old| old.code == problem.code && old.subject == problem.subject)
    };
    let problem = problems.iter().filter(is_new).find(|problem| {
        problem.severity.as_deref() == Some(Severity::Error.as_str())
            || problem.code == ProblemCode::KeeperVersion.as_str()
    })?;
    Some(escape_untrusted(&format!("{}: {}", problem.code, problem.message)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(code: &str, severity: &str, subject: &str) -> Problem {
        let (severity, subject) = (Some(severity.into()), Some(subject.into()));
        let (code, message) = (code.into(), String::new());
        Problem { code, message, hint: None, severity, subject, since: None }
    }

    #[test]
    fn only_new_errors_and_an_outdated_keeper_stop_an_upgrade() {
        let known = problem("service_down", "error", "service/old");
        let stops = |problem| new_problem(&[problem], &[&known]).is_some();
        assert!(!stops(known.clone()));
        assert!(!stops(problem("clock_skew", "warning", "node/h2")));
        assert!(stops(problem("service_down", "error", "service/web")));
        assert!(stops(problem("keeper_version", "warning", "node/h2")));
    }
}
