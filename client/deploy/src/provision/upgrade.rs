//! `overlayd node upgrade`: installs a release on one member at a time.

use std::rc::Rc;
use std::time::Duration;

use api::client::Client;
use api::error::{Failure, told};
use api::text::some_of;
use api::types::{Node, Problem};
use codes::{ProblemCode, Severity};

use super::machine::Machine;
use super::membership;
use super::source::Source;
use super::version::Version;
use super::wait::{alive, until};
use crate::host::link::Connector;
use crate::host::operation::HostOperation;
use crate::host::route::node_shell;
use crate::host::shell::failed;
use crate::host::{SshOptions, System};
use crate::output::{Output, all, wrap};
use crate::run::fleet::is_down;
use crate::supervisor::supervise;

/// What `overlayd node upgrade` does.
#[derive(Debug)]
pub struct UpgradeOptions {
    /// The members to upgrade.
    pub nodes: Vec<Node>,
    /// The directory or URL of a release. The default is the manager's binary.
    pub release: Option<String>,
    /// How long a host may take to become healthy after the installation.
    pub timeout: Duration,
    /// How to reach the hosts.
    pub ssh: SshOptions,
}

/// A member, as it was before the first change.
struct Member<'a> {
    node: &'a Node,
    machine: Machine,
    version: Version,
    problems: Vec<Problem>,
}

/// What a host must reach before the next one is changed.
struct HealthCheck<'a> {
    client: &'a Client,
    version: &'a Version,
    timeout: Duration,
    /// The problems that are tolerated: those that the hosts to upgrade had at the start, or all if
    /// there is no such host.
    known: Vec<&'a Problem>,
}

/// Upgrades the workers, then the managers, and last the manager of `client`.
///
/// # Errors
/// A check fails, and no host is changed. Or a host does not become healthy, and the later hosts
/// are unchanged.
pub async fn upgrade_nodes(
    client: &Client,
    options: &UpgradeOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    supervise(output, upgrade(client, options, output)).await
}

async fn upgrade(
    client: &Client,
    options: &UpgradeOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    let UpgradeOptions { nodes, release, timeout, ssh } = options;
    let (cluster, _) = membership::manager(client).await?;
    let connector = Connector::new(Rc::new(System));
    let mut source = Source::open(release.as_deref(), client, &connector, ssh).await?;
    let mut members = all(nodes.iter().map(|node| Member::inspect(&connector, node, ssh))).await?;
    members.sort_by_key(|member| (member.node.this, member.node.is_manager()));
    for member in &members {
        source.refuse_downgrade(&member.node.name, &member.version)?;
    }
    let (current, outdated): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| member.version == source.version);
    let mut artifacts = Vec::new();
    for member in &outdated {
        artifacts.push(source.artifact(&member.machine).await?);
    }

    let version = &source.version;
    let baseline = if outdated.is_empty() { &current } else { &outdated };
    let known = baseline.iter().flat_map(|member| &member.problems).collect();
    let health = HealthCheck { client, version, timeout: *timeout, known };
    for member in current {
        // A rerun must not continue past the host that stopped an earlier run.
        health.wait(member).await.map_err(|cause| stopped(member, &outdated, cause))?;
        if let Some(problem) = new_problem(&member.problems, &[]) {
            output.notice(&format!("{} reports {problem}", member.node.name));
        }
        output.answer(&format!("{} already runs {version}", member.node.name));
    }
    for (position, (member, artifact)) in outdated.iter().zip(artifacts).enumerate() {
        let stop = |cause| stopped(member, &outdated[position + 1..], cause);
        artifact.install(&member.machine, output).await.map_err(stop)?;
        health.wait(member).await.map_err(stop)?;
        let (name, before) = (&member.node.name, &member.version);
        output.answer(&format!("{name} was upgraded from {before} to {version}"));
    }
    if client.nodes().await?.iter().all(|node| node.level > cluster.level) {
        output.notice(
            "the protocol level is unchanged; `overlayd cluster raise-level` enables the new \
             features, and prevents a rollback",
        );
    }
    Ok(())
}

