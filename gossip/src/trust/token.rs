//! Joining by token: a node that has the token's private key may be admitted.
//!
//! ```text
//!  joiner                           any member                     a manager
//!     | -- the token's public key ---> |                               |
//!     | <-- TokenOffer --------------- |                               |
//!     |  checks cluster, peer, role    |                               |
//!     | -- TokenProof ---------------> | -- TokenProof, relayed -----> |
//!     |                                |               checks, writes the admission
//!     | <------------------------------+-- admission chain, records -- |
//! ```
//!
//! The private key is never sent. The proof covers the joiner's keys, so relaying or replaying it
//! cannot admit any other node.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use types::ClusterId;

use crate::body::{AdmissionMethod, Body, Kind, Role, TokenBody};
use crate::keys::{NodeKey, PublicKey, Signature};
use crate::record::Record;
use crate::state::ClusterState;
use crate::trust::admission_chain::{AdmissionChain, AdmissionChainError};
use crate::trust::applicant::Applicant;
use crate::wire;

/// A join token. Its text, `OVL1-<cluster id>-<seed>`, is a secret; `Debug` prints it redacted.
#[derive(Clone)]
pub struct JoinToken {
    cluster: ClusterId,
    key: NodeKey,
}

/// Why a text is not a join token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseTokenError {
    /// It does not look like `OVL1-…-…`.
    #[error("invalid token: expected the form OVL1-<cluster>-<secret>")]
    Form,
    /// The part that names the cluster is damaged.
    #[error("the cluster id in the token is damaged: expected 52 characters from a-z and 2-7")]
    Cluster,
    /// The secret part is damaged.
    #[error("the secret in the token is damaged: expected 52 characters from a-z and 2-7")]
    Seed,
}

impl JoinToken {
    /// A token of a cluster, from 32 random bytes.
    pub fn new(cluster: ClusterId, seed: [u8; 32]) -> Self {
        Self { cluster, key: NodeKey::from_seed(seed) }
    }

    /// The cluster it is for.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Its public half, by which records name it.
    pub fn public(&self) -> PublicKey {
        self.key.public()
    }

    /// The record that publishes the token. `uses`: how many nodes it admits, `None` for no limit.
    pub fn body(&self, role: Role, expires_unix_ms: u64, uses: Option<u32>) -> TokenBody {
        TokenBody { key: self.public(), role, expires_unix_ms, uses }
    }

    /// Proves possession of the token for `applicant`, whose key is `node`. `role` is the token's;
    /// `nonce` is random.
    pub fn sign_join(
        &self,
        node: &NodeKey,
        applicant: Applicant,
        role: Role,
        nonce: [u8; 32],
    ) -> TokenProof {
        let statement = Statement { applicant, role, cluster: self.cluster, nonce };
        let by_token = self.key.sign(&statement.message());
        let by_node = node.sign(&statement.countersigned(&by_token));
        TokenProof { statement, token: self.public(), by_token, by_node }
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}-{}-{}", self.cluster, ClusterId::from_bytes(*self.key.seed()))
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({PREFIX}-{}-[redacted])", self.cluster)
    }
}

impl FromStr for JoinToken {
    type Err = ParseTokenError;

    fn from_str(text: &str) -> Result<Self, ParseTokenError> {
        let mut parts = text.trim().split('-');
        let (Some(prefix), Some(cluster), Some(seed), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(ParseTokenError::Form);
        };
        if !prefix.eq_ignore_ascii_case(PREFIX) {
            return Err(ParseTokenError::Form);
        }
        let cluster = cluster.parse().map_err(|_| ParseTokenError::Cluster)?;
        let seed: ClusterId = seed.parse().map_err(|_| ParseTokenError::Seed)?;
        Ok(Self::new(cluster, *seed.as_bytes()))
    }
}

