//! The agent's task that connects to the keeper, starts or replaces it, and applies each intent.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::discovery::DiscoverySync;
use super::failures::FailureSummary;
use super::ports::Ports;
use super::replace::{self, Attempts};
use super::sync::SyncState;
use super::termination::kill;
use super::{
    ClientError, ENCRYPTED, HUB, KeeperIntent, KeeperStatus, Options, RECHECK_INTERVAL, connect,
    greet,
};
use crate::frames::Frames;
use crate::launch::{NAME, launch};
use crate::message::{KeeperHello, PROTOCOL, Reply, Role};
use crate::ports::{HoldFailure, HostPort};
use crate::process::ProcessExt;
use crate::upgrade::{UpgradeLock, step};
use crate::{in_use, process};

/// Reconciles the keeper of a run directory with `intent` until cancelled. The keeper keeps running
/// afterwards.
///
/// It is level-triggered, so the keeper's initial state does not matter. It starts a keeper if none
/// responds, and replaces one of another build. The keeper's state is left unchanged while the
/// intent is `None` (not yet known), so a starting agent does not interrupt DNS.
pub async fn run(
    options: Options,
    intent: watch::Receiver<Option<Arc<KeeperIntent>>>,
    status: watch::Sender<Arc<KeeperStatus>>,
    cancel: CancellationToken,
) {
    let mut client = Client {
        options,
        intent,
        status,
        upgrade: Attempts::default(),
        discovery: DiscoverySync::default(),
        failures: FailureSummary::default(),
    };
    tokio::select! {
        () = cancel.cancelled() => {} // drops the connection, which the keeper outlives
        () = client.hold() => {} // returns when the intent's sender is dropped at shutdown
    }
}

/// How a session ended without an error.
enum SessionEnd {
    /// The intent's sender is gone.
    Shutdown,
    /// The keeper is of another build, and is to be replaced by one with this state.
    Upgrade(Arc<KeeperIntent>),
}

struct Client {
    options: Options,
    upgrade: Attempts,
    /// The state of the session's keeper, which serves discovery until a successor kills it.
    discovery: DiscoverySync,
    failures: FailureSummary,
    intent: watch::Receiver<Option<Arc<KeeperIntent>>>,
    status: watch::Sender<Arc<KeeperStatus>>,
}

impl Client {
    /// Runs sessions until shutdown. After a failure it reconnects, at most once a second.
    async fn hold(&mut self) {
        loop {
            let began = Instant::now();
            let error = match self.session().await {
                Ok(SessionEnd::Shutdown) => return,
                Ok(SessionEnd::Upgrade(_)) => continue,
                Err(error) => error,
            };
            let version_mismatch = match &error {
                ClientError::Version { build } => Some(build.clone()),
                _ => None,
            };
            let refused = match &error {
                ClientError::Launch(_) => self.taken_meanwhile().await,
                _ => BTreeMap::new(),
            };
            let error = Some(Chain(&error).to_string());
            let upgrade_error = version_mismatch.as_ref().and(self.upgrade.error.clone());
            self.publish(KeeperStatus {
                version_mismatch,
                upgrade_error,
                error,
                refused,
                ..Default::default()
            });
            sleep_until(began + RETRY_AFTER).await;
        }
    }

    /// The published ports that other processes took while no keeper was running. Their clients'
    /// connections must not be redirected.
    async fn taken_meanwhile(&self) -> BTreeMap<HostPort, HoldFailure> {
        let wanted = self.intent.borrow().as_ref().map(|intent| intent.ports.clone());
        let taken = in_use::taken(wanted.unwrap_or_default()).await.into_iter();
        // Ignore ports that an exiting keeper still holds.
        let others = taken.filter(|taken| !taken.by.starts_with(NAME));
        others.map(|taken| (taken.port, HoldFailure::Taken { by: taken.by })).collect()
    }

