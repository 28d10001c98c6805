//! SWIM failure detection: a driver around an unmodified foca.
//!
//! foca learns only of admitted nodes, and receives only packets whose sender is authenticated. The
//! driver adds five things. It *re-announces* to every admitted node that is missing, because foca
//! forgets a lost member and stops sending when it has lost all members. The driver gives unheard
//! members a grace period ([`meeting`]). It keeps a false [`suspicion`] from ending in a down
//! verdict. In a large cluster it repeats the pings of a [`probe`], and restores the member list
//! after a partition ([`recovery`]).
//!
//! Verdicts are used for display and for choosing gossip peers. The data plane does not depend on
//! them.

mod identity;
mod meeting;
mod packet;
mod probe;
mod recovery;
mod suspicion;
mod table;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::{Duration, Instant};

use bytes::Bytes;
use foca::{
    Config, Foca, Incarnation, Member, Message, NoCustomBroadcast, Notification, PeriodicParams,
    State, Timer,
};
use rand::rngs::{SmallRng, StdRng};
use types::NodeId;

pub(crate) use self::identity::SwimId;
use self::meeting::UnheardMember;
use self::packet::{CheckedPacket, PacketError, WireCodec};
use self::probe::Probe;
use self::recovery::Recovery;
use self::table::MemberTable;
use crate::members::{MemberState, SMALL_CLUSTER};

/// The SWIM part of a replica.
pub(crate) struct Swim {
    /// foca draws a random number for every member whenever it chooses a few, so its generator must
    /// be fast.
    foca: Foca<SwimId, WireCodec, SmallRng, NoCustomBroadcast>,
    outbox: Outbox,
    table: MemberTable,
    /// The members in their grace period.
    unmet: BTreeMap<NodeId, UnheardMember>,
    waits_until: Instant,
    /// Whether this process has yet to catch up with any peer.
    is_new: bool,
    /// When each suspicion began, by identity and incarnation.
    suspects: BTreeMap<(SwimId, Incarnation), Instant>,
    /// This node's identity and incarnation when it last refuted a suspicion.
    refuted_as: (SwimId, Incarnation),
    probe: Option<Probe>,
    recovery: Option<Recovery>,
    /// When to gossip new updates ahead of foca's next round. It is never before
    /// `gossip_not_before`.
    gossip_at: Option<Instant>,
    gossip_not_before: Instant,
    rng: StdRng,
    announce_at: Instant,
    notify_at: Instant,
    /// The earliest time at which a live member is asked for its member list.
    list_at: Instant,
    cluster_size: usize,
    started_as: u64,
    rejoins: u64,
    /// When peers last rejected this process's identity, and by how much its generation rose then.
    last_rejoin: Option<(Instant, u64)>,
}

impl Swim {
    /// A member without peers. `generation` is the start time in Unix milliseconds: higher than any
    /// that an earlier process of this node used, unless the clock was set back.
    pub(crate) fn new(node: NodeId, generation: u64, now: Instant, mut rng: StdRng) -> Self {
        use rand::SeedableRng;
        let id = SwimId { node, generation };
        let foca = Foca::new(id, config(1), SmallRng::from_rng(&mut rng), WireCodec);
        let timers = BTreeMap::new();
        let transmits = VecDeque::new();
        let late = Duration::ZERO;
        let touched = Vec::new();
        let outbox = Outbox { now, late, timers, next: 0, transmits, touched };
        let suspects = BTreeMap::new();
        let started_as = generation;
        Self {
            foca,
            outbox,
            table: MemberTable::default(),
            unmet: BTreeMap::new(),
            waits_until: now,
            is_new: true,
            suspects,
            refuted_as: (id, 0),
            probe: None,
            recovery: None,
            gossip_at: None,
            gossip_not_before: now,
            rng,
            announce_at: now,
            notify_at: now,
            list_at: now,
            cluster_size: 1,
            started_as,
            rejoins: 0,
            last_rejoin: None,
        }
    }

