//! Schedules dials that no message triggers: to the configured contacts after a start, and to members whose address is
//! unverified or not their preferred one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::debug;
use words::{Backoff, NodeId};

use super::hello::DialError;
use super::link::Link;
use super::peers::Peers;

/// The addresses to dial, and the retry timer for each member.
pub(super) struct Contacts {
    given: Vec<SocketAddr>,
    again: RetryTimer,
    sought: BTreeMap<NodeId, (DialTarget, RetryTimer)>,
    /// For members that are or were spoken with at a worse address, how long a better one is left alone: longer each
    /// time, as long as it goes on.
    better: BTreeMap<NodeId, RetryTimer>,
}

/// The candidate addresses of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DialTarget {
    pub(super) addresses: Vec<SocketAddr>,
    /// Whether it is spoken with at another one, which is not as good.
    pub(super) is_known: bool,
    /// Whether it has never proved any.
    pub(super) is_new: bool,
}

struct RetryTimer {
    until: Instant,
    /// How many pauses were started.
    count: u32,
}

impl Contacts {
    /// `given` by the operator, or the peer joined through.
    pub(super) fn new(given: Vec<SocketAddr>) -> Self {
        Self {
            given,
            again: RetryTimer::over(Instant::now()),
            sought: BTreeMap::new(),
            better: BTreeMap::new(),
        }
    }

    /// Dials the members of `sought` that are due, and the configured contacts while no connection is open.
    ///
    /// Returns those that are to be greeted by a sealed datagram instead. That proves an address as well, and spares
    /// every member a handshake with every newcomer.
    /// It is heard only once the other has our records, and then that greets us.
    #[must_use]
    pub(super) fn seek(
        &mut self,
        now: Instant,
        peers: &Peers,
        sought: impl Iterator<Item = (NodeId, DialTarget)>,
    ) -> Vec<NodeId> {
        let (dialled, greeted) = self.due(now, sought);
        for node in dialled {
            let (peers, addresses) = (peers.clone(), self.sought[&node].0.addresses.clone());
            spawn(async move { peers.dial_each(&addresses, node).await });
        }
        if peers.any_open() {
            self.again = RetryTimer::over(now);
        } else if self.again.take(now, REDIAL) {
            for address in self.given.iter().copied() {
                let peers = peers.clone();
                spawn(async move { peers.dial(address, None).await });
            }
        }
        greeted
    }

    /// Whom to dial now, and whom to greet.
    fn due(
        &mut self,
        now: Instant,
        sought: impl Iterator<Item = (NodeId, DialTarget)>,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let mut known = std::mem::take(&mut self.sought);
        let (mut dialled, mut greeted) = (Vec::new(), Vec::new());
        // Who has waited longest comes first, or many dead ones would have all the turns.
        let mut sought: Vec<_> = sought.collect();
        sought.sort_by_cached_key(|(node, _)| known.get(node).map(|(_, pause)| pause.until));
        for (node, sought) in sought {
            let pause = known.remove(&node).filter(|(before, _)| *before == sought);
            let is_new = pause.is_none();
            let mut pause = pause.map_or(RetryTimer::over(now), |(_, pause)| pause);
            let may_dial = dialled.len() < MAX_BEGUN;
            let is_due = if sought.is_new && sought.addresses.len() == 1 && pause.count < GREETINGS
            {
                if greeted.len() < MAX_GREETED && pause.take(now, REDIAL) {
                    greeted.push(node);
                }
                false
            } else if sought.is_known {
                let better = self.better.entry(node).or_insert(RetryTimer::over(now));
                if is_new {
                    better.begin(now, BETTER_ADDRESS);
                }
                may_dial && better.take(now, BETTER_ADDRESS)
            } else {
                may_dial && pause.take(now, REDIAL)
            };
            dialled.extend(is_due.then_some(node));
            self.sought.insert(node, (sought, pause));
        }
        self.better
            .retain(|_, pause| now.saturating_duration_since(pause.until) < BETTER_ADDRESS.max);
        (dialled, greeted)
    }
}

impl RetryTimer {
    fn over(now: Instant) -> Self {
        Self { until: now, count: 0 }
    }

    /// Whether it is over; begins a longer one then.
    fn take(&mut self, now: Instant, backoff: Backoff) -> bool {
        let over = now >= self.until;
        if over {
            self.begin(now, backoff);
        }
        over
    }

    fn begin(&mut self, now: Instant, backoff: Backoff) {
        self.until = now + backoff.delay(self.count);
        self.count = self.count.saturating_add(1);
    }
}

fn spawn(dialling: impl Future<Output = Result<Arc<Link>, DialError>> + Send + 'static) {
    tokio::spawn(async move {
        if let Err(error) = dialling.await {
            debug!(error = &error as &dyn std::error::Error, "dial failed");
        }
    });
}

/// Members dialled at once.
const MAX_BEGUN: usize = 8;
/// Members greeted at once: their answers fit the budget for datagrams from new addresses.
const MAX_GREETED: usize = 64;
/// Greetings by datagram before a new member is dialled instead.
const GREETINGS: u32 = 3;
const REDIAL: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(15) };
/// A preferred address may be unreachable from here, belong to another host, or flap. It is retried rarely, and less
/// often each time.
const BETTER_ADDRESS: Backoff =
    Backoff { first: Duration::from_secs(10), max: Duration::from_secs(3600) };

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn unreachable_members_do_not_starve_other_dials() {
        let (mut contacts, start) = (Contacts::new(Vec::new()), Instant::now());
        let addresses = vec![([192, 0, 2, 1], 7947).into()];
        let sought = DialTarget { addresses, is_known: false, is_new: false };
        let all = || (0..200).map(|n| (NodeId::from_bytes([n; 16]), sought.clone()));
        let mut tried = BTreeSet::new();
        for second in 0..200 / MAX_BEGUN as u64 {
            let (dialled, _) = contacts.due(start + Duration::from_secs(second), all());
            assert_eq!(dialled.len(), MAX_BEGUN);
            tried.extend(dialled);
        }
        assert_eq!(tried.len(), 200);
    }
}
