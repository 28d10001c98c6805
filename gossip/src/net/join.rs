//! The client side of the join exchange.
//!
//! ```text
//!  joiner                                 member                              manager
//!     | -- Token: its public key ----------> |                                   |
//!     | <-- Offer: the token's record ------ |                                   |
//!     | -- Proof --------------------------> | -- Proof (if it is a worker) ---> |
//!     | <-- Admitted: chain, records ------- | <-------------------------------- |
//!
//!     | -- Commitment ---------------------> | --------------------------------> |
//!     | <-- Challenge ---------------------- | <-------------------------------- |
//!     | -- Reveal -------------------------> | --------------------------------> |
//!     | <-- Pending, then Waiting … -------- | <-------------------------------- |    an operator types the code
//!     | <-- Admitted: chain, records ------- | <-------------------------------- |
//! ```
//!
//! Any reply may be a refusal. [`trust`](crate::trust) describes what the messages prove.

use std::net::SocketAddr;
use std::time::Duration;

use codes::ErrorCode;
use quinn::{RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::timeout;
use types::{ClusterId, NodeId};

use super::clock::unix_ms;
use super::frame::{self, FrameError};
use super::hello::{self, DONE, DialError, DialOutcome, Hello};
use super::levels;
use super::link::{self, Purpose};
use super::socket::Socket;
use crate::body::Role;
use crate::keys::PublicKey;
use crate::level::Level;
use crate::node::JoinBundle;
use crate::trust::{
    AdmissionChainError, Applicant, ApprovalRefusal, Challenge, Commitment, CommittedJoiner,
    ExchangeError, JoinToken, NameError, OfferError, Reveal, RevealAccepted, TokenOffer,
    TokenProof, TokenRefusal,
};

/// The method by which to join.
#[derive(Clone, Debug)]
pub enum JoinMethod {
    /// By a token.
    Token(JoinToken),
    /// By an operator, who enters the code from [`JoinStep::Waiting`].
    Approval,
}

/// The self-description that a joining node sends.
#[derive(Clone, Debug)]
pub struct JoinHello {
    /// Its name; see [`Applicant::check_name`].
    pub name: String,
}

/// A progress report of a join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinStep {
    /// The peer has responded, and belongs to a cluster.
    Connected {
        /// The peer.
        node: NodeId,
        /// Its cluster.
        cluster: ClusterId,
        /// Its cluster's name, as the genesis says.
        cluster_name: String,
    },
    /// An operator must enter this code on the named manager.
    Waiting {
        /// Six characters.
        code: String,
        /// The manager's name, or the start of its id.
        manager: String,
    },
}

