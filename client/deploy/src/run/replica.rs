//! Creates and starts one container, and waits until it is ready.

mod gate;
mod port_survey;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use api::error::Failure;
use api::types::{BackendHealth, HealthGate};
use tokio::time::Instant;
use types::swarm_api::task_id;

use self::gate::Gate;
pub(super) use self::port_survey::{listening_ports, targets};
use super::cluster::{POLL, is_backend_of};
use super::context::Run;
use super::readiness::{Uptime, Verdict, as_backend};
use super::replica_addresses::NewReplica;
use crate::model::{Condition, Container, Kind, Service, ServicePlan, State, Step, digest};
use crate::render::{Site, compose_file};

/// What a wait requires, besides Docker's health.
#[derive(Clone, Copy)]
pub(super) struct Goal {
    /// How long the container must have run.
    pub(super) stable: Duration,
    /// Whether it must be a usable backend under the live definition. Otherwise its agent only has
    /// to report Docker's verdict, which it may do later than Docker.
    pub(super) is_backend: bool,
    /// Whether it may fail at first. Swarm files rely on restarts instead of `depends_on`.
    pub(super) may_recover: bool,
}

/// What a container is created as.
#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    /// A replica that takes over these anonymous volumes, by target.
    Replica {
        inherit: &'a BTreeMap<String, String>,
        slot: Option<u32>,
        plan: &'a ServicePlan,
        /// The step of `plan` that creates it.
        step: &'a Step,
    },
    Standby,
}

/// What a run has done with a container, and seen of it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lifecycle {
    /// The run has neither started it nor taken it over.
    Pending,
    Started(Uptime),
    /// It has exited with 0, after which a prune may remove it.
    Completed,
    Failed,
}

/// A container that should run.
pub(super) struct Replica<'a> {
    run: &'a Run<'a>,
    kind: Cell<Kind>,
    /// The container as it was before its start.
    pub(super) container: Container,
    lifecycle: Cell<Lifecycle>,
    gate: Cell<Gate>,
    has_announced_wait: Cell<bool>,
    /// How long a task that replaces a working server must run before it can complete. It must also
    /// have been ready.
    pub(super) probation: Cell<Option<Duration>>,
    pub(super) was_ready: Cell<bool>,
}

impl<'a> Replica<'a> {
    pub(super) fn new(run: &'a Run<'a>, kind: Kind, container: Container) -> Self {
        Self {
            run,
            kind: Cell::new(kind),
            was_ready: Cell::new(container.condition() == Condition::Working),
            container,
            lifecycle: Cell::new(Lifecycle::Pending),
            gate: Cell::default(),
            has_announced_wait: Cell::new(false),
            probation: Cell::new(None),
        }
    }

    /// Creates a container on `node` without starting it.
    pub(super) async fn create(
        run: &'a Run<'a>,
        service: &Service,
        node: &str,
        base: &str,
        role: Role<'_>,
    ) -> Result<Self, Failure> {
        let host = run.prepared.fleet.host(node)?;
        let key = &service.key;
        let mut owners = BTreeMap::new();
        for owner in &service.shares {
            let unparked =
                host.containers(owner).await?.into_iter().filter(|container| !container.parked);
            let newest = unparked
                .max_by_key(|container| (container.state == State::Running, container.number));
            let newest = newest.ok_or_else(|| {
                Failure::new(format!("{key} needs a container of {owner} on {node}"))
                    .hint(format!("deploy {owner} too"))
            })?;
            owners.insert(owner.clone(), newest.id);
        }
        let files = &run.uploads[&(node.to_owned(), key.clone())];
        let run_id = run.definitions.as_ref().map(|definitions| definitions.run_id.as_str());
        let node = &run.prepared.world.nodes[node];
        let owners = &owners;
        let tag = &unique_tag(&node.id);
        let (inherit, slot, reservation) = match role {
            Role::Replica { inherit, slot, plan, step } => {
                let replica = NewReplica { service, plan, node, slot, step, tag };
                (inherit, slot, Box::pin(replica.reserve(run)).await?)
            }
            Role::Standby => (&BTreeMap::new(), None, None),
        };
        let is_standby = matches!(role, Role::Standby);
        let reservation = reservation.as_ref();
        let site =
            Site { node, slot, base, files, inherit, owners, run_id, tag, is_standby, reservation };
        let file = compose_file(service, &site);
        let mut container = host.create(service, &file, base).await?;
        // The container gets its fixed name when it starts.
        container.name = service.container_name.clone().unwrap_or(container.name);
        Ok(Self::new(run, service.awaited_kind(), container))
    }

    pub(super) fn lifecycle(&self) -> Lifecycle {
        self.lifecycle.get()
    }

