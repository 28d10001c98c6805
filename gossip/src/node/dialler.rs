//! Schedules dials. An *attempt* dials a peer's addresses 250 ms apart until one responds (Happy
//! Eyeballs, RFC 8305). At most 16 dials run at once, and the others wait in order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use types::{Backoff, NodeId};

use super::interface::{DialId, RequestId};

/// The dials that run or wait, and the backoff of peers that did not respond.
#[derive(Default)]
pub(super) struct Dialler {
    dials: BTreeMap<DialId, Dial>,
    /// The dials that have not started, by their earliest start.
    queue: BTreeSet<(Instant, DialId)>,
    backoff: BTreeMap<NodeId, DialBackoff>,
    next_id: u64,
}

/// One dial of an attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dial {
    pub(super) address: SocketAddr,
    /// The node that must respond; `None` accepts any member.
    pub(super) expected: Option<NodeId>,
    pub(super) purpose: Purpose,
    not_before: Instant,
    /// The first and last dial of its attempt.
    attempt: (DialId, DialId),
}

/// What waits for the result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Nothing: the handshake itself is the purpose.
    Background,
    /// The messages and requests that are queued for this member.
    Waiters(NodeId),
    /// One request.
    Request(RequestId),
}

struct DialBackoff {
    until: Instant,
    failures: u32,
}

impl Dialler {
    /// Begins an attempt. Does nothing if there are no addresses.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        addresses: &[SocketAddr],
        expected: Option<NodeId>,
        purpose: Purpose,
    ) {
        let attempt = (DialId(self.next_id + 1), DialId(self.next_id + addresses.len() as u64));
        for (address, index) in addresses.iter().copied().zip(0..) {
            self.next_id += 1;
            let id = DialId(self.next_id);
            let not_before = now + STAGGER * index;
            self.dials.insert(id, Dial { address, expected, purpose, not_before, attempt });
            self.queue.insert((not_before, id));
        }
    }

    /// The next dial to start.
    pub(super) fn poll(&mut self, now: Instant) -> Option<(DialId, SocketAddr)> {
        self.timeout().filter(|at| *at <= now)?;
        let (_, id) = self.queue.pop_first()?;
        Some((id, self.dials.get(&id)?.address))
    }

    /// When the next dial can start; `None` while all slots are taken.
    pub(super) fn timeout(&self) -> Option<Instant> {
        let running = self.dials.len() - self.queue.len();
        self.queue.first().filter(|_| running < MAX_DIALS).map(|(at, _)| *at)
    }

    /// How many background attempts may begin. Some slots stay free, so that requests and messages
    /// do not wait behind the dials of unreachable members.
    pub(super) fn spare_slots(&self) -> usize {
        (MAX_DIALS - RESERVED).saturating_sub(self.dials.len())
    }

    /// Whether enough dials are queued to fill all slots again.
    pub(super) fn is_backlogged(&self) -> bool {
        self.queue.len() >= MAX_DIALS
    }

    pub(super) fn purpose(&self, id: DialId) -> Option<Purpose> {
        self.dials.get(&id).map(|dial| dial.purpose)
    }

    /// Ends a running dial; `None` if it was cancelled.
    pub(super) fn finish(&mut self, id: DialId) -> Option<Dial> {
        self.dials.remove(&id)
    }

    /// Whether other dials of the same attempt are still queued or running.
    pub(super) fn has_alternatives(&self, dial: &Dial) -> bool {
        self.dials.range(dial.attempt.0..=dial.attempt.1).next().is_some()
    }

    /// Cancels the other dials of a finished dial's attempt, and returns those that had started.
    pub(super) fn cancel_alternatives(&mut self, dial: &Dial) -> Vec<DialId> {
        let others = self.dials.extract_if(dial.attempt.0..=dial.attempt.1, |_, _| true);
        dequeue(&mut self.queue, others)
    }

    /// Cancels the attempt that has this purpose, and returns its dials that had started.
    pub(super) fn cancel(&mut self, purpose: Purpose) -> Vec<DialId> {
        dequeue(&mut self.queue, self.dials.extract_if(.., |_, dial| dial.purpose == purpose))
    }

    pub(super) fn is_in_backoff(&self, now: Instant, node: NodeId) -> bool {
        self.backoff.get(&node).is_some_and(|backoff| now < backoff.until)
    }

    /// Begins the next, longer backoff for `node`.
    pub(super) fn back_off(&mut self, now: Instant, node: NodeId) {
        let backoff = self.backoff.entry(node).or_insert(DialBackoff { until: now, failures: 0 });
        backoff.until = now + REDIAL.delay(backoff.failures);
        backoff.failures = backoff.failures.saturating_add(1);
    }

    pub(super) fn clear_backoff(&mut self, node: NodeId) {
        self.backoff.remove(&node);
    }
}

/// Removes `dials` from the queue, and returns those that had already started.
fn dequeue(
    queue: &mut BTreeSet<(Instant, DialId)>,
    dials: impl Iterator<Item = (DialId, Dial)>,
) -> Vec<DialId> {
    dials.filter(|(id, dial)| !queue.remove(&(dial.not_before, *id))).map(|(id, _)| id).collect()
}

const MAX_DIALS: usize = 16;
/// The number of slots that background attempts leave free.
const RESERVED: usize = 4;
/// The delay from one address of a node to the next (RFC 8305, section 8).
const STAGGER: Duration = Duration::from_millis(250);
const REDIAL: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(8) };

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(count: u8) -> Vec<SocketAddr> {
        (1..=count).map(|n| ([192, 0, 2, n], 7947).into()).collect()
    }

    #[test]
    fn addresses_are_staggered_and_a_success_cancels_the_others() {
        let (mut dialler, now, addresses) = (Dialler::default(), Instant::now(), addresses(3));
        dialler.begin(now, &addresses, None, Purpose::Background);
        let (first, address) = dialler.poll(now).unwrap();
        assert_eq!((address, dialler.poll(now)), (addresses[0], None));
        assert_eq!(dialler.timeout(), Some(now + STAGGER));
        let (second, address) = dialler.poll(now + STAGGER).unwrap();
        assert_eq!(address, addresses[1]);
        let dial = dialler.finish(second).unwrap();
        assert!(dialler.has_alternatives(&dial));
        assert_eq!(dialler.cancel_alternatives(&dial), [first]);
        assert!(dialler.timeout().is_none() && dialler.finish(first).is_none());
    }

    #[test]
    fn dials_above_the_limit_wait_for_a_slot() {
        let (mut dialler, now) = (Dialler::default(), Instant::now());
        for address in addresses(20) {
            dialler.begin(now, &[address], None, Purpose::Background);
        }
        let running: Vec<_> = std::iter::from_fn(|| dialler.poll(now)).collect();
        assert_eq!((running.len(), dialler.spare_slots(), dialler.timeout()), (16, 0, None));
        let dial = dialler.finish(running[3].0).unwrap();
        assert!(!dialler.has_alternatives(&dial));
        assert_eq!(dialler.poll(now).map(|(_, address)| address), Some(addresses(20)[16]));
        assert_eq!(dialler.poll(now), None);
    }
}
