//! Takes the records that peers push, in batches if they arrive in quick succession.
//!
//! Each batch costs a disk flush, a derivation of the state, a reconcile pass and four pushes,
//! almost regardless of its size. The rate of records grows with the cluster, so a large cluster
//! limits the rate of batches. A record after a pause does not wait, and neither does a change of
//! membership.

use std::time::{Duration, Instant};

use types::NodeId;

use super::Replica;
use crate::chain::affects_membership;
use crate::record::Record;
use crate::sync::message::CHUNK;

/// The pushes that wait for the next batch. Their records are not verified yet.
#[derive(Default)]
pub(super) struct Inbox {
    pushes: Vec<(NodeId, Vec<Record>)>,
    bytes: usize,
    /// The wall clock at the last push.
    unix_ms: u64,
    not_before: Option<Instant>,
}

impl Inbox {
    /// When the next batch is due, if any push waits.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.not_before.filter(|_| !self.pushes.is_empty())
    }
}

impl Replica {
    /// Takes records that an admitted node pushed. They may wait until
    /// [`handle_timeout`](Self::handle_timeout).
    pub fn handle_push(&mut self, now: Instant, unix_ms: u64, from: NodeId, records: Vec<Record>) {
        if !self.hears(now, from) || records.is_empty() {
            return;
        }
        let is_held =
            |record: &Record| self.store.log(record.origin).is_some_and(|log| log.holds(record));
        let is_urgent = records.iter().any(|record| affects_membership(record) && !is_held(record));
        if is_urgent && !self.inbox.pushes.is_empty() {
            // Process the waiting pushes separately, because a membership change is relayed only if
            // its batch fits one message.
            self.take_batch(now);
        }
        let inbox = &mut self.inbox;
        inbox.bytes += records.iter().map(|record| record.bytes().len()).sum::<usize>();
        inbox.pushes.push((from, records));
        inbox.unix_ms = unix_ms;
        if is_urgent || inbox.bytes >= CHUNK || inbox.not_before.is_none_or(|at| at <= now) {
            self.take_batch(now);
        }
    }

    /// Stores and relays the waiting pushes.
    pub(super) fn take_batch(&mut self, now: Instant) {
        let pushes = std::mem::take(&mut self.inbox.pushes);
        self.inbox.bytes = 0;
        let rejected = self.store.rejected().count();
        let mut inserted = Vec::new();
        let mut only_sender = None;
        for (from, records) in pushes {
            self.note_returned(&records);
            let (new, is_forged) = self.store.insert_pushed(records);
            if is_forged {
                self.rounds.note_fault(now, from, "record with an invalid signature");
            }
            if !new.is_empty() {
                only_sender = (inserted.is_empty() || only_sender == Some(from)).then_some(from);
                inserted.extend(new);
            }
        }
        if self.store.rejected().count() != rejected {
            self.state_changed();
        }
        if !inserted.is_empty() && self.is_large() {
            self.inbox.not_before = Some(now + (MIN_GAP + 2 * self.lateness()).min(MAX_GAP));
        }
        self.take_new(now, self.inbox.unix_ms, only_sender, inserted);
    }
}

/// The minimum time between two batches in a large cluster, unless a batch is full or changes the
/// membership. This delay adds up per hop, and a record takes about eight hops in a cluster of a
/// thousand nodes.
const MIN_GAP: Duration = Duration::from_millis(25);
/// The upper limit of the enforced gap between two batches. An overloaded host reaches it.
const MAX_GAP: Duration = Duration::from_millis(500);
