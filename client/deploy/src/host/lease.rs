//! Keeps the locks of a command: renews each one, and retakes it after an interruption.
//!
//! A command has lost its locks if another command took one of them. It has also lost them if a
//! manager stays unreachable, because that manager may deploy the project meanwhile. An unreachable
//! worker fails only its own steps, so the other hosts can still roll back.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use api::error::Failure;
use futures_util::FutureExt as _;
use futures_util::future::{AbortHandle, abortable};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::link::Link;
use super::lock::{Claim, Holder, LEASE, Refusal};
use crate::output::Output;
use crate::supervisor;

const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// How long before its end a lease no longer permits a new step.
const MARGIN: Duration = Duration::from_secs(5);
const MAX_RETAKES: u32 = 20;

tokio::task_local! {
    static LEASES: Leases;
}

/// Runs a command under the supervisor. Locks can be taken only inside of it.
pub(crate) async fn with_leases<T>(output: Output<'_>, command: impl Future<Output = T>) -> T {
    LEASES.scope(Leases::default(), supervisor::supervise(output, command)).await
}

/// Returns the state of the running command's locks.
pub(crate) fn leases() -> Leases {
    LEASES.with(Leases::clone)
}

/// The state of a command's lock on each host.
#[derive(Clone, Default)]
pub(crate) struct Leases(Rc<watch::Sender<BTreeMap<String, State>>>);

enum State {
    Held {
        tenure: Rc<LockHold>,
        until: Instant,
    },
    Retaking,
    /// The host is a worker that cannot be reached, for this reason.
    Unreachable(String),
    Lost(Failure),
}

/// One uninterrupted hold of a lock.
pub(super) struct LockHold {
    /// The name of the holder's marker.
    pub(super) marker: String,
    ended: Notify,
}

/// A lock that is renewed until it is dropped.
pub(super) struct Lease {
    host: String,
    leases: Leases,
    renewal: AbortHandle,
    /// The [`Claim::busy_timeout`] of the retakes.
    busy_timeout: Rc<Cell<Duration>>,
}

impl Leases {
    /// Fails if the command is known to have lost its locks.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.0.borrow().values().try_for_each(|state| match state {
            State::Lost(failure) => Err(failure.clone()),
            _ => Ok(()),
        })
    }

    /// As [`Self::check`], but first waits for the locks that have lapsed to be retaken.
    pub(crate) async fn confirm(&self) -> Result<(), Failure> {
        let is_lost = |state: &State| matches!(state, State::Lost(_));
        let is_in_doubt = |state: &State| match state {
            State::Held { until, .. } => *until <= Instant::now(),
            State::Retaking => true,
            State::Unreachable(_) | State::Lost(_) => false,
        };
        let mut states = self.0.subscribe();
        let settled =
            states.wait_for(|all| all.values().any(is_lost) || !all.values().any(is_in_doubt));
        drop(settled.await);
        self.check()
    }

    fn set(&self, host: &str, state: State) {
        self.0.send_modify(|states| _ = states.insert(host.to_owned(), state));
    }

    fn hold(&self, host: &str, tenure: &Rc<LockHold>, holder: &Holder) {
        let until = holder.renewed + LEASE - MARGIN;
        self.set(host, State::Held { tenure: tenure.clone(), until });
    }

    /// Renews a lock until that fails, or the tenure is ended.
    async fn renew(&self, host: &str, tenure: &Rc<LockHold>, mut holder: Holder) {
        let renew = async {
            loop {
                // cancel-safe: the holder prints nothing between two renewals
                tokio::select! {
                    biased;
                    () = holder.exited() => return,
                    () = sleep(RENEW_INTERVAL) => {}
                }
                if holder.renew().await.is_err() {
                    return;
                }
                self.hold(host, tenure, &holder);
            }
        };
        // cancel-safe: the holder is dropped in both cases
        tokio::select! {
            biased;
            () = tenure.ended.notified() => {}
            () = renew => {}
        }
    }

    fn begin(&self, host: &str, holder: &Holder) -> Rc<LockHold> {
        let tenure = Rc::new(LockHold { marker: holder.marker.clone(), ended: Notify::new() });
        self.hold(host, &tenure, holder);
        tenure
    }
}

