//! The first message of a connection, which authenticates a member without any other state.
//!
//! ```text
//!  dialler                                   acceptor
//!     | == QUIC handshake: both prove their keys == |
//!     | -- Hello: chain, X25519 key, session -----> |   verifies, then looks for removals
//!     | <-- HelloReply: the same, or a refusal ---- |   verifies, then looks for removals
//!     |        streams of either side, see `link`   |
//! ```
//!
//! A *guest* is a joining node that has no admission chain yet. It gets the same reply as a member, but may use only the join
//! exchange.

use std::net::SocketAddr;
use std::time::Duration;

use quinn::{Connection, ConnectionError, TransportErrorCode, VarInt};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use words::{ClusterId, NodeId};

use super::frame::{self, FrameError};
use super::levels::OUTDATED;
use super::socket::Socket;
use super::tls::peer_key;
use crate::genesis;
use crate::keys::{PublicKey, SealPublicKey};
use crate::level::Level;
use crate::node::VerifiedPeer;
use crate::record::Record;
use crate::sealed::SealSession;
use crate::trust::{AdmissionChain, AdmissionChainError};

/// The dialling side's first message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Hello {
    /// A member.
    Member(MemberHello),
    /// One who wants to join.
    Guest,
}

/// A member's proof of membership.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MemberHello {
    /// Its admission chain, which is valid only for the key that the handshake authenticated.
    pub(super) passport: AdmissionChain,
    /// Key that SWIM datagrams to it are sealed for.
    pub(super) seal: SealPublicKey,
    /// Random, one per process: tells a restarted peer from the one that was there before.
    pub(super) session: SealSession,
}

/// The answer to a [`Hello`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum HelloReply {
    /// Welcome; this is who answers.
    Member(MemberHello),
    /// The dialler's node was removed, or the one that had let it in: the removals, and the admission chains of those
    /// who wrote them
    /// and of who answers. Nothing follows from it before the dialler has judged them, and the key that answers.
    Removed(Vec<Record>),
    /// The hello is refused.
    Refused(HelloRefusal),
}

/// Why a hello is refused. Sent to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum HelloRefusal {
    /// The admission chain is of another cluster.
    #[error("it belongs to cluster {}", .0.short())]
    OtherCluster(ClusterId),
    /// The admission chain is invalid, or is another node's.
    #[error("it considers this node's admission chain invalid")]
    Invalid,
    /// One that let this node in was removed, and its admission is not known there yet.
    #[error(
        "it has not received this node's admission, and the manager that signed the admission was removed"
    )]
    Doubtful,
    /// Too many guests at once.
    #[error("it is serving too many joining nodes; try again in a moment")]
    Busy,
}

