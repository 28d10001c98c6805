//! Steers traffic through the local agent: drains, pins, and the waits for other hosts.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use api::client::{Client, ClientError};
use api::error::Failure;
use api::types::{Backend, Deployment, DrainRequest, MoveRequest, RemoveRequest, ServiceDetail};
use codes::ErrorCode;
use tokio::time::{Instant, sleep};

use super::output::Output;
use super::replica::ExpectedPorts;
use crate::agent::Agent;
use crate::host::System;
use crate::host::shell::Dialer;
use crate::model::Container;

/// The cluster, as one project uses it. A service is named by its Compose key.
pub(crate) struct Cluster<'a> {
    pub(super) agent: &'a dyn Agent,
    pub(super) dialer: Rc<dyn Dialer>,
    pub(super) project: &'a str,
    pub(super) output: Output<'a>,
    /// What the containers without a health check must listen on, by service.
    pub(super) expected_ports: RefCell<BTreeMap<String, Rc<ExpectedPorts>>>,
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
        let (expected_ports, lagging) = Default::default();
        Self { agent, dialer, project, output, expected_ports, lagging }
    }

    /// Waits until every reachable host and its proxies have seen what this node knows now. The
    /// wait is bounded, so that one broken worker cannot block all updates.
    pub(super) async fn settle(&self) -> Result<(), Failure> {
        let began = Instant::now();
        let mut late = retry(|| self.agent.settle()).await?;
        loop {
            late.retain(|node| !self.lagging.borrow().contains(node));
            if late.is_empty() || began.elapsed() >= RETRY_TIMEOUT {
                break;
            }
            sleep(RETRY_INTERVAL).await;
            let still = retry(|| self.agent.settle()).await?;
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

    /// Waits until a container's host has seen what this node knows now. Unlike [`Self::settle`],
    /// it fails if that host lags or is down.
    pub(super) async fn confirm_restrictions(&self, container: &Container) -> Result<(), Failure> {
        let began = Instant::now();
        while !retry(|| self.agent.settle_node(&container.node)).await? {
            if began.elapsed() >= RETRY_TIMEOUT {
                return Err(unconfirmed("traffic restrictions", container));
            }
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Settles, and then waits for the proxies to use what they have read, and for at least
    /// `minimum`. A cluster that was slow to settle gets that much more time.
    pub(super) async fn await_proxies(&self, minimum: Duration) -> Result<(), Failure> {
        let began = Instant::now();
        self.settle().await?;
        sleep(minimum.max(PROXY_DELAY + began.elapsed().min(PROXY_DELAY))).await;
        Ok(())
    }

    /// The service with its backends, or `None` if it has no definition.
    pub(super) async fn service(&self, key: &str) -> Result<Option<ServiceDetail>, Failure> {
        let name = self.full_name(key);
        match retry(|| self.agent.service(&name)).await {
            Err(failure) if failure.code == ErrorCode::UnknownService => Ok(None),
            result => result.map(Some),
        }
    }

    /// The container's own backends, and the other backends of its service.
    pub(super) async fn backends(
        &self,
        container: &Container,
    ) -> Result<(Vec<Backend>, Vec<Backend>), Failure> {
        let all = self.service(&container.service).await?.into_iter().flat_map(|it| it.serving);
        Ok(all.partition(|backend| is_backend_of(backend, container)))
    }

    /// Drains or undrains a container, and waits until this node has that record. A container that
    /// is no backend is left alone.
    pub(super) async fn set_draining(
        &self,
        container: &Container,
        draining: bool,
    ) -> Result<(), Failure> {
        let (name, request) =
            (self.full_name(&container.service), DrainRequest { undo: !draining });
        let began = Instant::now();
        while began.elapsed() < RETRY_TIMEOUT {
            let (own, _) = self.backends(container).await?;
            let Some(backend) = own.iter().find(|it| it.draining != draining) else {
                return Ok(());
            };
            match retry(|| self.agent.drain_backend(&name, &backend.id, &request)).await {
                Err(failure) if failure.code != ErrorCode::UnknownEndpoint => return Err(failure),
                _ => sleep(POLL).await,
            }
        }
        Err(unconfirmed("drain state", container))
    }

    /// Waits until no host has a removed container as a backend.
    pub(super) async fn await_removal(&self, container: &Container) -> Result<(), Failure> {
        let began = Instant::now();
        while !self.backends(container).await?.0.is_empty() {
            if began.elapsed() >= RETRY_TIMEOUT {
                return Err(unconfirmed("removal", container));
            }
            sleep(POLL).await;
        }
        self.settle().await
    }

    /// Pins a single-replica service to `node`, once all hosts know its backend there.
    pub(super) async fn pin(&self, key: &str, node: &str) -> Result<(), Failure> {
        self.settle().await?;
        let (name, request) = (self.full_name(key), MoveRequest { node: node.to_owned() });
        retry(|| self.agent.move_service(&name, &request)).await.map(drop)
    }

    /// Removes services or networks, once the endpoints of removed containers are gone.
    pub(super) async fn remove(&self, request: &RemoveRequest) -> Result<(), Failure> {
        let answer = retry_on(STILL_IN_USE, || self.agent.remove(request)).await?;
        answer.unretained.iter().for_each(|warning| self.output.notice(warning));
        Ok(())
    }

    /// Names the project's services that have left restrictions on running containers. This only
    /// informs, so an error is ignored.
    pub(super) async fn report_retained(&self) {
        let (began, prefix) = (Instant::now(), self.full_name(""));
        let retained = loop {
            let policies = self.agent.policies().await.unwrap_or_default().into_iter();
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
        retry(|| self.agent.set_deployment(deployment)).await.map(drop)
    }

    fn full_name(&self, key: &str) -> String {
        format!("{}_{}", self.project, key.to_lowercase())
    }
}

/// Whether a backend is one of the container's endpoints. The node is compared too, because a
/// worker can claim any container ID.
pub(super) fn is_backend_of(backend: &Backend, container: &Container) -> bool {
    backend.node == container.node
        && backend.container.as_ref().is_some_and(|id| container.id.starts_with(id.as_str()))
}

/// Repeats an idempotent request while the agent restarts or is busy.
pub(super) async fn retry<T, F: Future<Output = Result<T, ClientError>>>(
    request: impl Fn() -> F,
) -> Result<T, Failure> {
    retry_on(&[], request).await
}

/// As [`retry`], and also repeats a request that is refused with one of `codes`.
pub(super) async fn retry_on<T, F: Future<Output = Result<T, ClientError>>>(
    codes: &[ErrorCode],
    request: impl Fn() -> F,
) -> Result<T, Failure> {
    let began = Instant::now();
    let may_pass = |error: &ClientError| match error {
        ClientError::Refused(failure) => {
            failure.is_temporary() || codes.iter().any(|code| error.has_code(*code))
        }
        ClientError::Denied { .. } | ClientError::Answer { .. } => false,
        _ => true,
    };
    loop {
        match request().await {
            Err(error) if may_pass(&error) && began.elapsed() < RETRY_TIMEOUT => {
                sleep(RETRY_INTERVAL).await;
            }
            result => return result.map_err(Failure::from),
        }
    }
}

fn unconfirmed(what: &str, Container { name, node, .. }: &Container) -> Failure {
    Failure::new(format!("the agent on {node} did not confirm the {what} of {name}"))
        .hint(format!("run `overlayd status` on {node}"))
}

/// The refusals of a removal that last until the endpoints of removed containers are gone.
pub(super) const STILL_IN_USE: &[ErrorCode] = &[ErrorCode::NetworkInUse, ErrorCode::PolicyNeedsIt];
/// How often the local agent is asked during a wait.
pub(super) const POLL: Duration = Duration::from_millis(50);
/// Traefik applies at most one change in 2 s. The rest is for the requests in flight.
const PROXY_DELAY: Duration = Duration::from_secs(3);
/// How long the endpoint of a removed container may stay in this node's records.
const ENDPOINT_DELAY: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
