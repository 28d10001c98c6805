//! The queue of this node's own writes. One write is in flight at a time, and queued writes are
//! batched into the next.
//!
//! Records are prepared, flushed to disk and then committed, so none is sent before it is durable.

use std::collections::{BTreeSet, VecDeque};

use tracing::{debug, info};
use types::NodeId;

use super::Node;
use super::interface::{AdmitError, DiskChange, Environment, Output, RequestId, WriteError};
use crate::body::{AdmissionMethod, Body, Role};
use crate::keys::PublicKey;
use crate::record::{Draft, Record};
use crate::replica::OwnLog;
use crate::trust::TokenProof;

/// A change to this node's own log.
#[derive(Clone, Debug)]
pub enum Write {
    /// Appends these drafts, all or none.
    Drafts(Vec<Draft>),
    /// Removes a node. This also works while peers have yet to confirm this node's log.
    Remove(NodeId),
    /// Demotes a manager.
    Demote(NodeId),
}

/// The node to admit, and the grounds for admitting it.
pub enum Admission {
    /// An operator or a manager has decided it.
    Direct {
        /// The node's key.
        key: PublicKey,
        /// Its role.
        role: Role,
        /// The method to record.
        via: AdmissionMethod,
    },
    /// The node holds a token. The proof is checked when the write starts, so that two nodes cannot
    /// share the token's last use.
    ByToken(Box<TokenProof>),
}

/// The writes that wait, and the one in flight.
#[derive(Default)]
pub(super) struct Writes {
    queue: VecDeque<QueuedWrite>,
    in_flight: Option<Batch>,
    /// The committed write. Its requests are answered once a state with its records is published.
    committed: Option<Batch>,
    /// The number of writes to start singly, because their batch failed.
    alone: usize,
    is_stopped: bool,
}

enum QueuedWrite {
    Requested(RequestId, Write),
    /// An admission. The request is `None` for an automatic readmission.
    Admit(Option<RequestId>, Admission),
    Leave(RequestId),
    /// The maintenance records that this node writes without a request.
    Own,
}

/// The records of one write, and the requests that it answers.
struct Batch {
    records: Vec<Record>,
    requests: Vec<Completion>,
}

enum Completion {
    Written(RequestId),
    Admitted(RequestId, NodeId),
    Left(RequestId),
}

impl Writes {
    pub(super) fn readmit(&mut self, admission: Admission) {
        self.queue.push_back(QueuedWrite::Admit(None, admission));
    }
}

impl Node {
    /// Queues a write. [`Output::Written`] answers it.
    pub fn write(&mut self, write: Write) -> RequestId {
        let request = self.next_request();
        self.writes.queue.push_back(QueuedWrite::Requested(request, write));
        request
    }

    /// Queues the admission of a node. [`Output::Admitted`] answers it.
    pub fn admit(&mut self, admission: Admission) -> RequestId {
        let request = self.next_request();
        self.writes.queue.push_back(QueuedWrite::Admit(Some(request), admission));
        request
    }

    /// Queues this node's own removal. [`Output::Left`] answers it.
    pub fn leave(&mut self) -> RequestId {
        let request = self.next_request();
        self.writes.queue.push_back(QueuedWrite::Leave(request));
        request
    }

    /// Starts no further write. The one in flight is still answered.
    pub fn stop_writing(&mut self) {
        self.writes.is_stopped = true;
    }

    /// Commits the write in flight, which [`DiskChange::Flush`] has made durable.
    pub fn handle_flushed(&mut self, env: &mut dyn Environment) {
        let Some(batch) = self.writes.in_flight.take() else { return };
        let head = batch.records.last().filter(|_| self.replica.own_log() != OwnLog::Asking);
        self.outputs.extend(head.map(|head| Output::OwnHead(head.at())));
        self.replica.commit(env.now(), batch.records.clone());
        // The requester reads the published state next.
        self.pace.expedite();
        self.writes.committed = Some(batch);
    }

    /// Fails the write in flight, because [`DiskChange::Flush`] found the disk full.
    ///
    /// The driver must keep the unwritten changes, and commit them atomically with later ones. This
    /// call adds the changes that undo the write, so its versions can be used again.
    pub fn handle_disk_full(&mut self) {
        let Some(Batch { records, requests }) = self.writes.in_flight.take() else { return };
        self.replica.abandon();
        let own = self.id();
        let keys: BTreeSet<_> = records.iter().map(Record::record_key).collect();
        let log = self.replica.store().log(own);
        let stored = log.into_iter().flat_map(|log| log.live().chain(log.head()));
        let replaced =
            stored.filter(|record| keys.contains(&record.record_key())).cloned().collect();
        self.store(DiskChange::ForgetRecords(keys.into_iter().map(|key| (own, key)).collect()));
        self.store(DiskChange::Records(replaced));
        for completion in requests {
            self.complete(completion, Err(WriteError::DiskFull));
        }
    }

