//! The state that all services of one run share, and the operations on old containers and pins.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use api::error::Failure;
use api::types::ServiceRequest;
use codes::ErrorCode;
use compose::OnFailure;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, POLL};
use super::definitions::Definitions;
use super::expected_ports::ExpectedPorts;
use super::image_volumes::Leftovers;
use super::prepared::{Prepared, Uploads};
use crate::host::Host;
use crate::model::{ByService, Container, JobHistory, State};
use crate::output::Output;
use crate::plan::disposable::Disposal;

/// One execution of a plan.
pub(super) struct Run<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) prepared: &'a Prepared,
    pub(super) output: Output<'a>,
    /// The definitions, or `None` in a rollout, which writes no definition, deployment or pin.
    pub(super) definitions: Option<Definitions<'a>>,
    pub(super) uploads: Uploads,
    pub(super) timeout: Option<Duration>,
    /// The first failure that ends the run, and what to do about it.
    pub(super) aborted: RefCell<Option<(Failure, OnFailure)>>,
    /// The failures that `update_config` lets the run continue after.
    pub(super) tolerated: RefCell<Vec<Failure>>,
    /// The IDs of the containers that this run has begun to stop.
    pub(super) stopped: RefCell<BTreeSet<String>>,
    /// What the containers without a health check must listen on, by service.
    pub(super) expected_ports: RefCell<BTreeMap<String, Rc<ExpectedPorts>>>,
    /// The tasks to record.
    pub(super) jobs: RefCell<ByService<JobHistory>>,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        cluster: &'a Cluster<'a>,
        prepared: &'a Prepared,
        definitions: Option<Definitions<'a>>,
        uploads: Uploads,
        timeout: Option<Duration>,
    ) -> Self {
        let (aborted, tolerated, stopped, expected_ports) = Default::default();
        Self {
            cluster,
            prepared,
            output: cluster.output,
            definitions,
            uploads,
            timeout,
            aborted,
            tolerated,
            stopped,
            expected_ports,
            jobs: prepared.world.jobs.clone().into(),
        }
    }

    pub(super) fn host(&self, container: &Container) -> Result<&Host, Failure> {
        self.prepared.fleet.host(&container.node)
    }

    /// Ends the waits of all services. Only the first failure is kept.
    pub(super) fn abort(&self, failure: Failure, action: OnFailure) {
        self.aborted.borrow_mut().get_or_insert((failure, action));
    }

    /// Fails if the run was aborted, or has lost its locks.
    pub(super) fn proceed(&self) -> Result<(), Failure> {
        self.prepared.fleet.check_locks()?;
        self.aborted.borrow().as_ref().map_or(Ok(()), |(failure, _)| Err(failure.clone()))
    }

    /// Sleeps, and fails as soon as the run is aborted.
    pub(super) async fn pause(&self, duration: Duration) -> Result<(), Failure> {
        let began = Instant::now();
        while began.elapsed() < duration {
            self.proceed()?;
            sleep(duration.saturating_sub(began.elapsed()).min(POLL)).await;
        }
        self.proceed()
    }

    /// Takes a container out of its service, and returns when nothing sends it requests any more.
    pub(super) async fn drain(&self, container: &Container) -> Result<(), Failure> {
        // A host that learned of the drain before the new backend could have no backend at all.
        self.cluster.settle().await?;
        self.proceed()?;
        let (own, others) = self.cluster.backends(container).await?;
        // Without another backend, a drain would only lengthen the outage.
        if own.is_empty()
            || !others.iter().any(|backend| !backend.draining && backend.health().can_serve())
        {
            return Ok(());
        }
        // The endpoints of a container that crashes in a loop vanish before they can be drained.
        // A new one is known only as it was before its start, and may become ready at any moment.
        let is_failing = container.is_failing() && container.state != State::Created;
        if is_failing && !own.iter().any(|backend| backend.ready || backend.draining) {
            return Ok(());
        }
        if let Err(failure) = self.cluster.set_draining(container, true).await {
            let existing = self.host(container)?.containers(&container.service).await?;
            let current = existing.iter().find(|current| current.id == container.id);
            if current.is_some_and(|current| {
                !current.is_failing() && current.restarts == container.restarts
            }) {
                return Err(failure);
            }
        }
        self.output.progress("drained", container);
        let service = self.prepared.project.services.get(&container.service);
        self.cluster
            .await_proxies(service.and_then(|service| service.deploy.drain).unwrap_or_default())
            .await
    }

    /// Stops a container, and keeps it for a rollback.
    pub(super) async fn park(&self, container: &Container) -> Result<(), Failure> {
        self.proceed()?;
        self.stopped.borrow_mut().insert(container.id.clone());
        self.host(container)?.park(container).await?;
        self.output.progress("stopped", container);
        Ok(())
    }

    /// Removes a container. A project with releases keeps its log, unless the disk is full.
    pub(super) async fn remove(&self, container: &Container) -> Result<(), Failure> {
        if let Some(definitions) = &self.definitions
            && self.prepared.saves
        {
            self.prepared.fleet.save_log(container, &definitions.run_id, self.output).await?;
        }
        let Prepared { project, world, image_volumes, .. } = self.prepared;
        let host = self.host(container)?;
        let mut leftovers = Leftovers::default();
        if let Some(service) = project.services.get(&container.service) {
            let is_undone = world.all_containers().all(|known| known.tag() != container.tag());
            leftovers =
                Box::pin(image_volumes.leftovers(host, service, container, is_undone)).await;
        }
        let mut volumes = Disposal { project: Some(project), world }.volumes(container);
        volumes.extend(leftovers.unwritten.iter().map(String::as_str));
        host.remove(container, &volumes).await?;
        self.output.progress("removed", container);
        leftovers.warnings.iter().for_each(|warning| self.output.warn(warning));
        self.tolerated.borrow_mut().extend(leftovers.failures);
        Ok(())
    }

    pub(super) async fn define(&self, definition: &ServiceRequest) -> Result<(), Failure> {
        let Some(definitions) = &self.definitions else { return Ok(()) };
        definitions.define(definition).await
    }

    /// Moves a service to `node` if it is pinned to another one.
    pub(super) async fn move_pin(&self, key: &str, node: Option<&str>) -> Result<(), Failure> {
        let Some(node) = node.filter(|_| self.definitions.is_some()) else { return Ok(()) };
        let service = self.cluster.service(key).await?.map(|detail| detail.service);
        if service.is_some_and(|service| {
            service.one_replica && service.home.is_some_and(|home| home != node)
        }) {
            self.cluster.pin(key, node).await?;
            self.output.explain(&format!("{key} on {node}: pinned"));
        }
        Ok(())
    }

    /// Applies a definition whose only replica, if it has just one, is on `node`.
    pub(super) async fn define_on(
        &self,
        definition: &ServiceRequest,
        node: Option<&str>,
    ) -> Result<(), Failure> {
        let name = &definition.name;
        if let Some(node) = node.filter(|_| definition.one_replica)
            && self.cluster.service(name).await?.is_some_and(|detail| !detail.service.one_replica)
        {
            // A pin from an earlier time would apply again, and it cannot be moved in advance. It
            // is ignored while its node is not allowed.
            let nodes = [node.to_owned()].into();
            self.define(&ServiceRequest { nodes, ..definition.clone() }).await?;
            self.cluster.pin(name, node).await.or_else(tolerate_no_backend)?;
        }
        self.define(definition).await
    }
}

/// Ignores the refusal to pin a service to a node on which it has no backend.
pub(super) fn tolerate_no_backend(failure: Failure) -> Result<(), Failure> {
    if failure.code == ErrorCode::NoBackend { Ok(()) } else { Err(failure) }
}