    /// The current intent, if it is known and complete.
    fn current_intent(&mut self) -> Option<Arc<KeeperIntent>> {
        self.intent.borrow_and_update().clone().filter(|intent| self.options.is_complete(intent))
    }

    /// The state for a successor, if an attempt to replace the keeper is due. While the intent is
    /// unknown, only an idle keeper can be replaced.
    fn upgrade_to(
        &self,
        intent: Option<Arc<KeeperIntent>>,
        is_idle: bool,
    ) -> Option<Arc<KeeperIntent>> {
        intent.or_else(|| is_idle.then(Arc::default)).filter(|_| self.upgrade.is_due())
    }

    /// Connects, and applies intents until the connection fails or an upgrade of the keeper has
    /// been attempted.
    async fn session(&mut self) -> Result<SessionEnd, ClientError> {
        let Options { program, run_dir, plugin, .. } = &self.options;
        UpgradeLock::wait(run_dir).await;
        let stream = match connect(run_dir).await? {
            Some(stream) => stream,
            None => launch(program, run_dir, plugin.as_deref()).await?,
        };
        let pid = stream.peer_cred().ok().and_then(|peer| u32::try_from(peer.pid()?).ok());
        let keeper = pid.and_then(|pid| process::Process::from_pid(pid).ok());
        let greeted = greet(stream, Role::Agent).await;
        if matches!(greeted, Err(ClientError::Timeout)) {
            warn!("keeper is unresponsive; killing and restarting it");
            kill(run_dir).await?;
        }
        let (mut frames, hello) = greeted?;
        self.discovery = DiscoverySync::new(&hello);
        let is_other_build = self.upgrade.is_needed(&self.options, keeper, &hello).await;
        if hello.protocol != PROTOCOL {
            let options = &self.options;
            let is_idle = hello.is_idle();
            let known = self.intent.wait_for(|intent| {
                is_idle || intent.as_ref().is_some_and(|intent| options.is_complete(intent))
            });
            // If no intent arrives in time, the status shows the version mismatch, and the wait is
            // repeated after reconnecting.
            let _ = timeout(RETRY_AFTER, known).await;
            let intent = self.current_intent();
            let intent = self.upgrade_to(intent, is_idle);
            let intent = intent.ok_or(ClientError::Version { build: hello.build })?;
            self.replace(keeper, &intent, None).await;
            return Ok(SessionEnd::Upgrade(intent));
        }
        let end = self.follow(&mut frames, hello, is_other_build, None).await?;
        if let SessionEnd::Upgrade(intent) = &end {
            self.replace(keeper, intent, Some(frames)).await;
        }
        Ok(end)
    }

    /// Makes one attempt to replace a keeper. While the old keeper drains, changes go to the
    /// successor, so that a new sandbox has DNS at once. Only changes to encrypted networks and to
    /// discovery still go to the `old` keeper, if it uses our protocol version.
    async fn replace(
        &mut self,
        keeper: Option<process::Process>,
        intent: &KeeperIntent,
        old: Option<Frames>,
    ) {
        let options = self.options.clone();
        let outcome = async {
            let (ours, theirs) = UnixStream::pair().map_err(step("create a socket pair"))?;
            let meanwhile = async {
                // Ignore errors here. `replace::run` reports a failed upgrade, and the remaining
                // changes are applied after reconnecting.
                if let Ok((mut frames, hello)) = greet(ours, Role::Agent).await {
                    let _ = self.follow(&mut frames, hello, false, old).await;
                }
                pending().await
            };
            tokio::select! {
                outcome = replace::run(&options, keeper, intent, theirs) => outcome,
                never = meanwhile => never, // dropping `meanwhile` closes its connections
            }
        };
        let outcome = outcome.await;
        self.upgrade.record(outcome);
    }

