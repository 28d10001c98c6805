//! Decides whether this node may append to the copy of its own log that is on its disk.
//!
//! After a reboot the disk may have been restored or cloned. So before it writes, the node fetches
//! its own log from peers. If they had more records or different ones, it opens a higher epoch,
//! which supersedes any earlier record that none of those peers has seen.
//!
//! ```text
//!            boot, or an incomplete log                               there is no other member
//!  start ───────────────────────────────────▶ asking ──────────────────────────────────────▶ current
//!    │                                          │  three peers (or all, but at least one) have replied,       ▲
//!    │                                          └──or three seconds have passed since the first ──────────────┤
//!    └─ agent restart ────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A node whose database was lost waits for a reply from a peer that has its own database. On any
//! other node an operator can end the wait ([`Replica::trust_disk`]): the node then writes, and
//! keeps querying peers (see `history`).
//!
//! A query that ends with too few replies opens a higher epoch too. Once the query has finished,
//! only this node appends to its log. `rivals` handles the records of this log that arrive later.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use types::NodeId;

use super::Replica;
use crate::body::{Body, Kind, Role};
use crate::fork::Fork;
use crate::log::{Log, LogPosition};
use crate::record::{Draft, Record};
use crate::state::{ClusterState, Node, RemovedNode};
use crate::sync::rounds::Candidates;
use crate::view;

/// The status of this node's own log, which decides whether the node may write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnLog {
    /// The node may append to its stored log.
    Current,
    /// The node waits for a peer's copy of its log before it writes.
    Asking,
    /// Another machine with this identity also writes to the log.
    Contested,
}

/// The disk holds none of this node's records, so there is nothing to trust.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the database holds none of this node's records")]
pub struct EmptyLog;

/// The state of the disk while peers are queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskState {
    /// It may be an old copy. Only removals of nodes are written.
    Doubted,
    /// It held none of this node's records. Nothing is written.
    Lost,
    /// The operator says that it is current. Everything is written.
    Trusted,
}

/// The progress of fetching this node's own log from peers.
#[derive(Debug)]
pub(super) struct OwnLogQuery {
    disk: DiskState,
    answered: BTreeSet<NodeId>,
    first_answer: Option<Instant>,
    /// The head that the disk held, or that this node has written since.
    began_at: LogPosition,
    /// Whether this node has written during the query, which opens a higher epoch.
    has_written: bool,
}

impl Replica {
    /// The status of this node's own log.
    pub fn own_log(&self) -> OwnLog {
        if matches!(self.disk_state(), Some(DiskState::Doubted | DiskState::Lost)) {
            OwnLog::Asking
        } else if self.has_running_rival() {
            OwnLog::Contested
        } else {
            OwnLog::Current
        }
    }

    /// Whether this node writes on a [trusted](Self::trust_disk) disk that peers have not confirmed
    /// yet.
    pub fn is_unconfirmed(&self) -> bool {
        self.disk_state() == Some(DiskState::Trusted)
    }

    /// The state of the disk; `None` unless peers are being queried.
    pub(super) fn disk_state(&self) -> Option<DiskState> {
        self.asking.as_ref().map(|asking| asking.disk)
    }

    /// Whether this node must sign a new head, with any record: to open a new epoch, cover strays
    /// or returned records, drop dead records, or prove a fork of its own log.
    pub fn must_write(&self) -> bool {
        // A stray that arrives during a write enters the log, but that write's head omits it.
        let is_uncovered = |log: &Log| log.can_absorb() || !log.is_complete();
        let strays = || self.store.log(self.node).is_some_and(is_uncovered);
        let proved = self.state.forked.get(&self.node).map_or(0, |forked| forked.at.0);
        let contested = self.store.foreign().is_some_and(|foreign| proved < foreign.epoch)
            || self.rivals().is_some_and(|rivals| !rivals.is_running);
        match self.disk_state() {
            None => {
                self.raise || contested || strays() || self.has_returned() || self.compaction.is_due
            }
            Some(DiskState::Trusted) => self.raise,
            Some(DiskState::Doubted | DiskState::Lost) => false,
        }
    }

