//! Creates a service's standbys, and takes the old ones out of service.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::error::Failure;
use api::types::{Failover, StandbyState, StandbyStatus};
use tokio::time::{Instant, sleep};

use super::Update;
use crate::model::{Container, State};
use crate::output::all;
use crate::run::replica::{Replica, Role, listening_ports, targets};

/// What a run has done to a service's standbys.
#[derive(Default)]
pub(super) struct Progress {
    /// The new standbys, by their position in the plan.
    created: RefCell<BTreeMap<usize, Container>>,
    /// The IDs of the standbys that the run may have drained.
    drained: RefCell<BTreeSet<String>>,
}

impl Update<'_> {
    /// The standbys on the reachable hosts, both old and new.
    pub(super) fn all_standbys(&self) -> Vec<Container> {
        let (plan, created) = (&self.plan.standbys, self.standbys.created.borrow());
        plan.kept.iter().chain(plan.old()).chain(created.values()).cloned().collect()
    }

    /// Creates the missing standbys, and returns the failover settings of the files' version.
    /// `replicas` run that version.
    pub(super) async fn prepare_failover(
        &self,
        replicas: &[Container],
    ) -> Result<Option<Failover>, Failure> {
        let Some(mut failover) = self.plan.after.failover.clone() else { return Ok(None) };
        self.create_standbys().await?;
        failover
            .standbys
            .extend(self.standbys.created.borrow().values().map(Container::as_standby));
        self.describe_traffic(&mut failover, replicas).await?;
        Ok(Some(failover))
    }

    /// An agent recreates only a standby that was listed when it was pruned.
    pub(super) async fn forget_pruned_standbys(&self) -> Result<(), Failure> {
        let created = self.standbys.created.borrow().clone();
        for (position, standby) in created {
            let existing = self.run.host(&standby)?.containers(&standby.service).await?;
            if existing.iter().all(|container| container.id != standby.id) {
                self.standbys.created.borrow_mut().remove(&position);
            }
        }
        Ok(())
    }

    pub(super) async fn create_standbys(&self) -> Result<(), Failure> {
        let plan = &self.plan.standbys;
        let created = &self.standbys.created;
        all(plan.added.iter().enumerate().map(|(position, node)| async move {
            if !created.borrow().contains_key(&position) {
                let base = &self.plan.bases[node];
                let new =
                    Replica::create(self.run, self.service, node, base, Role::Standby).await?;
                self.run.output.progress("created standby", &new.container);
                self.list_task(&new.container);
                if self.replaces_working_server() {
                    self.job_history().put_on_probation(&new.container);
                }
                created.borrow_mut().insert(position, new.container);
            }
            Ok(())
        }))
        .await
        .map(drop)
    }

    /// Sets `ports` and `receives_connections`. While the replicas stay, a listener that comes and
    /// goes changes neither.
    async fn describe_traffic(
        &self,
        failover: &mut Failover,
        replicas: &[Container],
    ) -> Result<(), Failure> {
        let run = self.run;
        let key = &self.plan.key;
        let Some(sample) = replicas.first() else { return Ok(()) };
        let known = self.plan.during.failover.clone().filter(|_| self.tasks.is_empty());
        let known = known.unwrap_or_default();
        let wanted = run.definitions.as_ref().and_then(|all| all.wanted.get(key));
        // A worker often has a server's image, so its TCP listeners say more than its `EXPOSE`.
        let exposed = &sample.snapshot.config.exposed_ports;
        failover.receives_connections = known.receives_connections
            || exposed.keys().any(|port| port.ends_with("/udp"))
            || wanted.is_some_and(|wanted| !wanted.ports.is_empty() || !wanted.expose.is_empty())
            || run.prepared.proxied.contains(key);
        let has_check = Replica::new(run, self.service.kind, sample.clone()).has_check().await?;
        if has_check && failover.receives_connections {
            return Ok(());
        }
        let listening = listening_ports(run, self.service, replicas, &targets(wanted)).await;
        failover.receives_connections |= match &listening {
            Some(ports) => !ports.is_empty(),
            None => !exposed.is_empty(),
        };
        let listening = listening.unwrap_or_default();
        if !has_check {
            let confirmed = &known.ports & &listening;
            let sources = [confirmed, listening, known.ports, targets(wanted)];
            let ports = sources.into_iter().find(|ports| !ports.is_empty());
            failover.ports = ports.into_iter().flatten().take(Failover::MAX_PORTS).collect();
        }
        Ok(())
    }

    /// Drains those of the unlisted `standbys` that run, also if they were idle when the run began.
    pub(super) async fn drain_standbys(&self, standbys: &[&Container]) -> Result<(), Failure> {
        if standbys.is_empty() {
            return Ok(());
        }
        // No agent starts one of them after this.
        self.run.cluster.settle().await?;
        all(standbys.iter().map(|standby| self.drain_standby(standby))).await.map(drop)
    }

    async fn drain_standby(&self, standby: &Container) -> Result<(), Failure> {
        let (own, _) = self.run.cluster.backends(standby).await?;
        if own.iter().all(|backend| backend.draining) {
            return Ok(());
        }
        self.standbys.drained.borrow_mut().insert(standby.id.clone());
        self.run.drain(&Container { state: State::Running, health: None, ..standby.clone() }).await
    }

    /// Lets the old standbys serve again, before the replicas that took over from them are removed.
    pub(in crate::run) async fn undrain_standbys(&self) -> Result<(), Failure> {
        self.undrain(self.plan.standbys.old().filter(|old| !self.has_left_behind(old))).await
    }

    /// Undoes this run's drains of `standbys`. The live definition must select them.
    pub(super) async fn undrain(
        &self,
        standbys: impl IntoIterator<Item = &Container>,
    ) -> Result<(), Failure> {
        let drained =
            standbys.into_iter().filter(|old| self.standbys.drained.borrow().contains(&old.id));
        all(drained.map(|old| self.run.cluster.set_draining(old, false))).await.map(drop)
    }

    /// Waits for a limited time until each standby is idle or runs, and warns about the others.
    pub(in crate::run) async fn await_standbys(&self) -> Result<(), Failure> {
        if self.plan.after.failover.is_none() {
            return Ok(());
        }
        let key = &self.plan.key;
        let began = Instant::now();
        let timeout = if self.plan.changes_failover() { READY_TIMEOUT } else { Duration::ZERO };
        let unready = loop {
            let status = self.run.cluster.service(key).await?.and_then(|own| own.service.failover);
            let mut unready = status.unwrap_or_default().standbys;
            unready.retain(|own| !matches!(own.state, StandbyState::Idle | StandbyState::Running));
            if unready.is_empty() || began.elapsed() >= timeout {
                break unready;
            }
            sleep((began.elapsed() / 4).max(MIN_INTERVAL)).await;
        };
        for StandbyStatus { node, container, state } in unready {
            self.run.output.explain(&format!(
                "warning: {key}: standby {container} on {node} is not ready ({}); \
                 `overlayd status` has the remedy",
                state.as_str()
            ));
        }
        Ok(())
    }
}

/// How long the agents may take to find new standbys, and to get addresses for them.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_INTERVAL: Duration = Duration::from_millis(100);
