//! The versions that a service's deployment record passes through in a run.
//!
//! | When | Listed standbys | `updating` |
//! |---|---|---|
//! | Before the first step | The old ones | Yes |
//! | With the switch of the contract, or before a running standby stops | The new ones | Yes |
//! | After the last step | The new ones | Yes |
//! | At the end of the run | Those of the version that serves | No |
//!
//! `unfinished` is set before the first step too, but only a commit or a full rollback clears it.
//! A stateless replica is listed before it starts, and any other one after the last step. A new path
//! is recorded as having data, and a new node is ranked, between the creation and the start of its
//! first replica.

use std::cell::RefCell;
use std::collections::BTreeSet;

use api::error::Failure;
use api::types::{Deployment, Failover};

use super::{Phase, Task, Update};
use crate::concurrent::join_all;
use crate::model::{Condition, Container, Kind, State, add_ids};
use crate::output::{all, combine};
use crate::plan::data::known_paths;
use crate::plan::replaced::{give_up, give_up_slots, return_slots};
use crate::run::replica::Replica;

/// The latest record of a run.
#[derive(Default)]
pub(super) struct LatestRecord {
    state: RefCell<RecordState>,
    /// Keeps the writes of concurrent steps in order.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
enum RecordState {
    /// The run has sent none.
    #[default]
    Unchanged,
    /// The agent may have this record or another one.
    Unconfirmed(Deployment),
    Written(Deployment),
}

impl LatestRecord {
    fn get(&self) -> Option<Deployment> {
        match &*self.state.borrow() {
            RecordState::Unchanged => None,
            RecordState::Unconfirmed(record) | RecordState::Written(record) => Some(record.clone()),
        }
    }
}

/// How a run ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum Ending {
    Commit,
    Pause,
    Rollback,
}