/// A member's reply to a token's public key: its own admission chain, and the token's record with
/// the chain of its writer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenOffer {
    /// The member's own admission chain.
    pub admission_chain: AdmissionChain,
    /// Admission chain of the manager that minted the token.
    pub minter: AdmissionChain,
    /// The token's record.
    pub record: Record,
}

/// Why a joiner rejects a [`TokenOffer`].
#[derive(Debug, thiserror::Error)]
pub enum OfferError {
    /// The token is for another cluster than the peer's.
    #[error("the token is for cluster {}, but the peer belongs to {}", expected.short(), found.short())]
    OtherCluster {
        /// The token's cluster.
        expected: ClusterId,
        /// The peer's cluster.
        found: ClusterId,
    },
    /// An admission chain is invalid.
    #[error("the peer presented an invalid admission chain")]
    InvalidAdmissionChain(#[source] AdmissionChainError),
    /// The admission chain is another node's.
    #[error("the peer presented the admission chain of another node")]
    NotThePeer,
    /// The token's record is not one that a manager of this cluster signed.
    #[error("the peer presented a token record that is not signed by a manager")]
    Record,
    /// The token has expired.
    #[error("the token expired {ago_seconds} s ago according to this host's clock")]
    Expired {
        /// How long ago.
        ago_seconds: u64,
    },
}

impl TokenOffer {
    /// Checks an offer from the peer that authenticated with the key `peer`. Returns the token's
    /// record.
    ///
    /// # Errors
    /// The offer is invalid, or the token has expired. No secret has been sent.
    pub fn check(
        &self,
        token: &JoinToken,
        peer: &PublicKey,
        now_unix_ms: u64,
    ) -> Result<TokenBody, OfferError> {
        let admission_chain =
            self.admission_chain.verify().map_err(OfferError::InvalidAdmissionChain)?;
        if admission_chain.key != *peer {
            return Err(OfferError::NotThePeer);
        }
        let minter = self.minter.verify().map_err(OfferError::InvalidAdmissionChain)?;
        for found in [admission_chain.cluster, minter.cluster] {
            if found != token.cluster {
                return Err(OfferError::OtherCluster { expected: token.cluster, found });
            }
        }
        let signed = minter.role == Role::Manager
            && self.record.kind == Kind::Token as u16
            && self.record.verify(&minter.key);
        let body = TokenBody::decode(&self.record).map_err(|_| OfferError::Record)?;
        if !signed || body.key != token.public() || self.record.key() != body.key() {
            return Err(OfferError::Record);
        }
        if body.expires_unix_ms <= now_unix_ms {
            let ago_seconds = (now_unix_ms - body.expires_unix_ms) / 1000;
            return Err(OfferError::Expired { ago_seconds });
        }
        Ok(body)
    }
}

/// The signed proof that a joiner has a token's private key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenProof {
    statement: Statement,
    token: PublicKey,
    by_token: Signature,
    by_node: Signature,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Statement {
    applicant: Applicant,
    role: Role,
    cluster: ClusterId,
    nonce: [u8; 32],
}

impl Statement {
    fn message(&self) -> Vec<u8> {
        wire::encode(&(TOKEN_DOMAIN, self))
    }

    fn countersigned(&self, by_token: &Signature) -> Vec<u8> {
        wire::encode(&(NODE_DOMAIN, self, by_token))
    }
}

/// The content of an admission that a manager may now write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The node to admit.
    pub applicant: Applicant,
    /// Its role.
    pub role: Role,
    /// The method of admission.
    pub via: AdmissionMethod,
}

/// Why a manager refuses a token. Sent to the joining node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TokenRefusal {
    /// Made for another cluster.
    #[error("the token is for another cluster")]
    OtherCluster,
    /// A signature or the name is invalid.
    #[error("the proof of possession of the token is invalid")]
    Invalid,
    /// No such token is known.
    #[error("the token does not exist, or has not reached the manager yet")]
    Unknown,
    /// The token has expired.
    #[error("the token has expired according to the manager's clock")]
    Expired,
    /// It has reached its use limit.
    #[error("the token is used up: its use limit is {uses}")]
    UsedUp {
        /// The use limit.
        uses: u32,
    },
    /// The proof claims another role than the token gives.
    #[error("the token is for a different role")]
    OtherRole,
    /// The node was removed; its key is never admitted again.
    #[error("this node was removed from the cluster and needs a new identity to join again")]
    Removed,
    /// A manager has revoked the token.
    #[error("the token was revoked")]
    Revoked,
}

