//! Carries out the steps of one service.

mod jobs;
mod listing;
mod quorum;
mod records;
mod restart_limits;
mod running_standbys;
mod standbys;
mod task;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use api::error::Failure;
use compose::OnFailure;
use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::OnceCell;

use self::listing::Listing;
pub(super) use self::records::Ending;
use self::records::LatestRecord;
pub(super) use self::task::{StepState, Task, TaskProgress};
use super::context::{Run, tolerate_no_backend};
use super::definitions::Transition;
use super::expected_ports::ExpectedPorts;
use super::quorum::QuorumGuard;
use super::replica::{Goal, Replica, Role, UNCHECKED_UPTIME};
use crate::concurrent::join_all;
use crate::model::{Condition, Container, Kind, New, Service, ServicePlan};
use crate::output::all;

/// The update of one service, with the progress that a rollback needs.
pub(super) struct Update<'a> {
    pub(super) run: &'a Run<'a>,
    pub(super) service: &'a Service,
    pub(super) plan: &'a ServicePlan,
    pub(super) tasks: Vec<Task<'a>>,
    /// Why the quorum permits no further step. The run pauses once the other services of the wave
    /// are complete, because an abort could leave one of their replicas stopped.
    pub(super) halt: RefCell<Option<Failure>>,
    phase: Cell<Phase>,
    hand_over: Cell<HandOver>,
    /// Set once the ports of the running containers have been read.
    has_read_ports: OnceCell<()>,
    latest: LatestRecord,
    standbys: standbys::Progress,
    listing: RefCell<Listing>,
    abandon: Abandon,
}

/// Undoes one failed step of an update that goes on, and returns whether the step is abandoned.
pub(super) type Abandon = for<'u, 'a> fn(&'u Update<'a>, &'u Task<'a>) -> LocalBoxFuture<'u, bool>;

/// How far an update has come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Pending,
    Begun,
    /// The definition with the new contract may be live.
    Switched,
}

/// When the old containers stop, in an update that starts the new ones first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HandOver {
    /// As soon as their replacements are ready.
    Immediate,
    /// Once all services are complete. Until then, they serve on their networks.
    Deferred,
}

impl<'a> Update<'a> {
    pub(super) fn new(run: &'a Run<'a>, plan: &'a ServicePlan, abandon: Abandon) -> Self {
        let service = &run.prepared.project.services[&plan.key];
        let task = |step| Task::for_step(run, service, step);
        let mut tasks: Vec<_> = plan.steps.iter().map(task).collect();
        running_standbys::assign(&mut tasks, service, plan);
        Self {
            run,
            service,
            plan,
            tasks,
            halt: RefCell::new(None),
            phase: Cell::new(Phase::Pending),
            hand_over: Cell::new(HandOver::Immediate),
            has_read_ports: OnceCell::new(),
            latest: LatestRecord::default(),
            standbys: standbys::Progress::default(),
            listing: RefCell::new(Listing::Original),
            abandon,
        }
    }

    pub(super) fn phase(&self) -> Phase {
        self.phase.get()
    }