impl Lease {
    /// Takes a lock, and starts to renew it.
    pub(super) async fn take(mut claim: Claim, is_manager: bool) -> Result<Self, Refusal> {
        let mut holder = claim.take().await?;
        let host = claim.shell.link.host.clone();
        let leases = leases();
        let mut tenure = leases.begin(&host, &holder);
        let busy_timeout = claim.busy_timeout.clone();
        let (keep, renewal) = abortable({
            let host = host.clone();
            let leases = leases.clone();
            async move {
                let mut retakes = 0..MAX_RETAKES;
                let refusal = loop {
                    leases.renew(&host, &tenure, holder).await;
                    leases.set(&host, State::Retaking);
                    if retakes.next().is_none() {
                        let reason = format!("the lock was interrupted {MAX_RETAKES} times");
                        break Refusal::Failed(io::Error::other(reason));
                    }
                    holder = match claim.take().await {
                        Ok(holder) => holder,
                        Err(refusal) => break refusal,
                    };
                    tenure = leases.begin(&host, &holder);
                };
                leases.set(&host, after_refusal(&claim.shell.link, refusal, is_manager));
            }
        });
        supervisor::spawn(keep.map(drop));
        Ok(Self { host, leases, renewal, busy_timeout })
    }

    /// Makes each retake wait long enough for a change with this time limit.
    pub(super) fn allow_for(&self, limit: Duration) {
        self.busy_timeout.set(self.busy_timeout.get().max(limit.saturating_add(LEASE)));
    }

    /// Waits until the command's locks are confirmed, and returns the tenure of this one.
    pub(super) async fn tenure(&self) -> io::Result<Rc<LockHold>> {
        self.leases.confirm().await.map_err(io::Error::other)?;
        match self.leases.0.borrow().get(&self.host) {
            Some(State::Held { tenure, .. }) => Ok(tenure.clone()),
            Some(State::Unreachable(reason)) => Err(io::Error::other(reason.clone())),
            _ => Err(io::Error::other("the lock is not held")),
        }
    }

    /// Has the lock retaken if `tenure` still lasts. That waits for the scripts of the tenure.
    pub(super) fn end(&self, tenure: &Rc<LockHold>) {
        let is_current = matches!(
            self.leases.0.borrow().get(&self.host),
            Some(State::Held { tenure: current, .. }) if Rc::ptr_eq(current, tenure)
        );
        if is_current {
            tenure.ended.notify_one();
            self.leases.set(&self.host, State::Retaking);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewal.abort();
        self.leases.0.send_modify(|states| _ = states.remove(&self.host));
    }
}

fn after_refusal(link: &Link, refusal: Refusal, is_manager: bool) -> State {
    let host = &link.host;
    let elsewhere = if link.carries_api() { " and another manager in -H" } else { "" };
    let lost = Failure::new(format!("this command has lost its lock on {host}"));
    match refusal {
        Refusal::Taken(rival) => State::Lost(
            lost.because_of(format!("another command took it meanwhile, run by {rival}")).hint(
                "when that command has finished, run this one again if its files are still current",
            ),
        ),
        // A command cannot skip its own host.
        Refusal::Failed(error) if is_manager && link.is_local() => {
            State::Lost(lost.because(&error).hint("run this command again"))
        }
        Refusal::Failed(error) if is_manager => State::Lost(lost.because(&error).hint(format!(
            "run this command again when {host} is reachable, or with --skip-host {host}{elsewhere}"
        ))),
        Refusal::Failed(error) => State::Unreachable(error.to_string()),
    }
}