impl TokenProof {
    /// The joining node.
    pub fn applicant(&self) -> &Applicant {
        &self.statement.applicant
    }

    /// The token's public half.
    pub fn token(&self) -> PublicKey {
        self.token
    }

    /// Verifies the proof on a manager. An existing member passes regardless of the token's expiry
    /// and use limit, so that it can retry after a lost reply.
    ///
    /// # Errors
    /// The reason why the node is not admitted.
    pub fn check(&self, state: &ClusterState, now_unix_ms: u64) -> Result<Grant, TokenRefusal> {
        let statement = &self.statement;
        if statement.cluster != state.id {
            return Err(TokenRefusal::OtherCluster);
        }
        let applicant = &statement.applicant;
        let signed = self.token.verifies(&statement.message(), &self.by_token)
            && applicant.key.verifies(&statement.countersigned(&self.by_token), &self.by_node);
        if !signed || Applicant::check_name(&applicant.name).is_err() {
            return Err(TokenRefusal::Invalid);
        }
        if state.is_removed(applicant.node()) {
            return Err(TokenRefusal::Removed);
        }
        if state.revoked.contains(&self.token) {
            return Err(TokenRefusal::Revoked);
        }
        let token = state.tokens.get(&self.token).ok_or(TokenRefusal::Unknown)?;
        if token.body.role != statement.role {
            return Err(TokenRefusal::OtherRole);
        }
        let grant = Grant {
            applicant: applicant.clone(),
            role: token.body.role,
            via: AdmissionMethod::Token(self.token),
        };
        if state.nodes.contains_key(&applicant.node()) {
            return Ok(grant);
        }
        if token.body.expires_unix_ms <= now_unix_ms {
            return Err(TokenRefusal::Expired);
        }
        match token.body.uses {
            Some(uses) if token.used >= uses => Err(TokenRefusal::UsedUp { uses }),
            _ => Ok(grant),
        }
    }
}

const PREFIX: &str = "OVL1";
const TOKEN_DOMAIN: &str = "ovl-token1";
const NODE_DOMAIN: &str = "ovl-token1-node";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_hides_its_seed_when_debugged() {
        for byte in [0, 0xff] {
            let token = JoinToken::new(ClusterId::from_bytes([byte; 32]), [byte; 32]);
            let text = token.to_string();
            let again: JoinToken = text.parse().expect("its own text");
            assert_eq!((again.cluster(), again.public()), (token.cluster(), token.public()));
            assert!(text.to_lowercase().parse::<JoinToken>().is_ok());
            let secret = text.rsplit('-').next().expect("three parts");
            assert!(!format!("{token:?}").ends_with(&format!("{secret})")));
            assert!(format!("{token:?}").contains("[redacted]"));
        }
    }

    #[test]
    fn a_damaged_token_says_which_part() {
        let text = JoinToken::new(ClusterId::from_bytes([3; 32]), [4; 32]).to_string();
        let parse = |text: &str| text.parse::<JoinToken>().map(|_| ()).unwrap_err();
        assert_eq!(parse(&text[..text.len() - 1]), ParseTokenError::Seed);
        assert_eq!(parse(&text.replacen("OVL1-", "OVL1-a", 1)), ParseTokenError::Cluster);
        assert_eq!(parse(&text.replacen("OVL1", "OVL2", 1)), ParseTokenError::Form);
        assert_eq!(parse("SWMTKN-1"), ParseTokenError::Form);
        assert_eq!(parse(""), ParseTokenError::Form);
    }
}
