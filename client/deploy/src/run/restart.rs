//! `overlayd service restart`: restarts containers in place, one at a time. It needs no file.
//!
//! A container is held before it is drained. The hold outlasts the restart, so one without a health
//! check gets no traffic until it listens. It also tells a later `up` that the drain is not an
//! operator's.

mod quorums;
mod selection;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use api::client::Client;
use api::error::Failure;
use api::text::some_of;
use api::types::{ApplyRequest, Deployment, RunOperation};

use self::quorums::Guards;
use self::selection::{Group, may_have};
use super::cluster::Cluster;
use super::context::Run;
use super::definitions::Definitions;
use super::expected_ports::ExpectedPorts;
use super::fleet::Fleet;
use super::journal::{Intent, Journal};
use super::prepared::Prepared;
use super::replica::{Goal, Replica, UNCHECKED_UPTIME};
use crate::advice::Advice;
use crate::agent::Fenced;
use crate::host::lease::with_leases;
use crate::host::{SshOptions, System};
use crate::model::{ByService, Container, ReplicaSelector, ServicePlan, State};
use crate::output::{Output, all, wrap};

/// The options of [`restart`].
#[derive(Clone, Debug)]
pub struct RestartOptions {
    /// How to reach the other hosts.
    pub ssh: SshOptions,
    /// The services' keys, in the order of their restarts. Each may select one of its replicas.
    pub services: Vec<(String, Option<ReplicaSelector>)>,
    /// How long a container may take to become ready.
    pub timeout: Option<Duration>,
    /// Whether healthy replicas with data may stop although others are missing or unhealthy.
    pub ignore_quorum: bool,
}

/// Restarts the replicas and the running standbys of some services of a project.
///
/// # Errors
/// A container does not become ready, a step fails, a host with replicas is down, or a service
/// could lose its quorum.
pub async fn restart(
    client: &Client,
    project: &str,
    options: &RestartOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    let agent = Fenced(client);
    let cluster = Cluster::through(&agent, Rc::new(System), project, output);
    with_leases(output, restart_services(&cluster, options)).await
}

/// Runs [`restart`] on a cluster.
pub(crate) async fn restart_services(
    cluster: &Cluster<'_>,
    options: &RestartOptions,
) -> Result<(), Failure> {
    let journal = Journal::begin(cluster, RunOperation::Update).await;
    let result = Box::pin(restart_recorded(cluster, options, &journal)).await;
    journal.close(cluster).await;
    result
}

async fn restart_recorded(
    cluster: &Cluster<'_>,
    RestartOptions { ssh, services, timeout, ignore_quorum }: &RestartOptions,
    journal: &Journal,
) -> Result<(), Failure> {
    let project = cluster.project;
    let output = cluster.output;
    let fleet = Fleet::connect(cluster, Some(ssh)).await?;
    fleet.lock().await?;
    let (world, state) = fleet.observe(cluster, Path::new("/")).await?;
    let settings = selection::project(project, &world);
    let prepared = Prepared::without_plan(fleet, settings, world, state.services);
    let Prepared { fleet, world, saved, .. } = &prepared;
    let is_needed = |node: &str| {
        !ssh.skipped.contains(node)
            && services.iter().any(|(name, replica)| may_have(world, name, replica.as_ref(), node))
    };
    fleet.require(is_needed, output)?;
    let groups = selection::groups(world, saved, services, Advice::for_dialect(state.dialect))?;
    let guards =
        quorums::guards(cluster, &prepared, &groups, state.releases.last(), *ignore_quorum);
    let guards = Box::pin(guards).await?;

    let history = state.history.unwrap_or_default();
    let intent = Intent::for_restart(fleet.login(), history, state.releases.clone());
    journal.start(cluster, intent).await?;

    // A hold changes no port, so one that is in use on some node must not refuse it.
    let request = ApplyRequest { project: project.into(), ports_later: true, ..Default::default() };
    let definitions = Some(Definitions::new(cluster, &request, saved));
    let run = &Run::new(cluster, &prepared, definitions, BTreeMap::new(), *timeout);
    let names = services.iter().map(|(name, replica)| match replica {
        Some(replica) => replica.to_string(),
        None => format!("{project}_{name}"),
    });
    let names = some_of(&Vec::from_iter(names));
    let restart = Restart { run, guards, records: world.deployments.clone().into() };
    Box::pin(restart.execute(&groups)).await.map_err(|cause| {
        let hint = "correct the cause, and run the command again";
        wrap(format!("the restart of {names} was stopped"), cause, hint)
    })?;

    let down: Vec<_> =
        world.nodes.keys().filter(|node| world.is_down(node) && is_needed(node)).collect();
    if !down.is_empty() {
        let message = format!(
            "restarted {names}, but not on hosts that are {}: {}",
            world.absences(&down),
            some_of(&down)
        );
        return Err(Failure::new(message)
            .hint("run the command again when they are back; --skip-host NODE leaves a host out"));
    }
    journal.succeed(cluster, &state.releases).await?;
    output.answer(&format!("Restarted {names}."));
    Ok(())
}

