//! Restores the member list of a large cluster after a partition.
//!
//! Gossip carries about a hundred updates a second. After a partition there is an update for every
//! member, and each side still spreads its suspicions of the other. So a node that lists many
//! members as failed pings them directly. Each member that recovers allows [`PINGS_PER_RETURN`]
//! more pings, so the ping rate grows while failed members respond and drops to zero otherwise.
//!
//! While its pings are answered, a node ignores gossiped suspicions and verdicts, because they date
//! from the partition. A real crash in those seconds is found by the next probe.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use foca::State;
use rand::seq::SliceRandom;
use types::NodeId;

use super::Swim;

/// The state of a recovery, in which this node pings failed members directly.
pub(super) struct Recovery {
    next_at: Instant,
    until: Instant,
    /// How many more pings may be sent.
    credit: usize,
    /// When each member was last pinged, unless it has responded since.
    pinged: BTreeMap<NodeId, Instant>,
    answered: usize,
    ignores_rumours_until: Instant,
}

impl Recovery {
    pub(super) fn next_timeout(&self) -> Instant {
        self.next_at
    }
}

impl Swim {
    /// Whether gossiped suspicions and verdicts about other members are ignored.
    pub(super) fn ignores_rumours(&self) -> bool {
        self.recovery
            .as_ref()
            .is_some_and(|recovery| self.outbox.now < recovery.ignores_rumours_until)
    }

    /// Starts or extends a recovery if `node` is one of many failed members. Called when foca lists
    /// `node` as alive, or when `node` itself has sent a packet (`is_direct`).
    pub(super) fn note_return(&mut self, node: NodeId, is_direct: bool) {
        let now = self.outbox.now;
        let failed = self.table.failed();
        let are_many = self.is_large() && failed.len() >= MANY.max(self.cluster_size / 100);
        if !failed.contains_key(&node) || !(are_many || self.recovery.is_some()) {
            return;
        }
        let recovery = self.recovery.get_or_insert_with(|| Recovery {
            next_at: now,
            until: now,
            credit: 0,
            pinged: BTreeMap::new(),
            answered: 0,
            ignores_rumours_until: now,
        });
        recovery.credit += PINGS_PER_RETURN;
        // Extend the recovery only while many members have failed, so that occasional refutations
        // under packet loss do not keep it running.
        if are_many {
            recovery.until = now + LASTS;
        }
        if is_direct && recovery.pinged.remove(&node).is_some() {
            recovery.answered += 1;
            if recovery.answered >= MANY.max(recovery.pinged.len() / 2) {
                recovery.ignores_rumours_until = now + IGNORES_RUMOURS;
            }
        }
    }

    /// Sends the pings that are due.
    pub(super) fn recover(&mut self) {
        let now = self.outbox.now;
        self.recovery.take_if(|recovery| recovery.until <= now);
        let Some(recovery) = self.recovery.as_mut().filter(|recovery| recovery.next_at <= now)
        else {
            return;
        };
        recovery.next_at = now + self.outbox.stretched(EVERY);
        let failed = self.table.failed();
        recovery.pinged.retain(|node, _| failed.contains_key(node));
        let again = self.outbox.stretched(PING_AGAIN);
        let is_due = |node: &NodeId| recovery.pinged.get(node).is_none_or(|at| *at + again <= now);
        let mut due: Vec<_> = failed.iter().filter(|(node, _)| is_due(node)).collect();
        // Shuffle, so that nodes do not all ping the same members at the same time.
        due.shuffle(&mut self.rng);
        due.sort_by_cached_key(|(node, since)| {
            (recovery.pinged.contains_key(node), **since + LONG_AGO < now)
        });
        let burst = BURST.max(self.cluster_size / 20);
        let count = recovery.credit.min(burst).min(due.len());
        let due: Vec<_> = due[..count].iter().map(|(node, _)| **node).collect();
        recovery.credit = (recovery.credit - count).min(PINGS_PER_RETURN * burst);
        recovery.pinged.extend(due.iter().map(|node| (*node, now)));
        for node in due {
            let listed = self.table.get(node).filter(|member| member.state() != State::Alive);
            self.ping(self.table.identity(node), listed);
        }
    }

    /// Pings the members that are still suspect after a verdict was due. This node has probably
    /// missed their refutation.
    pub(super) fn ping_old_suspects(&mut self) {
        let now = self.outbox.now;
        let age = self.outbox.stretched(OLD_SUSPICION);
        let is_old = |node| self.table.failed().get(&node).is_some_and(|at| *at + age <= now);
        let old = self.table.suspects().filter(|member| is_old(member.id().node));
        let mut old: Vec<_> = old.collect();
        old.shuffle(&mut self.rng);
        for member in old.into_iter().take(MANY) {
            self.ping(*member.id(), Some(member));
        }
    }
}

/// This many failed members, or a hundredth of the cluster if that is more, suggest a partition.
const MANY: usize = 8;
/// The extra pings allowed per recovered member. The ping rate grows if more than a third of the
/// failed members respond.
const PINGS_PER_RETURN: usize = 3;
const EVERY: Duration = Duration::from_millis(100);
/// The maximum number of pings per round, raised to a twentieth of the cluster if that is more.
/// Pinging half of the cluster then takes one second.
const BURST: usize = 16;
const PING_AGAIN: Duration = Duration::from_millis(300);
/// How long the pings continue after a failed member recovers.
const LASTS: Duration = Duration::from_secs(3);
const IGNORES_RUMOURS: Duration = Duration::from_secs(2);
/// Members that failed longer ago than this are pinged after those that failed more recently.
const LONG_AGO: Duration = Duration::from_secs(60);
/// The age at which a suspicion is overdue. It exceeds the suspicion timeout.
const OLD_SUSPICION: Duration = Duration::from_millis(2500);
