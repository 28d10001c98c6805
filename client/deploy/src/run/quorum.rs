//! Applies a service's [`Quorum`] to the health that its replicas have now. Updates, restarts and
//! moves ask here before they stop a replica. Automatic rollbacks do not.

use std::collections::BTreeSet;
use std::time::Duration;

use api::error::Failure;
use api::types::HealthGate;
use tokio::time::Instant;

use super::cluster::{Cluster, is_backend_of};
use super::context::Run;
use super::prepared::Prepared;
use crate::model::{Condition, Container, Quorum, ServicePlan};
use crate::output::{all, caused};

/// Decides which replicas of one service may stop.
pub(super) struct QuorumGuard<'a> {
    cluster: &'a Cluster<'a>,
    prepared: &'a Prepared,
    key: &'a str,
    pub(super) quorum: Quorum,
    /// The hosts whose containers are read.
    nodes: BTreeSet<&'a str>,
    /// The IDs of the containers that are removed without a replacement. They are no replicas.
    surplus: BTreeSet<&'a str>,
}

/// The replicas at one moment.
#[derive(Default)]
pub(super) struct Survey {
    /// The IDs of the healthy ones.
    healthy: BTreeSet<String>,
    /// The number of ready ones on the hosts that a rollout does not read.
    elsewhere: usize,
    /// What is wrong with the others, as far as that is known.
    faults: Vec<String>,
}

impl Survey {
    pub(super) fn is_healthy(&self, container: &Container) -> bool {
        self.healthy.contains(&container.id)
    }

    pub(super) fn count_healthy(&self) -> usize {
        self.healthy.len() + self.elsewhere
    }
}

/// Refuses a plan that is certain to stop too many replicas.
pub(super) async fn check_plan(cluster: &Cluster<'_>, prepared: &Prepared) -> Result<(), Failure> {
    let check = async |plan: &ServicePlan| {
        let guard = QuorumGuard::for_plan(cluster, prepared, plan);
        let Some(guard) = guard.filter(|_| plan.stop_first.is_some()) else { return Ok(()) };
        let steps = || plan.steps.iter().filter(|step| step.new.is_some());
        let replaced = Vec::from_iter(steps().flat_map(|step| &step.old));
        guard.check_ahead(steps().count(), &replaced).await
    };
    let checks = async {
        check_move(cluster, prepared).await?;
        for plan in prepared.plan.waves.iter().flatten() {
            check(plan).await?;
        }
        Ok(())
    };
    checks.await.map_err(nothing_changed)
}

/// Fails if the containers of a `volume move` may not stop now.
pub(super) async fn check_move(cluster: &Cluster<'_>, prepared: &Prepared) -> Result<(), Failure> {
    let Some(moved) = &prepared.data_move else { return Ok(()) };
    for plan in prepared.plan.waves.iter().flatten() {
        if let Some(mut guard) = QuorumGuard::for_plan(cluster, prepared, plan) {
            guard.nodes.insert(&moved.route.from);
            guard.check(&Vec::from_iter(&moved.containers)).await?;
        }
    }
    Ok(())
}

pub(super) fn nothing_changed(cause: Failure) -> Failure {
    caused("the replicas cannot be stopped safely, so nothing was changed".into(), cause)
}

impl<'a> QuorumGuard<'a> {
    /// The guard of a service whose reachable replicas are on `nodes`.
    pub(super) fn new(
        cluster: &'a Cluster<'a>,
        prepared: &'a Prepared,
        key: &'a str,
        quorum: Quorum,
        nodes: BTreeSet<&'a str>,
    ) -> Self {
        Self { cluster, prepared, key, quorum, nodes, surplus: BTreeSet::new() }
    }

    /// The guard of a planned service, if it has a quorum.
    pub(super) fn for_plan(
        cluster: &'a Cluster<'a>,
        prepared: &'a Prepared,
        plan: &'a ServicePlan,
    ) -> Option<Self> {
        let mut guard = Self::new(cluster, prepared, &plan.key, plan.quorum?, BTreeSet::new());
        guard.nodes.extend(plan.settled.iter().map(|replica| replica.node.as_str()));
        guard.surplus.extend(plan.fenced.iter().map(|old| old.id.as_str()));
        for step in &plan.steps {
            if let Some(new) = &step.new {
                guard.nodes.insert(new.place().0);
                guard.nodes.extend(step.old.iter().map(|old| old.node.as_str()));
            } else {
                guard.surplus.extend(step.old.iter().map(|old| old.id.as_str()));
            }
        }
        Some(guard)
    }

    /// Fails if none of the healthy containers among `stopping` could stop, even after the command
    /// has made all of its `reachable` replicas healthy.
    pub(super) async fn check_ahead(
        &self,
        reachable: usize,
        stopping: &[&Container],
    ) -> Result<(), Failure> {
        if stopping.is_empty() || self.quorum.may_stop(reachable) > 0 {
            return Ok(());
        }
        let survey = self.survey().await?;
        let stops_healthy = stopping.iter().any(|container| survey.is_healthy(container));
        if stops_healthy && self.quorum.may_stop(reachable + survey.elsewhere) == 0 {
            return Err(self.refusal(&survey));
        }
        Ok(())
    }

