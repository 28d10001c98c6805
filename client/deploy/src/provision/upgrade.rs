//! `overlayd node upgrade`: installs a release on one member at a time.

use std::rc::Rc;
use std::time::Duration;

use api::client::Client;
use api::error::Failure;
use api::text::some_of;
use api::types::Node;
use codes::ProblemCode;

use super::artifact::Artifact;
use super::eligibility;
use super::health::{AgentProcess, HealthCheck, new_problem};
use super::member::Member;
use super::membership;
use super::source::Source;
use super::version::Version;
use crate::host::link::Connector;
use crate::host::{SshOptions, System};
use crate::output::{Output, all, wrap};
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
    /// How long it must then stay healthy.
    pub monitor: Duration,
    /// How to reach the hosts.
    pub ssh: SshOptions,
}

/// One member's part of an upgrade.
struct Step<'a> {
    member: &'a Member<'a>,
    /// The file to install, unless the member already runs the release.
    artifact: Option<Rc<Artifact>>,
}

struct Upgrade<'a> {
    health: HealthCheck<'a>,
    monitor: Duration,
    output: Output<'a>,
}

/// Repairs the members whose agents are down. Then it upgrades the workers, the managers, and last
/// the manager of `client`.
///
/// # Errors
/// A check fails, and no host is changed. Or a host does not stay healthy: it gets its previous
/// version back, and the later hosts are unchanged.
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
    let UpgradeOptions { nodes, release, timeout, monitor, ssh } = options;
    let (cluster, _) = membership::manager(client).await?;
    let level = cluster.level.unwrap_or_default();
    let connector = Connector::new(Rc::new(System));
    let mut source = Source::open(release.as_deref(), client, &connector, ssh).await?;
    let version = &source.version.clone();
    eligibility::check_cluster(version, &cluster)?;
    let inspections = nodes.iter().map(|node| Member::inspect(&connector, node, ssh, level));
    let mut members = all(inspections).await?;
    // Current hosts precede outdated ones, so that a rerun cannot pass the host that stopped a run.
    members.sort_by_key(|member| {
        (member.version.is_some(), !member.has(version), member.node.this, member.node.is_manager())
    });
    for member in &members {
        if let Some(running) = &member.version {
            source.refuse_downgrade(&member.node.name, running)?;
        }
        if let Some(status) = &member.status {
            eligibility::check_agent(version, &member.node.name, status)?;
        }
    }
    let mut steps = Vec::new();
    for member in &members {
        let artifact =
            if member.has(version) { None } else { Some(source.artifact(&member.machine).await?) };
        steps.push(Step { member, artifact });
    }

    // The new version cannot have caused the problems that outdated agents report.
    let confirmed =
        members.iter().filter(|member| member.version.is_some() && !member.is_unconfirmed);
    let (current, outdated): (Vec<_>, Vec<_>) = confirmed.partition(|member| member.has(version));
    let baseline = if outdated.is_empty() { current } else { outdated };
    let mut fallback =
        if baseline.is_empty() { client.status().await?.problems } else { Vec::new() };
    fallback.retain(|problem| problem.code != ProblemCode::KeeperVersion.as_str());
    let known = baseline.iter().flat_map(|member| member.problems()).chain(&fallback);
    let known = &Vec::from_iter(known);
    let health = HealthCheck { client, version, timeout: *timeout, known };
    Upgrade { health, monitor: *monitor, output }.run(&steps).await?;
    if client.nodes().await?.iter().all(|node| node.level > cluster.level) {
        output.notice(
            "the protocol level is unchanged; `overlayd cluster raise-level` enables the new \
             features, and prevents a rollback",
        );
        let problems = client.status().await?.problems;
        if problems.iter().any(|problem| problem.code == ProblemCode::Cleartext.as_str()) {
            output.notice(
                "container traffic crosses public paths in cleartext until you run `overlayd \
                 cluster raise-level`",
            );
        }
    }
    Ok(())
}

