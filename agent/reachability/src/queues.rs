//! The probe queues. Each has its own rate limit, so a host's probe rate does not depend on the
//! number of its peers, and one kind of probe cannot delay another.
//!
//! A queue releases the tunnel that has been due longest. A queue with more tunnels than its rate
//! allows is therefore a round robin.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::tunnels::Tunnel;

/// Why a tunnel is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queue {
    /// A reply is missing, or the tunnel's status may have changed.
    Urgent,
    /// It has no first result yet.
    Pending,
    /// Its peer is an egress node.
    Egress,
    /// It carries traffic.
    Busy,
    /// It is serving a flap penalty.
    Recovering,
    /// The tunnel works, but the peer's agent does not respond. If the peer's host now failed too,
    /// SWIM would report no change.
    AgentDown,
    /// It is down, although the peer's agent may be up.
    Blocked,
    /// It is down, and so is the peer's agent.
    HostDown,
    /// DNS records or services point through it.
    InUse,
    /// It only carries a shared network.
    Idle,
}

impl Queue {
    /// All queues, in declaration order.
    const ALL: [Self; 10] = [
        Self::Urgent,
        Self::Pending,
        Self::Egress,
        Self::Busy,
        Self::Recovering,
        Self::AgentDown,
        Self::Blocked,
        Self::HostDown,
        Self::InUse,
        Self::Idle,
    ];

    /// The maximum number of probes per window, and the window's length. A burst is small enough
    /// for its replies to fit a socket's buffer.
    fn limit(self) -> (usize, Duration) {
        let (probes, window_ms) = match self {
            Self::Urgent => (64, 25),
            Self::Pending => (64, 100),
            Self::Egress | Self::Busy | Self::Recovering => (16, 250),
            Self::AgentDown | Self::Blocked | Self::InUse => (8, 500),
            Self::HostDown => (4, 500),
            Self::Idle => (2, 1250),
        };
        (probes, Duration::from_millis(window_ms))
    }
}

/// The tunnels of each [`Queue`], by the time at which they are due.
#[derive(Debug, Default)]
pub(crate) struct Queues([Waiting; Queue::ALL.len()]);

#[derive(Debug, Default)]
struct Waiting {
    tunnels: BTreeSet<(Instant, Tunnel)>,
    /// The end of the current window, and the probes that are left in it.
    window: Option<(Instant, usize)>,
}

impl Queues {
    pub(crate) fn insert(&mut self, queue: Queue, due: Instant, tunnel: Tunnel) {
        self.0[queue as usize].tunnels.insert((due, tunnel));
    }

    pub(crate) fn remove(&mut self, queue: Queue, due: Instant, tunnel: Tunnel) {
        self.0[queue as usize].tunnels.remove(&(due, tunnel));
    }

    /// The tunnels of a queue, in the order in which they are probed.
    pub(crate) fn tunnels(&self, queue: Queue) -> impl Iterator<Item = Tunnel> {
        self.0[queue as usize].tunnels.iter().map(|(_, tunnel)| *tunnel)
    }

    /// The tunnels to probe now. They stay queued until the caller reschedules them.
    pub(crate) fn due(&mut self, now: Instant, is_limited: bool) -> Vec<Tunnel> {
        let mut all = Vec::new();
        for (queue, Waiting { tunnels, window }) in Queue::ALL.into_iter().zip(&mut self.0) {
            let (probes, length) = queue.limit();
            let (end, left) =
                window.filter(|(end, _)| *end > now).unwrap_or((now + length, probes));
            let due = tunnels.iter().take_while(|(due, _)| *due <= now).map(|(_, tunnel)| *tunnel);
            let before = all.len();
            all.extend(due.take(if is_limited { left } else { usize::MAX }));
            if is_limited && all.len() > before {
                *window = Some((end, left - (all.len() - before)));
            }
        }
        all
    }

    /// When [`Self::due`] next returns a tunnel.
    pub(crate) fn next_due(&self, is_limited: bool) -> Option<Instant> {
        let next = |waiting: &Waiting| {
            let (due, _) = *waiting.tunnels.first()?;
            Some(match waiting.window {
                Some((end, 0)) if is_limited => due.max(end),
                _ => due,
            })
        };
        self.0.iter().filter_map(next).min()
    }
}
