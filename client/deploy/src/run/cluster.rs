//! Steers traffic through the local agent: drains, pins, and the waits for other hosts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use api::client::{Client, ClientError};
use api::compose::{IN_FLIGHT_DELAY, reload_delay};
use api::error::Failure;
use api::text::some_of;
use api::types::{
    Backend, DataMoves, Deployment, DrainRequest, HealthGate, MoveRequest, Project, RemoveRequest,
    ServiceDetail,
};
use codes::ErrorCode;
use tokio::time::{Instant, sleep, timeout};
use types::swarm_api::TRAEFIK_POLL_INTERVAL;

use crate::agent::Agent;
use crate::host::System;
use crate::host::transport::Dialer;
use crate::model::{Container, ServiceName};
use crate::output::Output;
use crate::supervisor::waiting_for;

/// The cluster, as one project uses it. A service is named by its Compose key.
pub(crate) struct Cluster<'a> {
    pub(super) agent: &'a dyn Agent,
    pub(super) dialer: Rc<dyn Dialer>,
    pub(super) project: &'a str,
    pub(super) output: Output<'a>,
    /// Since when the agent has not responded. All requests share one timeout for its return.
    agent_lost: Cell<Option<Instant>>,
    /// The hosts that once failed to catch up, and are no longer awaited.
    lagging: RefCell<BTreeSet<String>>,
}

impl<'a> Cluster<'a> {
    /// The real cluster of the agent that `client` reaches.
    pub(super) fn new(client: &'a Client, project: &'a str, output: Output<'a>) -> Self {
        Self::through(client, Rc::new(System), project, output)
    }

    pub(crate) fn through(
        agent: &'a dyn Agent,
        dialer: Rc<dyn Dialer>,
        project: &'a str,
        output: Output<'a>,
    ) -> Self {
        let (agent_lost, lagging) = Default::default();
        Self { agent, dialer, project, output, agent_lost, lagging }
    }

    /// The same cluster, as another project uses it.
    pub(crate) fn for_project(&self, project: &'a str) -> Self {
        Self::through(self.agent, self.dialer.clone(), project, self.output)
    }

    /// Waits until every reachable host and its proxies have seen what this node knows now. The
    /// wait is bounded, so that one broken worker cannot block all updates.
    pub(super) async fn settle(&self) -> Result<(), Failure> {
        let began = Instant::now();
        let mut is_announced = false;
        let mut late = self.retry(|| self.agent.settle()).await?;
        loop {
            late.retain(|node| !self.lagging.borrow().contains(node));
            if late.is_empty() || began.elapsed() >= RETRY_TIMEOUT {
                break;
            }
            if !std::mem::replace(&mut is_announced, true) {
                self.output
                    .explain(&format!("waiting for {} to follow the changes", some_of(&late)));
            }
            sleep(RETRY_INTERVAL).await;
            let still = self.retry(|| self.agent.settle()).await?;
            late.retain(|node| still.contains(node));
        }
        for node in late {
            self.output.notice(&format!(
                "{node} or a proxy on it does not follow the changes, so its requests may fail; \
                 run `overlayd status` there"
            ));
            self.lagging.borrow_mut().insert(node);
        }
        Ok(())
    }

    /// Waits until `node`, the host of the container `name`, has seen what this node knows now.
    /// Unlike [`Self::settle`], it fails if that host lags or is down.
    pub(super) async fn confirm_restrictions(&self, name: &str, node: &str) -> Result<(), Failure> {
        let settle = async || self.retry(|| self.agent.settle_node(node)).await;
        confirm("traffic restrictions", name, node, settle).await
    }

    /// As [`Self::confirm_restrictions`], for the project's records on `node`.
    pub(super) async fn confirm_records(&self, node: &str) -> Result<(), Failure> {
        let settle = async || self.retry(|| self.agent.settle_node(node)).await;
        confirm("records", self.project, node, settle).await
    }