/// Why a join failed. This node is not a member, unless the connection was lost at the very end;
/// joining again then succeeds.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The node's own name is not acceptable.
    #[error("this node's name is invalid")]
    Name(#[source] NameError),
    /// The connection to the peer failed.
    #[error("cannot connect to the peer")]
    Peer(#[source] DialError),
    /// The peer belongs to another cluster than the token.
    #[error("the token is for another cluster, {}; the peer belongs to {}", expected.short(), found.short())]
    OtherCluster {
        /// The token's cluster.
        expected: ClusterId,
        /// The peer's cluster.
        found: ClusterId,
    },
    /// The peer's token offer is invalid, or the token has expired.
    #[error("cannot accept the peer's response to the token")]
    Offer(#[source] OfferError),
    /// The token was refused.
    #[error("the token was refused")]
    Token(#[source] TokenRefusal),
    /// The request for approval was not granted.
    #[error("the request was not approved")]
    Approval(#[source] ApprovalRefusal),
    /// The manager's messages are invalid.
    #[error("the manager violated the join protocol")]
    Exchange(#[source] ExchangeError),
    /// The peer is not a manager and cannot reach one, or no manager can write at the moment.
    #[error("the peer cannot reach a manager to admit this node")]
    NoManager,
    /// The connection broke.
    #[error("the connection was lost")]
    Lost(#[source] FrameError),
    /// The peer sent a message that is not valid at this step of the exchange.
    #[error("the peer sent an unexpected message")]
    OutOfTurn,
    /// The admission chain received is invalid.
    #[error("the received admission chain is invalid")]
    InvalidAdmissionChain(#[source] AdmissionChainError),
    /// The admission chain received is of another cluster or for another key.
    #[error("the received admission chain is not for this node")]
    NotOurs,
}

impl JoinError {
    /// The stable error code.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Name(_) => ErrorCode::BadName,
            Self::Peer(DialError::NotOverlayd { .. }) => ErrorCode::NotOverlayd,
            Self::Peer(DialError::NotInCluster { .. }) => ErrorCode::PeerNotInCluster,
            Self::Peer(DialError::Rejected { .. }) => ErrorCode::PeerBusy,
            Self::Peer(DialError::Outdated { .. } | DialError::PeerOutdated { .. }) => {
                ErrorCode::UpgradeRequired
            }
            Self::Peer(_) => ErrorCode::PeerUnreachable,
            Self::OtherCluster { .. } | Self::Offer(OfferError::OtherCluster { .. }) => {
                ErrorCode::WrongCluster
            }
            Self::Token(TokenRefusal::OtherCluster) => ErrorCode::WrongCluster,
            Self::Offer(OfferError::Expired { .. }) | Self::Token(TokenRefusal::Expired) => {
                ErrorCode::TokenExpired
            }
            Self::Token(TokenRefusal::UsedUp { .. }) => ErrorCode::TokenUsedUp,
            Self::Token(TokenRefusal::Unknown) => ErrorCode::UnknownToken,
            Self::Token(TokenRefusal::Revoked) => ErrorCode::TokenRevoked,
            Self::Token(TokenRefusal::Removed) | Self::Approval(ApprovalRefusal::Removed) => {
                ErrorCode::Removed
            }
            Self::Token(_) => ErrorCode::TokenRefused,
            Self::Approval(ApprovalRefusal::Rejected) => ErrorCode::Rejected,
            Self::Approval(ApprovalRefusal::TimedOut) => ErrorCode::ApprovalTimedOut,
            Self::Approval(ApprovalRefusal::TooMany) => ErrorCode::TooManyPending,
            Self::Approval(_) => ErrorCode::ApprovalRefused,
            Self::NoManager => ErrorCode::NoManager,
            Self::Lost(_) => ErrorCode::ConnectionLost,
            Self::Offer(_)
            | Self::Exchange(_)
            | Self::OutOfTurn
            | Self::InvalidAdmissionChain(_)
            | Self::NotOurs => ErrorCode::PeerMisbehaves,
        }
    }

    /// Whether the failure is permanent, so that a retry with this or another peer cannot help.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Name(_) | Self::OtherCluster { .. } | Self::Peer(DialError::Outdated { .. }) => {
                true
            }
            Self::Offer(error) => {
                matches!(error, OfferError::OtherCluster { .. } | OfferError::Expired { .. })
            }
            Self::Token(_) => true,
            Self::Approval(refusal) => {
                !matches!(refusal, ApprovalRefusal::TooMany | ApprovalRefusal::NotOpen)
            }
            Self::Peer(_)
            | Self::Exchange(_)
            | Self::NoManager
            | Self::Lost(_)
            | Self::OutOfTurn
            | Self::InvalidAdmissionChain(_)
            | Self::NotOurs => false,
        }
    }

    /// A suggested remedy for the user.
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self.code() {
            ErrorCode::PeerUnreachable => {
                "check that overlayd is running on the peer, and that its UDP port (7947) is open between the hosts"
            }
            ErrorCode::NotOverlayd => "check that the address has overlayd's gossip port (7947)",
            ErrorCode::PeerNotInCluster => "run overlayd init or overlayd join on the peer first",
            ErrorCode::WrongCluster => {
                "run overlayd token create on a manager of the peer's cluster, and use that token"
            }
            ErrorCode::TokenExpired => {
                "run overlayd token create on a manager for a new token; if this token is new, compare the hosts' clocks with date"
            }
            ErrorCode::UnknownToken | ErrorCode::TokenRevoked | ErrorCode::TokenUsedUp => {
                "run overlayd token create on a manager for a new token"
            }
            ErrorCode::Removed => "run overlayd node leave first, to discard the old identity",
            ErrorCode::Rejected | ErrorCode::ApprovalTimedOut | ErrorCode::ApprovalRefused => {
                "run overlayd join again, then overlayd node approve CODE on a manager"
            }
            ErrorCode::UpgradeRequired if !self.is_final() => {
                "upgrade every host to 0.5.0, then run overlayd cluster raise-level on a manager"
            }
            ErrorCode::UpgradeRequired => "upgrade overlayd on this host, then join again",
            ErrorCode::NoManager => "join through a manager, or wait until one is reachable",
            _ => return None,
        })
    }
}