    /// Applies every intent to a keeper, until the connection fails or an attempt to replace the
    /// keeper is due.
    async fn follow(
        &mut self,
        frames: &mut Frames,
        hello: KeeperHello,
        is_other_build: bool,
        predecessor: Option<Frames>,
    ) -> Result<SessionEnd, ClientError> {
        let is_idle = hello.is_idle();
        let mut held = SyncState {
            last_sent: None,
            recheck_at: Instant::now(),
            carried: None,
            hub: None,
            serving: hello.serving.into(),
            early_sockets: self.options.early_sockets.clone(),
            ports: Ports::held(hello.holding),
            host: None,
            predecessor,
        };
        let serving = held.serving.len();
        let holding = held.ports.held.len();
        info!(pid = hello.pid, serving, holding, "connected to the keeper");
        loop {
            let intent = self.current_intent();
            let failures = match intent.clone() {
                Some(intent) => held.bring_to(frames, intent).await?,
                None => BTreeMap::new(),
            };
            if let Some(snapshot) = intent.as_ref().and_then(|intent| intent.discovery.as_ref()) {
                let keeper = held.predecessor.as_mut().unwrap_or(&mut *frames);
                self.discovery.bring_to(keeper, snapshot).await?;
            }
            let recheck_after = if !failures.is_empty() {
                RETRY_AFTER
            } else if held.ports.refused.is_empty() && held.host.is_none() {
                RECHECK_INTERVAL
            } else {
                PORTS_AGAIN
            };
            let backoff = self.upgrade.backoff.filter(|_| is_other_build);
            let recheck_after = backoff.map_or(recheck_after, |backoff| backoff.min(recheck_after));
            let error = self.failures.update(&failures, Instant::now());
            self.publish(KeeperStatus {
                connected: true,
                zones: held.last_sent.as_ref().map(|intent| intent.zones.clone()),
                serving: held.serving.clone(),
                host_refused: held.host.clone(),
                discovery: self.discovery.sent.clone(),
                discovery_failures: self.discovery.failures.clone(),
                held: held.ports.held.clone(),
                refused: held.ports.refused.clone(),
                carried: held.carried(),
                version_mismatch: None,
                upgrade_error: self.upgrade.error.clone().filter(|_| is_other_build),
                error,
                tunnels_failed: failures.contains_key(ENCRYPTED),
                failed_sandboxes: failures
                    .into_keys()
                    .filter(|name| name != ENCRYPTED && name != HUB)
                    .collect(),
            });
            // Upgrade only after the old keeper is up to date, because it stays in use if the
            // attempt fails.
            if is_other_build && let Some(intent) = self.upgrade_to(intent, is_idle) {
                return Ok(SessionEnd::Upgrade(intent));
            }
            tokio::select! {
                // cancel-safe: a change stays pending
                changed = self.intent.changed() => if changed.is_err() {
                    return Ok(SessionEnd::Shutdown);
                },
                // cancel-safe: partial frames stay buffered
                received = frames.receive::<Reply>() => return Err(match received {
                    Ok(None) => ClientError::Closed,
                    Ok(Some(_)) => ClientError::UnexpectedReply,
                    Err(error) => error.into(),
                }),
                // Recheck periodically: a namespace may have appeared or changed, or a port may be
                // free.
                () = sleep(recheck_after) => {}
            }
        }
    }

    /// Publishes the status if it has changed, and logs when its error appears, changes or clears.
    fn publish(&self, new: KeeperStatus) {
        self.status.send_if_modified(|status| {
            if **status == new {
                return false;
            }
            match (&status.error, &new.error) {
                (old, Some(error)) if old.as_ref() != Some(error) => {
                    warn!(error, "keeper is out of sync");
                }
                (Some(_), None) => info!("keeper is in sync"),
                _ => {}
            }
            *status = Arc::new(new);
            true
        });
    }
}

/// The delay before a failed attempt is retried.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How often to retry a port that is in use.
const PORTS_AGAIN: Duration = Duration::from_secs(2);