    /// Settles, and then waits for the proxies to use what they have read, and for at least
    /// `minimum`. A cluster that was slow to settle gets that much more time.
    pub(super) async fn await_proxies(&self, minimum: Duration) -> Result<(), Failure> {
        let began = Instant::now();
        self.settle().await?;
        // A host lags if its proxy polls while some route keeps changing.
        if !self.lagging.borrow().is_empty() {
            sleep(TRAEFIK_POLL_INTERVAL.saturating_sub(began.elapsed())).await;
        }
        let until_reload = reload_delay(began.elapsed());
        sleep(until_reload).await;
        self.settle().await?;
        sleep(minimum.saturating_sub(until_reload).max(IN_FLIGHT_DELAY)).await;
        Ok(())
    }

    /// The service with its backends, or `None` if it has no definition.
    pub(super) async fn service(&self, key: &str) -> Result<Option<ServiceDetail>, Failure> {
        let name = self.full_name(key);
        match self.retry(|| self.agent.service(&name)).await {
            Err(failure) if failure.code == ErrorCode::UnknownService => Ok(None),
            result => result.map(Some),
        }
    }

    /// Whether the agents check the health of the service's containers.
    pub(super) async fn has_agent_check(&self, key: &str) -> Result<bool, Failure> {
        let detail = self.service(key).await?;
        Ok(detail.is_some_and(|detail| matches!(detail.service.health, HealthGate::Check(_))))
    }

    /// The container's own backends, and the other backends of its service.
    pub(super) async fn backends(
        &self,
        container: &Container,
    ) -> Result<(Vec<Backend>, Vec<Backend>), Failure> {
        let all =
            self.service(&container.service).await?.into_iter().flat_map(|detail| detail.serving);
        Ok(all.partition(|backend| is_backend_of(backend, container)))
    }

    /// Drains or undrains a container, and waits until this node has that record. A container that
    /// is no backend is left alone.
    pub(super) async fn set_draining(
        &self,
        container: &Container,
        draining: bool,
    ) -> Result<(), Failure> {
        let name = self.full_name(&container.service);
        let request = DrainRequest { undo: !draining };
        confirm("drain state", &container.replica(), &container.node, async || {
            let (own, _) = self.backends(container).await?;
            let Some(backend) = own.iter().find(|backend| backend.draining != draining) else {
                return Ok(true);
            };
            match self.retry(|| self.agent.drain_backend(&name, &backend.id, &request)).await {
                Err(failure) if failure.code != ErrorCode::UnknownEndpoint => Err(failure),
                _ => Ok(false),
            }
        })
        .await
    }

    /// Waits until no host has a removed container as a backend.
    pub(super) async fn await_removal(&self, container: &Container) -> Result<(), Failure> {
        let is_gone = async || Ok(self.backends(container).await?.0.is_empty());
        confirm("removal", &container.replica(), &container.node, is_gone).await?;
        self.settle().await
    }

    /// Pins a single-replica service to `node`, once all hosts know its backend there.
    pub(super) async fn pin(&self, key: &str, node: &str) -> Result<(), Failure> {
        self.settle().await?;
        let name = self.full_name(key);
        let request = MoveRequest { node: node.to_owned() };
        self.retry(|| self.agent.move_service(&name, &request)).await.map(drop)
    }

    /// Removes services or networks, once the endpoints of removed containers are gone.
    pub(super) async fn remove(&self, request: &RemoveRequest) -> Result<(), Failure> {
        self.retry_on(STILL_IN_USE, || self.agent.remove(request)).await.map(drop)
    }

    /// Whether running containers have restrictions from an earlier definition of the service.
    pub(super) async fn has_retained(&self, key: &str) -> Result<bool, Failure> {
        let name = Some(self.full_name(key));
        let policies = self.retry(|| self.agent.policies()).await?;
        Ok(policies.iter().any(|row| row.retained_from == name))
    }

    /// Names the project's services that have left restrictions on running containers. This only
    /// informs, so an error is ignored.
    pub(super) async fn report_retained(&self) {
        let began = Instant::now();
        let prefix = self.full_name("");
        let retained = loop {
            let policies =
                self.retry(|| self.agent.policies()).await.unwrap_or_default().into_iter();
            let mut retained: BTreeSet<_> = policies.filter_map(|row| row.retained_from).collect();
            retained.retain(|service| service.starts_with(&prefix));
            if retained.is_empty() || began.elapsed() >= ENDPOINT_DELAY {
                break retained;
            }
            sleep(POLL).await;
        };
        for service in retained {
            self.output.notice(&format!(
                "service {service}: the remaining containers keep their restrictions until they stop; \
                 see `overlayd policy ls`"
            ));
        }
    }