/// A message from the joining node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum FromJoiner {
    Token(PublicKey),
    Proof(Box<TokenProof>),
    Commitment(Commitment),
    Reveal(Box<Reveal>),
}

/// A reply from a member or manager to the joining node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum ToJoiner {
    Offer(Box<TokenOffer>),
    TokenRefused(TokenRefusal),
    Challenge(Box<Challenge>),
    /// `manager`: its name, for display only; it is not authenticated.
    Pending {
        accepted: RevealAccepted,
        manager: String,
    },
    Waiting,
    ApprovalRefused(ApprovalRefusal),
    NoManager,
    Admitted(Box<JoinBundle>),
}

/// Requests admission to the cluster of `peer`. The socket must not be running a cluster already.
///
/// # Errors
/// The node was not admitted. No state is left behind.
pub async fn join(
    socket: &Socket,
    peer: SocketAddr,
    how: JoinMethod,
    hello: JoinHello,
    progress: mpsc::Sender<JoinStep>,
) -> Result<JoinBundle, JoinError> {
    let identity = socket.identity();
    let applicant =
        Applicant::new(&identity.key, &identity.seal, &hello.name).map_err(JoinError::Name)?;
    let dialled =
        hello::dial(socket, peer, &Hello::Guest, hello::DIAL).await.map_err(JoinError::Peer)?;
    let DialOutcome::Peer(connection, member, _) = dialled else {
        return Err(JoinError::OutOfTurn);
    };
    if levels::is_outdated(&connection, Level::LOWEST) {
        connection.close(DONE, b"");
        return Err(JoinError::Peer(DialError::PeerOutdated { address: peer }));
    }
    let cluster = member.verified.cluster;
    report(
        &progress,
        JoinStep::Connected {
            node: member.node(),
            cluster,
            cluster_name: member.verified.genesis.name.clone(),
        },
    )
    .await;
    let mut joiner = Joiner { socket, applicant, member: member.verified.key, cluster };
    let joined = async {
        let streams = link::open(&connection, Purpose::Join).await.map_err(JoinError::Lost)?;
        match how {
            JoinMethod::Token(token) => joiner.by_token(streams, &token).await,
            JoinMethod::Approval => joiner.by_approval(streams, &progress).await,
        }
    };
    let joined = joined.await;
    connection.close(DONE, b"");
    joined
}

struct Joiner<'a> {
    socket: &'a Socket,
    applicant: Applicant,
    member: PublicKey,
    cluster: ClusterId,
}