impl Upgrade<'_> {
    /// The first monitored host is checked again after each later one, because its new agent has
    /// run the longest. It keeps its previous binary until the end.
    async fn run(&self, steps: &[Step<'_>]) -> Result<(), Failure> {
        let mut canary = None;
        for (position, step) in steps.iter().enumerate() {
            let remaining = &steps[position + 1..];
            let Some(outcome) = self.perform(step).await.transpose() else { continue };
            match (&canary, outcome) {
                (Some(canary), outcome) => {
                    self.conclude(step.member, outcome, canary, remaining).await?;
                }
                (None, Ok(process)) => canary = Some((step.member, process)),
                (None, Err(cause)) => return Err(self.stop(step.member, remaining, cause).await),
            }
        }
        if let Some((first, _)) = canary {
            self.confirm(first).await;
        }
        Ok(())
    }

    /// Confirms a later member, or restores the host that is at fault. A dead agent on either host
    /// also fails the probes of the other.
    async fn conclude(
        &self,
        member: &Member<'_>,
        outcome: Result<AgentProcess, Failure>,
        (first, monitored): &(&Member<'_>, AgentProcess),
        remaining: &[Step<'_>],
    ) -> Result<(), Failure> {
        let health = &self.health;
        if let Err(cause) = monitored.still_runs(first).await {
            let failure = self.stop(first, remaining, cause).await;
            if let Err(cause) = health.wait(member).await {
                self.output.warn(&self.stop(member, &[], cause).await);
            }
            return Err(failure);
        }
        let process = match outcome {
            Ok(process) => process,
            Err(cause) => {
                let failure = self.stop(member, remaining, cause).await;
                if health.recheck(first, monitored).await.is_ok() {
                    self.confirm(first).await;
                }
                return Err(failure);
            }
        };
        if let Err(cause) = health.recheck(first, monitored).await {
            return Err(match health.recheck(member, &process).await {
                Ok(()) => self.stop(first, remaining, cause).await,
                Err(cause) => self.stop(member, remaining, cause).await,
            });
        }
        self.confirm(member).await;
        Ok(())
    }

    /// Returns the agent's process, unless the member's upgrade was confirmed before this run.
    async fn perform(&self, step: &Step<'_>) -> Result<Option<AgentProcess>, Failure> {
        let Self { health, output, .. } = self;
        let Step { member, artifact } = step;
        if let Some(artifact) = artifact {
            member.keep_previous(health.version).await?;
            artifact.install(&member.machine, *output).await?;
        }
        let process = if artifact.is_some() || member.is_unconfirmed {
            Some(health.monitor(member, self.monitor).await?)
        } else {
            health.wait(member).await?;
            None
        };
        let name = &member.node.name;
        let version = health.version;
        match &member.version {
            None => output.answer(&format!("{name} was repaired, and runs {version}")),
            Some(before) if before != version => {
                output.answer(&format!("{name} was upgraded from {before} to {version}"));
            }
            Some(_) => {
                if let Some(problem) = new_problem(member.problems(), &[]) {
                    output.notice(&format!("{name} reports {problem}"));
                }
                output.answer(&format!("{name} already runs {version}"));
            }
        }
        Ok(process)
    }

    async fn confirm(&self, member: &Member<'_>) {
        if let Err(failure) = member.discard_previous().await {
            self.output.warn(&failure);
        }
    }

    /// Restores the member that has failed, and describes the state of the upgrade.
    async fn stop(&self, member: &Member<'_>, remaining: &[Step<'_>], cause: Failure) -> Failure {
        let name = &member.node.name;
        let unchanged = remaining.iter().filter(|step| step.artifact.is_some());
        let unchanged = Vec::from_iter(unchanged.map(|step| &step.member.node.name));
        let mut message = format!("the upgrade stopped at {name}");
        if !unchanged.is_empty() {
            message += &format!(", and did not change {}", some_of(&unchanged));
        }
        let cause = Failure { hint: None, ..cause };
        // Only the new binary can become the new keeper.
        if self.health.needs_keeper_restart(member).await {
            let hint = format!(
                "run `systemctl restart overlayd-keeper` on {name}, and then this command again"
            );
            return wrap(message, cause, &hint);
        }
        let is_unchanged = !member.has(self.health.version) && member.runs_same_version().await;
        let restored = self.restore(member).await.unwrap_or_else(|failure| {
            self.output.warn(&failure.within(format!("{name} has not recovered")));
            None
        });
        let remedy = match restored {
            Some(version) => {
                message += &format!("; {name} runs {version} again");
                "correct the cause"
            }
            None if is_unchanged => "correct the cause",
            None => "repair it or roll it back (docs/guides/upgrade.md)",
        };
        let hint = format!(
            "read `journalctl -u overlayd` on {name}; {remedy}, then run this command again, or \
             add --skip-host {name}"
        );
        wrap(message, cause, &hint)
    }

    /// Returns the previous version once it is healthy, or `None` if the host has none.
    async fn restore(&self, member: &Member<'_>) -> Result<Option<Version>, Failure> {
        let Some(version) = member.previous_version().await? else {
            // An installation that failed early has left an unused link.
            return member.discard_previous().await.map(|()| None);
        };
        self.output.explain(&format!("{}: restoring {version}", member.node.name));
        member.restore_previous().await?;
        self.confirm(member).await;
        HealthCheck { version: &version, ..self.health }.wait(member).await?;
        Ok(Some(version))
    }
}
