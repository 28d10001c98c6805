//! Delays a new container's queries for service names until the agent knows the container's
//! services.
//!
//! Docker tells a network plugin nothing about a container, and lists it only once it runs. A
//! server that binds to its own service name resolves that name at once, and exits if it gets the
//! VIP. The container's own task name and PTR record do not exist yet either. External names wait
//! too if the container may have an `allow_to` list.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::SharedZones;
use crate::answer::depends_on_identity;
use crate::packet::queried_name;

/// The held queries of one sandbox.
#[derive(Debug)]
pub(super) struct Hold {
    sandbox: String,
    zones: SharedZones,
    room: Arc<Semaphore>,
    /// The first held query sets this deadline, and later queries share it. A sandbox that is never
    /// identified is therefore delayed only once.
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
        let has_expired = || self.deadline.get().is_some_and(|at| *at <= Instant::now());
        if !self.is_unidentified() || has_expired() {
            return None;
        }
        let name = queried_name(packet)?;
        if !depends_on_identity(&self.zones.read(), &self.sandbox, &name) {
            return None;
        }
        let deadline = *self.deadline.get_or_init(|| Instant::now() + MAX_HOLD);
        let permit = self.room.clone().try_acquire_owned().ok()?;
        Some(HeldQuery { deadline, _permit: permit })
    }

    /// Waits until the sandbox is identified, or the deadline passes.
    pub(super) async fn wait(&self, query: &HeldQuery) {
        loop {
            let mut changed = pin!(self.zones.changed.notified());
            changed.as_mut().enable();
            if !self.is_unidentified() || timeout_at(query.deadline, changed).await.is_err() {
                return;
            }
        }
    }

    fn is_unidentified(&self) -> bool {
        self.zones.read().sandboxes.get(&self.sandbox).is_some_and(|view| view.unidentified)
    }
}

/// The longest delay of a query. It is below the 5 s resolver timeout of glibc, musl and Go.
const MAX_HOLD: Duration = Duration::from_secs(4);
/// The limit on held queries per sandbox. Further queries are answered at once from the shared
/// names.
const HELD_PER_SANDBOX: usize = 1024;

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Message, MessageType, OpCode, Query};
    use hickory_proto::rr::{Name, RecordType};

    use super::*;
    use crate::{SandboxView, Zone, Zones, ZonesChange};

    /// The hold of an unidentified sandbox, and a query that depends on its identity.
    fn hold() -> (Hold, Message) {
        let (mut zones, mut zone) = (Zones::default(), Zone::default());
        zone.scoped_names.insert("web".into());
        zones.networks.insert("n".into(), zone);
        let view =
            SandboxView { networks: vec!["n".into()], unidentified: true, ..Default::default() };
        zones.sandboxes.insert("s".into(), view.into());
        let shared = SharedZones::default();
        shared.apply(ZonesChange::whole(&zones));
        let mut query = Message::new(1, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(Name::from_ascii("web.").unwrap(), RecordType::A));
        (Hold::new("s".into(), shared), query)
    }

    #[test]
    fn held_queries_are_bounded() {
        let (hold, query) = hold();
        let packet = query.to_vec().unwrap();
        let held: Vec<_> = (0..=HELD_PER_SANDBOX).filter_map(|_| hold.admit(&packet)).collect();
        assert_eq!(held.len(), HELD_PER_SANDBOX);
        drop(held);
        assert!(hold.admit(&packet).is_some());
    }

    #[test]
    fn nothing_is_held_after_the_deadline() {
        let (hold, query) = hold();
        hold.deadline.set(Instant::now()).unwrap();
        assert!(hold.admit(&query.to_vec().unwrap()).is_none());
    }

    #[test]
    fn invalid_queries_are_not_held() {
        let (hold, query) = hold();
        let (mut response, mut two_questions) = (query.clone(), query.clone());
        response.metadata.message_type = MessageType::Response;
        two_questions.add_queries(query.queries);
        for message in [response, two_questions] {
            assert!(hold.admit(&message.to_vec().unwrap()).is_none());
        }
    }
}
