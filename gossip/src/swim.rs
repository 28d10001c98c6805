//! Membership: a driver around foca, which is used unmodified.
//!
//! foca knows only nodes that records admit, and hears only packets whose sender the seal proved. Around it stand: the
//! *gate* (a suspicion that was refuted must not end in a verdict), *re-announcing* (foca forgets a member it lost,
//! and goes silent when it lost the last one; we keep calling every admitted node that is missing), and *asking again*
//! (a suspicion of which nothing came is spread once more, for its suspect to refute).
//!
//! Verdicts are for people and for choosing whom to talk to. Nothing is placed or withdrawn by them.

mod identity;
mod packet;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::{Duration, Instant};

use bytes::Bytes;
use foca::{
    Config, Foca, Incarnation, Member, NoCustomBroadcast, Notification, PeriodicParams, State,
    Timer,
};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use words::NodeId;

use self::identity::SwimId;
use self::packet::{PacketError, WireCodec};
use crate::members::MemberState;

/// The SWIM part of a replica.
pub(crate) struct Swim {
    foca: Foca<SwimId, WireCodec, StdRng, NoCustomBroadcast>,
    outbox: Outbox,
    peers: BTreeMap<NodeId, Peer>,
    /// Since when members are suspected, by identity and incarnation.
    suspects: BTreeMap<(SwimId, Incarnation), Instant>,
    rng: StdRng,
    announce_at: Instant,
    cluster_size: usize,
    started_as: u64,
}

/// An admitted node other than ourselves.
struct Peer {
    known_since: Instant,
    shown: MemberState,
}

impl Swim {
    /// A member that knows nobody yet. `generation` is higher than any that an earlier process of this node used: the
    /// start time in Unix milliseconds.
    pub(crate) fn new(node: NodeId, generation: u64, now: Instant, mut rng: StdRng) -> Self {
        use rand::SeedableRng;
        let id = SwimId { node, generation };
        let foca = Foca::new(id, config(1), StdRng::from_rng(&mut rng), WireCodec);
        let (timers, transmits) = (BTreeMap::new(), VecDeque::new());
        let outbox = Outbox { now, late: Duration::ZERO, timers, next: 0, transmits };
        let (peers, suspects, started_as) = (BTreeMap::new(), BTreeMap::new(), generation);
        Self { foca, outbox, peers, suspects, rng, announce_at: now, cluster_size: 1, started_as }
    }