    pub(super) fn answer_committed(&mut self) {
        let Some(Batch { records, requests }) = self.writes.committed.take() else { return };
        for completion in requests {
            self.complete(completion, Ok(&records));
        }
    }

    /// Begins the next write, if none is in flight.
    pub(super) fn start_write(&mut self, env: &dyn Environment) {
        while self.writes.in_flight.is_none() && !self.writes.is_stopped {
            let Some(first) = self.writes.queue.pop_front() else { return };
            if self.removed.is_some() {
                self.refuse(first);
                continue;
            }
            match first {
                QueuedWrite::Requested(request, Write::Drafts(drafts)) => {
                    self.write_drafts(env, request, drafts);
                }
                QueuedWrite::Requested(request, Write::Remove(node)) => {
                    self.write_removal(env, request, node);
                }
                QueuedWrite::Requested(request, Write::Demote(node)) => {
                    let drafts = self.replica.demotion(node);
                    let prepared = self.prepare(env, drafts);
                    self.flush_or_fail(prepared, Completion::Written(request));
                }
                QueuedWrite::Leave(request) => {
                    let prepared = self.prepare(env, self.replica.removal(self.id()));
                    self.flush_or_fail(prepared, Completion::Left(request));
                }
                QueuedWrite::Admit(request, admission) => {
                    if let Err(error) = self.write_admission(env, request, admission)
                        && let Some(request) = request
                    {
                        self.outputs.push_back(Output::Admitted { request, result: Err(error) });
                    }
                }
                QueuedWrite::Own => self.write_own(env),
            }
        }
    }

    /// Writes these drafts in one batch with the draft writes that are next in the queue.
    fn write_drafts(&mut self, env: &dyn Environment, request: RequestId, drafts: Vec<Draft>) {
        let mut len = drafts.len();
        let mut batch = vec![(request, drafts)];
        let queue = &mut self.writes.queue;
        while self.writes.alone == 0
            && len < MAX_BATCH
            && matches!(queue.front(), Some(QueuedWrite::Requested(_, Write::Drafts(_))))
            && let Some(QueuedWrite::Requested(request, Write::Drafts(drafts))) = queue.pop_front()
        {
            len += drafts.len();
            batch.push((request, drafts));
        }
        self.writes.alone = self.writes.alone.saturating_sub(1);
        let all = batch.iter().flat_map(|(_, drafts)| drafts.clone()).collect();
        match self.prepare(env, all) {
            Ok(records) => {
                let requests = batch.iter().map(|(request, _)| Completion::Written(*request));
                self.flush(records, requests.collect());
            }
            Err(_) if batch.len() > 1 => {
                // Retry the writes one at a time, so that only the write that caused the error
                // fails.
                self.writes.alone = batch.len();
                for (request, drafts) in batch.into_iter().rev() {
                    let write = QueuedWrite::Requested(request, Write::Drafts(drafts));
                    self.writes.queue.push_front(write);
                }
            }
            Err(error) => self.complete(Completion::Written(request), Err(error)),
        }
    }

    fn write_removal(&mut self, env: &dyn Environment, request: RequestId, node: NodeId) {
        let state = self.replica.state();
        if state.removed.get(&node).is_some_and(|removed| removed.by.contains(&self.id())) {
            return self.complete(Completion::Written(request), Ok(&[]));
        }
        let drafts = self.replica.removal(node);
        let prepared = self.replica.prepare_unasked(env.unix_ms(), drafts);
        self.flush_or_fail(prepared.map_err(WriteError::Prepare), Completion::Written(request));
    }

    /// Queues this node's maintenance records, if any are due: changed facts, a new epoch, and
    /// findings about other nodes' logs.
    pub(super) fn want_own(&mut self) {
        let queued = || self.writes.queue.iter().any(|write| matches!(write, QueuedWrite::Own));
        if self.replica.own_log() == OwnLog::Asking || self.writes.in_flight.is_some() || queued() {
            return;
        }
        if !self.own_drafts().is_empty() {
            self.writes.queue.push_back(QueuedWrite::Own);
        }
    }