/// Why a connection to a peer could not be established.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// No record says where the node is.
    #[error("no address is known for node {}", node.short())]
    NoAddress {
        /// The node.
        node: NodeId,
    },
    /// Nothing answers there.
    #[error("no response from {address} (UDP) within {} s", after.as_secs())]
    Unreachable {
        /// The peer's address.
        address: SocketAddr,
        /// How long it was tried.
        after: Duration,
    },
    /// The system cannot send there.
    #[error("cannot connect to {address}")]
    Refused {
        /// The peer's address.
        address: SocketAddr,
        /// The underlying error.
        source: quinn::ConnectError,
    },
    /// Something answers, but not overlayd's protocol.
    #[error("the service at {address} is not overlayd")]
    NotOverlayd {
        /// The peer's address.
        address: SocketAddr,
    },
    /// overlayd runs there, and is in no cluster.
    #[error("the agent at {address} is not in a cluster")]
    NotInCluster {
        /// The peer's address.
        address: SocketAddr,
    },
    /// It presented an invalid admission chain.
    #[error("the node at {address} presented an invalid admission chain")]
    BadPassport {
        /// The peer's address.
        address: SocketAddr,
        /// What is wrong with it.
        source: AdmissionChainError,
    },
    /// It presented the admission chain of another key.
    #[error("the node at {address} presented the admission chain of another node")]
    NotThePeer {
        /// The peer's address.
        address: SocketAddr,
    },
    /// It belongs to another cluster.
    #[error("the node at {address} belongs to another cluster ({})", found.short())]
    OtherCluster {
        /// The peer's address.
        address: SocketAddr,
        /// Its cluster.
        found: ClusterId,
    },
    /// Another node than expected answers there.
    #[error("found node {} at {address}, expected node {}", found.short(), expected.short())]
    OtherNode {
        /// The peer's address.
        address: SocketAddr,
        /// Who was expected.
        expected: NodeId,
        /// The node that responded.
        found: NodeId,
    },
    /// The peer was removed from the cluster.
    #[error("node {} at {address} was removed from the cluster", node.short())]
    PeerRemoved {
        /// The peer's address.
        address: SocketAddr,
        /// The removed node.
        node: NodeId,
    },
    /// This node was removed from the cluster: a member has proved it.
    #[error("the node at {address} reports that this node was removed from the cluster")]
    Removed {
        /// The peer's address.
        address: SocketAddr,
    },
    /// The peer claims that this node was removed, without valid proof.
    #[error(
        "the node at {address} claims that this node was removed from the cluster, but sent no valid proof"
    )]
    Unproved {
        /// The peer's address.
        address: SocketAddr,
    },
    /// The peer's protocol level is below the cluster's.
    #[error("the node at {address} runs a version of overlayd that is too old for this cluster")]
    PeerOutdated {
        /// The peer's address.
        address: SocketAddr,
    },
    /// This build's protocol level is below the cluster's.
    #[error("the cluster of the node at {address} needs a protocol level above {}", Level::CURRENT)]
    Outdated {
        /// The peer's address.
        address: SocketAddr,
    },
    /// The peer does not want us.
    #[error("the node at {address} refused the connection: {refusal}")]
    Rejected {
        /// The peer's address.
        address: SocketAddr,
        /// The reason that the peer gave.
        refusal: HelloRefusal,
    },
    /// The connection broke.
    #[error("the connection to {address} was lost")]
    Lost {
        /// The peer's address.
        address: SocketAddr,
        /// The underlying error.
        source: FrameError,
    },
    /// The driver is stopping.
    #[error("gossip is stopping")]
    Stopping,
}

impl MemberHello {
    /// Checks a hello against the key that the handshake proved.
    ///
    /// # Errors
    /// The admission chain is invalid, or is for another key (`None`).
    fn check(self, key: PublicKey) -> Result<VerifiedPeer, Option<AdmissionChainError>> {
        let Self { passport, seal, session } = self;
        let verified = passport.verify().map_err(Some)?;
        if verified.key != key {
            return Err(None);
        }
        Ok(VerifiedPeer { passport, verified, seal, session })
    }
}

/// Connects to `address` and says hello. Returns who answers, verified but not yet looked for among removals, or whoever
/// says that this node was removed, with the records that are to prove it.
pub(super) async fn dial(
    socket: &Socket,
    address: SocketAddr,
    hello: &Hello,
) -> Result<DialOutcome, DialError> {
    let unreachable = |_| DialError::Unreachable { address, after: DIAL };
    let connecting = match socket.connect(address) {
        Ok(connecting) => connecting,
        Err(quinn::ConnectError::EndpointStopping) => return Err(DialError::Stopping),
        Err(source) => return Err(DialError::Refused { address, source }),
    };
    let connection = timeout(DIAL, connecting)
        .await
        .map_err(unreachable)?
        .map_err(|error| explain(address, error))?;
    let not_overlayd = DialError::NotOverlayd { address };
    let key = peer_key(&connection).ok_or(not_overlayd)?;
    let reply = timeout(DIAL, greet(&connection, hello)).await.map_err(unreachable)?;
    let reply = match reply {
        Ok(reply) => reply,
        Err(FrameError::Malformed(_) | FrameError::TooLong { .. }) => {
            connection.close(REFUSED, b"");
            return Err(DialError::NotOverlayd { address });
        }
        Err(source) => {
            return Err(match connection.close_reason() {
                Some(reason) => explain(address, reason),
                None => DialError::Lost { address, source },
            });
        }
    };
    let refused = |error| {
        connection.close(REFUSED, b"");
        Err(error)
    };
    match reply {
        HelloReply::Member(hello) => match hello.check(key) {
            Ok(peer) => Ok(DialOutcome::Peer(connection, Box::new(peer))),
            Err(Some(source)) => refused(DialError::BadPassport { address, source }),
            Err(None) => refused(DialError::NotThePeer { address }),
        },
        HelloReply::Removed(records) => {
            connection.close(DONE, b"");
            Ok(DialOutcome::Removed(key, records))
        }
        HelloReply::Refused(HelloRefusal::OtherCluster(found)) => {
            refused(DialError::OtherCluster { address, found })
        }
        HelloReply::Refused(refusal) => refused(DialError::Rejected { address, refusal }),
    }
}

