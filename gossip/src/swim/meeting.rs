//! The grace period for members that this process has not heard from yet. They are contacted, but not suspected.
//!
//! Two nodes can exchange packets only when each has the other's admission, key and address. Those records arrive late when
//! many nodes join at once. So a missing reply is ignored until the member has been heard once, or until no new member has
//! been heard for a while.

use std::time::{Duration, Instant};

use foca::{Header, Message, ProbeNumber};
use rand::seq::{IteratorRandom, SliceRandom};
use words::NodeId;

use super::identity::SwimId;
use super::{Swim, note, packet};

/// A member that this process has not heard from yet.
pub(super) struct UnheardMember {
    known_since: Instant,
    call_at: Instant,
}

impl Swim {
    /// Begins to wait for `node`.
    pub(super) fn expect(&mut self, node: NodeId) {
        let now = self.outbox.now;
        self.unmet.insert(node, UnheardMember { known_since: now, call_at: now + CALL_AFTER });
        self.wait_on();
    }

    /// A packet has come from `node` itself. As long as a newcomer is answered, the records that it lacks are on their way.
    pub(super) fn meet(&mut self, node: NodeId, is_answer: bool) {
        let was_unmet = self.unmet.remove(&node).is_some();
        if was_unmet {
            self.table.recheck(node);
        }
        if was_unmet || (self.is_new && is_answer) {
            self.wait_on();
        }
    }

    /// This node has what some other member knows.
    pub(crate) fn caught_up(&mut self) {
        self.is_new = false;
    }

    fn wait_on(&mut self) {
        self.waits_until = self.waits_until.max(self.outbox.now + self.outbox.stretched(UNHEARD));
    }

    /// Calls those that are waited for, each now and then, and gives up on those whose time is over.
    pub(super) fn call_unmet(&mut self) {
        let now = self.outbox.now;
        let until = |it: &UnheardMember| self.waits_until.min(it.known_since + UNHEARD_AT_MOST);
        for (node, _) in self.unmet.extract_if(.., |_, it| until(it) <= now) {
            self.table.recheck(node);
        }
        let mut due: Vec<_> = self.unmet.iter_mut().filter(|(_, it)| it.call_at <= now).collect();
        // or all who start at once would call the same ones first
        due.shuffle(&mut self.rng);
        due.sort_by_key(|(_, it)| it.call_at);
        let again = now + self.outbox.stretched(CALL_AGAIN);
        let mut called = Vec::new();
        for (node, unmet) in due.into_iter().take(CALLS) {
            unmet.call_at = again;
            called.push(*node);
        }
        called.into_iter().for_each(|node| self.greet(node));
    }

    /// Calls some of the admitted nodes that foca does not count as members.
    pub(super) fn call_missing(&mut self) {
        let alone = self.foca.num_members() == 0;
        let missing = self.table.missing().filter(|node| alone || !self.unmet.contains_key(node));
        let count = if alone { CALLS_ALONE } else { CALLS_MISSING };
        for node in missing.sample(&mut self.rng, count) {
            self.greet(node);
        }
    }

    /// Calls a node, which answers if it knows this one.
    pub(crate) fn greet(&mut self, node: NodeId) {
        // An announcement reaches whatever identity the node has now.
        let to = SwimId { node, generation: 0 };
        note("announce", self.foca.announce(to, &mut self.outbox));
    }

    /// Makes a node reply. A ping gets a shorter reply than a greeting, but needs the node's current identity.
    pub(crate) fn keep_alive(&mut self, node: NodeId) {
        match self.table.get(node) {
            Some(member) => self.ping(*member.id(), None),
            None => self.greet(node),
        }
    }

    /// Whether a failed probe of `node` would prove nothing yet.
    pub(super) fn has_grace(&self, node: NodeId) -> bool {
        // A new node has no members for indirect probes, and knows only the one that all new nodes keep busy.
        (self.is_new && self.outbox.now < self.waits_until) || self.unmet.contains_key(&node)
    }

    /// Acknowledges a probe in the name of its `target`, because foca has no other way to cancel one. The acknowledgement has
    /// the first incarnation, so it refutes no suspicion.
    pub(super) fn cancel_probe(&mut self, own: SwimId, target: SwimId, number: ProbeNumber) {
        let message = Message::Ack(number);
        let header = Header { src: target, src_incarnation: 0, dst: own, message };
        let packet = packet::encode(&header, &[]);
        note("cancel a probe", self.foca.handle_data(&packet, &mut self.outbox));
    }
}

/// Members are waited for until none has been admitted or met for so long.
pub(super) const UNHEARD: Duration = Duration::from_secs(15);
/// And none for longer than this.
pub(super) const UNHEARD_AT_MOST: Duration = Duration::from_secs(90);
/// A new node calls others itself; they call it only if it has not after this long.
const CALL_AFTER: Duration = Duration::from_secs(2);
const CALL_AGAIN: Duration = Duration::from_secs(2);
/// Calls a second to those that are waited for: a thousand are met in half a minute.
const CALLS: usize = 32;
const CALLS_ALONE: usize = 3;
const CALLS_MISSING: usize = 2;
