//! The connection to one host, which is opened again when it drops.

use std::cell::Cell;
use std::ffi::OsString;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};

use super::greeting::is_refusal;
use super::limits::{raise_file_limit, within};
use super::manager::Manager;
use super::master::{Askpass, Master};
use super::operation::HostOperation;
use super::transport::{Dialer, Process, RESPONSE_TIMEOUT, Transport};
use crate::supervisor::{explain, waiting_for};

/// By default, sshd starts to drop logins when ten are in progress. All hosts may be behind one
/// jump host.
const MAX_CONCURRENT_LOGINS: usize = 8;
const MAX_LOGIN_ATTEMPTS: u32 = 6;
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const FIRST_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(4);

/// Opens the connections of one command, a few at a time.
pub(crate) struct Connector {
    pub(super) dialer: Rc<dyn Dialer>,
    logins: Semaphore,
    /// The logins through the manager, which must not wait behind direct ones that hang.
    jumps: Semaphore,
}

/// The arguments of `ssh` that reach a host.
pub(super) struct Route {
    pub(super) connector: Rc<Connector>,
    pub(super) flags: Vec<OsString>,
    pub(super) destination: String,
    pub(super) via: Via,
}

pub(super) enum Via {
    /// From a host of the cluster, with the connector's dialer.
    Dialer,
    /// From a client of `-H`, as its SSH configuration says.
    Direct,
    /// The same, to an advertised address. In the client's network, that may be another machine.
    Guess,
    /// With the manager's connection as the jump host.
    Jump(Manager),
    /// The host is the manager, whose connection is shared.
    Shared(Manager),
}

pub(super) struct Link {
    /// The host, as messages name it.
    pub(super) host: String,
    /// `None` for the local host.
    route: Option<Route>,
    /// The transport, or why it could not be replaced. It is locked during a reconnection.
    transport: Mutex<Result<Rc<dyn Transport>, String>>,
    /// The number of reconnections so far.
    generation: Cell<u32>,
}

impl Connector {
    pub(crate) fn new(dialer: Rc<dyn Dialer>) -> Rc<Self> {
        raise_file_limit();
        let [logins, jumps] = [MAX_CONCURRENT_LOGINS; 2].map(Semaphore::new);
        Rc::new(Self { dialer, logins, jumps })
    }
}

impl Route {
    /// Returns a link that reconnects on this route. Messages name it `host`.
    pub(super) async fn open(self, host: &str) -> io::Result<Link> {
        Ok(Link::new(host, self.connect().await?, Some(self)))
    }

    /// Logs in, and tries again if a busy server closes the connection.
    async fn connect(&self) -> io::Result<Box<dyn Transport>> {
        for attempt in 0..MAX_LOGIN_ATTEMPTS - 1 {
            match self.log_in().await {
                Err(error) if is_throttled(&error.to_string()) => sleep(backoff(attempt)).await,
                result => return result,
            }
        }
        self.log_in().await
    }

    /// Logs in to a host that was reachable before, whatever the errors are meanwhile.
    async fn reconnect(&self) -> io::Result<Box<dyn Transport>> {
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        let mut attempt = 0;
        loop {
            match self.log_in().await {
                Err(_) if Instant::now() < deadline => sleep(backoff(attempt)).await,
                result => return result,
            }
            attempt += 1;
        }
    }

    async fn log_in(&self) -> io::Result<Box<dyn Transport>> {
        let Connector { dialer, logins, jumps } = &*self.connector;
        let (_login, route_flags) = match &self.via {
            Via::Dialer => {
                let _login = logins.acquire().await;
                return within(RESPONSE_TIMEOUT, dialer.dial(&self.flags, &self.destination)).await;
            }
            Via::Shared(manager) => return Ok(Box::new(manager.master().await?)),
            Via::Direct => (logins.acquire().await, Vec::new()),
            Via::Guess => (logins.acquire().await, vec!["-oStrictHostKeyChecking=yes".into()]),
            Via::Jump(manager) => (jumps.acquire().await, manager.jump_flags().await?),
        };
        let flags = [&route_flags[..], &self.flags].concat();
        let login = Master::open(&flags, &self.destination, Askpass::Never);
        Ok(Box::new(Arc::new(within(RESPONSE_TIMEOUT, login).await?)))
    }
}