/// The result of a completed handshake, on the dialling side.
pub(super) enum DialOutcome {
    /// A peer that answered.
    Peer(Connection, Box<VerifiedPeer>),
    /// This node was removed, says who holds this key, by these records.
    Removed(PublicKey, Vec<Record>),
}

/// A received hello, after verification.
pub(super) enum IncomingHello {
    /// A member, verified but not yet looked for among removals.
    Member(Box<VerifiedPeer>),
    /// One who wants to join.
    Guest,
}

/// Reads the hello of a connection that was accepted. The reply goes to the returned stream.
///
/// # Errors
/// What to close the connection with: nothing sensible came, or a refusal that was sent.
pub(super) async fn listen(
    connection: &Connection,
    cluster: ClusterId,
) -> Result<(IncomingHello, quinn::SendStream), FrameError> {
    let (mut send, mut receive) = connection.accept_bi().await.map_err(FrameError::lost)?;
    let hello = frame::read::<Hello, MAX_HELLO>(&mut receive).await?;
    let Hello::Member(hello) = hello else { return Ok((IncomingHello::Guest, send)) };
    // Before the signatures: an admission chain of one's own making costs us nothing.
    let ours = hello.passport.genesis().is_some_and(|first| genesis::cluster_of(first) == cluster);
    let refusal = if ours {
        let checked = peer_key(connection).and_then(|key| hello.check(key).ok());
        match checked {
            Some(peer) => return Ok((IncomingHello::Member(Box::new(peer)), send)),
            None => HelloRefusal::Invalid,
        }
    } else {
        HelloRefusal::OtherCluster(cluster)
    };
    answer(&mut send, &HelloReply::Refused(refusal)).await?;
    Err(FrameError::lost(refusal))
}

/// Sends the answer to a hello.
pub(super) async fn answer(
    send: &mut quinn::SendStream,
    reply: &HelloReply,
) -> Result<(), FrameError> {
    frame::write(send, reply).await?;
    send.finish().map_err(FrameError::lost)
}

async fn greet(connection: &Connection, hello: &Hello) -> Result<HelloReply, FrameError> {
    let (mut send, mut receive) = connection.open_bi().await.map_err(FrameError::lost)?;
    frame::write(&mut send, hello).await?;
    send.finish().map_err(FrameError::lost)?;
    frame::read::<HelloReply, MAX_HELLO>(&mut receive).await
}

/// What the end of a connection says about the peer.
fn explain(address: SocketAddr, error: ConnectionError) -> DialError {
    match &error {
        ConnectionError::TimedOut => DialError::Unreachable { address, after: DIAL },
        ConnectionError::ConnectionClosed(close)
            if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
        {
            DialError::NotInCluster { address }
        }
        ConnectionError::VersionMismatch
        | ConnectionError::TransportError(_)
        | ConnectionError::ConnectionClosed(_) => DialError::NotOverlayd { address },
        ConnectionError::ApplicationClosed(close) if close.error_code == OUTDATED => {
            DialError::Outdated { address }
        }
        ConnectionError::LocallyClosed => DialError::Stopping,
        _ => DialError::Lost { address, source: FrameError::lost(error) },
    }
}

/// Close code: no longer needed.
pub(super) const DONE: VarInt = VarInt::from_u32(0);
/// Close code: the hello was not accepted.
pub(super) const REFUSED: VarInt = VarInt::from_u32(1);
/// Close code: the peer was removed; its next hello is answered with the records that say so.
pub(super) const REMOVED: VarInt = VarInt::from_u32(2);
/// Close code: a newer process of the peer has taken over, or it does not answer any more.
pub(super) const REPLACED: VarInt = VarInt::from_u32(3);
/// Longest hello in bytes: an admission chain of 64 records, with a margin.
const MAX_HELLO: usize = 64 * 1024;
/// How long a handshake may take, and how long a hello.
pub(super) const DIAL: Duration = Duration::from_secs(4);
