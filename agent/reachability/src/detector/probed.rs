//! The state of one tunnel: its status, its queue, the interval between its probes, and flap
//! damping.

use std::time::{Duration, Instant};

use crate::queues::Queue;
use crate::tunnels::{Transport, TunnelStatus};

/// How important a tunnel is to this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interest {
    /// Its peer is an egress node, which may have to take over at any time.
    Egress,
    /// DNS records or services on this host point through it.
    InUse,
    /// It only carries a shared network.
    Idle,
}

/// The initial state of a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// Used until its probes fail. The first probe is delayed, because the peer may still be
    /// programming its side.
    Assumed,
    /// Probed at once, and used meanwhile: it carried traffic before this agent started.
    Inherited,
    /// Probed at once, and not used before the first reply.
    Unproven,
    /// Down until it responds, because the previous agent process reported it down.
    Down,
}

/// The probe state of one tunnel.
#[derive(Debug)]
pub(super) struct Probed {
    pub(super) interest: Interest,
    pub(super) next: Instant,
    /// Whether it has ever responded. A new peer may still be programming its side.
    pub(super) known: bool,
    /// Probes since the last reply.
    pub(super) silent: u32,
    pub(super) liveness: Liveness,
    /// When the tunnel last became [`Liveness::Down`].
    pub(super) fell_at: Instant,
    /// How many more probes must be lost, while the tunnel is down and its peer is not suspected,
    /// before it counts as blocked.
    pub(super) probes_until_blocked: u32,
    /// How many times the tunnel became unreachable without a long stable period in between.
    falls: u32,
    /// Whether SWIM suspects its peer or reports it down.
    pub(super) is_suspected: bool,
    /// Whether its next probe skips its usual queue.
    pub(super) is_urgent: bool,
    /// When the tunnel stops being busy. `None` unless probes are rate-limited.
    pub(super) busy_until: Option<Instant>,
    /// Whether it has been probed only rarely since its last reply.
    pub(super) is_stale: bool,
    /// The replies still needed to verify the tunnel to a suspected peer. Zero unless probes are
    /// rate-limited.
    pub(super) verifications: u8,
}

/// The externally visible state of a tunnel. The default is that of a tunnel that is not probed.
#[derive(Default, PartialEq)]
pub(super) struct Outcome {
    pub(super) status: Option<TunnelStatus>,
    pub(super) is_avoided: bool,
    pub(super) is_blocked: bool,
    pub(super) is_pending: bool,
    pub(super) is_active: bool,
    pub(super) is_verifying: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    /// Waiting for the first reply. `unsent` counts the probes that could not be sent.
    Pending { is_used: bool, unsent: u32 },
    /// Reachable.
    Up { since: Instant },
    /// Unreachable.
    Down,
    /// Responding again, but not used until its flap penalty has passed.
    Recovering { since: Instant },
}

impl Probed {
    pub(super) fn new(now: Instant, start: Start, is_suspected: bool) -> Self {
        let (liveness, next) = match start {
            Start::Assumed => (Liveness::Up { since: now }, now + IN_USE),
            Start::Inherited => (Liveness::Pending { is_used: true, unsent: 0 }, now),
            Start::Unproven => (Liveness::Pending { is_used: false, unsent: 0 }, now),
            Start::Down => (Liveness::Down, now),
        };
        Self {
            interest: Interest::Idle,
            next,
            known: start == Start::Down,
            silent: 0,
            liveness,
            fell_at: now,
            probes_until_blocked: BLOCKED_UNHEARD,
            falls: 0,
            is_suspected,
            is_urgent: false,
            busy_until: None,
            is_stale: false,
            verifications: 0,
        }
    }