    /// The maintenance records that this node should write. They include fork proofs that are new
    /// or add addresses, and tombstones for the proofs of resolved forks. `met_at` returns the
    /// addresses at which a node was seen.
    pub fn due(&mut self, met_at: impl Fn(NodeId) -> Vec<IpAddr>) -> Vec<Draft> {
        if self.asking.is_some() {
            return Vec::new();
        }
        let state = self.state();
        let is_active = |node: NodeId, at: LogPosition| {
            state.nodes.get(&node).is_some_and(|member| member.epoch <= at.0)
        };
        let active_forks = self.store.forks().filter(|fork| is_active(fork.node(), fork.at()));
        // This node's next write resolves a fork of its own log, unless a second machine runs.
        let active_forks =
            active_forks.filter(|fork| fork.node() != self.node || self.has_running_rival());
        let news = active_forks.filter_map(|fork| {
            let mut addresses: BTreeSet<_> = met_at(fork.node()).into_iter().collect();
            if let Some(known) = state.forked.get(&fork.node())
                && known.at.0 >= fork.at().0
            {
                let full = known.addresses.len() >= Fork::MAX_ADDRESSES;
                if full || addresses.is_subset(&known.addresses) {
                    return None;
                }
                addresses.extend(&known.addresses);
            }
            Some(fork.clone().with_addresses(addresses).draft())
        });
        let own = self.store.log(self.node).into_iter().flat_map(|log| log.of_kind(Kind::Fork));
        let cured = own.filter_map(|record| {
            let fork = Fork::decode(record).ok();
            let cured = fork.is_none_or(|fork| !is_active(fork.node(), fork.at()));
            let key = record.key().to_vec();
            cured.then_some(Draft { kind: Kind::Fork as u16, key, value: None })
        });
        let mut drafts: Vec<_> = news.chain(cured).chain(self.inherited(&state)).collect();
        drafts.extend(self.compaction_due(&state));
        drafts
    }

    /// Repeats in this manager's log one admission, removal or demotion that a former manager
    /// wrote, if this node removed or demoted that manager. Once all are repeated, nothing depends
    /// on the former manager's log, which its key could rewrite.
    fn inherited(&self, state: &ClusterState) -> Vec<Draft> {
        if !state.is_manager(self.node) {
            return Vec::new();
        }
        let demoted = |node: &Node| node.demoted_by.contains(&self.node);
        // Wait until a removal is settled, because some admissions are only provisionally valid
        // before that.
        let by_me = |node| {
            let removed = state.removed.get(&node);
            removed.is_some_and(|r| r.by.contains(&self.node) && r.is_settled)
                || state.nodes.get(&node).is_some_and(demoted)
        };
        let of_kind = |kind| {
            let log = self.store.log(self.node).into_iter();
            log.flat_map(move |log| log.of_kind(kind)).map(Record::key).collect::<BTreeSet<_>>()
        };
        let mut orphans = state
            .nodes
            .values()
            .filter(|n| n.admitted_by.is_some_and(|(by, _)| by_me(by)))
            .peekable();
        if orphans.peek().is_some() {
            let own = of_kind(Kind::Admission);
            if let Some(node) = orphans.find(|node| !own.contains(node.id.as_bytes().as_slice()))
                && let Some((_, via)) = node.admitted_by
            {
                // A demoted node is readmitted as a manager, so that the records it wrote in that
                // role stay valid.
                let role = if node.demoted_by.is_empty() { node.role } else { Role::Manager };
                return vec![self.admission(node.key, role, via)];
            }
        }
        let has_to_stay = |node: &&Node| {
            let by = &node.demoted_by;
            !by.is_empty() && !demoted(node) && by.iter().all(|by| by_me(*by))
        };
        if let Some(node) = state.nodes.values().find(has_to_stay) {
            let known = view::known_of_removed(&self.store)(node.id);
            return vec![self.removal_draft(Kind::Demotion, node.id, known)];
        }
        let fenced = |(_, removed): &(&NodeId, &RemovedNode)| {
            !removed.by.contains(&self.node) && removed.by.iter().all(|by| by_me(*by))
        };
        let node = state.removed.iter().find(|of| fenced(of) || self.has_to_keep(state, *of));
        node.map_or_else(Vec::new, |(node, _)| self.removal(*node))
    }

    /// Whether this node must also remove a manager that left by itself. Such a log stays valid up
    /// to the departure, and its key could still fill the holes. So the live manager with the
    /// lowest id removes it too, which copies its cluster-scope records.
    fn has_to_keep(&self, state: &ClusterState, left: (&NodeId, &RemovedNode)) -> bool {
        let (node, removed) = left;
        let log = || self.store.log(*node).filter(|log| log.was_whole());
        if removed.by != [*node].into()
            || !log().is_some_and(|l| l.live().any(Record::is_cluster_scope))
        {
            return false;
        }
        let alive = self.candidates().alive;
        let mut managers = state.managers().map(|manager| manager.id);
        managers.find(|id| *id == self.node || alive.contains(id)) == Some(self.node)
    }

    /// Decides at startup whether to fetch this node's log from peers before writing.
    pub(super) fn begin_own(&mut self, booted: bool) {
        let log = self.store.log(self.node);
        let whole = log.is_none_or(|log| log.is_complete());
        let forked = self.state.forked.contains_key(&self.node);
        self.raise = forked || !whole;
        if booted || self.raise {
            self.begin_asking(DiskState::Doubted);
        } else {
            self.store.guard(Some(self.node));
        }
    }

    /// Tells a new replica that its database was lost. The replica writes nothing until a peer has
    /// replied, even if it knows no peers, because the list of members was lost too.
    pub fn await_lost_log(&mut self) {
        self.begin_asking(DiskState::Lost);
    }

