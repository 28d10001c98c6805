//! Joining without a token: an operator compares a six-character code on two screens.
//!
//! ```text
//!  joiner J                         a manager M (any member may relay)
//!     | -- Commitment: c ------------> |    c = H(J's keys, name, role, nJ)
//!     | <-- Challenge: chain, nM ----- |    signed over (c, nM, cluster id); nM fresh for each c
//!     | -- Reveal: keys, name, nJ ---> |    signed over all so far; M recomputes c: one reveal for each
//!     | <-- RevealAccepted ----------- |    signed over the transcript: pending
//!     | shows the code                 |
//!     |        an operator types it: `node approve CODE`
//!     | <-- admission chain, records - |
//! ```
//!
//! The code is 30 bits of a hash over the cluster id, M's key and everything that J sent. J commits
//! with c before it knows nM, and M chooses nM before it knows nJ. So neither can search for keys
//! that produce a given code. A man in the middle gets one guess per request, and a manager accepts
//! 256 requests in ten minutes.

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE32_NOPAD;
use serde::{Deserialize, Serialize};
use types::{ClusterId, Hash};

use crate::body::Role;
use crate::keys::{PublicKey, Signature};
use crate::trust::admission_chain::AdmissionChain;
use crate::trust::applicant::Applicant;
use crate::wire;

/// First message, J to M.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Commitment(pub Hash);

/// Second message, M to J.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    /// M's admission chain.
    pub admission_chain: AdmissionChain,
    /// M's nonce.
    pub nonce: [u8; 32],
    /// M's signature over the commitment, its nonce and the cluster id.
    pub signature: Signature,
}

/// Third message, J to M.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reveal {
    /// The joining node.
    pub applicant: Applicant,
    /// The requested role. The approving operator decides the actual one.
    pub role: Role,
    /// J's nonce.
    pub nonce: [u8; 32],
    /// J's signature over the transcript so far.
    pub signature: Signature,
}

/// Fourth message, M to J: the request is pending.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevealAccepted {
    /// M's signature over the whole transcript.
    pub signature: Signature,
}

/// Why a manager refuses a join request. Sent to the joining node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ApprovalRefusal {
    /// The limit on join requests is reached.
    #[error("too many nodes are waiting for approval; try again in a few minutes")]
    TooMany,
    /// This commitment was used before, is not known, or timed out.
    #[error("the join request is unknown or has timed out; run overlayd join again")]
    NotOpen,
    /// A signature or the name is invalid.
    #[error("the join request is invalid")]
    Invalid,
    /// The node was removed; its key is never admitted again.
    #[error("this node was removed from the cluster and needs a new identity to join again")]
    Removed,
    /// An operator rejected the request.
    #[error("the request was rejected")]
    Rejected,
    /// The request was not approved in time.
    #[error("the request timed out before it was approved")]
    TimedOut,
}

/// The six characters that an operator compares: 30 bits in base32.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct JoinCode([u8; 6]);

/// A text that is not a join code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a join code: expected six characters from A-Z and 2-7")]
pub struct ParseCodeError {
    /// The text given.
    pub text: String,
}

/// The content of the exchange, up to and including the reveal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Transcript {
    pub(super) cluster: ClusterId,
    pub(super) manager: PublicKey,
    pub(super) commitment: Commitment,
    pub(super) manager_nonce: [u8; 32],
    pub(super) applicant: Applicant,
    pub(super) role: Role,
    pub(super) nonce: [u8; 32],
}

impl Commitment {
    /// The commitment to a request.
    pub(super) fn to(applicant: &Applicant, role: Role, nonce: &[u8; 32]) -> Self {
        Self(Hash::of(&[&wire::encode(&("ovl-join1", applicant, role, nonce))]))
    }
}

impl Challenge {
    /// What M signs.
    pub(super) fn message(commitment: Commitment, nonce: &[u8; 32], cluster: ClusterId) -> Vec<u8> {
        wire::encode(&("ovl-join1-challenge", commitment, nonce, cluster))
    }
}

impl Transcript {
    /// What J signs in its reveal.
    pub(super) fn reveal_message(&self) -> Vec<u8> {
        wire::encode(&("ovl-join1-reveal", self))
    }

    /// What M signs to accept the reveal.
    pub(super) fn accept_message(&self, reveal: &Signature) -> Vec<u8> {
        wire::encode(&("ovl-join1-accept", self, reveal))
    }

    /// The code that both sides show.
    pub(super) fn code(&self) -> JoinCode {
        let hash = Hash::of(&[&wire::encode(&("ovl-sas1", self))]);
        let text = BASE32_NOPAD.encode(&hash.as_bytes()[..4]);
        let mut code = [0; 6];
        code.copy_from_slice(&text.as_bytes()[..6]);
        JoinCode(code)
    }
}

impl fmt::Display for JoinCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{}", char::from(*byte)))
    }
}

impl fmt::Debug for JoinCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinCode([redacted])")
    }
}

impl FromStr for JoinCode {
    type Err = ParseCodeError;

    /// Parses a code, ignoring case and surrounding whitespace.
    fn from_str(text: &str) -> Result<Self, ParseCodeError> {
        let upper = text.trim().to_ascii_uppercase();
        let valid = |code: &[u8; 6]| code.iter().all(|b| matches!(b, b'A'..=b'Z' | b'2'..=b'7'));
        let code = <[u8; 6]>::try_from(upper.as_bytes()).ok().filter(valid);
        code.map(Self).ok_or_else(|| ParseCodeError { text: text.chars().take(64).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_is_read_as_people_type_it() {
        let code: JoinCode = " 7q4kx2\n".parse().expect("a code");
        assert_eq!(code.to_string(), "7Q4KX2");
        assert_eq!(code.to_string().parse(), Ok(code));
        for bad in ["", "7Q4KX", "7Q4KX22", "7Q4KX1", "7Q4KX8", "7Q-KX2", "ÄÄÄ"] {
            assert!(bad.parse::<JoinCode>().is_err(), "{bad}");
        }
    }
}