    /// Fails unless all containers of `stopping` may stop now.
    pub(super) async fn check(&self, stopping: &[&Container]) -> Result<(), Failure> {
        let survey = self.survey().await?;
        let healthy = stopping.iter().filter(|container| survey.is_healthy(container)).count();
        if healthy > self.quorum.may_stop(survey.count_healthy()) {
            let mut refusal = self.refusal(&survey);
            if healthy > self.quorum.parallelism {
                refusal = refusal
                    .because_of(format!("this command stops {healthy} replicas together"))
                    .hint("add `--ignore-quorum` to accept an outage");
            }
            return Err(refusal);
        }
        Ok(())
    }

    /// Removes the next batch of at most `size` steps from `pending`, and returns it. `old` gives
    /// the container that a step stops. Fails if no step becomes possible within a short time.
    pub(super) async fn await_batch<'c, T>(
        &self,
        run: &Run<'_>,
        pending: &mut Vec<T>,
        old: impl Fn(&T) -> Option<&'c Container>,
        size: usize,
    ) -> Result<Vec<T>, Failure> {
        let began = Instant::now();
        loop {
            let survey = self.survey().await;
            let batch = survey.and_then(|survey| self.take_batch(&survey, pending, &old, size));
            if batch.is_ok() || began.elapsed() >= RECOVERY_TIME {
                return batch;
            }
            run.pause(SURVEY_INTERVAL).await?;
        }
    }

    fn take_batch<'c, T>(
        &self,
        survey: &Survey,
        pending: &mut Vec<T>,
        old: impl Fn(&T) -> Option<&'c Container>,
        size: usize,
    ) -> Result<Vec<T>, Failure> {
        // A replica may need the others to become healthy.
        if survey.count_healthy() == 0 {
            return Ok(std::mem::take(pending));
        }
        let is_unhealthy = |step: &mut T| old(step).is_none_or(|old| !survey.is_healthy(old));
        let unhealthy = Vec::from_iter(pending.extract_if(.., is_unhealthy).take(size));
        if !unhealthy.is_empty() {
            return Ok(unhealthy);
        }
        match self.quorum.may_stop(survey.count_healthy()) {
            0 => Err(self.refusal(survey)),
            allowed => Ok(pending.drain(..allowed.min(size).min(pending.len())).collect()),
        }
    }

    /// Reads the replicas' health from Docker, and from the agent if that runs the check.
    pub(super) async fn survey(&self) -> Result<Survey, Failure> {
        let Prepared { fleet, world, scope, .. } = self.prepared;
        let listings =
            self.nodes.iter().map(|node| async { fleet.host(node)?.containers(self.key).await });
        let mut containers = all(listings).await?.concat();
        containers.retain(|container| {
            !container.parked && !container.is_standby() && !self.surplus.contains(&*container.id)
        });
        let detail = self.cluster.service(self.key).await?;
        let has_agent_check = detail
            .as_ref()
            .is_some_and(|detail| matches!(detail.service.health, HealthGate::Check(_)));
        let has_definition = detail.is_some();
        let backends = detail.map(|detail| detail.serving).unwrap_or_default();

        let mut survey = Survey::default();
        for container in containers {
            let mut own = backends.iter().filter(|backend| is_backend_of(backend, &container));
            let fails_check = has_agent_check && own.any(|backend| !backend.health().can_serve());
            // A new container that Docker has restarted may be between two crashes.
            let has_crashed = container.restarts > 0
                && world.all_containers().all(|known| known.id != container.id);
            if container.condition() == Condition::Working && !fails_check && !has_crashed {
                survey.healthy.insert(container.id);
            } else {
                let name = container.replica();
                survey.faults.push(format!("{name} on {} is not healthy", container.node));
            }
        }
        let placement = world.placement(self.key).into_iter();
        for (node, placed) in placement.filter(|(node, _)| !self.nodes.contains(node)) {
            if scope.local_only && has_definition {
                let ready = backends.iter().filter(|backend| backend.node == node && backend.ready);
                let ready = BTreeSet::from_iter(ready.map(|backend| &backend.container)).len();
                // A worker can announce any number of backends.
                survey.elsewhere += ready.min(placed);
                if ready < placed {
                    survey.faults.push(format!("a replica on {node} is not ready"));
                }
            } else if world.is_down(node) {
                survey.faults.push(format!("{node} is {}", world.absence(node)));
            } else if scope.local_only {
                // It has no backends, as under `network_mode: host`.
                let fault =
                    format!("only `overlayd up` can read the health of a replica on {node}");
                survey.faults.push(fault);
            }
        }
        Ok(survey)
    }

    fn refusal(&self, survey: &Survey) -> Failure {
        let Quorum { replicas, parallelism } = self.quorum;
        let message = format!(
            "{} could lose its quorum: it has {} of {replicas} replicas healthy, and \
             `update_config.parallelism` lets only {parallelism} be unavailable",
            self.key,
            survey.count_healthy()
        );
        survey.faults.iter().fold(Failure::new(message), Failure::because_of).hint(
            "run the command again when all replicas are healthy, or add `--ignore-quorum` to \
             accept an outage",
        )
    }
}

/// How long a command waits for a replica that has failed meanwhile.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
