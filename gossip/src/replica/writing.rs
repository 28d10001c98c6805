//! Appends to this node's own log: prepares and commits records, and builds removals, demotions and
//! recovery admissions.

use std::collections::BTreeSet;
use std::time::Instant;

use types::{NodeId, Size};

use super::own::DiskState;
use super::{OwnLog, Replica};
use crate::body::{Admission, AdmissionMethod, Body, Kind, Removal, Role, TokenBody};
use crate::keys::{NodeKey, PublicKey};
use crate::log::Log;
use crate::record::{Draft, Record, RecordError, Stamp};
use crate::size::tolerated;
use crate::state::{ClusterState, LevelError};
use crate::store::admission_in;
use crate::trust::AdmissionChain;
use crate::view::{self, KnownHead};
use crate::{chain, extension};

/// Why a batch of drafts cannot be written. No draft of the batch was written.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// The previous prepared write is neither committed nor abandoned.
    #[error("an earlier write is still in progress")]
    Busy,
    /// This node does not know whether its disk holds all of its own log, and no peer has answered
    /// yet.
    #[error("this node waits for a peer to confirm its log after the host's reboot")]
    Asking,
    /// This node has reached its quota. Writes that do not grow its log are still allowed.
    #[error("this node has reached its record quota ({} records, {} bytes)", size.records, size.bytes)]
    Full {
        /// The size of its live records.
        size: Size,
    },
    /// A draft needs a higher protocol level.
    #[error(transparent)]
    Level(#[from] LevelError),
    /// A draft would replace or bypass a restriction that this build does not understand.
    #[error("the cluster has settings that this version of overlayd does not understand")]
    Unsupported,
    /// This manager's admission chain is too long. A node that it admits, or the nodes that such a
    /// node admits in turn, could not prove their membership.
    #[error(
        "this manager cannot add another generation: an admission chain is limited to {} records",
        AdmissionChain::MAX_RECORDS
    )]
    ChainTooLong,
    /// A draft is not a valid record.
    #[error("cannot write record {index} of the batch")]
    Draft {
        /// Its index in the batch.
        index: usize,
        /// The underlying error.
        #[source]
        source: RecordError,
    },
}

/// Why the recovery key could not appoint a manager.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The key is not the recovery key of the genesis.
    #[error("that is not this cluster's recovery key")]
    OtherKey,
    /// The node to promote is not a member.
    #[error("the node is not a member of the cluster")]
    NoMember,
    /// The record cannot be made.
    #[error("cannot write the admission record")]
    Record(#[source] RecordError),
    /// Gossip has stopped.
    #[error("this node is no longer a member of the cluster")]
    Ended,
}

impl Replica {
    /// Promotes a member to manager with the recovery key. The admission goes into that key's own
    /// log, which belongs to no node.
    ///
    /// # Errors
    /// The key is not the recovery key, or `node` is not a member.
    pub fn recover(
        &mut self,
        now: Instant,
        unix_ms: u64,
        recovery: &NodeKey,
        node: NodeId,
    ) -> Result<(), RecoverError> {
        if recovery.public() != self.store.genesis().recovery {
            return Err(RecoverError::OtherKey);
        }
        let state = self.state();
        let member = state.nodes.get(&node).ok_or(RecoverError::NoMember)?;
        // A manager needs no new admission, unless its chain is too long to admit other managers.
        // The recovery key then gives it a short chain.
        if member.role == Role::Manager && self.may_admit(node, Role::Manager) {
            return Ok(());
        }
        let none = Log::default();
        let previous = self.store.authority_tip(recovery.id());
        let log = self.store.log(recovery.id()).unwrap_or(&none);
        let last = log.head().into_iter().chain(log.strays()).map(|record| record.version).max();
        let hlc = self.hlc.tick(unix_ms);
        let epoch = log.epoch().max(FIRST_EPOCH);
        let version = last.unwrap_or_default() + 1;
        let admission = Admission {
            key: member.key,
            role: Role::Manager,
            via: AdmissionMethod::Approval,
            previous,
        };
        let stamp = Stamp { epoch, version, hlc };
        let record = log.whole_live_set().sign(recovery, stamp, &admission.draft());
        self.learn(now, unix_ms, AdmissionChain(vec![record.map_err(RecoverError::Record)?]));
        Ok(())
    }