    fn own_drafts(&mut self) -> Vec<Draft> {
        let state = self.replica.state();
        let Some(node) = state.nodes.get(&self.replica.node()) else { return Vec::new() };
        let me = self.replica.node();
        let own = self.facts.advertise.ip();
        let proved = &self.proved;
        let mut drafts = self.replica.due(|node| {
            if node == me {
                vec![own]
            } else {
                let confirmed = proved.get(&node).into_iter().flatten();
                confirmed.chain(self.source_checks.unconfirmed(node)).copied().collect()
            }
        });
        drafts.extend(self.replica.level_due());
        if node.facts.as_ref() != Some(&self.facts) || self.replica.must_write() {
            drafts.push(self.facts.draft());
        }
        drafts
    }

    fn write_own(&mut self, env: &dyn Environment) {
        let drafts = self.own_drafts();
        if drafts.is_empty() {
            return;
        }
        match self.prepare(env, drafts) {
            Ok(records) => self.flush(records, Vec::new()),
            // The next tick tries again.
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                debug!(error, "cannot publish this node's facts yet");
            }
        }
    }

    fn write_admission(
        &mut self,
        env: &dyn Environment,
        request: Option<RequestId>,
        admission: Admission,
    ) -> Result<(), AdmitError> {
        let state = self.replica.state();
        if state.nodes.get(&self.id()).is_none_or(|me| me.role != Role::Manager) {
            return Err(AdmitError::NotAManager);
        }
        let (key, role, via) = match admission {
            Admission::Direct { key, role, via } => (key, role, via),
            Admission::ByToken(proof) => {
                let grant = proof.check(&state, env.unix_ms()).map_err(AdmitError::Token)?;
                (grant.applicant.key, grant.role, grant.via)
            }
        };
        let node = key.id();
        let completion = request.map(|request| Completion::Admitted(request, node));
        if state.is_removed(node) {
            return Err(AdmitError::Removed);
        }
        // A member is admitted again only to promote it.
        if let Some(known) = state.nodes.get(&node) {
            if known.role <= role {
                if let Some(completion) = completion {
                    self.complete(completion, Ok(&[]));
                }
                return Ok(());
            }
            if !known.demoted_by.is_empty() {
                return Err(AdmitError::Demoted);
            }
        }
        let drafts = vec![self.replica.admission(key, role, via)];
        let records = self.prepare(env, drafts).map_err(AdmitError::Write)?;
        info!(node = %node.short(), ?role, "admitting a node");
        self.flush(records, completion.into_iter().collect());
        Ok(())
    }

    fn prepare(
        &mut self,
        env: &dyn Environment,
        drafts: Vec<Draft>,
    ) -> Result<Vec<Record>, WriteError> {
        self.replica.prepare(env.unix_ms(), drafts).map_err(WriteError::Prepare)
    }

    fn flush_or_fail(&mut self, prepared: Result<Vec<Record>, WriteError>, completion: Completion) {
        match prepared {
            Ok(records) => self.flush(records, vec![completion]),
            Err(error) => self.complete(completion, Err(error)),
        }
    }

    fn flush(&mut self, records: Vec<Record>, requests: Vec<Completion>) {
        self.store(DiskChange::Records(records.clone()));
        self.store(DiskChange::Flush);
        self.writes.in_flight = Some(Batch { records, requests });
    }

    fn complete(&mut self, completion: Completion, written: Result<&[Record], WriteError>) {
        let output = match completion {
            Completion::Written(request) => {
                Output::Written { request, result: written.map(|_| self.replica.state()) }
            }
            Completion::Left(request) => {
                Output::Left { request, result: written.map(<[Record]>::to_vec) }
            }
            Completion::Admitted(request, node) => {
                let bundle = written.and_then(|_| self.admitted(node).ok_or(WriteError::Ended));
                Output::Admitted { request, result: bundle.map_err(AdmitError::Write) }
            }
        };
        self.outputs.push_back(output);
    }

    /// Fails a queued write because this node was removed.
    fn refuse(&mut self, write: QueuedWrite) {
        let error = WriteError::Removed;
        self.outputs.push_back(match write {
            QueuedWrite::Requested(request, _) => Output::Written { request, result: Err(error) },
            QueuedWrite::Leave(request) => Output::Left { request, result: Err(error) },
            QueuedWrite::Admit(Some(request), _) => {
                Output::Admitted { request, result: Err(AdmitError::Write(error)) }
            }
            QueuedWrite::Admit(None, _) | QueuedWrite::Own => return,
        });
    }
}

/// The number of drafts at which a batch takes no further writes.
const MAX_BATCH: usize = 512;