    /// Starts with all `peers` alive at `generation`, for simulations.
    pub(crate) fn assume_alive(&mut self, peers: Vec<NodeId>, generation: u64) {
        let alive = peers.iter().map(|node| Member::alive(SwimId { node: *node, generation }));
        note("add members", self.foca.apply_many(alive, false, &mut self.outbox));
        self.table = MemberTable::all_alive(peers.into_iter(), generation);
        self.is_new = false;
    }

    /// Sets the admitted nodes. Former members are marked down and removed.
    pub(crate) fn set_peers(&mut self, now: Instant, admitted: impl IntoIterator<Item = NodeId>) {
        self.outbox.now = now;
        let own = self.foca.identity().node;
        let peers: BTreeSet<_> = admitted.into_iter().filter(|node| *node != own).collect();
        let known: BTreeSet<_> = self.table.states().map(|(node, _)| node).collect();
        for node in peers.difference(&known) {
            self.table.insert(*node);
            self.expect(*node);
        }
        let mut downs = Vec::new();
        for node in known.difference(&peers) {
            let listed = self.table.get(*node);
            downs.extend(
                listed.map(|member| Member::new(*member.id(), member.incarnation(), State::Down)),
            );
            self.table.remove(*node);
            self.unmet.remove(node);
        }
        let applied = self.foca.apply_many(downs.into_iter(), false, &mut self.outbox);
        note("remove a member", applied);
        if self.cluster_size != self.table.len() + 1 {
            self.cluster_size = self.table.len() + 1;
            let set = self.foca.set_config(config(self.cluster_size));
            note("set the cluster size", set);
        }
    }

