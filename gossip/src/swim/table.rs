//! An index of foca's member list, so that an event that changes nothing does not scan the list.
//!
//! foca keeps its members in an unordered vector and does not report suspicions. After each call
//! that may have changed a member, the driver copies that member's entry into this table.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use foca::{Incarnation, Member, State};
use types::NodeId;

use super::identity::SwimId;
use crate::members::MemberState;

/// The admitted nodes other than this one.
#[derive(Default)]
pub(super) struct MemberTable {
    entries: BTreeMap<NodeId, Entry>,
    /// The members that foca does not list as alive.
    not_alive: BTreeSet<NodeId>,
    /// The members whose reported state may be outdated.
    dirty: BTreeSet<NodeId>,
    /// The members that are reported as suspect or down, and since when.
    failed: BTreeMap<NodeId, Instant>,
}

#[derive(Clone, Copy)]
struct Entry {
    /// The last generation that foca listed; zero if none.
    generation: u64,
    incarnation: Incarnation,
    /// `None` while foca does not list the member. It forgets a member some time after declaring it
    /// down.
    state: Option<State>,
    reported: MemberState,
}

impl MemberTable {
    /// A table in which all `nodes` are alive at `generation`.
    pub(super) fn all_alive(nodes: impl Iterator<Item = NodeId>, generation: u64) -> Self {
        let state = Some(State::Alive);
        let reported = MemberState::Alive;
        let entry = Entry { generation, incarnation: 0, state, reported };
        Self { entries: nodes.map(|node| (node, entry)).collect(), ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.entries.contains_key(&node)
    }

    /// Every member and its reported state.
    pub(super) fn states(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        self.entries.iter().map(|(node, entry)| (*node, entry.reported))
    }

    /// Adds a member that foca does not list.
    pub(super) fn insert(&mut self, node: NodeId) {
        let reported = MemberState::Unknown;
        self.entries.insert(node, Entry { generation: 0, incarnation: 0, state: None, reported });
        self.not_alive.insert(node);
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.entries.remove(&node);
        self.not_alive.remove(&node);
        self.dirty.remove(&node);
        self.failed.remove(&node);
    }

    /// foca's entry for `node`.
    pub(super) fn get(&self, node: NodeId) -> Option<Member<SwimId>> {
        let entry = self.entries.get(&node)?;
        let id = SwimId { node, generation: entry.generation };
        Some(Member::new(id, entry.incarnation, entry.state?))
    }

    /// The last identity under which foca listed `node`.
    pub(super) fn identity(&self, node: NodeId) -> SwimId {
        SwimId { node, generation: self.entries.get(&node).map_or(0, |entry| entry.generation) }
    }

    /// Copies foca's entry for `node`. Returns whether it has changed.
    pub(super) fn set(&mut self, node: NodeId, listed: Option<&Member<SwimId>>) -> bool {
        if self.get(node).as_ref() == listed {
            return false;
        }
        let Some(entry) = self.entries.get_mut(&node) else { return false };
        entry.state = listed.map(Member::state);
        if let Some(member) = listed {
            entry.generation = member.id().generation;
            entry.incarnation = member.incarnation();
        }
        match entry.state {
            Some(State::Alive) => self.not_alive.remove(&node),
            _ => self.not_alive.insert(node),
        };
        self.dirty.insert(node);
        true
    }

    /// Whether `update` would change foca's entry (SWIM, section 4.2; a higher generation replaces
    /// any state).
    pub(super) fn is_news(&self, update: &Member<SwimId>) -> bool {
        let rank = |member: &Member<SwimId>| {
            let state = match member.state() {
                State::Down => (true, 0, false),
                state => (false, member.incarnation(), state == State::Suspect),
            };
            (member.id().generation, state)
        };
        self.get(update.id().node).is_none_or(|listed| rank(&listed) < rank(update))
    }

    /// The members that foca lists as suspect.
    pub(super) fn suspects(&self) -> impl Iterator<Item = Member<SwimId>> {
        let listed = self.not_alive.iter().filter_map(|node| self.get(*node));
        listed.filter(|member| member.state() == State::Suspect)
    }

    /// The members that foca lists as down, or not at all.
    pub(super) fn missing(&self) -> impl Iterator<Item = NodeId> {
        let is_missing = |node: &NodeId| self.get(*node).is_none_or(|m| m.state() == State::Down);
        self.not_alive.iter().copied().filter(is_missing)
    }

    /// The members that are reported as suspect or down, and since when.
    pub(super) fn failed(&self) -> &BTreeMap<NodeId, Instant> {
        &self.failed
    }

    /// Makes the next [`report`](Self::report) re-evaluate `node`, whose grace period has ended.
    pub(super) fn recheck(&mut self, node: NodeId) {
        self.dirty.insert(node);
    }

    /// The members whose state has changed since the last call, with the new state.
    pub(super) fn report(
        &mut self,
        now: Instant,
        has_grace: impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, MemberState)> {
        let mut changed = Vec::new();
        for node in std::mem::take(&mut self.dirty) {
            let Some(entry) = self.entries.get_mut(&node) else { continue };
            let state = match entry.state {
                Some(State::Alive) => MemberState::Alive,
                Some(State::Suspect) => MemberState::Suspect,
                _ if entry.reported == MemberState::Unknown && has_grace(node) => continue,
                _ => MemberState::Down,
            };
            if std::mem::replace(&mut entry.reported, state) == state {
                continue;
            }
            changed.push((node, state));
            if state == MemberState::Alive {
                self.failed.remove(&node);
            } else {
                self.failed.entry(node).or_insert(now);
            }
        }
        changed
    }
}
