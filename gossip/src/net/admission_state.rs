//! The state that a member's join exchanges share, including the queue of pending approvals.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use types::ClusterId;

use super::command::{self, ApproveError, Command, PendingJoin};
use super::join::ToJoiner;
use crate::body::{AdmissionMethod, Role};
use crate::keys::{NodeKey, PublicKey};
use crate::node::{Admission, AdmitError, JoinBundle};
use crate::trust::{
    AdmissionChain, ApprovalRefusal, Commitment, JoinCode, PendingJoin as Request, PendingJoins,
    TokenProof, TokenRefusal,
};

/// The state that this member's join exchanges share. Cheap to clone.
#[derive(Clone)]
pub(super) struct Admissions(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) key: NodeKey,
    pub(super) name: String,
    pub(super) admission_chain: AdmissionChain,
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) approvals: Mutex<ApprovalQueue>,
}

/// The join requests that wait for an operator on this manager.
pub(super) struct ApprovalQueue {
    pub(super) pending: PendingJoins,
    pub(super) joiners: BTreeMap<Commitment, WaitingJoiner>,
}

/// A joining node that waits for a decision.
pub(super) struct WaitingJoiner {
    pub(super) shown: PendingJoin,
    pub(super) since: Instant,
    pub(super) decision: oneshot::Sender<Decision>,
}

pub(super) enum Decision {
    Admitted(Box<JoinBundle>),
    Rejected,
}

impl Admissions {
    pub(super) fn new(
        cluster: ClusterId,
        key: NodeKey,
        name: String,
        admission_chain: AdmissionChain,
        commands: mpsc::Sender<Command>,
    ) -> Self {
        let pending = PendingJoins::new(cluster);
        let approvals = Mutex::new(ApprovalQueue { pending, joiners: BTreeMap::new() });
        Self(Arc::new(Inner { key, name, admission_chain, commands, approvals }))
    }

    pub(super) fn pending(&self) -> Vec<PendingJoin> {
        let approvals = self.0.approvals.lock();
        let mut pending: Vec<_> = approvals.joiners.values().map(WaitingJoiner::shown).collect();
        pending.sort_by(|a, b| (&a.name, a.node).cmp(&(&b.name, b.node)));
        pending
    }

    pub(super) async fn approve(
        &self,
        code: JoinCode,
        role: Role,
    ) -> Result<PendingJoin, ApproveError> {
        let (request, waiting_joiner) = self.decide(code)?;
        if waiting_joiner.decision.is_closed() {
            return Err(ApproveError::Gone);
        }
        let key = request.applicant.key;
        let admitted = command::admit(&self.0.commands, key, role, AdmissionMethod::Approval).await;
        let admitted = admitted.map_err(ApproveError::Admit)?;
        let shown = waiting_joiner.shown();
        // The joiner may have just disconnected. It is still a member, and gets its admission chain
        // when it retries.
        let _ = waiting_joiner.decision.send(Decision::Admitted(Box::new(admitted)));
        Ok(shown)
    }

    pub(super) fn reject(&self, code: JoinCode) -> Result<PendingJoin, ApproveError> {
        let (_, waiting_joiner) = self.decide(code)?;
        let shown = waiting_joiner.shown();
        // The joiner may have just disconnected, which is harmless.
        let _ = waiting_joiner.decision.send(Decision::Rejected);
        Ok(shown)
    }

    fn decide(&self, code: JoinCode) -> Result<(Request, WaitingJoiner), ApproveError> {
        let mut approvals = self.0.approvals.lock();
        let request =
            approvals.pending.decide(Instant::now(), code).map_err(ApproveError::Decide)?;
        let waiting_joiner =
            approvals.joiners.remove(&request.commitment).ok_or(ApproveError::Gone)?;
        Ok((request, waiting_joiner))
    }

    pub(super) async fn offer(&self, token: PublicKey) -> ToJoiner {
        let offer = command::ask(&self.0.commands, |reply| Command::Offer { token, reply }).await;
        match offer {
            Some(Some(offer)) => ToJoiner::Offer(offer),
            Some(None) => ToJoiner::TokenRefused(TokenRefusal::Unknown),
            None => ToJoiner::NoManager,
        }
    }

    pub(super) async fn admit_by_token(&self, proof: Box<TokenProof>) -> ToJoiner {
        let admission = Admission::ByToken(proof);
        let ask = |reply| Command::Admit { admission, reply };
        match command::ask(&self.0.commands, ask).await {
            Some(Ok(admitted)) => ToJoiner::Admitted(Box::new(admitted)),
            Some(Err(AdmitError::Token(refusal))) => ToJoiner::TokenRefused(refusal),
            Some(Err(AdmitError::Removed)) => ToJoiner::TokenRefused(TokenRefusal::Removed),
            Some(Err(AdmitError::Write(error))) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "cannot admit a node that has a valid token");
                ToJoiner::NoManager
            }
            Some(Err(AdmitError::NotAManager | AdmitError::Demoted)) | None => ToJoiner::NoManager,
        }
    }

    /// The admission chain of a node that is already a member. Its role does not change.
    pub(super) async fn readmit(&self, key: PublicKey) -> ToJoiner {
        let admitted =
            command::admit(&self.0.commands, key, Role::Worker, AdmissionMethod::Approval).await;
        match admitted {
            Ok(admitted) => ToJoiner::Admitted(Box::new(admitted)),
            Err(AdmitError::Removed) => ToJoiner::ApprovalRefused(ApprovalRefusal::Removed),
            Err(_) => ToJoiner::NoManager,
        }
    }
}

impl WaitingJoiner {
    fn shown(&self) -> PendingJoin {
        let expires = PendingJoins::LIFETIME.saturating_sub(self.since.elapsed());
        PendingJoin { expires, ..self.shown.clone() }
    }
}