    /// Sets who is admitted. Who no longer is, is thrown out.
    pub(crate) fn set_peers(&mut self, now: Instant, admitted: impl IntoIterator<Item = NodeId>) {
        self.outbox.now = now;
        let own = self.foca.identity().node;
        let mut peers = BTreeMap::new();
        for node in admitted.into_iter().filter(|node| *node != own) {
            let peer = self.peers.remove(&node);
            peers.insert(
                node,
                peer.unwrap_or(Peer { known_since: now, shown: MemberState::Unknown }),
            );
        }
        self.peers = peers;
        let peers = &self.peers;
        let removed = self.foca.iter_members().filter(|m| !peers.contains_key(&m.id().node));
        let downs: Vec<_> =
            removed.map(|m| Member::new(*m.id(), m.incarnation(), State::Down)).collect();
        let applied = self.foca.apply_many(downs.into_iter(), false, &mut self.outbox);
        note("throw out", applied);
        if self.cluster_size != self.peers.len() + 1 {
            self.cluster_size = self.peers.len() + 1;
            let set = self.foca.set_config(config(self.cluster_size));
            note("set the size", set);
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
                tracing::trace!(%from, %node, "SWIM about a stranger");
                return;
            }
            Err(error) => {
                tracing::debug!(%from, %error, "SWIM packet refused");
                return;
            }
        };
        if let Some(generation) = checked.own_generation.filter(|g| *g > own.generation) {
            // An earlier process of ours with a faster clock, or a forger: pass it, or peers ignore us as outdated.
            let above = SwimId { generation: generation + 1, ..own };
            note("pass an older self", self.foca.change_identity(above, &mut self.outbox));
        }
        note("read a packet", self.foca.handle_data(&checked.data, &mut self.outbox));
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
            note("fire a timer", self.foca.handle_timer(timer, &mut self.outbox));
        }
        if self.announce_at <= now {
            self.announce_at = now + ANNOUNCE_EVERY;
            self.announce();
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
        for (node, peer) in &mut self.peers {
            let state = match active.get(node) {
                Some(State::Alive) => MemberState::Alive,
                Some(State::Suspect) => MemberState::Suspect,
                // foca forgets whom it declared down; we do not.
                _ if peer.shown == MemberState::Unknown
                    && self.outbox.now < peer.known_since + UNHEARD =>
                {
                    MemberState::Unknown
                }
                _ => MemberState::Down,
            };
            if state != peer.shown {
                peer.shown = state;
                changed.push(*node);
            }
        }
        changed
    }

    /// The peers and their states as of the last [`take_changed`](Self::take_changed).
    pub(crate) fn states(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        self.peers.iter().map(|(node, peer)| (*node, peer.shown))
    }

    /// By how much this process's generation has risen: once for each time it was wrongly declared down.
    pub(crate) fn rejoins(&self) -> u64 {
        self.foca.identity().generation - self.started_as
    }

    /// The gate: foca 2.0.0 takes a suspicion that was refuted meanwhile for a verdict and tells an innocent member
    /// that it is down.
    fn is_refuted(&self, timer: &Timer<SwimId>) -> bool {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = timer else { return false };
        let suspect = Member::new(*member_id, *incarnation, State::Suspect);
        !self.foca.iter_members().any(|member| *member == suspect)
    }

    /// Spreads suspicions once more of which nothing came. foca 2.0.0 has only the accuser wait for a verdict, and an accuser
    /// that rejoins forgets that it does; when the news of it is spent on one side of a cut, the suspect never hears of it and
    /// has nothing to refute. An acknowledged probe clears nobody. Since the same suspicion is no news, it is of the next
    /// incarnation, which the suspect passes.
    fn suspect_again(&mut self) {
        let now = self.outbox.now;
        let members = self.foca.iter_members().filter(|m| m.state() == State::Suspect);
        let suspects = members.map(|m| (*m.id(), m.incarnation()));
        let since = |suspect| (suspect, *self.suspects.get(&suspect).unwrap_or(&now));
        self.suspects = suspects.map(since).collect();
        let stale = self.suspects.iter().filter(|(_, since)| **since + STALE_SUSPICION <= now);
        let again: Vec<_> = stale
            .map(|((id, incarnation), _)| {
                Member::new(*id, incarnation.saturating_add(1), State::Suspect)
            })
            .collect();
        note("suspect again", self.foca.apply_many(again.into_iter(), true, &mut self.outbox));
    }

    /// Calls some of the admitted nodes that foca does not count as members.
    fn announce(&mut self) {
        let now = self.outbox.now;
        let alone = self.foca.num_members() == 0;
        let active: BTreeSet<_> = self.foca.iter_members().map(|m| m.id().node).collect();
        let missing = self.peers.iter().filter(|(node, peer)| {
            let fresh = now < peer.known_since + MISSING_AFTER;
            !active.contains(node) && (alone || !fresh)
        });
        let count = if alone { ANNOUNCE_ALONE } else { ANNOUNCE_MISSING };
        let chosen = missing.map(|(node, _)| *node).sample(&mut self.rng, count);
        for node in chosen {
            // An announcement reaches whatever identity the node has now.
            let to = SwimId { node, generation: 0 };
            note("announce", self.foca.announce(to, &mut self.outbox));
        }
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
    /// gives them (Lifeguard: Dadgar, Phillips and Currey, 2017).
    fn patience(&self, event: &Timer<SwimId>, after: Duration) -> Duration {
        match event {
            Timer::ProbeRandomMember(_)
            | Timer::SendIndirectProbe { .. }
            | Timer::ChangeSuspectToDown { .. } => {
                after + after.mul_f64(self.late.div_duration_f64(LATE))
            }
            _ => after,
        }
    }
}