    pub(super) async fn record(&self, deployment: &Deployment) -> Result<(), Failure> {
        self.retry(|| self.agent.set_deployment(deployment)).await.map(drop)
    }

    pub(super) async fn record_project(&self, project: &Project) -> Result<(), Failure> {
        self.retry(|| self.agent.set_project(project)).await.map(drop)
    }

    pub(super) async fn record_moves(&self, moves: &DataMoves) -> Result<(), Failure> {
        self.retry(|| self.agent.set_moves(self.project, moves)).await.map(drop)
    }

    /// Repeats an idempotent request while the agent restarts or is busy.
    pub(super) async fn retry<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, Failure> {
        self.retry_on(&[], request).await
    }

    /// As [`Self::retry`], and also repeats a request that is refused with one of `codes`.
    pub(super) async fn retry_on<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        codes: &[ErrorCode],
        request: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let attempts = async {
            loop {
                let late = Err(ClientError::Timeout { after: REQUEST_TIMEOUT });
                let result = timeout(REQUEST_TIMEOUT, request()).await.unwrap_or(late);
                let since = match &result {
                    Err(error @ ClientError::Refused(failure))
                        if failure.is_temporary()
                            || codes.iter().any(|code| error.has_code(*code)) =>
                    {
                        Some(began)
                    }
                    Err(error @ ClientError::Connect { .. })
                        if error.remote_failure().is_some() =>
                    {
                        None
                    }
                    Ok(_)
                    | Err(
                        ClientError::Refused(_)
                        | ClientError::Denied { .. }
                        | ClientError::Answer { .. },
                    ) => {
                        self.agent_lost.set(None);
                        None
                    }
                    Err(_) => {
                        self.agent_lost.set(self.agent_lost.get().or(Some(began)));
                        self.agent_lost.get()
                    }
                };
                if since.is_none_or(|since| since.elapsed() >= RETRY_TIMEOUT) {
                    return result.map_err(Failure::from);
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        waiting_for(|| "the agent".into(), Box::pin(attempts)).await
    }

    pub(super) fn full_name(&self, key: &str) -> String {
        format!("{}_{}", self.project, ServiceName::new(key))
    }
}

/// Whether a backend is one of the container's endpoints. The node is compared too, because a
/// worker can claim any container ID.
pub(super) fn is_backend_of(backend: &Backend, container: &Container) -> bool {
    backend.node == container.node
        && backend.container.as_ref().is_some_and(|id| container.id.starts_with(id.as_str()))
}

/// Polls `is_confirmed` until the agent on `node` has confirmed `what` of `name`, for a limited time.
async fn confirm(
    what: &str,
    name: &str,
    node: &str,
    is_confirmed: impl AsyncFn() -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let began = Instant::now();
    let poll = async {
        while !is_confirmed().await? {
            if began.elapsed() >= RETRY_TIMEOUT {
                let message = format!("the agent on {node} did not confirm the {what} of {name}");
                return Err(Failure::new(message).hint(format!("run `overlayd status` on {node}")));
            }
            sleep(POLL).await;
        }
        Ok(())
    };
    waiting_for(|| format!("{node} to confirm the {what} of {name}"), Box::pin(poll)).await
}

/// The refusals of a removal that last until the endpoints of removed containers are gone.
pub(super) const STILL_IN_USE: &[ErrorCode] = &[ErrorCode::NetworkInUse, ErrorCode::PolicyNeedsIt];
/// How often the local agent is asked during a wait.
pub(super) const POLL: Duration = Duration::from_millis(50);
/// How long the endpoint of a removed container may stay in this node's records.
const ENDPOINT_DELAY: Duration = Duration::from_secs(2);
/// The limit of one request. It covers the wait for a lock that is being retaken.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(150);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