struct Restart<'a> {
    run: &'a Run<'a>,
    guards: Guards<'a>,
    /// The deployment records, as they were last written.
    records: RefCell<ByService<Deployment>>,
}

impl<'a> Restart<'a> {
    async fn execute(&self, groups: &[Group<'_>]) -> Result<(), Failure> {
        let Run { cluster, prepared, .. } = self.run;
        let members = groups.iter().flat_map(|group| &group.members);
        let keys: BTreeSet<_> = members.map(|member| &member.service).collect();
        let restart = async {
            for key in &keys {
                let service = &prepared.project.services[*key];
                ExpectedPorts::record(self.run, service, &ServicePlan::default()).await;
                self.set_updating(key, true).await?;
            }
            let mut previous = Vec::new();
            for own in groups.chunk_by(|a, b| a.members[0].service == b.members[0].service) {
                let mut pending = Vec::from_iter(own);
                while !pending.is_empty() {
                    let batch = self.take_batch(&mut pending).await?.into_iter();
                    let restarts =
                        batch.map(|group| Box::pin(self.restart_group(group, &previous)));
                    let restarted = all(restarts).await?;
                    previous = restarted.into_iter().flatten().collect();
                }
            }
            Ok(())
        };
        let result = restart.await;
        // After a failure, this lets a standby replace the replica that is missing.
        let ended = all(keys.iter().map(|key| self.set_updating(key, false))).await;
        result.and(ended)?;
        cluster.settle().await.and(prepared.fleet.check_locks())
    }

    /// Removes the next group of one service from `pending`. A service with a quorum and no healthy
    /// replica restarts all its groups together.
    async fn take_batch<'g, 'c>(
        &self,
        pending: &mut Vec<&'g Group<'c>>,
    ) -> Result<Vec<&'g Group<'c>>, Failure> {
        let Some(guard) = self.guards.get(pending[0].members[0].service.as_str()) else {
            return Ok(vec![pending.remove(0)]);
        };
        guard.await_batch(self.run, pending, |group| Some(group.members[0]), 1).await
    }

    /// Restarts a group, unless one of the `previous` containers or a quorum fails during its drain.
    /// Whatever fails, its containers return to their services.
    async fn restart_group(
        &self,
        group: &Group<'_>,
        previous: &[Replica<'a>],
    ) -> Result<Vec<Replica<'a>>, Failure> {
        let mut members: Vec<_> = group.members.iter().copied().cloned().collect();
        let restart = async {
            // Every host must know of the update, and that the previous containers serve again.
            self.run.cluster.settle().await?;
            for container in members.iter().chain(group.network_owner) {
                self.withdraw(container).await?;
            }
            all(previous.iter().map(|replica| replica.wait_until(goal(Duration::ZERO)))).await?;
            for (key, guard) in &self.guards {
                if members.iter().any(|member| member.service == *key) {
                    guard.check(&group.members).await?;
                }
            }
            self.restart_members(&mut members).await
        };
        let mut result = restart.await;
        let mut replicas = Vec::new();
        for container in members.iter().chain(group.network_owner) {
            let returned = self.return_to_service(container).await;
            result = result.and(returned.map(|replica| replicas.extend(replica)));
        }
        result.map(|()| replicas)
    }

    /// Holds and drains a container, if another one serves meanwhile.
    async fn withdraw(&self, container: &Container) -> Result<(), Failure> {
        let (_, others) = self.run.cluster.backends(container).await?;
        if !others.iter().any(|backend| backend.ready) {
            return Ok(());
        }
        if let Some((definitions, tag)) = self.run.definitions.as_ref().zip(container.tag()) {
            definitions.hold(&container.service, tag).await?;
        }
        self.run.drain(container).await
    }

    /// Restarts the members. Those that a prune removes while they are stopped are replaced with
    /// copies, which have their volumes.
    async fn restart_members(&self, members: &mut [Container]) -> Result<(), Failure> {
        let host = self.run.host(&members[0])?;
        // Docker or the agent may have restarted or stopped one since the command began.
        for member in &mut *members {
            let current = host.inspect(&member.id).await?;
            member.state = current.state;
            member.snapshot = current.snapshot;
        }
        if is_idle_standby(&members[0]) {
            return Ok(());
        }
        if let Err(failure) = host.restart(members).await {
            let existing = host.all_containers().await?;
            if members.iter().all(|member| existing.iter().any(|listed| listed.id == member.id)) {
                return Err(failure);
            }
            for member in &mut *members {
                let copy = host.unpark(member, true).await?;
                let original = std::mem::replace(member, copy);
                self.edit_record(&member.service, |record| name_copy(record, &original, member))
                    .await?;
            }
        }
        members.iter().for_each(|member| self.run.output.progress("restarted", member));
        Ok(())
    }

    /// Undrains a container, waits until it is ready, and ends its hold. Returns `None` for a
    /// standby that its agent has stopped.
    async fn return_to_service(
        &self,
        container: &Container,
    ) -> Result<Option<Replica<'a>>, Failure> {
        let run = self.run;
        let current = run.host(container)?.inspect(&container.id).await?;
        if is_idle_standby(&current) && current.started_at() == container.started_at() {
            return self.release(container).await.map(|()| None);
        }
        let kind = run.prepared.project.services[&container.service].kind;
        let replica = Replica::new(run, kind, current);
        replica.start(None).await?;
        let stable = if replica.has_check().await? { Duration::ZERO } else { UNCHECKED_UPTIME };
        let ready = replica.wait_until(goal(stable)).await;
        // A container that has failed may recover by itself, and must then get traffic.
        if ready.is_ok() || replica.has_failed() {
            self.release(container).await?;
        }
        ready?;
        run.output.progress("ready", container);
        Ok(Some(replica))
    }