impl foca::Runtime<SwimId> for Outbox {
    fn notify(&mut self, notification: Notification<'_, SwimId>) {
        match notification {
            Notification::Rejoin(id) => tracing::info!(
                generation = id.generation,
                "was declared down; rejoined with a new identity"
            ),
            Notification::Defunct => tracing::error!("no generation is left to rejoin with"),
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

/// The settings of CLUSTER section 7, for a cluster of `size` nodes.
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
        tracing::debug!(%error, what, "SWIM");
    }
}

/// Longest packet: sealed, it fits an IPv6 path of 1,280 bytes.
pub(crate) const MAX_PACKET: usize = 1100;
/// A generation above this one is believed only of the sender itself: a forged one would shut its victim out.
const MAX_HEARSAY: u64 = 1 << 48;
/// How far ahead of this process an earlier one may have been: 35 years of milliseconds. What is said to be further
/// ahead is forged, and passing it would leave no generation to go on with.
const MAX_PASSED: u64 = 1 << 40;
/// After so long without a word of it, a member that this process never heard of is down.
const UNHEARD: Duration = Duration::from_secs(15);
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);
const ANNOUNCE_ALONE: usize = 3;
const ANNOUNCE_MISSING: usize = 2;
/// A new node calls others itself; they call it only if it is still missing after this long.
const MISSING_AFTER: Duration = Duration::from_secs(2);
const SUSPICION_MIN: Duration = Duration::from_millis(1000);
const SUSPICION_PER_NODE: Duration = Duration::from_millis(125);
const SUSPICION_MAX: Duration = Duration::from_millis(2000);
/// Longer than a suspicion lasts, and than the news of its end takes.
const STALE_SUSPICION: Duration = Duration::from_secs(5);
/// Who is so late waits twice as long for others.
const LATE: Duration = Duration::from_millis(100);
/// And nobody more than nine times as long.
const LATEST: Duration = Duration::from_millis(800);
/// Of how late it was a process forgets one part in so many each time that something is due, ten times a second: half of it in two seconds.
const FORGETS: u32 = 32;

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    /// A few members on a lossless network without delay.
    struct Net {
        now: Instant,
        members: BTreeMap<NodeId, Swim>,
        cut: Vec<NodeId>,
        /// How often each gets to run.
        every: Duration,
    }

    impl Net {
        fn new(count: u8) -> Self {
            let now = Instant::now();
            let ids: Vec<_> = (1..=count).map(node).collect();
            let mut members = BTreeMap::new();
            for (i, id) in ids.iter().enumerate() {
                let mut swim = Swim::new(*id, 1, now, StdRng::seed_from_u64(i as u64));
                swim.set_peers(now, ids.clone());
                members.insert(*id, swim);
            }
            Self { now, members, cut: Vec::new(), every: Duration::from_millis(10) }
        }

        fn run(&mut self, time: Duration) {
            let end = self.now + time;
            while self.now < end {
                self.now += self.every;
                let mut packets = VecDeque::new();
                for (id, swim) in &mut self.members {
                    swim.handle_timeout(self.now);
                    while let Some((to, data)) = swim.poll_transmit() {
                        packets.push_back((*id, to, data));
                    }
                }
                while let Some((from, to, data)) = packets.pop_front() {
                    if self.cut.contains(&from) || self.cut.contains(&to) {
                        continue;
                    }
                    let Some(swim) = self.members.get_mut(&to) else { continue };
                    swim.handle_data(self.now, from, &data);
                    while let Some((next, data)) = swim.poll_transmit() {
                        packets.push_back((to, next, data));
                    }
                }
            }
        }

        fn states(&mut self, of: u8) -> BTreeMap<NodeId, MemberState> {
            let swim = self.members.get_mut(&node(of)).expect("a member");
            let _changed = swim.take_changed();
            swim.states().collect()
        }
    }

    #[test]
    fn two_nodes_cut_apart_find_each_other_again() {
        let mut net = Net::new(2);
        net.run(Duration::from_secs(2));
        assert_eq!(net.states(1)[&node(2)], MemberState::Alive);
        assert_eq!(net.states(2)[&node(1)], MemberState::Alive);
        net.cut = vec![node(2)];
        net.run(Duration::from_secs(20));
        assert_eq!(net.states(1)[&node(2)], MemberState::Down);
        assert_eq!(net.states(2)[&node(1)], MemberState::Down);
        net.cut.clear();
        net.run(Duration::from_secs(3));
        assert_eq!(net.states(1)[&node(2)], MemberState::Alive);
        assert_eq!(net.states(2)[&node(1)], MemberState::Alive);
    }

    #[test]
    fn who_is_late_itself_gives_others_more_time() {
        let takes = |every| {
            let mut net = Net::new(2);
            net.run(Duration::from_secs(2));
            (net.cut, net.every) = (vec![node(2)], Duration::from_millis(every));
            let begun = net.now;
            while net.states(1)[&node(2)] != MemberState::Down {
                net.run(net.every);
                assert!(net.now < begun + Duration::from_secs(30), "never taken for dead");
            }
            net.now - begun
        };
        let (idle, busy) = (takes(10), takes(300));
        assert!(busy > 2 * idle, "{busy:?}, {idle:?}");
    }

    #[test]
    fn a_member_that_was_never_heard_of_is_down_after_a_while() {
        let mut net = Net::new(2);
        net.cut = vec![node(2)];
        net.run(UNHEARD / 2);
        assert_eq!(net.states(1)[&node(2)], MemberState::Unknown);
        net.run(UNHEARD);
        assert_eq!(net.states(1)[&node(2)], MemberState::Down);
    }

    #[test]
    fn a_refuted_suspicion_does_not_become_a_verdict() {
        let mut net = Net::new(5);
        net.run(Duration::from_secs(3));
        // Cut for less than the suspicion lasts: suspected, then heard again.
        net.cut = vec![node(2)];
        let mut waited = Duration::ZERO;
        while net.states(1)[&node(2)] != MemberState::Suspect {
            net.run(Duration::from_millis(10));
            waited += Duration::from_millis(10);
            assert!(waited < Duration::from_secs(10), "never suspected");
        }
        net.cut.clear();
        net.run(Duration::from_secs(6));
        assert_eq!(net.states(1)[&node(2)], MemberState::Alive);
        let rejoins = net.members.values().map(Swim::rejoins);
        assert_eq!(rejoins.collect::<Vec<_>>(), [0; 5], "nobody had to renew its identity");
    }

    #[test]
    fn a_forged_generation_of_ourselves_is_not_passed() {
        for (generation, passed) in [(1_000, 1_001), (MAX_PASSED + 2, 1), (u64::MAX, 1)] {
            let mut net = Net::new(2);
            let (now, victim) = (net.now, node(1));
            let id = |n, generation| SwimId { node: node(n), generation };
            let message = foca::Message::<SwimId>::Gossip;
            let header = foca::Header { src: id(2, 1), src_incarnation: 0, dst: id(1, 1), message };
            let mut packet = crate::wire::encode(&header);
            packet.extend_from_slice(&1u16.to_be_bytes());
            let about = Member::new(id(1, generation), 0, State::Alive);
            packet.extend_from_slice(&crate::wire::encode(&about));
            let swim = net.members.get_mut(&victim).expect("a member");
            swim.handle_data(now, node(2), &packet);
            assert_eq!(swim.foca.identity().generation, passed, "{generation}");
        }
    }

    #[test]
    fn a_removed_node_is_thrown_out_and_not_heard_again() {
        let mut net = Net::new(3);
        net.run(Duration::from_secs(2));
        let (now, left) = (net.now, [node(1), node(2)]);
        for id in left {
            let swim = net.members.get_mut(&id).expect("a member");
            assert_eq!(swim.foca.num_members(), 2);
            swim.set_peers(now, left);
            assert_eq!(swim.foca.num_members(), 1, "at once");
        }
        net.run(Duration::from_secs(20));
        assert_eq!(net.states(1).keys().copied().collect::<Vec<_>>(), [node(2)]);
        let foca = &net.members[&node(1)].foca;
        assert!(foca.iter_members().all(|m| m.id().node == node(2)));
    }

    #[test]
    fn a_generation_forged_by_another_member_is_passed() {
        let mut net = Net::new(3);
        net.run(Duration::from_secs(2));
        let forged = SwimId { node: node(3), generation: 1_000 };
        let liar = net.members.get_mut(&node(1)).expect("a member");
        let lie = Member::new(forged, 0, State::Alive);
        liar.foca.apply_many([lie].into_iter(), true, &mut liar.outbox).expect("applied");
        net.run(Duration::from_secs(10));
        assert_eq!(net.states(2)[&node(3)], MemberState::Alive);
        assert!(net.members[&node(3)].foca.identity().generation > 1_000);
    }
}
