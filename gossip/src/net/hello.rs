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
//! A *guest* is a joining node that has no admission chain yet. It gets the same reply as a member,
//! but may use only the join exchange.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quinn::{Connection, ConnectionError, TransportErrorCode, VarInt};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use types::{ClusterId, NodeId};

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
    /// A node that requests to join.
    Guest,
}

/// A member's proof of membership.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MemberHello {
    /// Its admission chain, which is valid only for the key that the handshake authenticated.
    pub(super) admission_chain: AdmissionChain,
    /// Its public key for encrypting SWIM datagrams.
    pub(super) seal: SealPublicKey,
    /// A random value per process, which reveals that a peer has restarted.
    pub(super) session: SealSession,
}

/// The answer to a [`Hello`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum HelloReply {
    /// A guest's hello is accepted. Holds the acceptor's own proof of membership.
    Member(MemberHello),
    /// The dialler or its issuer was removed. Holds the removals, and the admission chains of their
    /// writers and of the acceptor. The dialler verifies the records and the acceptor's key before
    /// it acts on them.
    Removed(Vec<Record>),
    /// The hello is refused.
    Refused(HelloRefusal),
    /// A member's hello is accepted. Holds that proof, and the address that the hello came from.
    Observed(MemberHello, IpAddr),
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
    /// An issuer in the dialler's chain was removed, and the acceptor has not received the
    /// dialler's admission yet.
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
    /// No record has an address of the node.
    #[error("no address is known for node {}", node.short())]
    NoAddress {
        /// The node.
        node: NodeId,
    },
    /// The address does not respond.
    #[error("no response from {address} (UDP) within {} s", after.as_secs())]
    Unreachable {
        /// The peer's address.
        address: SocketAddr,
        /// The timeout.
        after: Duration,
    },
    /// This host cannot start a connection to the address.
    #[error("cannot connect to {address}")]
    Refused {
        /// The peer's address.
        address: SocketAddr,
        /// The underlying error.
        source: quinn::ConnectError,
    },
    /// The peer does not use overlayd's protocol.
    #[error("the service at {address} is not overlayd")]
    NotOverlayd {
        /// The peer's address.
        address: SocketAddr,
    },
    /// The peer runs overlayd, but is not in a cluster.
    #[error("the agent at {address} is not in a cluster")]
    NotInCluster {
        /// The peer's address.
        address: SocketAddr,
    },
    /// It presented an invalid admission chain.
    #[error("the node at {address} presented an invalid admission chain")]
    InvalidAdmissionChain {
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
    /// An unexpected node responded.
    #[error("found node {} at {address}, expected node {}", found.short(), expected.short())]
    OtherNode {
        /// The peer's address.
        address: SocketAddr,
        /// The expected node.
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
    /// The peer refused the hello.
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
        let Self { admission_chain, seal, session } = self;
        let verified = admission_chain.verify().map_err(Some)?;
        if verified.key != key {
            return Err(None);
        }
        Ok(VerifiedPeer { admission_chain, verified, seal, session })
    }
}

/// Connects to `address` and sends the hello. Returns the authenticated peer, not yet checked
/// against removals, or the peer's unverified proof that this node was removed. `time_limit`
/// applies to the handshake, and separately to the hello.
pub(super) async fn dial(
    socket: &Socket,
    address: SocketAddr,
    hello: &Hello,
    time_limit: Duration,
) -> Result<DialOutcome, DialError> {
    let unreachable = |_| DialError::Unreachable { address, after: time_limit };
    let connecting = match socket.connect(address) {
        Ok(connecting) => connecting,
        Err(quinn::ConnectError::EndpointStopping) => return Err(DialError::Stopping),
        Err(source) => return Err(DialError::Refused { address, source }),
    };
    let connection = timeout(time_limit, connecting)
        .await
        .map_err(unreachable)?
        .map_err(|error| explain(address, error))?;
    let not_overlayd = DialError::NotOverlayd { address };
    let key = peer_key(&connection).ok_or(not_overlayd)?;
    let reply = timeout(time_limit, greet(&connection, hello)).await.map_err(unreachable)?;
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
    let accepted = |hello: MemberHello, observed| match hello.check(key) {
        Ok(peer) => Ok(DialOutcome::Peer(connection.clone(), Box::new(peer), observed)),
        Err(Some(source)) => refused(DialError::InvalidAdmissionChain { address, source }),
        Err(None) => refused(DialError::NotThePeer { address }),
    };
    match reply {
        HelloReply::Member(hello) => accepted(hello, None),
        HelloReply::Observed(hello, source) => accepted(hello, Some(source)),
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
    /// The peer accepted the connection, and may have named the source address that it saw.
    Peer(Connection, Box<VerifiedPeer>, Option<IpAddr>),
    /// The peer with this key claims that this node was removed, and offers these records as proof.
    Removed(PublicKey, Vec<Record>),
}

/// A received hello, after verification.
pub(super) enum IncomingHello {
    /// A peer with a valid admission chain, not yet checked against removals.
    Member(Box<VerifiedPeer>),
    /// A node that requests to join.
    Guest,
}

/// Reads the hello of a connection that was accepted. The reply goes to the returned stream.
///
/// # Errors
/// No valid hello arrived, or a refusal was sent. The caller closes the connection.
pub(super) async fn listen(
    connection: &Connection,
    cluster: ClusterId,
) -> Result<(IncomingHello, quinn::SendStream), FrameError> {
    let (mut send, mut receive) = connection.accept_bi().await.map_err(FrameError::lost)?;
    let hello = frame::read::<Hello, MAX_HELLO>(&mut receive).await?;
    let Hello::Member(hello) = hello else { return Ok((IncomingHello::Guest, send)) };
    // Check the cluster id first, so that a chain with a foreign genesis costs no signature
    // verification.
    let ours =
        hello.admission_chain.genesis().is_some_and(|first| genesis::cluster_of(first) == cluster);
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

/// Converts a connection error to a dial error.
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
/// Close code: the peer was removed. Its next hello is answered with the removal records.
pub(super) const REMOVED: VarInt = VarInt::from_u32(2);
/// Close code: the peer has restarted, or no longer responds.
pub(super) const REPLACED: VarInt = VarInt::from_u32(3);
/// Longest hello in bytes: an admission chain of 64 records, with a margin.
const MAX_HELLO: usize = 64 * 1024;
/// The usual timeout for the handshake, and separately for the hello.
pub(super) const DIAL: Duration = Duration::from_secs(4);
/// The longest such timeout, and the acceptor's. An overloaded node reads its packets seconds late.
/// If every handshake expired by then, it would spend its time on new ones and complete none.
pub(super) const SLOW_DIAL: Duration = Duration::from_secs(15);