    /// The steps that are not abandoned.
    pub(super) fn active_tasks(&self) -> impl Iterator<Item = &Task<'a>> {
        self.tasks.iter().filter(|task| !task.is_abandoned())
    }

    /// The containers that the update replaces or removes.
    pub(super) fn old(&self) -> impl Iterator<Item = &Container> {
        self.active_tasks().filter_map(|task| task.step.old.as_ref())
    }

    /// The stopped containers that no step has needed.
    pub(super) fn garbage(&self) -> impl Iterator<Item = &Container> {
        self.plan.garbage.iter().filter(|old| !self.tasks.iter().any(|task| task.has_revived(old)))
    }

    /// Whether the update only adds containers, and none takes over from a running standby.
    pub(super) fn is_additive(&self) -> bool {
        self.plan.steps.iter().all(|step| step.old.is_none())
            && !self.plan.standbys.removes_running()
    }

    fn is_hand_over_deferred(&self) -> bool {
        self.hand_over.get() == HandOver::Deferred
    }

    pub(super) fn has_abandoned_tasks(&self) -> bool {
        self.tasks.iter().any(Task::is_abandoned)
    }

    /// The old and the new definition, if the service has both and its containers change.
    pub(super) fn transition(&self) -> Option<Transition<'a>> {
        let definitions = self.run.definitions.as_ref().filter(|_| !self.tasks.is_empty())?;
        definitions.transition(self.plan)
    }

    /// Whether an interrupted run has switched the definition away from a container's contract.
    pub(super) fn has_left_behind(&self, container: &Container) -> bool {
        let definitions = self.run.definitions.as_ref();
        !definitions.is_some_and(|all| all.still_serves(container))
            && self.transition().is_some_and(|transition| transition.has_left_behind(container))
    }

    /// Whether the live definition's networks no longer suit the old containers.
    async fn has_left_old_networks(&self) -> bool {
        match (&self.run.definitions, self.transition()) {
            (Some(definitions), Some(transition)) => {
                definitions.has_left_old_networks(transition).await
            }
            _ => false,
        }
    }

    /// Whether other services need the containers that an interrupted move has left running.
    pub(super) fn serves_on_standby(&self) -> bool {
        self.plan.stop_first.is_none()
            && self
                .run
                .definitions
                .as_ref()
                .is_some_and(|all| all.serves_on_standby(&self.plan.key))
    }

    /// The transition, if all replicas must change at one moment.
    pub(super) fn switch(&self) -> Option<Transition<'a>> {
        self.transition().filter(|transition| transition.changes_contract() && !self.is_additive())
    }

    /// Starts the containers of an additive update without waiting for them.
    pub(super) async fn launch(&self) -> Result<(), Failure> {
        self.begin().await?;
        self.each(&self.tasks, |task| self.start(task)).await
    }

    /// Carries out all steps, and writes the final records. Old containers stay parked.
    ///
    /// If other services leave a network together with this one, their old containers may still
    /// need its old ones. [`Self::finish`] then does the rest.
    pub(super) async fn complete(&self) -> Result<(), Failure> {
        self.begin().await?;
        if self.serves_on_standby() {
            self.hand_over.set(HandOver::Deferred);
        }
        self.withdraw_old_standbys().await?;
        match self.switch() {
            Some(transition) => self.replace_at_once(transition).await?,
            None => self.replace_in_batches().await?,
        }
        if self.is_hand_over_deferred() || self.is_halted() { Ok(()) } else { self.end().await }
    }

    pub(super) fn is_halted(&self) -> bool {
        self.halt.borrow().is_some()
    }

    async fn end(&self) -> Result<(), Failure> {
        if let Some(definitions) = &self.run.definitions
            && !self.has_abandoned_tasks()
        {
            definitions.end_move(&self.plan.key);
        }
        self.write_final_records().await
    }

    /// Carries out a deferred hand-over, and watches the new containers until
    /// `update_config.monitor` has passed since their start. It runs once all services are complete.
    pub(super) async fn finish(&self) -> Result<(), Failure> {
        if self.is_hand_over_deferred() {
            self.each(&self.tasks, |task| self.hand_over(task)).await?;
            self.end().await?;
        }
        self.each(&self.tasks, |task| async move {
            let Some(new) = task.replica() else { return Ok(()) };
            // A container that Docker has restarted may be between two crashes.
            let has_crashed = new.container.restarts > 0
                && (self.service.kind != Kind::Server || self.was_unfinished());
            let is_proven = new.was_started() && !has_crashed;
            if task.step.old.is_none() && (is_proven || new.has_check().await?) {
                return Ok(());
            }
            new.wait_until(self.goal(self.service.monitor_time())).await
        })
        .await
    }

    async fn begin(&self) -> Result<(), Failure> {
        let run = self.run;
        run.proceed()?;
        if self.phase.get() != Phase::Pending {
            return Ok(());
        }
        // The next record lets these containers' nodes serve again.
        all(self.plan.fenced.iter().map(|container| async move {
            run.remove(container).await?;
            run.cluster.await_removal(container).await
        }))
        .await?;
        self.phase.set(Phase::Begun);
        let Some(definitions) = &run.definitions else { return Ok(()) };
        self.announce_update().await?;
        match self.transition() {
            None if self.service.record.is_none() => definitions.remove(&self.plan.key).await,
            Some(transition) if !transition.changes_contract() => {
                definitions.activate_shared(transition).await?;
                definitions.define(&transition.both()).await
            }
            Some(transition) if self.is_additive() => self.switch_to_new(transition).await,
            _ => Ok(()),
        }
    }

    /// Adds containers, then replaces them in batches, and removes the surplus last.
    async fn replace_in_batches(&self) -> Result<(), Failure> {
        let (duplicates, tasks) = self.tasks.split_at(self.plan.duplicate_count);
        if !duplicates.is_empty() {
            // If its new node has no replica yet, the pin moves later.
            self.move_pin().await.or_else(tolerate_no_backend)?;
            self.each(duplicates, |task| self.retire(task)).await?;
        }
        let (removals, rest): (Vec<_>, Vec<_>) =
            tasks.iter().partition(|task| task.step.new.is_none());
        let (first, replacements): (Vec<_>, Vec<_>) = rest.into_iter().partition(|task| {
            task.step.old.is_none() && task.standbys.is_empty() || task.was_started()
        });
        match QuorumGuard::for_plan(self.run.cluster, self.run.prepared, self.plan) {
            Some(guard) if self.plan.stop_first.is_some() && !replacements.is_empty() => {
                Box::pin(self.replace_within_quorum(guard, first, replacements)).await?;
            }
            _ => self.replace_in_order(first, replacements).await?,
        }
        if self.is_halted() {
            return Ok(());
        }
        self.move_pin().await?;
        if self.is_hand_over_deferred() {
            return Ok(());
        }
        self.each(removals, |task| self.retire(task)).await
    }

    fn batch_size(&self) -> usize {
        match self.service.deploy.update.parallelism {
            0 => usize::MAX,
            size => size,
        }
    }

    /// Brings up the tasks in `first`, and then the `replacements` in the plan's order. While one
    /// batch starts, the previous one's old containers drain, and the next one is created.
    async fn replace_in_order<'t>(
        &'t self,
        mut first: Vec<&'t Task<'a>>,
        mut replacements: Vec<&'t Task<'a>>,
    ) -> Result<(), Failure> {
        let existing = self.tasks.iter().filter_map(Task::replica);
        let mut conditions = existing
            .map(|new| new.container.condition())
            .chain(self.old().map(Container::condition));
        // A replica with a quorum may need the others to become healthy.
        if self.plan.quorum.is_some() && conditions.all(|known| known != Condition::Working) {
            first.append(&mut replacements);
        }
        let config = &self.service.deploy.update;
        let size = self.batch_size();
        let mut retiring = FuturesUnordered::new();
        for (index, batch) in [&first[..]].into_iter().chain(replacements.chunks(size)).enumerate()
        {
            let creates_ahead = !batch.is_empty() && self.plan.stop_first.is_none();
            let next = replacements.chunks(size).nth(index).filter(|_| creates_ahead);
            let mut starting = Box::pin(async move {
                self.run.pause(if index > 1 { config.delay } else { Duration::ZERO }).await?;
                if creates_ahead {
                    self.each(batch.iter().copied(), |task| self.start(task)).await?;
                }
                let (ready, created) = tokio::join!(
                    self.each(batch.iter().copied(), |task| self.bring_up(task)),
                    self.each(next.into_iter().flatten().copied(), |task| self.create(task))
                );
                ready.and(created)
            });
            let started = loop {
                // cancel-safe: both futures live outside the loop
                tokio::select! {
                    biased;
                    started = &mut starting => break started,
                    Some(_) = retiring.next() => {}
                }
            };
            if started.is_err() {
                break;
            }
            if self.plan.stop_first.is_none() && !self.is_hand_over_deferred() {
                retiring.push(self.each(batch.iter().copied(), |task| self.hand_over(task)));
            }
        }
        // A failure in these futures has aborted the run.
        while retiring.next().await.is_some() {}
        self.run.proceed()
    }

    /// Replaces all containers together, and changes the definition in between.
    async fn replace_at_once(&self, transition: Transition<'_>) -> Result<(), Failure> {
        let run = self.run;
        let tasks = &self.tasks;
        self.each(tasks, |task| self.create(task)).await?;
        self.create_standbys().await?;
        if self.plan.stop_first.is_some() {
            let take_overs = tasks.iter().filter(|task| !task.standbys.is_empty());
            self.each(take_overs, |task| self.confirm_restrictions(task)).await?;
            self.each(tasks, |task| self.retire_replica(task)).await?;
        } else {
            run.define(&transition.only_old()).await?;
            run.cluster.settle().await?;
            self.each(tasks, |task| self.start_without_traffic(task)).await?;
            run.cluster.settle().await?;
        }
        let listing = self.new_listing(transition.new).await?;
        self.phase.set(Phase::Switched);
        self.define_and_list(&transition.only_new(), listing).await?;
        self.each(tasks, |task| self.park_standbys(task)).await?;
        self.each(tasks, |task| self.start_until_ready(task)).await?;
        self.move_pin().await?;
        if self.plan.stop_first.is_none() {
            // A drain would skip the old containers that are no backends under the new definition.
            let drain = self.service.deploy.drain.unwrap_or_default();
            run.cluster.await_proxies(drain.max(transition.dns_delay())).await?;
            match &run.definitions {
                Some(all) if all.moves_with_others(&self.plan.key).await => {
                    self.hand_over.set(HandOver::Deferred);
                }
                _ if self.is_hand_over_deferred() => {}
                _ => self.each(tasks, |task| self.hand_over(task)).await?,
            }
        }
        Ok(())
    }

    /// Runs `action` on the tasks concurrently, and handles each failure as `update_config` says.
    async fn each<'t, F: Future<Output = Result<(), Failure>>>(
        &'t self,
        tasks: impl IntoIterator<Item = &'t Task<'a>>,
        action: impl Fn(&'t Task<'a>) -> F,
    ) -> Result<(), Failure> {
        self.run.proceed()?;
        let action = &action;
        let active = tasks.into_iter().filter(|task| !task.is_abandoned());
        join_all(active.map(|task| async move {
            if let Err(failure) = Box::pin(action(task)).await {
                Box::pin(self.handle(task, failure)).await;
            }
        }))
        .await;
        self.run.proceed()
    }

    async fn handle(&self, task: &Task<'a>, failure: Failure) {
        let run = self.run;
        let config = &self.service.deploy.update;
        let may_continue =
            config.on_failure == OnFailure::Continue || config.max_failure_permille > 0;
        let has_predecessor = task.step.old.is_some() || !task.standbys.is_empty();
        // A predecessor would lack an active network, or have one without the service's lists.
        if may_continue && has_predecessor && self.has_left_old_networks().await {
            return run.abort(failure, config.on_failure);
        }
        let failed = 1 + self.tasks.iter().filter(|task| task.is_abandoned()).count();
        let is_tolerated = config.on_failure == OnFailure::Continue
            || failed * 1000 <= config.max_failure_permille as usize * self.tasks.len();
        // Other services rely on a job's success, and a switch cannot keep single old containers.
        let is_separable = !self.service.must_complete() && self.switch().is_none();
        if !is_tolerated || !is_separable || run.proceed().is_err() {
            return run.abort(failure, config.on_failure);
        }
        if (self.abandon)(self, task).await {
            run.tolerated.borrow_mut().push(failure);
        } else {
            run.abort(failure, config.on_failure);
        }
    }

    async fn create(&self, task: &Task<'a>) -> Result<(), Failure> {
        if let (Some(New::Create { node, slot, inherit }), None) = (&task.step.new, task.replica())
        {
            let base = &self.plan.bases[node];
            let role = Role::Replica { inherit, slot: *slot, plan: self.plan, step: task.step };
            let created = Replica::create(self.run, self.service, node, base, role).await?;
            task.set_replica(Rc::new(created));
        }
        // Only a created container shows whether its image has a health check.
        let new = task.replica();
        let mut both = new.iter().map(|new| &new.container).chain(&task.step.old);
        if both.any(|container| container.check_time.is_zero()) {
            let read = || ExpectedPorts::record(self.run, self.service, self.plan);
            self.has_read_ports.get_or_init(read).await;
        }
        Ok(())
    }

    /// Fails if a restricted container could start under outdated lists, or none.
    async fn confirm_restrictions(&self, task: &Task<'a>) -> Result<(), Failure> {
        let Service { key, overlay_networks, .. } = self.service;
        match (&self.run.definitions, task.replica()) {
            (Some(all), Some(new)) if new.is_pending() && all.restricts(key, overlay_networks) => {
                self.run
                    .cluster
                    .confirm_restrictions(&new.container.replica(), &new.container.node)
                    .await
            }
            _ => Ok(()),
        }
    }

    async fn start(&self, task: &Task<'a>) -> Result<(), Failure> {
        self.create(task).await?;
        self.confirm_restrictions(task).await?;
        let Some(new) = task.replica() else { return Ok(()) };
        let name = self.service.container_name.as_deref();
        let host = self.run.host(&new.container)?;
        Box::pin(self.run.prepared.seeds.deliver(host, &self.plan.key)).await?;
        self.record_replica(&new).await?;
        match new.start(name).await {
            Err(_) if new.was_pruned().await => {
                let copy = self.run.host(&new.container)?.unpark(&new.container, false).await?;
                let copy = Rc::new(Replica::new(self.run, self.service.awaited_kind(), copy));
                task.set_replica(copy.clone());
                self.record_replica(&copy).await?;
                copy.start(name).await
            }
            result => result,
        }
    }

    async fn start_until_ready(&self, task: &Task<'a>) -> Result<(), Failure> {
        self.start(task).await?;
        let Some(new) = task.replica() else { return Ok(()) };
        let stable = if new.has_check().await? { Duration::ZERO } else { UNCHECKED_UPTIME };
        new.wait_until(self.goal(stable)).await?;
        let event = if new.has_completed() { "completed" } else { "ready" };
        self.run.output.progress(event, &new.container);
        Ok(())
    }

    /// Starts a container that the live definition does not suit, so only Docker can check it.
    async fn start_without_traffic(&self, task: &Task<'a>) -> Result<(), Failure> {
        self.start(task).await?;
        let Some(new) = task.replica() else { return Ok(()) };
        let stable = if new.container.check_time.is_zero() {
            self.service.monitor_time()
        } else {
            Duration::ZERO
        };
        new.wait_until(Goal { is_backend: false, ..self.goal(stable) }).await
    }

    async fn bring_up(&self, task: &Task<'a>) -> Result<(), Failure> {
        if self.plan.stop_first.is_some() {
            self.create(task).await?;
            self.retire(task).await?;
        }
        self.start_until_ready(task).await
    }

    /// Drains and parks an old container that has no running replacement.
    async fn retire(&self, task: &Task<'a>) -> Result<(), Failure> {
        self.park_standbys(task).await?;
        self.retire_replica(task).await
    }

    async fn retire_replica(&self, task: &Task<'a>) -> Result<(), Failure> {
        let Some(old) = task.unparked_old() else { return Ok(()) };
        self.drain_old(task).await?;
        self.run.park(old).await
    }

    async fn drain_old(&self, task: &Task<'a>) -> Result<(), Failure> {
        let Some(old) = task.unparked_old() else { return Ok(()) };
        // The old container keeps running if its replacement would be refused.
        self.confirm_restrictions(task).await?;
        task.displace_old();
        self.run.drain(old).await
    }

    /// Moves the traffic to a ready replacement, and parks the old container if the new one lasts.
    async fn hand_over(&self, task: &Task<'a>) -> Result<(), Failure> {
        let (Some(old), Some(new)) = (task.unparked_old(), task.replica()) else {
            return self.retire(task).await;
        };
        if !new.has_check().await? {
            new.wait_until(self.goal(self.service.monitor_time())).await?;
        }
        task.displace_old();
        self.move_pin().await?;
        self.run.drain(old).await?;
        new.wait_until(self.goal(Duration::ZERO)).await?;
        self.run.park(old).await
    }

    async fn move_pin(&self) -> Result<(), Failure> {
        let node = self.only_node().filter(|_| self.plan.pin.is_some());
        self.run.move_pin(&self.plan.key, node).await
    }

    /// The node of the service's only replica, if that replica can get traffic.
    fn only_node(&self) -> Option<&'a str> {
        let after = &self.plan.after;
        let node = self.run.prepared.world.nodes.get(after.nodes.keys().next()?)?;
        let is_placed =
            after.replicas == 1 && !self.has_abandoned_tasks() && !self.has_completed_task();
        (is_placed && node.inventory.is_some() && !node.drained).then_some(node.name.as_str())
    }

    fn goal(&self, stable: Duration) -> Goal {
        let may_recover = self.service.must_complete() || self.is_additive();
        Goal { stable, is_backend: true, may_recover }
    }
}
