//! Keeps traffic from a container without a health check until it listens on its
//! [`ExpectedPorts`], or until a timeout.

use std::rc::Rc;
use std::time::Duration;

use api::error::Failure;
use tokio::time::Instant;

use super::Replica;
use crate::run::expected_ports::ExpectedPorts;

/// Whether a container has passed the wait for its listeners.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Gate {
    /// It has not. The definition may have a hold for it.
    #[default]
    Closed,
    /// It has not, and is drained meanwhile.
    Drained,
    Open,
}

impl Replica<'_> {
    /// Holds a container that is about to start, if another one can serve meanwhile.
    pub(in crate::run) async fn hold(&self) -> Result<(), Failure> {
        let Self { run, container, .. } = self;
        let Some(definitions) = &run.definitions else { return Ok(()) };
        if self.needs_cover().await?.is_some()
            && let Some(tag) = container.tag()
        {
            definitions.hold(&container.service, tag).await?;
        }
        run.proceed()
    }

    /// A rollout changes no definition, so it drains a started container as soon as that is a
    /// backend. The predecessor must still run, because only then does a rerun undo the drain.
    pub(super) async fn drain_unless_held(&self) -> Result<(), Failure> {
        let Self { run, container, .. } = self;
        if run.definitions.is_some() {
            return Ok(());
        }
        let expected = self.needs_cover().await?;
        let Some(expected) = expected.filter(|ports| ports.is_new(container)) else {
            return Ok(());
        };
        expected.advise(run.output, &container.service, "a rollout cannot hold it back in advance");
        if !expected.starts_first {
            return Ok(());
        }
        let began = Instant::now();
        while began.elapsed() < BACKEND_TIMEOUT
            && run.cluster.backends(container).await?.0.is_empty()
        {
            run.pause(BACKEND_POLL).await?;
        }
        self.gate.set(Gate::Drained);
        run.cluster.set_draining(container, true).await
    }

    /// Lets traffic reach the container if it listens, or if its `uptime` exceeds the timeout.
    /// Returns whether it did.
    pub(super) async fn open_gate(&self, uptime: Duration) -> Result<bool, Failure> {
        let Self { run, container, .. } = self;
        let host = run.host(container)?;
        let key = &container.service;
        if let Some(expected) = self.expected_ports().await? {
            if let Some(problem) = self.missing_ports(&expected).await? {
                if uptime < run.timeout.unwrap_or(LISTEN_TIMEOUT) {
                    if !self.has_announced_wait.replace(true) {
                        run.output
                            .explain(&format!("{key} on {}: waiting, {problem}", container.node));
                    }
                    return Ok(false);
                }
                expected.narrow(container, host.listening_ports(container).await);
                expected.advise(
                    run.output,
                    key,
                    &format!("{problem} after {} s", uptime.as_secs()),
                );
            } else if let Some(obstacle) = expected.obstacle {
                expected.advise(run.output, key, obstacle);
            }
        }
        if self.gate.get() == Gate::Drained {
            run.cluster.set_draining(container, false).await?;
        }
        // The hold may also be that of an interrupted run.
        if let Some(definitions) = &run.definitions
            && definitions.has_holds(key).await
            && let Some(tag) = container.tag()
        {
            definitions.release(key, tag).await?;
        }
        self.gate.set(Gate::Open);
        Ok(true)
    }

    /// Describes the ports that the container does not listen on yet, if there are any.
    async fn missing_ports(&self, expected: &ExpectedPorts) -> Result<Option<String>, Failure> {
        let container = &self.container;
        let name = container.replica();
        let wanted = expected.for_container(container);
        if wanted.is_empty() {
            return Ok(None);
        }
        let Some(listening) = self.run.host(container)?.listening_ports(container).await else {
            return Ok(Some(format!("the sockets of {name} cannot be read in /proc")));
        };
        let missing = wanted.difference(&listening).take(MAX_NAMED_PORTS);
        let missing = missing.map(u16::to_string).collect::<Vec<_>>().join(", ");
        Ok((!missing.is_empty()).then(|| format!("{name} does not listen on TCP port {missing}")))
    }

    /// The service's ports, unless a health check decides when the container is ready.
    async fn expected_ports(&self) -> Result<Option<Rc<ExpectedPorts>>, Failure> {
        let known = self.run.expected_ports.borrow().get(&self.container.service).cloned();
        Ok(if known.is_none() || self.has_check().await? { None } else { known })
    }

    /// The service's ports, if the container has some to wait for and another backend is serving.
    async fn needs_cover(&self) -> Result<Option<Rc<ExpectedPorts>>, Failure> {
        let Self { run, container, .. } = self;
        let expected = self.expected_ports().await?;
        let Some(expected) = expected.filter(|ports| !ports.for_container(container).is_empty())
        else {
            return Ok(None);
        };
        let (_, others) = run.cluster.backends(container).await?;
        Ok(others.iter().any(|backend| backend.ready).then_some(expected))
    }
}

/// How long after its start a container may take to listen, unless `--timeout` is given.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a started container may take to become a backend. A custom selector may never match it.
const BACKEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The container gets requests for as long as this interval.
const BACKEND_POLL: Duration = Duration::from_millis(10);
const MAX_NAMED_PORTS: usize = 8;