    fn begin_asking(&mut self, disk: DiskState) {
        let head = self.store.log(self.node).and_then(|log| log.head());
        let began_at = head.map_or((0, 0), |head| head.at());
        self.asking = Some(OwnLogQuery {
            disk,
            answered: BTreeSet::new(),
            first_answer: None,
            began_at,
            has_written: false,
        });
        self.rounds.ask_for_own(Some(self.node));
        self.store.guard(None);
    }

    /// Records that `peer` has sent its whole copy of this node's log.
    pub(super) fn own_answered(&mut self, now: Instant, peer: NodeId) {
        if let Some(asking) = &mut self.asking {
            asking.answered.insert(peer);
            asking.first_answer.get_or_insert(now);
        }
        self.try_begin_writing(now);
        let Candidates { alive, all } = self.candidates();
        let pool = if alive.is_empty() { all } else { alive };
        let left = |asking: &OwnLogQuery| pool.iter().any(|node| !asking.answered.contains(node));
        if self.asking.as_ref().is_some_and(left) {
            self.rounds.expedite(now);
        }
    }

    /// Records a write made during the query, so that it is not mistaken for a record that the disk
    /// had lost.
    pub(super) fn noted_own_head(&mut self) {
        let head = self.store.log(self.node).and_then(|log| log.head());
        if let (Some(asking), Some(head)) = (&mut self.asking, head) {
            asking.began_at = head.at();
            asking.has_written = true;
        }
    }

    /// Finishes the query once enough peers have replied, `MORE_REPLIES_TIMEOUT` has passed since
    /// the first reply, or there are no peers. The further checks below can still delay that.
    pub(super) fn try_begin_writing(&mut self, now: Instant) {
        // Wait while a write is in progress, because its commit would clear `raise`. The next
        // timeout tries again.
        let Some(asking) = self.asking.as_ref().filter(|_| self.prepared.is_none()) else { return };
        let log = self.store.log(self.node);
        let head = log.and_then(|log| log.head()).map_or((0, 0), |head| head.at());
        let wanted = match head.1 {
            // An empty log has nothing to lose, so one reply is enough.
            0 => 1,
            _ => WANTED,
        };
        let has_timed_out =
            asking.first_answer.is_some_and(|first| now >= first + MORE_REPLIES_TIMEOUT);
        let enough = asking.answered.len() >= wanted.min(self.peers.len());
        if !enough && !has_timed_out {
            return;
        }
        let is_lost = asking.disk == DiskState::Lost;
        // The reply of a peer that has also lost its database proves nothing.
        if is_lost && !asking.answered.iter().any(|peer| self.store.has_log_of(*peer)) {
            return;
        }
        // Wait for one full sync, because recovered endpoints are valid only with their networks,
        // which are in other logs.
        if head > asking.began_at && !self.peers.is_empty() && self.caught_up().is_empty() {
            return;
        }
        let forked = self.store.forks().any(|fork| fork.node() == self.node);
        let strays = log.is_some_and(Log::can_absorb);
        let was_behind = self.has_returned() || self.store.foreign().is_some();
        if head > asking.began_at || forked || strays || was_behind {
            self.raise = true;
            let had = asking.began_at.1;
            let found = head.1;
            tracing::warn!(
                had,
                found,
                "this node's disk was restored or cloned; its records were recovered from peers"
            );
        }
        // Members that have not replied, or that this disk does not know, may hold later records.
        // A higher epoch avoids their positions, and makes their range grants win over new ones.
        let is_unproved = !enough || asking.answered.is_empty();
        self.raise |= is_unproved && !asking.has_written && self.store.has_log_of(self.node);
        if !self.is_unconfirmed() {
            self.store.guard(Some(self.node));
        }
        self.asking = None;
        self.rounds.ask_for_own(None);
    }

    /// Resumes writes because the operator has declared the disk current. The next write still
    /// opens a higher epoch, and peers are still queried.
    ///
    /// # Errors
    /// The disk holds none of this node's records.
    pub fn trust_disk(&mut self) -> Result<(), EmptyLog> {
        let has_log = self.store.has_log_of(self.node);
        match &mut self.asking {
            Some(asking) if asking.disk == DiskState::Lost || !has_log => return Err(EmptyLog),
            Some(asking) if asking.disk == DiskState::Doubted => {
                asking.disk = DiskState::Trusted;
                self.raise = true;
                self.store.guard(Some(self.node));
            }
            _ => {}
        }
        Ok(())
    }

    /// While this node queries its own log, the peers that have not replied yet, if any. Otherwise
    /// `all`.
    pub(super) fn worth_asking(&self, all: Vec<NodeId>) -> Vec<NodeId> {
        let Some(asking) = &self.asking else { return all };
        let (done, left): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|node| asking.answered.contains(node));
        if left.is_empty() { done } else { left }
    }
}

/// The number of peers whose replies complete the query.
const WANTED: usize = 3;
/// How long to wait for more replies after the first.
const MORE_REPLIES_TIMEOUT: Duration = Duration::from_secs(3);