    pub(super) fn outcome(&self, is_limited: bool) -> Outcome {
        let status = match self.liveness {
            Liveness::Pending { .. } => None,
            Liveness::Up { .. } => self.known.then_some(TunnelStatus::Up),
            Liveness::Down => Some(TunnelStatus::Down),
            Liveness::Recovering { since } => {
                Some(TunnelStatus::Recovering { until: since + self.penalty() })
            }
        };
        let is_current = !self.is_stale && (!is_limited || self.is_busy());
        Outcome {
            status,
            is_avoided: !matches!(
                self.liveness,
                Liveness::Up { .. } | Liveness::Pending { is_used: true, .. }
            ),
            is_blocked: self.liveness == Liveness::Down && self.probes_until_blocked == 0,
            is_pending: matches!(self.liveness, Liveness::Pending { .. }),
            is_active: status == Some(TunnelStatus::Up) && is_current,
            is_verifying: self.verifications > 0,
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.busy_until.is_some() || self.interest == Interest::Egress
    }

    /// Notes a message from the peer's agent. If the tunnel failed before it, the host is reachable,
    /// and a few more lost probes show that only the tunnel is not.
    pub(super) fn heard(&mut self, at: Instant, transport: Transport) {
        let limit = match transport {
            Transport::Vxlan => BLOCKED_VXLAN,
            Transport::Wireguard => BLOCKED_WIREGUARD,
        };
        if at > self.fell_at && !self.is_suspected {
            self.probes_until_blocked = self.probes_until_blocked.min(limit);
        }
    }

    pub(super) fn expedite(&mut self, now: Instant) {
        self.is_urgent = true;
        self.next = now;
    }

    pub(super) fn queue(&self) -> Queue {
        match self.liveness {
            _ if self.is_urgent => Queue::Urgent,
            Liveness::Pending { .. } => Queue::Pending,
            Liveness::Up { .. } if self.silent > 0 => Queue::Urgent,
            _ if self.interest == Interest::Egress => Queue::Egress,
            _ if self.is_busy() => Queue::Busy,
            Liveness::Recovering { .. } => Queue::Recovering,
            Liveness::Down => self.queue_while_down(),
            Liveness::Up { .. } if self.is_suspected => Queue::AgentDown,
            Liveness::Up { .. } if self.interest == Interest::Idle => Queue::Idle,
            Liveness::Up { .. } => Queue::InUse,
        }
    }

    pub(super) fn queue_while_down(&self) -> Queue {
        if self.is_suspected { Queue::HostDown } else { Queue::Blocked }
    }

    /// The shortest interval to the next probe. It is short while a reply is missing, so that a
    /// failure is detected in about a second.
    pub(super) fn pace(&self, now: Instant, is_limited: bool) -> Duration {
        match (self.liveness, self.silent, self.interest) {
            // A new endpoint is waiting for the reply.
            (Liveness::Pending { is_used: false, .. }, sent, _) => {
                FAST_INTERVAL.min(FIRST_RETRY * sent.max(1))
            }
            (Liveness::Up { .. }, BURST_FROM.., _) if !self.is_new(now, is_limited) => BURST,
            (Liveness::Pending { .. }, ..) | (Liveness::Up { .. }, 1.., _) => FAST_INTERVAL,
            _ if is_limited && (self.is_busy() || self.is_suspected) => IN_USE,
            (Liveness::Up { .. }, 0, Interest::Idle) if self.known => IDLE,
            _ => IN_USE,
        }
    }

    /// How many probes may go unanswered before the tunnel is down.
    pub(super) fn limit(&self, now: Instant, transport: Transport, is_limited: bool) -> u32 {
        match (self.liveness, transport) {
            (Liveness::Pending { is_used: false, .. }, Transport::Wireguard) => SILENT_HANDSHAKE,
            (Liveness::Pending { .. }, _) => SILENT_PENDING,
            (Liveness::Recovering { .. }, _) => SILENT_RECOVERING,
            _ if self.is_new(now, is_limited) => SILENT_AT_FIRST,
            _ => SILENT_AT_MOST,
        }
    }

    /// Whether the peer may still be programming its side. Above the probe budget, an old tunnel
    /// may lack a first reply only because the round robin has not reached it.
    fn is_new(&self, now: Instant, is_limited: bool) -> bool {
        let is_old = matches!(self.liveness, Liveness::Up { since } if now >= since + NEW_FOR);
        !(self.known || is_limited && is_old)
    }

    /// How long the tunnel must respond before it is used again: zero after one outage, and longer
    /// with each flap.
    fn penalty(&self) -> Duration {
        match self.falls {
            0 | 1 => Duration::ZERO,
            falls => types::Backoff { first: FIRST_PENALTY, max: LAST_PENALTY }.delay(falls - 2),
        }
    }

    /// Marks a recovering peer as reachable once its penalty has passed.
    pub(super) fn pass(&mut self, now: Instant) {
        if let Liveness::Recovering { since } = self.liveness
            && now >= since + self.penalty()
        {
            self.liveness = Liveness::Up { since: now };
        }
    }

    pub(super) fn fall(&mut self, now: Instant) {
        if let Liveness::Up { since } = self.liveness
            && now >= since + FORGIVEN
        {
            self.falls = 0;
        }
        // A tunnel that has never responded has not flapped.
        self.falls = (self.falls + u32::from(self.known)).min(MANY);
        self.liveness = Liveness::Down;
        self.fell_at = now;
        self.probes_until_blocked = BLOCKED_UNHEARD;
        self.verifications = 0;
    }
}

/// Unanswered probes before a peer is unreachable. With 10 % loss in each direction, the chance of
/// losing this many probes in a row is about 1 in 450 million.
const SILENT_AT_MOST: u32 = 12;
/// From this unanswered probe on, the interval is [`BURST`], so that all of them take 900 ms. The
/// first ones are slower, because a distant peer's reply may still be on its way.
const BURST_FROM: u32 = 4;
/// The limit on unanswered probes for a tunnel that is serving a flap penalty: about 6 s.
const SILENT_RECOVERING: u32 = 6;
/// The limit on unanswered probes for a peer that has never responded. The peer gets 2.5 s in total
/// to program its side.
const SILENT_AT_FIRST: u32 = 11;
/// The limit on unanswered probes for a pending tunnel: about 2.5 s.
pub(super) const SILENT_PENDING: u32 = 18;
/// The limit on unanswered probes for an unproven WireGuard tunnel: about 6 s, because a lost
/// handshake is repeated after 5 s (protocol paper, section 6.1).
const SILENT_HANDSHAKE: u32 = 42;
/// The probes, at least 1 s apart, that a failed VXLAN tunnel may lose after its peer's agent has
/// responded. A host that returns needs a moment to resolve its neighbours.
const BLOCKED_VXLAN: u32 = 4;
/// The same for WireGuard, which repeats a lost handshake after 5 s.
const BLOCKED_WIREGUARD: u32 = 8;
/// The same for a peer that is alive, but has sent nothing since the tunnel failed. In a large
/// cluster, two agents rarely talk to each other.
pub(super) const BLOCKED_UNHEARD: u32 = 60;
/// How long a new peer may need to program its side.
const NEW_FOR: Duration = Duration::from_secs(3);
pub(super) const FIRST_RETRY: Duration = Duration::from_millis(25);
const FAST_INTERVAL: Duration = Duration::from_millis(150);
const BURST: Duration = Duration::from_millis(50);
pub(super) const IN_USE: Duration = Duration::from_secs(1);
pub(super) const IDLE: Duration = Duration::from_secs(10);
const FIRST_PENALTY: Duration = Duration::from_secs(5);
const LAST_PENALTY: Duration = Duration::from_secs(300);
/// The upper limit of the flap count. The penalty has reached its maximum by then.
const MANY: u32 = 10;
/// The flap count resets after a peer has been reachable for this long.
pub(super) const FORGIVEN: Duration = Duration::from_secs(60);