    async fn release(&self, container: &Container) -> Result<(), Failure> {
        match self.run.definitions.as_ref().zip(container.tag()) {
            Some((definitions, tag)) => definitions.release(&container.service, tag).await,
            None => Ok(()),
        }
    }

    /// While a service is updating, agents start no standby for a stopped replica.
    async fn set_updating(&self, key: &str, updating: bool) -> Result<(), Failure> {
        self.edit_record(key, |record| {
            record.failover.iter_mut().for_each(|failover| failover.updating = updating);
        })
        .await
    }

    /// Writes a service's record, if it has one and `edit` changes it.
    async fn edit_record(
        &self,
        key: &str,
        edit: impl FnOnce(&mut Deployment),
    ) -> Result<(), Failure> {
        let Some(mut record) = self.records.borrow().get(key).cloned() else { return Ok(()) };
        edit(&mut record);
        let before = self.records.borrow_mut().insert(key, record.clone());
        if before.as_ref() == Some(&record) {
            Ok(())
        } else {
            self.run.cluster.record(&record).await
        }
    }
}

fn goal(stable: Duration) -> Goal {
    Goal { stable, is_backend: true, may_recover: false }
}

/// Only its agent may start such a container.
fn is_idle_standby(container: &Container) -> bool {
    container.is_standby() && container.state != State::Running
}

/// Makes a record name `copy` wherever it names `original`.
fn name_copy(record: &mut Deployment, original: &Container, copy: &Container) {
    if let Some(ids) = record.containers.get_mut(&original.node)
        && ids.remove(&original.short_id())
    {
        ids.insert(copy.short_id());
    }
    let standbys = record.failover.iter_mut().flat_map(|failover| &mut failover.standbys);
    for listed in standbys.filter(|listed| original.is_listed_as(listed)) {
        *listed = copy.as_standby();
    }
}