    /// Signs drafts as the next records of this node's log. They are neither visible nor sent until
    /// they are [committed](Self::commit), and must be durable before that. Records that peers have
    /// returned come first in the result.
    ///
    /// # Errors
    /// Another write is not finished, no peer has answered yet, a draft is too long or incompatible
    /// with the cluster's level, a new node's admission chain would be too long, or this node has
    /// reached its quota.
    pub fn prepare(
        &mut self,
        unix_ms: u64,
        drafts: Vec<Draft>,
    ) -> Result<Vec<Record>, PrepareError> {
        if self.own_log() == OwnLog::Asking {
            return Err(PrepareError::Asking);
        }
        if let Some(role) = drafts.iter().filter_map(|draft| self.granted_role(draft)).min()
            && !self.may_admit(self.node, role)
        {
            return Err(PrepareError::ChainTooLong);
        }
        let drafts = drafts.into_iter().map(|draft| self.make_compatible(draft));
        let drafts = drafts.collect::<Result<_, _>>()?;
        self.prepare_unasked(unix_ms, drafts)
    }

    /// The role that `draft` grants, if it is a token or a new admission.
    fn granted_role(&self, draft: &Draft) -> Option<Role> {
        let value = draft.value.as_deref()?;
        match Kind::from_u16(draft.kind)? {
            Kind::Token => Some(extension::decode::<TokenBody>(value).ok()?.0.role),
            Kind::Admission => {
                let (Admission { key, role, .. }, _) = extension::decode(value).ok()?;
                let is_known = match role {
                    Role::Manager => self.store.was_manager(key.id()),
                    Role::Worker => self.store.key_of(key.id()).is_some(),
                };
                (!is_known).then_some(role)
            }
            _ => None,
        }
    }

    /// Whether the admission chain of `issuer` has room for a node with `role`. A manager needs
    /// room for its workers too.
    fn may_admit(&self, issuer: NodeId, role: Role) -> bool {
        let room = AdmissionChain::MAX_RECORDS - if role == Role::Manager { 2 } else { 1 };
        // A chain has at most the genesis and one record for each manager.
        self.store.managers().count() < room
            || self.store.admission_chain_of(issuer).is_none_or(|chain| chain.0.len() <= room)
    }