    pub(super) fn has_completed(&self) -> bool {
        matches!(self.lifecycle(), Lifecycle::Completed)
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.lifecycle(), Lifecycle::Failed)
    }

    /// Whether the container ran or had completed before this run took it over.
    pub(super) fn was_started(&self) -> bool {
        self.container.has_run_as(self.kind.get())
    }

    /// Whether the container has yet to start.
    pub(super) fn is_pending(&self) -> bool {
        matches!(self.lifecycle(), Lifecycle::Pending) && !self.was_started()
    }

    /// Whether the container is known to have been removed before its start.
    pub(super) async fn was_pruned(&self) -> bool {
        let Self { run, container, .. } = self;
        let Ok(host) = run.proceed().and(run.host(container)) else { return false };
        let is_gone = |all: Vec<Container>| all.iter().all(|other| other.id != container.id);
        self.is_pending() && host.containers(&container.service).await.is_ok_and(is_gone)
    }

    /// Starts the container under its fixed `name`, or undrains it if it runs. A second call does
    /// nothing.
    pub(super) async fn start(&self, name: Option<&str>) -> Result<(), Failure> {
        let Self { run, container, .. } = self;
        if !matches!(self.lifecycle(), Lifecycle::Pending) {
            return Ok(());
        }
        if self.was_started() {
            return self.resume().await;
        }
        run.proceed()?;
        self.hold().await?;
        run.host(container)?.start(container, name).await?;
        run.output.progress("started", container);
        // `docker start` resets the count of restarts.
        self.lifecycle.set(Lifecycle::Started(Uptime { since: Instant::now(), restarts: 0 }));
        self.drain_unless_held().await
    }

    /// Takes over a container that has been started, and undrains it if it runs.
    pub(super) async fn resume(&self) -> Result<(), Failure> {
        let Self { run, container, .. } = self;
        run.proceed()?;
        if container.state == State::Running {
            run.cluster.set_draining(container, false).await?;
        }
        let uptime = Uptime { since: Instant::now(), restarts: container.restarts };
        self.lifecycle.set(Lifecycle::Started(uptime));
        Ok(())
    }

    /// Whether Docker or the agent checks the container's health.
    pub(super) async fn has_check(&self) -> Result<bool, Failure> {
        if !self.container.check_time.is_zero() {
            return Ok(true);
        }
        self.run.cluster.has_agent_check(&self.container.service).await
    }

    /// Stops waiting for the exit if the service was only presumed to be a job, and says whether it was.
    fn revise_kind(&self) -> bool {
        let service = &self.container.service;
        let stated = self.run.prepared.project.services.get(service).map(|service| service.kind);
        let is_presumed = self.kind.get() == Kind::Job && stated == Some(Kind::MayExit);
        if is_presumed {
            self.kind.set(Kind::MayExit);
            let name = self.container.replica();
            self.run.output.explain(&format!(
                "warning: {name} still runs, so it counts as a server and is no longer awaited; \
                 `mode: replicated-job` marks a job"
            ));
        }
        is_presumed
    }

    /// Waits until a started container meets `goal`. If it fails instead, its log is printed.
    pub(super) async fn wait_until(&self, goal: Goal) -> Result<(), Failure> {
        let Self { run, container, kind, .. } = self;
        let mut uptime = match self.lifecycle() {
            Lifecycle::Started(uptime) => uptime,
            Lifecycle::Pending | Lifecycle::Completed => return Ok(()),
            Lifecycle::Failed => {
                return Err(Failure::new(format!(
                    "{} on {} has failed",
                    container.replica(),
                    container.node
                )));
            }
        };
        let mut began = Instant::now();
        loop {
            if began.elapsed() >= PRESUMED_JOB_TIMEOUT && self.revise_kind() {
                began = Instant::now();
            }
            let default =
                (kind.get() != Kind::Job).then(|| container.check_time.max(DEFAULT_TIMEOUT));
            let timeout =
                run.timeout.or(default).map(|timeout| timeout.saturating_add(goal.stable));
            self.await_first_check(uptime).await?;
            let mut verdict = self.observe(&mut uptime, goal).await?;
            self.lifecycle.set(Lifecycle::Started(uptime));
            if verdict == Verdict::Ready && self.gate.get() != Gate::Open {
                // This wait has its own limit, after which the update continues.
                if !self.open_gate(uptime.since.elapsed()).await? {
                    run.pause((uptime.since.elapsed() / 20).clamp(MIN_INTERVAL, MAX_INTERVAL))
                        .await?;
                    continue;
                }
                began = Instant::now();
            }
            if verdict == Verdict::Ready {
                verdict = self.await_backend(goal, uptime).await?;
            }
            let waited = began.elapsed();
            let reason = match verdict {
                Verdict::Ready => {
                    self.was_ready.set(self.was_ready.get() || goal.is_backend);
                    if self.may_complete_after(Some(goal.stable)) {
                        self.probation.set(None);
                    }
                    return Ok(());
                }
                Verdict::Completed => {
                    self.lifecycle.set(Lifecycle::Completed);
                    return Ok(());
                }
                Verdict::Waiting(reason) => reason,
                Verdict::Failing(reason) if goal.may_recover && waited < RECOVERY_TIME => reason,
                Verdict::Failing(reason) | Verdict::Failed(reason) => {
                    return Err(self.fail(&reason).await);
                }
            };
            if timeout.is_some_and(|timeout| waited >= timeout) {
                let failure = self.fail(&format!("{reason} after {} s", waited.as_secs())).await;
                return Err(
                    failure.hint("read its log above; if it only needs longer, raise --timeout")
                );
            }
            let unstable = goal.stable.saturating_sub(uptime.since.elapsed());
            let is_almost_stable = !unstable.is_zero() && unstable < MAX_INTERVAL;
            let interval = if is_almost_stable {
                unstable
            } else {
                unstable.max(waited / 20).max(MIN_INTERVAL)
            };
            run.pause(interval.min(MAX_INTERVAL)).await?;
        }
    }

    /// Whether an exit with 0 after this `runtime` can be a completion.
    fn may_complete_after(&self, runtime: Option<Duration>) -> bool {
        self.probation.get().is_none_or(|minimum| self.was_ready.get() && runtime >= Some(minimum))
    }

    /// Judges Docker's state of the container. For a task, its agent says whether an exit with 0
    /// was a completion, also after a prune.
    async fn observe(&self, uptime: &mut Uptime, goal: Goal) -> Result<Verdict, Failure> {
        let Self { run, container, kind, .. } = self;
        let is_task = run.is_task(container);
        match run.host(container)?.inspect(&container.id).await {
            Ok(seen)
                if is_task
                    && seen.state == State::Exited(0)
                    && self.may_complete_after(seen.time_to_success()) =>
            {
                Ok(if run.confirm_completion(container, Some(kind.get())).await? {
                    Verdict::Completed
                } else {
                    Verdict::Failed("was stopped, and exited with code 0".into())
                })
            }
            Ok(seen) => Ok(uptime.judge(&seen, kind.get(), goal.stable, Instant::now())),
            Err(_)
                if is_task
                    && self.probation.get().is_none()
                    && run.confirm_completion(container, None).await? =>
            {
                Ok(Verdict::Completed)
            }
            Err(failure) => Err(failure),
        }
    }

    /// Waits briefly while the local agent reports that Docker's health check has no result yet.
    /// That finds the result sooner than inspections do, and starts no process.
    async fn await_first_check(&self, uptime: Uptime) -> Result<(), Failure> {
        let Self { run, container, .. } = self;
        let began = Instant::now();
        while !container.check_time.is_zero()
            && began.elapsed() < MAX_UNINSPECTED
            && let Some(detail) = run.cluster.service(&container.service).await?
            && detail.service.health == HealthGate::Engine
        {
            let is_starting = match detail.serving.iter().find(|own| is_backend_of(own, container))
            {
                Some(backend) => backend.health() == BackendHealth::Starting,
                None => uptime.since.elapsed() < MIN_INTERVAL,
            };
            if !is_starting {
                break;
            }
            run.pause(POLL).await?;
        }
        Ok(())
    }

    /// Polls the local agent, which is cheap, until it has a verdict or Docker is due again.
    async fn await_backend(&self, goal: Goal, uptime: Uptime) -> Result<Verdict, Failure> {
        let Self { run, container, .. } = self;
        let is_drained =
            run.prepared.world.nodes.get(&container.node).is_some_and(|node| node.drained);
        let began = Instant::now();
        while let Some(detail) = run.cluster.service(&container.service).await? {
            let is_listed = detail.serving.iter().any(|backend| is_backend_of(backend, container));
            if !goal.is_backend && (!is_listed || detail.service.health != HealthGate::Engine) {
                break;
            }
            match as_backend(&detail, container, is_drained, uptime.since.elapsed()) {
                Verdict::Waiting(_) if began.elapsed() < MAX_INTERVAL => run.pause(POLL).await?,
                verdict => return Ok(verdict),
            }
        }
        Ok(Verdict::Ready)
    }

    async fn fail(&self, reason: &str) -> Failure {
        let Container { id, node, service, .. } = &self.container;
        let name = self.container.replica();
        self.lifecycle.set(Lifecycle::Failed);
        if let Ok(host) = self.run.host(&self.container) {
            let log = host.log_tail(id).await;
            let output = self.run.output;
            output.explain(&format!("{service} on {node}: {name} {reason}; its log ends with:"));
            for line in log.lines() {
                output.explain(&format!("  | {line}"));
            }
        }
        Failure::new(format!("{name} on {node} {reason}"))
    }
}

/// A value for [`Site::tag`], which is also the task's ID. The counter separates the containers of
/// one clock tick.
fn unique_tag(node_id: &str) -> String {
    static CREATED: AtomicU64 = AtomicU64::new(0);
    let unique = (SystemTime::now(), CREATED.fetch_add(1, Ordering::Relaxed));
    task_id(node_id, &digest(&[format!("{unique:?}").as_bytes()]))
}

/// How long a container without a health check must run to count as ready.
pub(super) const UNCHECKED_UPTIME: Duration = Duration::from_secs(1);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
const PRESUMED_JOB_TIMEOUT: Duration = Duration::from_secs(600);
/// The time for [`Goal::may_recover`].
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// The bounds of the pause between two inspections, each of which starts several processes.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// How long the agent's report of a starting container replaces an inspection.
const MAX_UNINSPECTED: Duration = Duration::from_secs(2);
