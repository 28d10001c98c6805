//! The queue of this node's own writes. One write is in flight at a time, and queued writes are batched into the next.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;
use tracing::{debug, info};
use words::NodeId;

use super::Actor;
use crate::body::{Body, Role};
use crate::net::clock::unix_ms;
use crate::net::command::{Admission, AdmitError, JoinBundle, WriteError};
use crate::record::{Draft, Record};
use crate::replica::OwnLog;
use crate::state::ClusterState;

/// The writes that wait, and the one under way.
#[derive(Default)]
pub(in crate::net) struct Writes {
    pub(super) queue: VecDeque<Write>,
    pub(super) under_way: Option<PendingWrite>,
    /// The next writes go one by one, because a joint one failed.
    alone: usize,
}

/// A write that waits for its turn.
pub(super) enum Write {
    Drafts(Vec<Draft>, oneshot::Sender<Result<Arc<ClusterState>, WriteError>>),
    /// What this node says of its own accord.
    Own,
    Admit(Admission, oneshot::Sender<Result<JoinBundle, AdmitError>>),
    Remove(NodeId, oneshot::Sender<Result<Arc<ClusterState>, WriteError>>),
    Demote(NodeId, oneshot::Sender<Result<Arc<ClusterState>, WriteError>>),
    Leave(oneshot::Sender<Result<Vec<Record>, WriteError>>),
}

/// Records that are being written to disk, and the callers to notify.
pub(super) struct PendingWrite {
    pub(super) records: Vec<Record>,
    pub(super) done: oneshot::Receiver<()>,
    pub(super) then: Vec<Completion>,
}

pub(super) enum Completion {
    State(oneshot::Sender<Result<Arc<ClusterState>, WriteError>>),
    Admitted(NodeId, oneshot::Sender<Result<JoinBundle, AdmitError>>),
    Left(oneshot::Sender<Result<Vec<Record>, WriteError>>),
    Nothing,
}

impl Actor {
    /// Begins the next write, if none is under way.
    pub(super) fn start_write(&mut self) {
        while self.writes.under_way.is_none() {
            let Some(first) = self.writes.queue.pop_front() else { return };
            if self.published.removed.borrow().is_some() {
                refuse(first, || WriteError::Removed);
                continue;
            }
            match first {
                Write::Drafts(drafts, reply) => self.write_drafts(drafts, reply),
                Write::Own => self.write_own(),
                Write::Admit(admission, reply) => self.admit(admission, reply),
                Write::Remove(node, reply) => {
                    let state = self.replica.state();
                    let me = self.replica.node();
                    if state.removed.get(&node).is_some_and(|removed| removed.by.contains(&me)) {
                        drop(reply.send(Ok(state)));
                        continue;
                    }
                    let drafts = self.replica.removal(node);
                    let prepared = self.replica.prepare_unasked(unix_ms(), drafts);
                    match prepared.map_err(WriteError::Prepare) {
                        Ok(records) => self.write(records, vec![Completion::State(reply)]),
                        Err(error) => drop(reply.send(Err(error))),
                    }
                }
                Write::Demote(node, reply) => {
                    let drafts = self.replica.demotion(node);
                    match self.prepare(drafts) {
                        Ok(records) => self.write(records, vec![Completion::State(reply)]),
                        Err(error) => drop(reply.send(Err(error))),
                    }
                }
                Write::Leave(reply) => {
                    let drafts = self.replica.removal(self.replica.node());
                    match self.prepare(drafts) {
                        Ok(records) => self.write(records, vec![Completion::Left(reply)]),
                        Err(error) => drop(reply.send(Err(error))),
                    }
                }
            }
        }
    }

    /// Writes these drafts, and all others that wait right behind them.
    fn write_drafts(
        &mut self,
        drafts: Vec<Draft>,
        reply: oneshot::Sender<Result<Arc<ClusterState>, WriteError>>,
    ) {
        let mut batch = vec![(drafts, reply)];
        let mut len = batch[0].0.len();
        while self.writes.alone == 0
            && len < MAX_BATCH
            && matches!(self.writes.queue.front(), Some(Write::Drafts(..)))
            && let Some(Write::Drafts(drafts, reply)) = self.writes.queue.pop_front()
        {
            len += drafts.len();
            batch.push((drafts, reply));
        }
        self.writes.alone = self.writes.alone.saturating_sub(1);
        let all = batch.iter().flat_map(|(drafts, _)| drafts.clone()).collect();
        match self.prepare(all) {
            Ok(records) => {
                let then = batch.into_iter().map(|(_, reply)| Completion::State(reply)).collect();
                self.write(records, then);
            }
            Err(_) if batch.len() > 1 => {
                // One of them is to blame: find out which.
                self.writes.alone = batch.len();
                for (drafts, reply) in batch.into_iter().rev() {
                    self.writes.queue.push_front(Write::Drafts(drafts, reply));
                }
            }
            Err(error) => {
                if let Some((_, reply)) = batch.pop() {
                    let _ = reply.send(Err(error));
                }
            }
        }
    }

    /// Queues what this node has to say of its own accord: its facts if they are others than it has published, a new
    /// epoch, and what it has found out about others' logs.
    pub(super) fn want_own(&mut self) {
        let queued = self.writes.queue.iter().any(|write| matches!(write, Write::Own));
        let asking = self.replica.own_log() == OwnLog::Asking;
        if asking || queued || self.writes.under_way.is_some() {
            return;
        }
        if !self.own_drafts().is_empty() {
            self.writes.queue.push_back(Write::Own);
        }
    }