impl Update<'_> {
    /// Writes the service's record with its current tasks, unless this run has just written the same.
    pub(in crate::run) async fn record(&self, mut record: Deployment) -> Result<(), Failure> {
        let LatestRecord { state, turn } = &self.latest;
        let _turn = turn.lock().await;
        record.job_versions = self.job_history().versions();
        if matches!(&*state.borrow(), RecordState::Written(latest) if *latest == record) {
            return Ok(());
        }
        state.replace(RecordState::Unconfirmed(record.clone()));
        self.run.cluster.record(&record).await?;
        state.replace(RecordState::Written(record));
        Ok(())
    }

    /// Writes the latest record again, if its tasks have changed.
    pub(super) async fn repeat_record(&self) -> Result<(), Failure> {
        self.record(self.latest.get().unwrap_or_else(|| self.interim_record())).await
    }

    /// Whether an earlier run has left the service unfinished.
    pub(in crate::run) fn was_unfinished(&self) -> bool {
        let saved = self.run.prepared.world.deployments.get(&self.plan.after.service);
        saved.is_some_and(|saved| saved.unfinished)
    }

    /// The record for the time in which containers change.
    pub(in crate::run) fn interim_record(&self) -> Deployment {
        let mut record = self.record_without_new_replicas();
        if self.lists_replicas_early() {
            let created = self.active_tasks().filter_map(Task::replica);
            let created = Vec::from_iter(created.map(|new| new.container.clone()));
            add_ids(&mut record.containers, &created);
        }
        record
    }

    /// [`Self::interim_record`] with only the IDs that the plan has found.
    pub(in crate::run) fn record_without_new_replicas(&self) -> Deployment {
        let mut record = self.plan.during.clone();
        let created = self.tasks.iter().filter_map(Task::replica);
        let mut used = BTreeSet::from_iter(created.map(|new| new.container.node.clone()));
        used.extend(self.plan.settled.iter().map(|replica| replica.node.clone()));
        if used.is_empty() {
            let saved = self.run.prepared.world.deployments.get(&record.service);
            record.data_paths = known_paths(saved).filter(|_| !record.data.is_empty());
        }
        for (_, key) in self.plan.empty_nodes.iter().filter(|(node, _)| !used.contains(*node)) {
            record.data_ranks.remove(key);
        }
        give_up_slots(&mut record, self.plan);
        record.failover = self.replaced_listing().or(record.failover);
        record
    }

    /// Whether new replicas are listed before they start. With local data or with tasks, a later
    /// run takes a listed replica for one that has been ready.
    fn lists_replicas_early(&self) -> bool {
        self.run.definitions.is_some()
            && self.service.kind == Kind::Server
            && self.job_history().wanted.is_none()
            && self.service.data_mounts().next().is_none()
    }

    /// Records a replica before it starts. If this run is killed and the replica's host fails, a later
    /// run needs the ID to have the replica stopped.
    pub(super) async fn record_replica(&self, new: &Replica<'_>) -> Result<(), Failure> {
        if self.lists_replicas_early() {
            return self.record(self.interim_record()).await;
        }
        if self.service.data_mounts().next().is_some() && self.run.definitions.is_some() {
            self.record(self.interim_record()).await?;
        }
        self.record_task(new).await
    }

    /// Writes [`Self::interim_record`], and waits until the agents that act on it have it.
    pub(in crate::run) async fn announce_update(&self) -> Result<(), Failure> {
        let record = self.interim_record();
        let must_spread = is_updating(&record) || record.replaced != self.plan.during.replaced;
        self.record(record).await?;
        if must_spread { self.run.cluster.settle().await } else { Ok(()) }
    }

    /// Notes that another request may write the record. A later write then repairs it.
    pub(super) fn expect_other_write(&self) {
        self.latest.state.replace(RecordState::Unconfirmed(self.interim_record()));
    }

    /// Writes the definition and the record of the files' version.
    pub(super) async fn write_final_records(&self) -> Result<(), Failure> {
        let Some(definitions) = &self.run.definitions else { return Ok(()) };
        definitions.release_all(&self.plan.key).await?;
        self.job_history().promote();
        let replicas = self.replicas();
        let interim = self.interim_record().failover;
        let mut record = Deployment { failover: interim.clone(), ..self.plan.after.clone() };
        record.unfinished = self.plan.during.unfinished;
        add_ids(&mut record.containers, &replicas);
        give_up_slots(&mut record, self.plan);
        if self.plan.changes_failover() && !self.has_abandoned_tasks() {
            // Without any settings, a running standby would lose its traffic before its drain.
            let emptied = interim.map(|old| Failover { standbys: Vec::new(), ..old });
            let failover = self.prepare_failover(&replicas).await?.or(emptied);
            record.failover = failover.map(|new| Failover { updating: true, ..new });
            if self.plan.rolls_across_networks() {
                // The old standbys lack the networks that are about to become active.
                self.set_listing(record.failover.clone());
            }
            self.record(record.clone()).await?;
            // The final definition has no weights that keep traffic from an older contract.
            self.drain_standbys(&Vec::from_iter(self.plan.standbys.old())).await?;
        }
        if let Some(wanted) = definitions.wanted.get(&self.plan.key) {
            if wanted.one_replica && self.only_node().is_none() {
                // An agent would otherwise pin the service to a replica that this run gives up.
                self.record(record.clone()).await?;
                all(self.old().map(|old| self.run.cluster.await_removal(old))).await?;
            }
            let mut wanted = wanted.clone();
            match self.transition() {
                // The replica of an abandoned step stays on the old networks.
                Some(transition) if self.has_abandoned_tasks() => {
                    wanted = transition.on_shared_networks(wanted);
                }
                Some(transition) => definitions.activate_version(transition, &wanted).await?,
                None => {}
            }
            self.run.define_on(&wanted, self.only_node()).await?;
        }
        self.record(record).await
    }

    /// Writes the last record of the run, and removes the standbys that it does not list.
    pub(in crate::run) async fn conclude(&self, ending: Ending) -> Result<(), Failure> {
        let saved = self.run.prepared.world.deployments.get(&self.plan.after.service);
        let interrupted = saved.filter(|saved| is_updating(saved)).cloned();
        let Some(mut record) = self.latest.get().or(interrupted) else { return Ok(()) };
        let mut failures = Vec::new();
        let failover = if ending == Ending::Commit && !self.has_abandoned_tasks() {
            if let Some(definitions) =
                self.run.definitions.as_ref().filter(|_| self.was_unfinished())
            {
                definitions.replace_retained(&self.plan.key).await?;
            }
            // Until a replica has replaced it, each plan reports the data on removed nodes.
            if !record.nodes.is_empty() && self.run.prepared.plan.blocked.is_empty() {
                record.lost_data.clear();
            }
            // The replicas may have begun to listen since their last step.
            self.prepare_failover(&self.replicas()).await?
        } else {
            let replicas = self.survey_replicas(&mut record).await;
            for node in return_slots(&mut record, self.plan, &replicas) {
                self.run.output.notice(&format!(
                    "{}: if the agent on {node} was reachable, it has stopped the replicas there; \
                     `{}` starts them again",
                    self.plan.key,
                    self.service.command()
                ));
            }
            let suited = self.failover_after_failure(&mut record, &replicas, ending).await;
            suited.unwrap_or_else(|failure| {
                failures.push(failure);
                record.failover.clone().map(|interim| self.without_take_over_delay(interim))
            })
        };
        let listed =
            failover.as_ref().map(|failover| failover.standbys.clone()).unwrap_or_default();
        let standbys = self.all_standbys();
        let (kept, unlisted): (Vec<_>, Vec<_>) =
            standbys.iter().partition(|standby| listed.contains(&standby.as_standby()));
        self.undrain(kept).await?;
        if let Some(interim) = record.failover.as_mut().filter(|_| !unlisted.is_empty()) {
            interim.standbys = listed;
            self.record(record.clone()).await?;
        }
        self.drain_standbys(&unlisted).await?;
        record.failover = failover.map(|failover| Failover { updating: false, ..failover });
        // An agent stops these at once, which no rollback could undo.
        if ending != Ending::Rollback {
            give_up(&mut record, &self.plan.given_up);
        }
        if ending == Ending::Commit {
            // An earlier run may have drained a replica that this one cannot reach.
            let world = &self.run.prepared.world;
            record.unfinished =
                self.was_unfinished() && record.nodes.keys().any(|node| world.is_down(node));
        }
        self.conclude_tasks(ending, &record);
        self.record(record).await?;
        failures.extend(all(unlisted.into_iter().map(|old| self.run.remove(old))).await.err());
        combine(failures)
    }

    /// The container that each step has left in service.
    pub(super) fn replicas(&self) -> Vec<Container> {
        let remaining = self.tasks.iter().filter_map(|task| {
            if task.is_abandoned() {
                task.step.old.clone()
            } else {
                task.replica().map(|new| new.container.clone())
            }
        });
        self.plan.settled.iter().cloned().chain(remaining).collect()
    }

    /// Reads which replicas a failure has left, and records them. A host that does not respond
    /// keeps its entry.
    async fn survey_replicas(&self, record: &mut Deployment) -> Vec<Container> {
        if self.tasks.is_empty() {
            return self.replicas();
        }
        let hosts = self.run.prepared.fleet.hosts.iter();
        let hosts = hosts.filter(|host| self.plan.during.nodes.contains_key(&host.name));
        let listings = hosts.map(async |host| (host, host.containers(&self.plan.key).await));
        let mut replicas = Vec::new();
        for (host, listing) in join_all(listings).await {
            let Ok(containers) = listing else { continue };
            record.containers.remove(&host.name);
            replicas.extend(
                containers
                    .into_iter()
                    .filter(|container| !container.parked && !container.is_standby()),
            );
        }
        add_ids(&mut record.containers, &replicas);
        replicas
    }

    /// The failover settings that suit the `replicas` which a failure has left. The `record` learns
    /// whether their version states them.
    async fn failover_after_failure(
        &self,
        record: &mut Deployment,
        replicas: &[Container],
        ending: Ending,
    ) -> Result<Option<Failover>, Failure> {
        if self.phase.get() != Phase::Pending && self.serves_new_version(replicas, ending).await {
            if self.plan.standbys.removes_running() {
                // An unfinished rollback may have drained the replicas in favour of a standby.
                let cluster = self.run.cluster;
                cluster.settle().await?;
                all(replicas.iter().map(|replica| cluster.set_draining(replica, false))).await?;
            }
            let failover = self.prepare_failover(replicas).await?;
            record.failover_stated = self.plan.after.failover_stated;
            return Ok(failover);
        }
        record.failover_stated = self.plan.during.failover_stated;
        let Some(mut failover) = self.plan.during.failover.clone() else { return Ok(None) };
        // An interrupted run may have replaced all replicas, but not the standbys.
        let working =
            || replicas.iter().filter(|container| container.condition() == Condition::Working);
        for old in self.plan.standbys.old().filter(|old| old.state != State::Running) {
            let differs = |container: &Container| {
                container.version.is_some() && container.version != old.version
            };
            if working().next().is_some() && working().all(differs) {
                failover.standbys.retain(|listed| !old.is_listed_as(listed));
            }
        }
        // An interrupted run may have unlisted a standby that still serves.
        let running = self.plan.standbys.old().filter(|old| old.state == State::Running);
        for standby in running.filter(|old| !old.draining) {
            let is_suited = !self.has_left_behind(standby);
            if is_suited && !failover.standbys.contains(&standby.as_standby()) {
                failover.standbys.insert(0, standby.as_standby());
            }
        }
        failover.standbys.truncate(Failover::MAX_STANDBYS);
        self.unpark_standbys(&mut failover).await;
        Ok(Some(self.without_take_over_delay(failover)))
    }

    /// Undoes the delay that this run or an interrupted one has set for a take-over.
    fn without_take_over_delay(&self, mut failover: Failover) -> Failover {
        if failover.delay_ms != Failover::TAKE_OVER_DELAY_MS {
            return failover;
        }
        let before = self.plan.during.failover.as_ref().filter(|before| {
            let was_interrupted = before.updating || self.was_unfinished();
            !was_interrupted || before.delay_ms != Failover::TAKE_OVER_DELAY_MS
        });
        // The files' delay would make a default failover of the old version count as stated.
        let may_be_default = self.service.is_swarm() && !self.plan.during.failover_stated;
        let wanted = self.plan.after.failover.as_ref().filter(|_| !may_be_default);
        failover.delay_ms =
            before.or(wanted).map_or(Failover::DEFAULT_DELAY_MS, |settings| settings.delay_ms);
        failover
    }

    /// Whether the new standbys suit the service better than the old ones.
    async fn serves_new_version(&self, replicas: &[Container], ending: Ending) -> bool {
        if let Some(definitions) = &self.run.definitions
            && self.transition().is_some_and(|transition| transition.changes_contract())
        {
            return definitions.has_wanted_contract(&self.plan.key).await;
        }
        if self.has_left_old_networks().await {
            return true;
        }
        let is_new =
            |container: &Container| container.version.as_ref() == Some(&self.service.version);
        let working =
            || replicas.iter().filter(|container| container.condition() == Condition::Working);
        // A running standby stays for as long as a replica is missing.
        let needed =
            if self.plan.standbys.removes_running() { self.plan.after.replicas } else { 1 };
        working().count() >= needed.max(1) as usize
            && working().all(is_new)
            && (ending != Ending::Rollback || !self.plan.standbys.old().all(is_new))
    }
}

fn is_updating(record: &Deployment) -> bool {
    record.failover.as_ref().is_some_and(|failover| failover.updating)
}
