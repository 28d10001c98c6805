//! Delays the step from suspicion to a down verdict, so that a live member can refute the
//! suspicion.

use std::collections::BTreeSet;
use std::time::Duration;

use foca::{Codec, Header, Incarnation, Member, Message, ProbeNumber, Runtime, State, Timer};
use types::NodeId;

use super::identity::SwimId;
use super::packet::{self, WireCodec};
use super::{Swim, config, note};

impl Swim {
    /// Whether `timer` is the verdict on a suspicion that has since been refuted. foca 2.0.0 would
    /// still tell the live member that it is down, so such timers are dropped.
    pub(super) fn is_refuted(&self, timer: &Timer<SwimId>) -> bool {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = timer else { return false };
        let suspect = Member::new(*member_id, *incarnation, State::Suspect);
        self.table.get(member_id.node) != Some(suspect)
    }

    /// Gossips stale suspicions again. In foca 2.0.0 only the suspecting node runs the verdict
    /// timer, and it loses the timer when it rejoins. If the retransmissions ended during a
    /// partition, the suspect never learns of the suspicion, and an acknowledged probe does not
    /// clear it. foca ignores a repeated suspicion, so the new one uses the next incarnation.
    pub(super) fn suspect_again(&mut self) {
        let now = self.outbox.now;
        let suspects = self.table.suspects().map(|m| (*m.id(), m.incarnation()));
        let since = |suspect| (suspect, *self.suspects.get(&suspect).unwrap_or(&now));
        self.suspects = suspects.map(since).collect();
        let lasts = self.outbox.stretched(STALE_SUSPICION);
        let stale = self.suspects.iter().filter(|(_, since)| **since + lasts <= now);
        let again: Vec<_> = stale
            .map(|((id, incarnation), _)| {
                Member::new(*id, incarnation.saturating_add(1), State::Suspect)
            })
            .collect();
        self.outbox.touched.extend(again.iter().map(|member| member.id().node));
        note("suspect again", self.foca.apply_many(again.into_iter(), true, &mut self.outbox));
    }

    /// Restarts the verdict timer of a suspect that has replied, however late. The queue that
    /// delayed its reply may also be delaying its refutation.
    pub(super) fn postpone_verdict(&mut self, node: NodeId) {
        if self.table.get(node).is_none_or(|member| member.state() != State::Suspect) {
            return;
        }
        let on_it = self.outbox.timers.extract_if(.., |_, timer| {
            matches!(timer, Timer::ChangeSuspectToDown { member_id, .. } if member_id.node == node)
        });
        // Keep only the last timer, which is for the newest incarnation.
        if let Some((_, verdict)) = on_it.max_by_key(|((_, number), _)| *number) {
            self.outbox.submit_after(verdict, config(self.cluster_size).suspect_to_down_after);
        }
    }

    /// Sends each member that this node suspects a ping that contains the suspicion, so that the
    /// acknowledgement refutes it (Lifeguard's buddy system). When many updates are queued, gossip
    /// may deliver the suspicion or the refutation too late.
    pub(super) fn notify_suspects(&mut self) {
        let unrefuted = self.outbox.timers.values().filter(|timer| !self.is_refuted(timer));
        let accused = unrefuted.filter_map(|timer| match timer {
            Timer::ChangeSuspectToDown { member_id, incarnation, .. } => {
                Some((*member_id, *incarnation))
            }
            _ => None,
        });
        for (dst, incarnation) in accused.collect::<BTreeSet<_>>() {
            self.ping(dst, Some(Member::new(dst, incarnation, State::Suspect)));
        }
    }

    /// Pings `dst` outside foca's probe cycle, with the `update` that it has to refute.
    pub(super) fn ping(&mut self, dst: SwimId, update: Option<Member<SwimId>>) {
        self.send_ping(dst, 0, update);
    }

    pub(super) fn send_ping(
        &mut self,
        dst: SwimId,
        number: ProbeNumber,
        update: Option<Member<SwimId>>,
    ) {
        let src = *self.foca.identity();
        let message = Message::Ping(number);
        let header = Header { src, src_incarnation: self.own_incarnation(), dst, message };
        let packet = packet::encode(&header, update.as_slice());
        self.outbox.transmits.push_back((dst.node, packet.into()));
    }

    /// A lower bound of this node's incarnation, which foca does not expose.
    pub(super) fn own_incarnation(&self) -> Incarnation {
        let (id, incarnation) = self.refuted_as;
        if id == *self.foca.identity() { incarnation } else { 0 }
    }

    /// Reads this node's incarnation from the last queued packet, after this node was suspected.
    pub(super) fn read_own_incarnation(&mut self) {
        let last = self.outbox.transmits.back();
        if let Some(Ok(header)) = last.map(|(_, packet)| WireCodec.decode_header(&packet[..])) {
            self.refuted_as = (header.src, header.src_incarnation);
        }
    }
}

/// The age at which a suspicion is gossiped again. It exceeds the suspicion timeout plus the time
/// to gossip the outcome.
const STALE_SUSPICION: Duration = Duration::from_secs(5);