impl<'a> Member<'a> {
    async fn inspect(
        connector: &Rc<Connector>,
        node: &'a Node,
        ssh: &SshOptions,
    ) -> Result<Self, Failure> {
        let name = &node.name;
        let shell =
            node_shell(connector, node, ssh).await.map_err(|failure| match is_down(node) {
                true => {
                    failure.hint(format!("{name} is down; start it, or add --skip-host {name}"))
                }
                false => failure,
            })?;
        let machine = Machine::inspect(name, shell).await?;
        let hint = repair_hint(name);
        let cannot = failed(format!("the agent on {name} does not respond"), &hint);
        machine.status().await.map_err(cannot)?;
        let status = membership::settled_status(&machine).await?;
        if status.node.is_none_or(|found| found.id != node.id) {
            return Err(Failure::new(format!("the SSH destination of {name} is not that node"))
                .hint(format!("add --ssh-host {name}=DESTINATION or --skip-host {name}")));
        }
        let version = Version::parse(&status.version).ok_or_else(|| {
            Failure::new(format!("{name} has the invalid version {}", told(&status.version)))
                .hint(format!("upgrade it manually, and add --skip-host {name}"))
        })?;
        Ok(Self { node, machine, version, problems: status.problems })
    }
}

impl HealthCheck<'_> {
    async fn wait(&self, member: &Member<'_>) -> Result<(), Failure> {
        let what = format!("{} to become healthy", member.node.name);
        let late = format!("it was not healthy after {} s", self.timeout.as_secs());
        let result = until(&what, self.timeout, async || self.probe(member).await).await;
        result.map_err(|cause| cause.within(late))
    }

    async fn probe(&self, Member { node, machine, .. }: &Member<'_>) -> Result<(), Failure> {
        // The status comes second, so that it has the problems of the first reconciliation.
        let synced = machine.query(HostOperation::AwaitSync).await;
        let status = (machine.status().await)
            .map_err(|error| Failure::new("its agent does not respond").because(&error))?;
        if status.version != self.version.to_string() {
            return Err(Failure::new(format!("its agent runs {}", told(&status.version))));
        }
        if let Some(problem) = new_problem(&status.problems, &self.known) {
            return Err(Failure::new(format!("it reports {problem}")));
        }
        synced.map_err(|error| Failure::new("it is not in sync").because(&error))?;
        alive(self.client, &node.id).await.map(drop)
    }
}

/// Describes the first error that is not among `known`. An outdated keeper counts as one.
fn new_problem(problems: &[Problem], known: &[&Problem]) -> Option<String> {
    let is_new = |problem: &&Problem| {
        !known.iter().any(|old| old.code == problem.code && old.subject == problem.subject)
    };
    let problem = problems.iter().filter(is_new).find(|problem| {
        problem.severity.as_deref() == Some(Severity::Error.as_str())
            || problem.code == ProblemCode::KeeperVersion.as_str()
    })?;
    Some(told(&format!("{}: {}", problem.code, problem.message)))
}

fn stopped(member: &Member<'_>, remaining: &[&Member<'_>], cause: Failure) -> Failure {
    let name = &member.node.name;
    let remaining: Vec<_> = remaining.iter().map(|member| &member.node.name).collect();
    let mut message = format!("the upgrade stopped at {name}");
    if !remaining.is_empty() {
        message += &format!(", and did not change {}", some_of(&remaining));
    }
    wrap(message, Failure { hint: None, ..cause }, &repair_hint(name))
}

fn repair_hint(name: &str) -> String {
    format!(
        "read `journalctl -u overlayd` on {name}; repair it or roll it back \
         (docs/guides/upgrade.md), then run this command again, or add --skip-host {name}"
    )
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