    fn own_drafts(&mut self) -> Vec<Draft> {
        let state = self.replica.state();
        let Some(node) = state.nodes.get(&self.replica.node()) else { return Vec::new() };
        let (me, own, proved) = (self.replica.node(), self.facts.advertise.ip(), &self.proved);
        let mut drafts = self.replica.due(|node| match node == me {
            true => vec![own],
            false => proved.get(&node).cloned().unwrap_or_default(),
        });
        drafts.extend(self.replica.level_due());
        if node.facts.as_ref() != Some(&self.facts) || self.replica.must_write() {
            drafts.push(self.facts.draft());
        }
        drafts
    }

    fn write_own(&mut self) {
        let drafts = self.own_drafts();
        if drafts.is_empty() {
            return;
        }
        match self.prepare(drafts) {
            Ok(records) => self.write(records, vec![Completion::Nothing]),
            // The next tick tries again.
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                debug!(error, "cannot publish this node's facts yet");
            }
        }
    }

    fn admit(
        &mut self,
        admission: Admission,
        reply: oneshot::Sender<Result<JoinBundle, AdmitError>>,
    ) {
        let state = self.replica.state();
        let me = state.nodes.get(&self.replica.node());
        let decided = if me.is_none_or(|me| me.role != Role::Manager) {
            Err(AdmitError::NotAManager)
        } else {
            match admission {
                Admission::Direct { key, role, via } => Ok((key, role, via)),
                Admission::ByToken(proof) => match proof.check(&state, unix_ms()) {
                    Ok(grant) => Ok((grant.applicant.key, grant.role, grant.via)),
                    Err(refusal) => Err(AdmitError::Token(refusal)),
                },
            }
        };
        let (key, role, via) = match decided {
            Ok(decided) => decided,
            Err(error) => return drop(reply.send(Err(error))),
        };
        let node = key.id();
        if state.removed.contains_key(&node) {
            return drop(reply.send(Err(AdmitError::Removed)));
        }
        // a worker may become a manager
        if let Some(known) = state.nodes.get(&node) {
            if known.role <= role {
                return self.tell(vec![Completion::Admitted(node, reply)], &[]);
            }
            if !known.demoted_by.is_empty() {
                return drop(reply.send(Err(AdmitError::Demoted)));
            }
        }
        match self.prepare(vec![self.replica.admission(key, role, via)]) {
            Ok(records) => {
                info!(node = %node.short(), ?role, "admitting a node");
                self.write(records, vec![Completion::Admitted(node, reply)]);
            }
            Err(error) => drop(reply.send(Err(AdmitError::Write(error)))),
        }
    }

    fn prepare(&mut self, drafts: Vec<Draft>) -> Result<Vec<Record>, WriteError> {
        self.replica.prepare(unix_ms(), drafts).map_err(WriteError::Prepare)
    }

    fn write(&mut self, records: Vec<Record>, then: Vec<Completion>) {
        self.disk.write(records.clone());
        self.writes.under_way = Some(PendingWrite { records, done: self.disk.flush(), then });
    }

    /// The records are on disk.
    pub(super) fn commit(&mut self, writing: PendingWrite) {
        let PendingWrite { records, then, .. } = writing;
        if let Some(head) = records.last().filter(|_| self.replica.own_log() != OwnLog::Asking) {
            self.witness.saw(head.at());
        }
        self.replica.commit(Instant::now(), records.clone());
        // Whoever is told below looks at the published state.
        self.pace.hurry();
        self.drain();
        self.tell(then, &records);
    }

    /// Tells those who asked. They may have gone.
    pub(super) fn tell(&mut self, then: Vec<Completion>, records: &[Record]) {
        for then in then {
            match then {
                Completion::State(reply) => drop(reply.send(Ok(self.replica.state()))),
                Completion::Left(reply) => drop(reply.send(Ok(records.to_vec()))),
                Completion::Admitted(node, reply) => {
                    let admitted = self.admitted(node);
                    let ended = || AdmitError::Write(WriteError::Ended);
                    let _ = reply.send(admitted.ok_or_else(ended));
                }
                Completion::Nothing => {}
            }
        }
    }
}

/// Resolves when the write under way is durable; never, if there is none or the disk fails. Cancel-safe.
pub(super) async fn durable(under_way: &mut Option<PendingWrite>) -> PendingWrite {
    if let Some(writing) = under_way
        && (&mut writing.done).await.is_ok()
        && let Some(writing) = under_way.take()
    {
        return writing;
    }
    std::future::pending().await
}

fn refuse(write: Write, error: impl Fn() -> WriteError) {
    // Whoever asked may have gone.
    match write {
        Write::Drafts(_, reply) | Write::Remove(_, reply) | Write::Demote(_, reply) => {
            drop(reply.send(Err(error())));
        }
        Write::Admit(_, reply) => drop(reply.send(Err(AdmitError::Write(error())))),
        Write::Leave(reply) => drop(reply.send(Err(error()))),
        Write::Own => {}
    }
}

/// Drafts that share one write.
const MAX_BATCH: usize = 512;
