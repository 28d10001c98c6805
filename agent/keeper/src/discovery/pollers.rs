//! Makes Traefik's Swarm provider follow changes at once, and tracks what it has read.
//!
//! The provider ignores events, and polls every 15 s. Its request for the services is therefore held
//! until the routes change. After a burst of changes it still waits for its next tick, so an update
//! waits until it has polled.
//!
//! Behind a socket proxy, several instances look like one process. Their polls are not held, and an
//! update waits for a whole interval.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keeper_types::discovery::swarm::{Service, Swarm};
use parking_lot::Mutex;
use tokio::time::Instant;
use types::swarm_api::TRAEFIK_POLL_INTERVAL;

/// The longest hold.
pub(super) const MAX_HOLD: Duration = Duration::from_secs(300);
/// How long after its last poll a client is still expected to poll again.
pub(super) const EXPIRY: Duration = Duration::from_secs(65);
const MAX_PROCESSES: usize = 128;

/// Identifies what Traefik makes of a state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RoutesVersion {
    number: u64,
    since: Instant,
}

impl RoutesVersion {
    pub(super) fn for_state(swarm: &Swarm, previous: Option<(&Swarm, Self)>) -> Self {
        match previous {
            Some((state, version)) if routes(state).eq(routes(swarm)) => version,
            Some((_, version)) => Self { number: version.number + 1, since: Instant::now() },
            None => Self { number: 0, since: Instant::now() },
        }
    }
}

/// What Traefik reads. It needs a label with the port, so it skips a service without its labels.
fn routes(swarm: &Swarm) -> impl Iterator<Item = impl PartialEq> {
    let is_routed = |service: &&Service| {
        service.labels.keys().any(|key| key.to_ascii_lowercase().starts_with("traefik."))
            && (service.has_servers() || service.stand_in.is_some())
    };
    swarm.services.values().filter(is_routed).map(|service| {
        let running = service.tasks.iter().filter(|task| task.is_running);
        let servers: Vec<_> = running.map(|task| &task.attachments).collect();
        (&service.name, &service.labels, &service.stand_in, &service.vips, servers)
    })
}

/// The instances of Traefik that poll one socket.
#[derive(Default)]
pub(super) struct Pollers {
    by_pid: Mutex<BTreeMap<i32, Poller>>,
    /// The time of the last poll through a socket proxy.
    relayed_at: Mutex<Option<Instant>>,
    /// When this keeper took the socket over. It knows no client until that one polls again.
    restarted_at: Mutex<Option<Instant>>,
}

struct Poller {
    /// The state of its last list of services. The rest of that poll is answered from it.
    state: Arc<Swarm>,
    version: RoutesVersion,
    /// Whether its last poll found a change.
    has_found_change: bool,
    expires_at: Instant,
    /// Whether it is in a held poll, or has given one up because of its `httpClientTimeout`.
    has_unanswered_poll: bool,
}

impl Pollers {
    pub(super) fn note_restart(&self) {
        *self.restarted_at.lock() = Some(Instant::now());
    }

    /// Notes that Traefik has listed the services of `state`. A relayed poll has no `pid`.
    pub(super) fn note_poll(&self, pid: Option<i32>, state: &Arc<Swarm>, version: RoutesVersion) {
        let now = Instant::now();
        let mut by_pid = self.by_pid.lock();
        by_pid.retain(|_, poller| now < poller.expires_at);
        let earlier = pid.and_then(|pid| by_pid.remove(&pid));
        let Some(pid) = pid.filter(|_| by_pid.len() < MAX_PROCESSES) else {
            *self.relayed_at.lock() = Some(now);
            return;
        };
        let has_found_change = earlier.as_ref().is_some_and(|earlier| earlier.version != version);
        let poller = Poller {
            state: state.clone(),
            version,
            has_found_change,
            expires_at: now + EXPIRY,
            has_unanswered_poll: earlier.is_some_and(|earlier| earlier.has_unanswered_poll),
        };
        by_pid.insert(pid, poller);
    }

    /// The state from which a process's current poll is answered.
    pub(super) fn state_for(&self, pid: i32) -> Option<Arc<Swarm>> {
        self.by_pid.lock().get(&pid).map(|poller| poller.state.clone())
    }

    /// Whether a process's current poll makes it reload.
    pub(super) fn has_found_change(&self, pid: i32) -> bool {
        self.by_pid.lock().get(&pid).is_some_and(|poller| poller.has_found_change)
    }

    /// Whether a running Traefik has yet to read the `current` routes.
    pub(super) fn has_stale(&self, current: RoutesVersion) -> bool {
        let has_relay = self.relayed_at.lock().is_some_and(|at| at.elapsed() < EXPIRY);
        let is_stale = |(pid, poller): (&i32, &Poller)| {
            poller.version != current
                && Instant::now() < poller.expires_at
                && Path::new(&format!("/proc/{pid}")).exists()
        };
        has_relay && current.since.elapsed() <= TRAEFIK_POLL_INTERVAL
            || self.restarted_at.lock().is_some_and(|at| at.elapsed() <= TRAEFIK_POLL_INTERVAL)
            || self.by_pid.lock().iter().any(is_stale)
    }

    /// Returns whether a process's poll may be held.
    pub(super) fn begin_hold(&self, pid: i32, current: RoutesVersion) -> bool {
        let mut by_pid = self.by_pid.lock();
        let Some(poller) = by_pid.get_mut(&pid) else { return false };
        if poller.version != current || poller.has_unanswered_poll {
            return false;
        }
        poller.has_unanswered_poll = true;
        poller.expires_at = Instant::now() + MAX_HOLD + EXPIRY;
        true
    }

    pub(super) fn end_hold(&self, pid: i32) {
        if let Some(poller) = self.by_pid.lock().get_mut(&pid) {
            poller.has_unanswered_poll = false;
        }
    }
}
