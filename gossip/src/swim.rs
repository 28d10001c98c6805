//! SWIM failure detection: a driver around an unmodified foca.
//!
//! foca learns only of admitted nodes, and receives only packets whose sender is authenticated. The driver adds three things.
//! It *re-announces* to every admitted node that is missing, because foca forgets a lost member and stops sending when it has
//! lost all. It gives unheard members a grace period ([`meeting`]). It keeps a false [`suspicion`] from ending in a down
//! verdict.
//!
//! Verdicts are used for display and for choosing gossip peers. The data plane does not depend on them.

mod identity;
mod meeting;
mod packet;
mod suspicion;

use std::collections::{BTreeMap, VecDeque};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::{Duration, Instant};

use bytes::Bytes;
use foca::{
    Config, Foca, Incarnation, Member, NoCustomBroadcast, Notification, PeriodicParams, State,
    Timer,
};
use rand::rngs::StdRng;
use words::NodeId;

pub(crate) use self::identity::SwimId;
use self::meeting::UnheardMember;
use self::packet::{PacketError, WireCodec};
use crate::members::MemberState;

/// The SWIM part of a replica.
pub(crate) struct Swim {
    foca: Foca<SwimId, WireCodec, StdRng, NoCustomBroadcast>,
    outbox: Outbox,
    /// The admitted nodes other than this one, as they were last shown.
    peers: BTreeMap<NodeId, MemberState>,
    /// Those of them that are waited for.
    unmet: BTreeMap<NodeId, UnheardMember>,
    waits_until: Instant,
    /// Whether this process has yet to learn from anybody who else there is.
    is_new: bool,
    /// Since when members are suspected, by identity and incarnation.
    suspects: BTreeMap<(SwimId, Incarnation), Instant>,
    rng: StdRng,
    announce_at: Instant,
    tell_at: Instant,
    cluster_size: usize,
    started_as: u64,
    rejoins: u64,
    /// When peers last rejected this process's identity, and by how much its generation rose then.
    last_rejoin: Option<(Instant, u64)>,
}

impl Swim {
    /// A member without peers. `generation` is the start time in Unix milliseconds: higher than any that an earlier
    /// process of this node used, unless the clock was set back.
    pub(crate) fn new(node: NodeId, generation: u64, now: Instant, mut rng: StdRng) -> Self {
        use rand::SeedableRng;
        let id = SwimId { node, generation };
        let foca = Foca::new(id, config(1), StdRng::from_rng(&mut rng), WireCodec);
        let (timers, transmits) = (BTreeMap::new(), VecDeque::new());
        let outbox = Outbox { now, late: Duration::ZERO, timers, next: 0, transmits };
        let (peers, suspects, started_as) = (BTreeMap::new(), BTreeMap::new(), generation);
        Self {
            foca,
            outbox,
            peers,
            unmet: BTreeMap::new(),
            waits_until: now,
            is_new: true,
            suspects,
            rng,
            announce_at: now,
            tell_at: now,
            cluster_size: 1,
            started_as,
            rejoins: 0,
            last_rejoin: None,
        }
    }

    /// Sets who is admitted. Who no longer is, is thrown out.
    pub(crate) fn set_peers(&mut self, now: Instant, admitted: impl IntoIterator<Item = NodeId>) {
        self.outbox.now = now;
        let own = self.foca.identity().node;
        let mut peers = BTreeMap::new();
        for node in admitted.into_iter().filter(|node| *node != own) {
            let shown = self.peers.get(&node).copied();
            if shown.is_none() {
                self.expect(node);
            }
            peers.insert(node, shown.unwrap_or(MemberState::Unknown));
        }
        self.unmet.retain(|node, _| peers.contains_key(node));
        self.peers = peers;
        let peers = &self.peers;
        let removed = self.foca.iter_members().filter(|m| !peers.contains_key(&m.id().node));
        let downs: Vec<_> =
            removed.map(|m| Member::new(*m.id(), m.incarnation(), State::Down)).collect();
        let applied = self.foca.apply_many(downs.into_iter(), false, &mut self.outbox);
        note("remove a member", applied);
        if self.cluster_size != self.peers.len() + 1 {
            self.cluster_size = self.peers.len() + 1;
            let set = self.foca.set_config(config(self.cluster_size));
            note("set the cluster size", set);
        }
    }