    /// As [`prepare`](Self::prepare), but also works while this node's log is unconfirmed. The
    /// records then open a higher epoch. This lets an operator remove unreachable peers.
    ///
    /// # Errors
    /// As [`prepare`](Self::prepare), but an unconfirmed log is an error only if the database was
    /// lost.
    pub fn prepare_unasked(
        &mut self,
        unix_ms: u64,
        drafts: Vec<Draft>,
    ) -> Result<Vec<Record>, PrepareError> {
        if self.prepared.is_some() {
            return Err(PrepareError::Busy);
        }
        let raise = match self.disk_state() {
            None => self.raise,
            Some(DiskState::Doubted) => true,
            Some(DiskState::Trusted) => self.raise || self.store.foreign().is_some(),
            Some(DiskState::Lost) => return Err(PrepareError::Asking),
        };
        let dead = self.records_to_drop(&drafts);
        let none = Log::default();
        let log = self.store.log(self.node).unwrap_or(&none);
        let last = log.head().into_iter().chain(log.strays()).map(|record| record.version).max();
        let epoch = log.epoch().max(FIRST_EPOCH);
        let version = last.unwrap_or_default();
        let rivals = self.rivals();
        let (epoch, version) = match (rivals, self.store.foreign()) {
            (Some(rivals), foreign) if raise || !rivals.is_running => {
                (rivals.next_epoch(), version.max(foreign.map_or(0, |foreign| foreign.version)))
            }
            // Sign the same position as the foreign record, which proves the fork.
            (_, Some(foreign)) => (foreign.epoch, foreign.version - 1),
            (_, None) => (epoch + u64::from(raise), version),
        };
        let mut live = log.whole_live_set();
        dead.iter().for_each(|record| live.put(record.record_key(), None));
        let returned: Vec<_> = self.returned.missing_from(log, (epoch, version)).cloned().collect();
        returned.iter().for_each(|record| live.apply(record));
        let mut decided = None;
        let mut hlc = rivals.map_or(self.hlc, |rivals| self.hlc.observe(rivals.signed, unix_ms));
        let mut records = Vec::with_capacity(drafts.len());
        for (index, draft) in drafts.iter().enumerate() {
            hlc = hlc.tick(unix_ms);
            let stamp = Stamp { epoch, version: version + 1 + index as u64, hlc };
            let mut sign = |draft| {
                let signed = live.sign(&self.key, stamp, draft);
                signed.map_err(|source| PrepareError::Draft { index, source })
            };
            let mut record = sign(draft)?;
            // The draft names the chain's tip from before this write. Link it to the previous
            // chained record of this batch instead.
            if let Some(draft) = decided.and_then(|decided| chain::relink(decided, &record)) {
                record = sign(&draft)?;
            }
            if chain::is_chained(&record) {
                decided = Some(record.hash());
            }
            records.push(record);
        }
        let size = log.size();
        if dead.is_empty() && self.outgrows(log, &records) {
            return Err(PrepareError::Full { size });
        }
        self.hlc = hlc;
        if let Some(last) = records.last().map(|record| record.version) {
            records.splice(..0, returned);
            self.prepared = Some((records[0].version, last));
            self.compaction.dropping = dead;
        }
        Ok(records)
    }

    /// Whether the log would grow past this node's quota. Membership and compaction records may
    /// exceed it, up to the limit that peers accept.
    pub(super) fn outgrows(&self, log: &Log, records: &[Record]) -> bool {
        let mut size = log.size();
        let share = self.store.share(self.node);
        for record in records {
            let current = log.get(&record.record_key()).filter(|current| current.is_lasting());
            if record.is_lasting() {
                size += record;
            }
            if let Some(current) = current {
                size -= current;
            }
        }
        let is_ack = |record: &Record| record.kind == Kind::RetirementAck as u16;
        let decides =
            records.iter().any(|record| chain::affects_membership(record) || is_ack(record));
        let grows = size.records > log.size().records || size.bytes > log.size().bytes;
        grows && size.reaches(if decides { tolerated(share) } else { share })
    }

    /// Makes prepared records visible, and pushes them. They must be durable already.
    ///
    /// # Panics
    /// `records` are not the ones that were prepared last.
    pub fn commit(&mut self, now: Instant, records: Vec<Record>) {
        let first = records.first();
        let last = records.last();
        let versions = first.zip(last).map(|(first, last)| (first.version, last.version));
        assert_eq!(versions, self.prepared.take(), "commit follows prepare, with the same records");
        if !records.is_empty() {
            self.raise = false;
        }
        self.note_superseding(&records);
        let inserted = self.store.insert_own(self.node, records);
        let mut dropped = std::mem::take(&mut self.compaction.dropping);
        dropped.iter().for_each(|record| self.store.forget(record));
        self.compaction.is_due &= dropped.is_empty();
        dropped.extend(self.store.prove(self.node).1);
        self.noted_own_head();
        self.prune_returned();
        if !self.hides_own_log() {
            self.push(now, None, &inserted);
        }
        let (own, released): (Vec<_>, Vec<_>) =
            inserted.into_iter().partition(|record| record.origin == self.node);
        self.settle(now, &own, dropped);
        // An admission releases the records that waited for it, and those are not on disk yet.
        self.process_received(now, self.hlc.unix_ms(), released, Vec::new());
        self.learn_deferred(now);
    }

