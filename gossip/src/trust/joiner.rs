//! The joiner's side of the approval exchange: [`CommittedJoiner`], then [`RevealedJoiner`].

use types::ClusterId;

use crate::body::Role;
use crate::keys::{NodeKey, PublicKey, Signature};
use crate::trust::admission_chain::{AdmissionChain, AdmissionChainError, VerifiedChain};
use crate::trust::applicant::Applicant;
use crate::trust::approval::{Challenge, Commitment, JoinCode, Reveal, RevealAccepted, Transcript};

/// A joiner that has committed to its request, and waits for a manager's challenge.
#[derive(Debug)]
pub struct CommittedJoiner {
    applicant: Applicant,
    role: Role,
    nonce: [u8; 32],
    commitment: Commitment,
}

/// A joiner that has revealed its request, and waits for an operator to approve it.
#[derive(Debug)]
pub struct RevealedJoiner {
    transcript: Transcript,
    revealed: Signature,
}

/// The other side violated the approval protocol. The joiner must start again with a new nonce.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// An admission chain is invalid.
    #[error("the peer presented an invalid admission chain")]
    InvalidAdmissionChain(#[source] AdmissionChainError),
    /// The responding node is not a manager.
    #[error("the response is not from a manager")]
    NotAManager,
    /// A signature is invalid.
    #[error("the response is not signed by the manager that it names")]
    Forged,
    /// The final admission chain is for a different cluster or key.
    #[error("the received admission chain is not for this node")]
    NotOurs,
}

impl CommittedJoiner {
    /// Begins a request; `nonce` is random, and never used again.
    pub fn new(applicant: Applicant, role: Role, nonce: [u8; 32]) -> Self {
        let commitment = Commitment::to(&applicant, role, &nonce);
        Self { applicant, role, nonce, commitment }
    }

    /// The first message.
    pub fn commitment(&self) -> Commitment {
        self.commitment
    }

    /// Checks the challenge, and makes the third message. `node` is the applicant's key.
    ///
    /// # Errors
    /// The challenge is invalid, or is not from a manager.
    pub fn answer(
        self,
        node: &NodeKey,
        challenge: &Challenge,
    ) -> Result<(RevealedJoiner, Reveal), ExchangeError> {
        let manager =
            challenge.admission_chain.verify().map_err(ExchangeError::InvalidAdmissionChain)?;
        if manager.role != Role::Manager {
            return Err(ExchangeError::NotAManager);
        }
        let message = Challenge::message(self.commitment, &challenge.nonce, manager.cluster);
        if !manager.key.verifies(&message, &challenge.signature) {
            return Err(ExchangeError::Forged);
        }
        let transcript = Transcript {
            cluster: manager.cluster,
            manager: manager.key,
            commitment: self.commitment,
            manager_nonce: challenge.nonce,
            applicant: self.applicant.clone(),
            role: self.role,
            nonce: self.nonce,
        };
        let signature = node.sign(&transcript.reveal_message());
        let reveal =
            Reveal { applicant: self.applicant, role: self.role, nonce: self.nonce, signature };
        Ok((RevealedJoiner { transcript, revealed: signature }, reveal))
    }
}

impl RevealedJoiner {
    /// The code to show, once the manager has confirmed that the request is pending.
    ///
    /// # Errors
    /// The confirmation is not the manager's.
    pub fn code(&self, accepted: &RevealAccepted) -> Result<JoinCode, ExchangeError> {
        let message = self.transcript.accept_message(&self.revealed);
        if !self.transcript.manager.verifies(&message, &accepted.signature) {
            return Err(ExchangeError::Forged);
        }
        Ok(self.transcript.code())
    }

    /// The cluster that is being joined.
    pub fn cluster(&self) -> ClusterId {
        self.transcript.cluster
    }

    /// The manager that was asked.
    pub fn manager(&self) -> PublicKey {
        self.transcript.manager
    }

    /// Checks the admission chain received after the approval: for this key, in this cluster.
    ///
    /// # Errors
    /// The chain is invalid, or is for a different cluster or key.
    pub fn admitted(
        &self,
        admission_chain: &AdmissionChain,
    ) -> Result<VerifiedChain, ExchangeError> {
        let verified = admission_chain.verify().map_err(ExchangeError::InvalidAdmissionChain)?;
        let ours = verified.cluster == self.transcript.cluster
            && verified.key == self.transcript.applicant.key;
        if ours { Ok(verified) } else { Err(ExchangeError::NotOurs) }
    }
}