    /// Takes a packet whose seal proved that `from` sent it.
    pub(crate) fn handle_data(&mut self, now: Instant, from: NodeId, data: &[u8]) {
        self.outbox.now = now;
        let own = *self.foca.identity();
        let peers = &self.peers;
        let ours = self.started_as.saturating_add(MAX_PASSED).max(own.generation);
        let accept = |id: &SwimId| {
            let limit = match id.node {
                node if node == own.node => ours,
                node if node == from => 2 * MAX_HEARSAY,
                _ => MAX_HEARSAY,
            };
            (id.node == own.node || peers.contains_key(&id.node)) && id.generation <= limit
        };
        let checked = match packet::check(data, from, own.node, accept) {
            Ok(checked) => checked,
            Err(PacketError::Stranger { node }) => {
                tracing::trace!(%from, %node, "SWIM update about a non-member");
                return;
            }
            Err(error) => {
                tracing::debug!(%from, %error, "SWIM packet refused");
                return;
            }
        };
        self.meet(from, checked.is_answer);
        if checked.is_answer {
            self.adjourn(from);
        }
        if let Some(generation) = checked.own_generation.filter(|g| *g > own.generation) {
            // An earlier process of ours with a faster clock, or a forger: pass it, or peers ignore us as outdated.
            let above = SwimId { generation: generation + 1, ..own };
            note(
                "supersede an earlier generation",
                self.foca.change_identity(above, &mut self.outbox),
            );
        }
        let before = self.foca.identity().generation;
        note("read a packet", self.foca.handle_data(&checked.data, &mut self.outbox));
        if self.foca.identity().generation != before {
            self.after_rejoin(now);
        }
    }

    /// Raises the generation in growing steps while peers reject one identity after another. They then remember an earlier process
    /// with a later clock, and their rejection does not say its generation. foca alone would take one round trip per millisecond
    /// of the difference.
    fn after_rejoin(&mut self, now: Instant) {
        self.rejoins += 1;
        let step = match self.last_rejoin {
            Some((at, step)) if now < at + REJECTED_AGAIN => step.saturating_mul(STEP_GROWTH),
            _ => 1,
        };
        self.last_rejoin = Some((now, step));
        let own = *self.foca.identity();
        let limit = self.started_as.saturating_add(MAX_PASSED);
        let generation = own.generation.saturating_add(step - 1).min(limit);
        if generation > own.generation {
            let above = SwimId { generation, ..own };
            note("skip generations", self.foca.change_identity(above, &mut self.outbox));
        }
    }

    /// Fires what is due at `now`.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.outbox.notice(now.saturating_duration_since(self.next_timeout()));
        self.outbox.now = now;
        while let Some(entry) = self.outbox.timers.first_entry() {
            if entry.key().0 > now {
                break;
            }
            let timer = entry.remove();
            if self.is_refuted(&timer) {
                continue;
            }
            let is_probe = matches!(timer, Timer::ProbeRandomMember(_));
            note("fire a timer", self.foca.handle_timer(timer, &mut self.outbox));
            if is_probe {
                self.excuse();
            }
        }
        if self.tell_at <= now {
            self.tell_at = now + TELL_EVERY;
            self.tell_suspects();
        }
        if self.announce_at <= now {
            self.announce_at = now + ANNOUNCE_EVERY;
            self.call_unmet();
            self.call_missing();
            self.suspect_again();
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) is next due.
    pub(crate) fn next_timeout(&self) -> Instant {
        let timer = self.outbox.timers.keys().next().map(|(at, _)| *at);
        timer.map_or(self.announce_at, |at| at.min(self.announce_at))
    }

    /// The next packet to seal and send.
    #[must_use]
    pub(crate) fn poll_transmit(&mut self) -> Option<(NodeId, Bytes)> {
        self.outbox.transmits.pop_front()
    }

    /// The peers whose state is another than at the last call.
    #[must_use]
    pub(crate) fn take_changed(&mut self) -> Vec<NodeId> {
        let active: BTreeMap<_, _> =
            self.foca.iter_members().map(|m| (m.id().node, m.state())).collect();
        let mut changed = Vec::new();
        for (node, shown) in &mut self.peers {
            let state = match active.get(node) {
                Some(State::Alive) => MemberState::Alive,
                Some(State::Suspect) => MemberState::Suspect,
                // foca forgets whom it declared down; we do not.
                _ if *shown == MemberState::Unknown && self.unmet.contains_key(node) => {
                    MemberState::Unknown
                }
                _ => MemberState::Down,
            };
            if state != *shown {
                *shown = state;
                changed.push(*node);
            }
        }
        changed
    }

    /// The peers and their states as of the last [`take_changed`](Self::take_changed).
    pub(crate) fn states(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        self.peers.iter().map(|(node, shown)| (*node, *shown))
    }

    /// How late this process was lately at what was due: its host is that busy.
    pub(crate) fn lateness(&self) -> Duration {
        self.outbox.late
    }