    /// Discards the prepared records. The caller must ensure that they are not on disk after the
    /// next write, because reusing their versions would fork the log.
    pub fn abandon(&mut self) {
        self.prepared = None;
        self.compaction.dropping.clear();
    }

    /// The draft that admits a node.
    pub fn admission(&self, key: PublicKey, role: Role, via: AdmissionMethod) -> Draft {
        let previous = self.store.authority_tip(self.node);
        Admission { key, role, via, previous }.draft()
    }

    /// The drafts that remove `node`, preceded by copies of its cluster-scope records. No copies
    /// are made when this node removes itself.
    pub fn removal(&self, node: NodeId) -> Vec<Draft> {
        let mut drafts = if node == self.node {
            Vec::new()
        } else {
            view::preserved::drafts(&self.store, self.node, node)
        };
        match view::known_of_removed(&self.store)(node) {
            None => drafts.extend(self.first_removal_drafts(Kind::Removal, node)),
            known => drafts.push(self.removal_draft(Kind::Removal, node, known)),
        }
        drafts
    }

    /// The drafts that demote a manager, preceded by copies of its cluster-scope records and
    /// membership decisions. Empty if `node` is not a manager, or the recovery key appointed it.
    pub fn demotion(&mut self, node: NodeId) -> Vec<Draft> {
        let state = self.state();
        if !state.is_manager(node) || self.store.is_recovered(node) {
            return Vec::new();
        }
        let mut drafts = view::preserved::drafts(&self.store, self.node, node);
        drafts.extend(self.decided_by(node, &state));
        drafts.extend(self.first_removal_drafts(Kind::Demotion, node));
        drafts
    }

    /// The drafts that repeat the still relevant membership decisions of `node` in this node's log.
    fn decided_by(&self, node: NodeId, state: &ClusterState) -> Vec<Draft> {
        let admitted = |by| {
            let log = self.store.log(by).into_iter();
            log.flat_map(|log| log.of_kind(Kind::Admission)).filter_map(admission_in)
        };
        let own: BTreeSet<_> = admitted(self.node).map(|a| (a.key, a.role)).collect();
        // A removed manager's admission is still needed, so that the records it wrote in that role
        // stay valid.
        let matters = |a: &Admission| {
            let id = a.key.id();
            id != self.node && (a.role == Role::Manager || state.nodes.contains_key(&id))
        };
        let admissions = admitted(node).filter(|a| matters(a) && !own.contains(&(a.key, a.role)));
        let admissions = admissions.map(|a| self.admission(a.key, a.role, a.via));
        let is_new = |by: &BTreeSet<NodeId>| by.contains(&node) && !by.contains(&self.node);
        let removed = state.removed.iter().filter(|(_, removed)| is_new(&removed.by));
        let removed = removed.map(|(id, _)| (Kind::Removal, *id));
        let demoted = state.nodes.values().filter(|node| is_new(&node.demoted_by));
        let demoted = demoted.map(|node| (Kind::Demotion, node.id));
        let known = view::known_of_removed(&self.store);
        let ended =
            removed.chain(demoted).map(|(kind, id)| self.removal_draft(kind, id, known(id)));
        admissions.chain(ended).collect()
    }

    /// The draft that removes or demotes `node`. `known` has the head and tips from an earlier
    /// removal or demotion, if any.
    pub(super) fn removal_draft(
        &self,
        kind: Kind,
        node: NodeId,
        known: Option<KnownHead>,
    ) -> Draft {
        let previous = self.store.authority_tip(self.node);
        // Prefer `known`, because the key of a removed or demoted node may have signed anything
        // since.
        let (head, tips) = known.unwrap_or_else(|| {
            let head = self.store.log(node).and_then(|log| log.head());
            let head = head.map(|head| (head.epoch, head.version, head.hash()));
            (head, Some(self.store.authority_tips(node)))
        });
        Draft { kind: kind as u16, ..Removal { node, head, previous, tips }.draft() }
    }
}

const FIRST_EPOCH: u64 = 1;
