//! Cluster membership without a certificate authority: a genesis record, and chains of admissions
//! that start from it.
//!
//! A manager's signature admits a node. The node obtains it with a [token](JoinToken) or by an
//! operator's [approval](PendingJoins). This module does no I/O; `net` carries the messages,
//! directly or through a relay.

mod admission_chain;
mod applicant;
mod approval;
mod joiner;
mod pending;
mod token;

pub use admission_chain::{AdmissionChain, AdmissionChainError, MembershipStatus, VerifiedChain};
pub use applicant::{Applicant, NameError};
pub use approval::{
    ApprovalRefusal, Challenge, Commitment, JoinCode, ParseCodeError, Reveal, RevealAccepted,
};
pub use joiner::{CommittedJoiner, ExchangeError, RevealedJoiner};
#[cfg(feature = "net")]
pub(crate) use pending::site;
pub use pending::{DecideError, PendingJoin, PendingJoins, PendingSummary, Source};
pub use token::{
    Grant, JoinToken, OfferError, ParseTokenError, TokenOffer, TokenProof, TokenRefusal,
};

/// Longest message of the join exchange, in bytes: two admission chains, with a margin.
pub const MAX_MESSAGE: usize = 64 * 1024;