    /// Handles a packet from the authenticated sender `from`.
    pub(crate) fn handle_data(&mut self, now: Instant, from: NodeId, data: &[u8]) {
        self.outbox.now = now;
        let own = *self.foca.identity();
        let table = &self.table;
        let ours = self.started_as.saturating_add(MAX_PASSED).max(own.generation);
        let accept = |id: &SwimId| {
            let limit = match id.node {
                node if node == own.node => ours,
                node if node == from => 2 * MAX_HEARSAY,
                _ => MAX_HEARSAY,
            };
            (id.node == own.node || table.contains(id.node)) && id.generation <= limit
        };
        let mut checked = match packet::check(data, from, own.node, accept) {
            Ok(checked) => checked,
            Err(PacketError::NonMember { node }) => {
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
            self.postpone_verdict(from);
        }
        self.note_acknowledgement(&checked.header);
        self.note_return(from, true);
        checked.forward_to(own);
        self.drop_stale_updates(&mut checked);
        if let Some(generation) = checked.own_generation.filter(|g| *g > own.generation) {
            // The higher generation is forged, or from an earlier process with a faster clock.
            // Exceed it, or peers ignore this process as outdated.
            let above = SwimId { generation: generation + 1, ..own };
            note(
                "supersede an earlier generation",
                self.foca.change_identity(above, &mut self.outbox),
            );
        }
        let before = self.foca.identity().generation;
        note("read a packet", self.foca.handle_data(&checked.data(), &mut self.outbox));
        if self.foca.identity().generation != before {
            self.after_rejoin(now);
        }
        if checked
            .members
            .iter()
            .any(|member| *member.id() == own && member.state() == State::Suspect)
        {
            self.read_own_incarnation();
        }
        let sender = Member::new(checked.header.src, checked.header.src_incarnation, State::Alive);
        if self.table.is_news(&sender) {
            self.outbox.touched.push(from);
        }
        self.outbox.touched.extend(checked.members.iter().map(|member| member.id().node));
        self.follow_foca();
    }

    /// Drops redundant updates, because foca would scan its list for each. Also drops the
    /// suspicions and down verdicts that are left from a healed partition.
    fn drop_stale_updates(&self, packet: &mut CheckedPacket<'_>) {
        let own = *self.foca.identity();
        let ignores_rumours = self.ignores_rumours();
        let is_ping = matches!(packet.header.message, Message::Ping(_));
        packet.retain(|update| {
            if update.id().node != own.node {
                let is_rumour = update.state() != State::Alive;
                return !(ignores_rumours && is_rumour) && self.table.is_news(update);
            }
            // foca gossips whenever it receives a suspicion of this node. Drop an already refuted
            // suspicion from a ping, because the acknowledgement refutes it again.
            let is_refuted = *update.id() == own
                && update.state() == State::Suspect
                && update.incarnation() < self.own_incarnation();
            !(is_ping && is_refuted)
        });
    }

    /// Copies the entries that foca may have changed into the table.
    fn follow_foca(&mut self) {
        while let Some(node) = self.outbox.touched.pop() {
            let listed = self.foca.iter_membership_state().find(|member| member.id().node == node);
            if !self.table.set(node, listed) {
                continue;
            }
            let Some(state) = listed.map(Member::state) else { continue };
            if state == State::Alive {
                self.note_return(node, false);
            }
            // Gossip the change early. Waiting for foca's next round at each hop would add half a
            // second in a cluster of a thousand nodes.
            if self.is_large() && self.foca.updates_backlog() <= QUIET_BACKLOG {
                self.gossip_at.get_or_insert(self.outbox.now.max(self.gossip_not_before));
            }
        }
    }

    fn is_large(&self) -> bool {
        self.table.len() > SMALL_CLUSTER
    }

    /// Raises the generation in growing steps while peers reject one identity after another. This
    /// happens when peers remember an earlier process whose clock was ahead. A rejection does not
    /// include that process's generation, and foca alone would take one round trip per millisecond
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

    /// Fires the timers that are due at `now`.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if let Some(late) = now.checked_duration_since(self.next_timeout()) {
            self.outbox.notice(late);
        }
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
            if let Timer::ChangeSuspectToDown { member_id: id, .. } | Timer::RemoveDown(id) = &timer
            {
                self.outbox.touched.push(id.node);
            }
            let queued = self.outbox.transmits.len();
            note("fire a timer", self.foca.handle_timer(timer, &mut self.outbox));
            self.follow_foca();
            if is_probe {
                self.follow_probe(queued);
            }
        }
        self.repeat_probe();
        if self.notify_at <= now {
            self.notify_at = now + self.outbox.stretched(NOTIFY_EVERY).min(2 * NOTIFY_EVERY);
            self.notify_suspects();
        }
        if self.announce_at <= now {
            self.announce_at = now + ANNOUNCE_EVERY;
            self.call_unmet();
            self.call_missing();
            self.request_member_list();
            self.suspect_again();
            self.follow_foca();
            if self.is_large() {
                self.ping_old_suspects();
            }
        }
        self.recover();
        if self.gossip_at.take_if(|at| *at <= now).is_some() && self.foca.updates_backlog() > 0 {
            self.gossip_not_before = now + self.outbox.stretched(GOSSIP_GAP);
            note("gossip", self.foca.gossip(&mut self.outbox));
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) is next due.
    pub(crate) fn next_timeout(&self) -> Instant {
        let timer = self.outbox.timers.keys().next().map(|(at, _)| *at);
        let recovery = self.recovery.as_ref().map(Recovery::next_timeout);
        let probe = self.probe.as_ref().map(Probe::next_timeout);
        let timeouts = [timer, probe, recovery, self.gossip_at];
        timeouts.into_iter().flatten().fold(self.announce_at, Ord::min)
    }

    /// The next packet to encrypt and send.
    #[must_use]
    pub(crate) fn poll_transmit(&mut self) -> Option<(NodeId, Bytes)> {
        self.outbox.transmits.pop_front()
    }

    /// The peers whose state has changed since the last call, with the new state.
    #[must_use]
    pub(crate) fn take_changed(&mut self) -> Vec<(NodeId, MemberState)> {
        self.table.report(self.outbox.now, |node| self.unmet.contains_key(&node))
    }

    /// The recent lag of this process's timers, as a measure of host load.
    pub(crate) fn lateness(&self) -> Duration {
        self.outbox.late
    }

    /// How many times this process was declared down and took a new identity.
    pub(crate) fn rejoins(&self) -> u64 {
        self.rejoins
    }
}