    /// How often this process was declared down and took a new identity.
    pub(crate) fn rejoins(&self) -> u64 {
        self.rejoins
    }
}

/// What foca asked for, with the time at which it did.
struct Outbox {
    now: Instant,
    /// How late this process was lately at what was due.
    late: Duration,
    timers: BTreeMap<(Instant, u64), Timer<SwimId>>,
    next: u64,
    transmits: VecDeque<(NodeId, Bytes)>,
}

impl Outbox {
    fn notice(&mut self, late: Duration) {
        self.late = late.max(self.late - self.late / FORGETS).min(LATEST);
    }

    /// How long to wait for others. A process on an overloaded host misses answers by its own fault, so the later it is itself, the more time it
    /// gives them (Lifeguard: Dadgar, Phillips and Currey, 2017). And the fewer packets it sends, with more rumours in each.
    fn patience(&self, event: &Timer<SwimId>, after: Duration) -> Duration {
        match event {
            Timer::ProbeRandomMember(_)
            | Timer::PeriodicGossip(_)
            | Timer::SendIndirectProbe { .. }
            | Timer::ChangeSuspectToDown { .. } => self.stretched(after),
            _ => after,
        }
    }

    fn stretched(&self, after: Duration) -> Duration {
        after + after.mul_f64(self.late.div_duration_f64(LATE))
    }
}

impl foca::Runtime<SwimId> for Outbox {
    fn notify(&mut self, notification: Notification<'_, SwimId>) {
        match notification {
            Notification::Rejoin(id) => tracing::info!(
                generation = id.generation,
                "was declared down; rejoined with a new identity"
            ),
            Notification::Defunct => {
                tracing::error!("cannot rejoin: SWIM generation numbers are exhausted")
            }
            other => tracing::debug!(?other, "membership"),
        }
    }

    fn send_to(&mut self, to: SwimId, data: &[u8]) {
        self.transmits.push_back((to.node, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, event: Timer<SwimId>, after: Duration) {
        let after = self.patience(&event, after);
        self.timers.insert((self.now + after, self.next), event);
        self.next += 1;
    }
}

/// foca's settings for a cluster of `size` nodes.
fn config(size: usize) -> Config {
    let count = |n| NonZeroUsize::new(n).expect("a literal above zero");
    let suspicion = SUSPICION_MIN + SUSPICION_PER_NODE * size.min(64) as u32;
    Config {
        probe_period: Duration::from_millis(500),
        probe_rtt: Duration::from_millis(100),
        num_indirect_probes: count(4),
        max_transmissions: NonZeroU8::new(15).expect("a literal above zero"),
        suspect_to_down_after: suspicion.min(SUSPICION_MAX),
        remove_down_after: Some(Duration::from_secs(15)),
        max_packet_size: count(MAX_PACKET),
        notify_down_members: true,
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams {
            frequency: Duration::from_millis(100),
            num_members: count(4),
        }),
    }
}

/// foca's errors concern one packet or timer; it goes on.
fn note(what: &'static str, result: Result<(), foca::Error>) {
    if let Err(error) = result {
        tracing::debug!(%error, what, "SWIM operation failed");
    }
}

/// Longest packet: sealed, it fits an IPv6 path of 1,280 bytes.
pub(crate) const MAX_PACKET: usize = 1100;
/// A generation above this one is believed only of the sender itself: a forged one would shut its victim out.
const MAX_HEARSAY: u64 = 1 << 48;
/// How far ahead of this process an earlier one may have been: 139 years of milliseconds, enough for a clock that was
/// reset to 1970. What is said to be further ahead is forged, and passing it would leave no generation to go on with.
const MAX_PASSED: u64 = 1 << 42;
/// A rejoin this soon after the last one shows that the new identity was rejected too.
const REJECTED_AGAIN: Duration = Duration::from_secs(3);
/// Factor between the steps of such rejoins: the seventh passes a clock that was set back by four hours.
const STEP_GROWTH: u64 = 16;
/// How often a suspect is told by its accuser.
const TELL_EVERY: Duration = Duration::from_millis(400);
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);
const SUSPICION_MIN: Duration = Duration::from_millis(1000);
const SUSPICION_PER_NODE: Duration = Duration::from_millis(125);
const SUSPICION_MAX: Duration = Duration::from_millis(2000);
/// Who is so late waits twice as long for others.
const LATE: Duration = Duration::from_millis(100);
/// And nobody more than nine times as long.
const LATEST: Duration = Duration::from_millis(800);
/// Of how late it was a process forgets one part in so many each time that something is due, ten times a second: half of it in two seconds.
const FORGETS: u32 = 32;

#[cfg(test)]
mod tests;