impl Link {
    pub(super) fn new(host: &str, transport: Box<dyn Transport>, route: Option<Route>) -> Self {
        let transport = Mutex::new(Ok(transport.into()));
        Self { host: host.to_owned(), route, transport, generation: Cell::new(0) }
    }

    pub(super) fn is_guessed(&self) -> bool {
        matches!(self.route, Some(Route { via: Via::Guess, .. }))
    }

    /// Whether the command runs on the host.
    pub(super) fn is_local(&self) -> bool {
        self.route.is_none()
    }

    /// Whether the host is the manager of `-H`.
    pub(super) fn carries_api(&self) -> bool {
        matches!(self.route, Some(Route { via: Via::Shared(_), .. }))
    }

    pub(super) fn generation(&self) -> u32 {
        self.generation.get()
    }

    pub(super) async fn transport(&self) -> io::Result<Rc<dyn Transport>> {
        self.transport.lock().await.clone().map_err(io::Error::other)
    }

    /// Starts a script. The error's kind is `ResourceBusy` if sshd allows no further session.
    pub(super) async fn start(&self, operation: &HostOperation) -> io::Result<Process<'static>> {
        let transport = self.transport().await?;
        within(RESPONSE_TIMEOUT, transport.start(operation)).await.map_err(|error| {
            if is_session_refused(&error) {
                io::Error::new(io::ErrorKind::ResourceBusy, error)
            } else if is_refusal(&error) {
                error
            } else {
                io::Error::new(io::ErrorKind::ConnectionAborted, error)
            }
        })
    }

    /// Whether `error` came from the loss of the connection of `generation`. If so, there is a new
    /// connection when this returns.
    ///
    /// # Errors
    /// The connection is lost, and the host stays unreachable.
    pub(super) async fn recover(&self, error: &io::Error, generation: u32) -> io::Result<bool> {
        let Some(route) = self.route.as_ref().filter(|_| error.kind() != io::ErrorKind::Other)
        else {
            return Ok(false);
        };
        let mut current = self.transport.lock().await;
        let transport = current.clone().map_err(io::Error::other)?;
        if self.generation() != generation {
            return Ok(true);
        }
        // A script can exit with 255 too.
        let probe = async { transport.start(&HostOperation::Probe).await?.wait().await };
        if within(PROBE_TIMEOUT, probe).await.err().is_none_or(|error| is_session_refused(&error)) {
            return Ok(false);
        }
        let host = &self.host;
        explain(format!("notice: the connection to {host} was lost; reconnecting"));
        let result = waiting_for(|| format!("a new connection to {host}"), route.reconnect()).await;
        *current = result.map(Rc::from).map_err(|error| {
            let seconds = RECONNECT_TIMEOUT.as_secs();
            format!("the SSH connection was lost, and logins failed for {seconds} s: {error}")
        });
        self.generation.set(generation + 1);
        current.clone().map(|_| true).map_err(io::Error::other)
    }
}

fn backoff(attempt: u32) -> Duration {
    MAX_BACKOFF.min(FIRST_BACKOFF * 2_u32.pow(attempt.min(8)))
}

/// Whether the error of `ssh` is what `MaxStartups` causes. The failure of a jump host's own `ssh`
/// also closes the connection, and would only recur.
fn is_throttled(error: &str) -> bool {
    let has = |texts: &[&str]| texts.iter().any(|text| error.contains(text));
    has(&["kex_exchange_identification", "Connection closed by", "Connection reset by"])
        && !has(&[
            "forwarding failed",
            "forwarding request failed",
            "Permission denied",
            "Host key",
        ])
}

fn is_session_refused(error: &io::Error) -> bool {
    error.to_string().contains("Session open refused by peer")
}

#[cfg(test)]
mod tests;
