//! Schedules dials that no message triggers: to the configured contacts after a start, and to
//! members whose address is unverified or not their preferred one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use types::{Backoff, NodeId};

/// The addresses to dial, and the retry timer for each member.
pub(super) struct Contacts {
    given: Vec<SocketAddr>,
    again: RetryTimer,
    attempts: BTreeMap<NodeId, DialAttempt>,
    greetings: Queue,
    dials: Queue,
    /// The backoff for retrying a better address. It outlives a member's entry in `attempts`, so
    /// that it grows while the address flaps.
    better: BTreeMap<NodeId, RetryTimer>,
}

/// Members, ordered by the time of their next greeting or dial. A member that has not been tried
/// yet has `None`, and comes first.
type Queue = BTreeSet<(Option<Instant>, NodeId)>;

struct DialAttempt {
    target: DialTarget,
    retry: RetryTimer,
    /// The time under which the member is listed in `greetings` or `dials`.
    turn: Option<Instant>,
}

/// The candidate addresses of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DialTarget {
    pub(super) addresses: Vec<SocketAddr>,
    /// Whether this node already reaches the member at a less preferred address.
    pub(super) is_known: bool,
    /// Whether the member has never proved an address.
    pub(super) is_new: bool,
}

struct RetryTimer {
    until: Instant,
    /// The number of backoff delays so far.
    count: u32,
}

impl Contacts {
    /// `given` holds the configured contacts, or the peer that this node joined through.
    pub(super) fn new(now: Instant, given: Vec<SocketAddr>) -> Self {
        Self {
            given,
            again: RetryTimer::over(now),
            attempts: BTreeMap::new(),
            greetings: Queue::new(),
            dials: Queue::new(),
            better: BTreeMap::new(),
        }
    }

    /// Sets the addresses at which to dial `node`; `None` if its preferred address is already in
    /// use. A new target restarts the retries.
    pub(super) fn set(&mut self, now: Instant, node: NodeId, target: Option<DialTarget>) {
        if self.attempts.get(&node).map(|attempt| &attempt.target) == target.as_ref() {
            return;
        }
        if let Some(DialAttempt { turn, .. }) = self.attempts.remove(&node) {
            self.greetings.remove(&(turn, node));
            self.dials.remove(&(turn, node));
        }
        let Some(target) = target else { return };
        let turn = target.is_known.then(|| {
            let better = self.better.entry(node).or_insert(RetryTimer::over(now));
            if now >= better.until + BETTER_ADDRESS.max {
                *better = RetryTimer::over(now);
            }
            better.begin(now, BETTER_ADDRESS)
        });
        let by_datagram = target.is_new && target.addresses.len() == 1;
        let queue = if by_datagram { &mut self.greetings } else { &mut self.dials };
        queue.insert((turn, node));
        self.attempts.insert(node, DialAttempt { target, retry: RetryTimer::over(now), turn });
    }

    /// Forgets a node that is no longer a member.
    pub(super) fn forget(&mut self, now: Instant, node: NodeId) {
        self.set(now, node, None);
        self.better.remove(&node);
    }

    /// The members to greet with a datagram now. The reply proves an address, so members need no
    /// handshake with every new node. A member that lacks this node's records ignores the greeting,
    /// and sends its own once it has them.
    pub(super) fn greetings_due(&mut self, now: Instant) -> Vec<NodeId> {
        let due = take_due(&mut self.greetings, now, MAX_GREETED);
        for node in &due {
            let Some(attempt) = self.attempts.get_mut(node) else { continue };
            attempt.turn = Some(attempt.retry.begin(now, REDIAL));
            let again = attempt.retry.count < GREETINGS;
            let queue = if again { &mut self.greetings } else { &mut self.dials };
            queue.insert((attempt.turn, *node));
        }
        due
    }

    /// At most `limit` members to dial now, the longest waiting first.
    pub(super) fn dials_due(
        &mut self,
        now: Instant,
        limit: usize,
    ) -> Vec<(NodeId, Vec<SocketAddr>)> {
        let mut dials = Vec::new();
        for node in take_due(&mut self.dials, now, MAX_BEGUN.min(limit)) {
            let Some(attempt) = self.attempts.get_mut(&node) else { continue };
            attempt.turn = Some(match self.better.get_mut(&node) {
                Some(better) if attempt.target.is_known => better.begin(now, BETTER_ADDRESS),
                _ => attempt.retry.begin(now, REDIAL),
            });
            self.dials.insert((attempt.turn, node));
            dials.push((node, attempt.target.addresses.clone()));
        }
        dials
    }

    /// The configured contacts to dial now. None is dialled while this node `is_connected` to any
    /// member.
    pub(super) fn given_due(&mut self, now: Instant, is_connected: bool) -> Vec<SocketAddr> {
        if is_connected {
            self.again = RetryTimer::over(now);
        } else if self.again.until <= now {
            self.again.begin(now, REDIAL);
            return self.given.clone();
        }
        Vec::new()
    }
}

