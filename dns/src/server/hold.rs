//! Delays a new container's queries for service names until the agent knows the container's services.
//!
//! Docker tells a network plugin nothing about a container, and lists it only once it runs. A server that binds to its own
//! service name resolves that name at once, and exits if it gets the VIP.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hickory_proto::op::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::SharedZones;
use crate::answer::depends_on_identity;
use crate::zone::Zones;

/// The held queries of one sandbox.
#[derive(Debug)]
pub(super) struct Hold {
    sandbox: String,
    zones: SharedZones,
    room: Arc<Semaphore>,
    /// Set by the first held query. If the sandbox is never identified, it is delayed only once.
    deadline: OnceLock<Instant>,
}

/// A query that has to wait.
pub(super) struct HeldQuery {
    deadline: Instant,
    _permit: OwnedSemaphorePermit,
}

impl Hold {
    pub(super) fn new(sandbox: String, zones: SharedZones) -> Self {
        let room = Arc::new(Semaphore::new(HELD_PER_SANDBOX));
        Self { sandbox, zones, room, deadline: OnceLock::new() }
    }

    /// `None` if the query is to be answered now.
    pub(super) fn admit(&self, packet: &[u8]) -> Option<HeldQuery> {
        let zones = self.zones.read();
        if !self.is_unidentified(&zones) {
            return None;
        }
        let question = Message::from_vec(packet).ok()?.queries.pop()?;
        if !depends_on_identity(&zones, &self.sandbox, question.name()) {
            return None;
        }
        let deadline = *self.deadline.get_or_init(|| Instant::now() + MAX_HOLD);
        let permit = self.room.clone().try_acquire_owned().ok()?;
        (Instant::now() < deadline).then_some(HeldQuery { deadline, _permit: permit })
    }

    /// Waits until the sandbox is identified, or the deadline passes.
    pub(super) async fn wait(&self, query: &HeldQuery) {
        loop {
            let mut changed = pin!(self.zones.changed.notified());
            changed.as_mut().enable();
            let is_unidentified = self.is_unidentified(&self.zones.read());
            if !is_unidentified || timeout_at(query.deadline, changed).await.is_err() {
                return;
            }
        }
    }

    fn is_unidentified(&self, zones: &Zones) -> bool {
        zones.sandboxes.get(&self.sandbox).is_some_and(|view| view.unidentified)
    }
}

/// Below the 5 s timeout of the resolvers of glibc, musl and Go.
const MAX_HOLD: Duration = Duration::from_secs(4);
/// Further queries get the shared answer at once.
const HELD_PER_SANDBOX: usize = 64;