impl Joiner<'_> {
    async fn by_token(
        &mut self,
        (mut send, mut receive): (SendStream, RecvStream),
        token: &JoinToken,
    ) -> Result<JoinBundle, JoinError> {
        if token.cluster() != self.cluster {
            return Err(JoinError::OtherCluster { expected: token.cluster(), found: self.cluster });
        }
        send_message(&mut send, &FromJoiner::Token(token.public())).await?;
        let offer = match receive_message(&mut receive, TURN).await? {
            ToJoiner::Offer(offer) => offer,
            other => return Err(refused(other)),
        };
        let body = offer.check(token, &self.member, unix_ms()).map_err(JoinError::Offer)?;
        let key = &self.socket.identity().key;
        let proof = token.sign_join(key, self.applicant.clone(), body.role, rand::random());
        send_message(&mut send, &FromJoiner::Proof(Box::new(proof))).await?;
        match receive_message(&mut receive, RELAYED_TURN).await? {
            ToJoiner::Admitted(admitted) => self.check(*admitted),
            other => Err(refused(other)),
        }
    }

    async fn by_approval(
        &mut self,
        (mut send, mut receive): (SendStream, RecvStream),
        progress: &mpsc::Sender<JoinStep>,
    ) -> Result<JoinBundle, JoinError> {
        let committed = CommittedJoiner::new(self.applicant.clone(), Role::Worker, rand::random());
        send_message(&mut send, &FromJoiner::Commitment(committed.commitment())).await?;
        let challenge = match receive_message(&mut receive, RELAYED_TURN).await? {
            ToJoiner::Challenge(challenge) => challenge,
            other => return Err(refused(other)),
        };
        let key = &self.socket.identity().key;
        let (awaiting, reveal) = committed.answer(key, &challenge).map_err(JoinError::Exchange)?;
        if awaiting.cluster() != self.cluster {
            return Err(JoinError::NotOurs);
        }
        send_message(&mut send, &FromJoiner::Reveal(Box::new(reveal))).await?;
        let (accepted, name) = match receive_message(&mut receive, TURN).await? {
            ToJoiner::Pending { accepted, manager } => (accepted, manager),
            other => return Err(refused(other)),
        };
        let code = awaiting.code(&accepted).map_err(JoinError::Exchange)?.to_string();
        let manager = match Applicant::check_name(&name) {
            Ok(()) => name,
            Err(_) => awaiting.manager().id().short(),
        };
        report(progress, JoinStep::Waiting { code, manager }).await;
        loop {
            match receive_message(&mut receive, SILENCE).await? {
                ToJoiner::Waiting => {}
                ToJoiner::Admitted(admitted) => {
                    awaiting.admitted(&admitted.admission_chain).map_err(JoinError::Exchange)?;
                    return self.check(*admitted);
                }
                other => return Err(refused(other)),
            }
        }
    }

    /// Checks that the received chain admits this node to the expected cluster.
    fn check(&self, admitted: JoinBundle) -> Result<JoinBundle, JoinError> {
        let verified =
            admitted.admission_chain.verify().map_err(JoinError::InvalidAdmissionChain)?;
        let ours = verified.cluster == self.cluster && verified.key == self.applicant.key;
        if ours { Ok(admitted) } else { Err(JoinError::NotOurs) }
    }
}

fn refused(message: ToJoiner) -> JoinError {
    match message {
        ToJoiner::TokenRefused(refusal) => JoinError::Token(refusal),
        ToJoiner::ApprovalRefused(refusal) => JoinError::Approval(refusal),
        ToJoiner::NoManager => JoinError::NoManager,
        ToJoiner::Offer(_)
        | ToJoiner::Challenge(_)
        | ToJoiner::Pending { .. }
        | ToJoiner::Waiting
        | ToJoiner::Admitted(_) => JoinError::OutOfTurn,
    }
}

async fn send_message(send: &mut SendStream, message: &FromJoiner) -> Result<(), JoinError> {
    frame::write(send, message).await.map_err(JoinError::Lost)
}

async fn receive_message(
    receive: &mut RecvStream,
    time_limit: Duration,
) -> Result<ToJoiner, JoinError> {
    let read = frame::read::<ToJoiner, MAX_JOIN>(receive);
    let read = timeout(time_limit, read).await;
    read.map_err(|elapsed| JoinError::Lost(FrameError::lost(elapsed)))?.map_err(JoinError::Lost)
}

async fn report(progress: &mpsc::Sender<JoinStep>, step: JoinStep) {
    // The caller may have dropped the receiver.
    let _ = progress.send(step).await;
}

/// Longest message of the exchange in bytes: an admission chain and the initial records.
pub(super) const MAX_JOIN: usize = 256 * 1024;
/// The timeout for a reply that the peer gives itself.
const TURN: Duration = Duration::from_secs(10);
/// The timeout for a relayed reply. The peer may try several managers in turn.
const RELAYED_TURN: Duration = Duration::from_secs(30);
/// The read timeout while approval is pending: four missed keepalives.
const SILENCE: Duration = REMINDER.saturating_mul(4);
/// The interval between keepalives to a joiner that waits for approval.
pub(super) const REMINDER: Duration = Duration::from_secs(5);