fn take_due(queue: &mut Queue, now: Instant, limit: usize) -> Vec<NodeId> {
    let next = || {
        queue.first().filter(|(turn, _)| *turn <= Some(now))?;
        queue.pop_first().map(|(_, node)| node)
    };
    std::iter::from_fn(next).take(limit).collect()
}

impl RetryTimer {
    fn over(now: Instant) -> Self {
        Self { until: now, count: 0 }
    }

    /// Starts the next, longer backoff delay, and returns its end.
    fn begin(&mut self, now: Instant, backoff: Backoff) -> Instant {
        self.until = now + backoff.delay(self.count);
        self.count = self.count.saturating_add(1);
        self.until
    }
}

/// The maximum number of members that one call of `dials_due` returns.
const MAX_BEGUN: usize = 8;
/// The maximum number of members that are greeted at once. Their replies must fit the rate limit
/// for datagrams from new addresses.
const MAX_GREETED: usize = 64;
/// The number of greeting datagrams after which a new member is dialled instead.
const GREETINGS: u32 = 3;
const REDIAL: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(15) };
/// A preferred address may be unreachable from here, belong to another host, or flap. It is retried
/// rarely, and less often each time.
const BETTER_ADDRESS: Backoff =
    Backoff { first: Duration::from_secs(10), max: Duration::from_secs(3600) };

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 16]);

    fn target(is_known: bool, is_new: bool) -> Option<DialTarget> {
        Some(DialTarget { addresses: vec![([192, 0, 2, 1], 7947).into()], is_known, is_new })
    }

    /// Returns the times of the greetings and the times of the dials, in seconds.
    fn turns(contacts: &mut Contacts, start: Instant, seconds: u64) -> (Vec<u64>, Vec<u64>) {
        let at = |second: &u64| start + Duration::from_secs(*second);
        let (mut greeted, mut dialled) = (Vec::new(), Vec::new());
        for second in 0..seconds {
            greeted.extend(contacts.greetings_due(at(&second)).iter().map(|_| second));
            dialled.extend(contacts.dials_due(at(&second), 1).iter().map(|_| second));
        }
        (greeted, dialled)
    }

    #[test]
    fn unreachable_members_do_not_starve_other_dials() {
        let start = Instant::now();
        let mut contacts = Contacts::new(start, Vec::new());
        for n in 0..200 {
            contacts.set(start, NodeId::from_bytes([n; 16]), target(false, false));
        }
        assert!(contacts.dials_due(start, 0).is_empty(), "no slot is spare");
        let mut tried = BTreeSet::new();
        for second in 0..200 / MAX_BEGUN as u64 {
            let dialled = contacts.dials_due(start + Duration::from_secs(second), usize::MAX);
            assert_eq!(dialled.len(), MAX_BEGUN);
            tried.extend(dialled);
        }
        assert_eq!(tried.len(), 200);
    }

    #[test]
    fn a_new_member_is_greeted_three_times_and_then_dialled() {
        let start = Instant::now();
        let mut contacts = Contacts::new(start, Vec::new());
        contacts.set(start, NODE, target(false, true));
        assert_eq!(turns(&mut contacts, start, 46), (vec![0, 1, 3], vec![7, 15, 30, 45]));
        contacts.set(start, NODE, None);
        assert_eq!(turns(&mut contacts, start, 100), (vec![], vec![]));
    }

    #[test]
    fn a_flapping_preferred_address_is_retried_less_and_less_often() {
        let mut now = Instant::now();
        let mut contacts = Contacts::new(now, Vec::new());
        let mut first_retry = |now| {
            contacts.set(now, NODE, None);
            contacts.set(now, NODE, target(true, false));
            (1..100).find(|s| !contacts.dials_due(now + Duration::from_secs(*s), 1).is_empty())
        };
        assert_eq!(first_retry(now), Some(10));
        now += Duration::from_secs(60);
        assert_eq!(first_retry(now), Some(40));
        now += 2 * BETTER_ADDRESS.max;
        assert_eq!(first_retry(now), Some(10), "it has been stable for long");
    }

    #[test]
    fn configured_contacts_are_dialled_only_without_a_connection() {
        let start = Instant::now();
        let mut contacts = Contacts::new(start, vec![([192, 0, 2, 1], 7947).into()]);
        let is_due = |second: &u64| {
            let is_connected = (8..20).contains(second);
            !contacts.given_due(start + Duration::from_secs(*second), is_connected).is_empty()
        };
        assert_eq!((0..23).filter(is_due).collect::<Vec<_>>(), [0, 1, 3, 7, 20, 21]);
    }
}
