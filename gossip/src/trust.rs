//! Who belongs to the cluster, without a certificate authority: a genesis record, and a chain of admissions from it.
//!
//! A node is let in by a manager's signature, which it gets by a [token](JoinToken) or by a person's
//! [approval](PendingJoins). Everything here is pure; the messages travel as `net` sees fit, directly or relayed.

mod admission_chain;
mod applicant;
mod approval;
mod joiner;
mod pending;
mod token;

pub use admission_chain::{AdmissionChainError, MembershipStatus, Passport, VerifiedPassport};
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

/// Longest message of the join exchange, in bytes: two passports and some.
pub const MAX_MESSAGE: usize = 64 * 1024;