/// The timers and packets that foca has requested.
struct Outbox {
    now: Instant,
    /// The recent lag of this process's timers, as a measure of host load.
    late: Duration,
    timers: BTreeMap<(Instant, u64), Timer<SwimId>>,
    next: u64,
    transmits: VecDeque<(NodeId, Bytes)>,
    /// The members whose entries foca may have changed.
    touched: Vec<NodeId>,
}

impl Outbox {
    fn notice(&mut self, late: Duration) {
        self.late = late.max(self.late - self.late / FORGETS).min(LATEST);
    }

    /// Scales a timer by this process's lag. An overloaded host misses replies through its own
    /// delay, so it waits longer for them (Lifeguard: Dadgar, Phillips and Currey, 2017). It also
    /// sends fewer gossip packets, with more updates in each.
    fn scale_timeout(&self, event: &Timer<SwimId>, after: Duration) -> Duration {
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
        // This timer is foca's only sign of a failed probe.
        if let Timer::ChangeSuspectToDown { member_id, .. } = &event {
            self.touched.push(member_id.node);
        }
        let after = self.scale_timeout(&event, after);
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

/// Logs an error of foca. It affects only one packet or timer, so SWIM continues.
fn note(what: &'static str, result: Result<(), foca::Error>) {
    if let Err(error) = result {
        tracing::debug!(%error, what, "SWIM operation failed");
    }
}

/// The maximum packet length. After encryption it fits an IPv6 path MTU of 1,280 bytes.
pub(crate) const MAX_PACKET: usize = 1100;
/// The highest generation accepted from a third party. A node may announce a higher one for itself,
/// so that a forged generation cannot lock it out.
const MAX_HEARSAY: u64 = 1 << 48;
/// How far an earlier process's generation may be ahead of this one's: 139 years in milliseconds,
/// enough for a clock that was reset to 1970. A higher one is treated as forged, because exceeding
/// it could exhaust the generations.
const MAX_PASSED: u64 = 1 << 42;
/// A rejoin this soon after the last one shows that the new identity was rejected too.
const REJECTED_AGAIN: Duration = Duration::from_secs(3);
/// The factor by which the generation step grows with each repeated rejoin. Seven steps make up for
/// a clock that was set back by four hours.
const STEP_GROWTH: u64 = 16;
/// The interval at which a suspect is notified directly. At 10 % loss, all ten attempts fail once
/// in 16 million suspicions.
const NOTIFY_EVERY: Duration = Duration::from_millis(190);
/// In a large cluster, a new update is gossiped ahead of foca's next round if at most this many
/// updates are queued. Such early rounds are at least `GOSSIP_GAP` apart.
const QUIET_BACKLOG: usize = 2;
const GOSSIP_GAP: Duration = Duration::from_millis(50);
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);
const SUSPICION_MIN: Duration = Duration::from_millis(1000);
const SUSPICION_PER_NODE: Duration = Duration::from_millis(125);
const SUSPICION_MAX: Duration = Duration::from_millis(2000);
/// The timer lag at which timeouts double.
const LATE: Duration = Duration::from_millis(100);
/// The cap on the timer lag, at which timeouts are nine times as long.
const LATEST: Duration = Duration::from_millis(800);
/// The lag decays by 1/`FORGETS` at each timeout. At ten timeouts a second, it halves in two
/// seconds.
const FORGETS: u32 = 32;

#[cfg(test)]
mod large_tests;
#[cfg(test)]
mod tests;
