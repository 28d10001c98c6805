//! The types that a [`Node`](super::Node) and its driver exchange.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use types::{ClusterId, NodeId};

use crate::keys::SealPublicKey;
use crate::level::Level;
use crate::log::LogPosition;
use crate::record::{Record, RecordKey};
use crate::replica::{OwnLog, PrepareError};
use crate::sealed::SealSession;
use crate::state::ClusterState;
use crate::sync::SyncRequest;
use crate::trust::{AdmissionChain, TokenRefusal, VerifiedChain};

/// The clocks and look-ups that the driver provides.
pub trait Environment {
    /// The monotonic clock.
    fn now(&self) -> Instant;

    /// The wall clock, in Unix milliseconds.
    fn unix_ms(&self) -> u64;

    /// The source address of this host's route to `to`; `None` if there is no route.
    fn source_toward(&self, to: SocketAddr) -> Option<IpAddr>;

    /// Whether a stream is in progress on a connection. The pool evicts a busy connection only if
    /// its peer has too many connections and all of them are busy.
    fn is_busy(&self, _connection: ConnectionId) -> bool {
        false
    }

    /// `false` for a connection that has closed, before the driver has reported that.
    fn is_open(&self, _connection: ConnectionId) -> bool {
        true
    }

    /// Overrides the soft limit of the connection pool.
    fn max_connections(&self) -> Option<usize> {
        None
    }

    /// Called after each paced derivation of the state. A virtual clock advances here to model the
    /// cost.
    fn derived(&mut self, _before: &ClusterState, _after: &ClusterState) {}
}

/// Identifies a connection. The driver chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Identifies one dial of one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DialId(pub u64);

/// Identifies a request to the node, and the one [`Output`] that answers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// An action for the driver. Outputs must be acted on in order.
#[derive(Debug)]
pub enum Output {
    /// Send an encrypted datagram. It may be lost.
    Datagram {
        /// The destination.
        to: SocketAddr,
        /// The datagram.
        bytes: Vec<u8>,
    },
    /// Send records on a stream. They may be lost.
    Push {
        /// The connection to use.
        connection: ConnectionId,
        /// Its peer.
        to: NodeId,
        /// The records.
        records: Vec<Record>,
    },
    /// Send an anti-entropy request, then call either `handle_reply` or `handle_failed`.
    Request {
        /// The connection to use.
        connection: ConnectionId,
        /// Its peer.
        to: NodeId,
        /// The request.
        request: SyncRequest,
    },
    /// Connect and exchange hellos, then call `handle_dialled`.
    Dial {
        /// The id to report the result with.
        dial: DialId,
        /// The address to dial.
        address: SocketAddr,
    },
    /// Abandon a dial. If it succeeds anyway, the node closes its connection.
    CancelDial(DialId),
    /// Close a connection. The node has already forgotten it.
    Close {
        /// The connection.
        connection: ConnectionId,
        /// The reason to give the peer.
        reason: CloseReason,
    },
    /// Change the database.
    Disk(DiskChange),
    /// This node's log has reached this position. A disk that is behind it at the next start is an
    /// old copy.
    OwnHead(LogPosition),
    /// Whether this node writes on a trusted disk that no peer has confirmed yet.
    Unconfirmed(bool),
    /// Publish a new state.
    State(Arc<ClusterState>),
    /// Publish the replica's members. The list names the changed members, and may be empty after a
    /// new state.
    Members(Vec<NodeId>),
    /// Publish the replica's members. Only [`Member::equal`](crate::Member::equal) has changed.
    Compared,
    /// A member is now contacted at another address.
    Path {
        /// The member.
        node: NodeId,
        /// The address; `None` if the node is no longer a member.
        address: Option<SocketAddr>,
    },
    /// Publish the status of this node's own log.
    OwnLog(OwnLog),
    /// This node was removed from the cluster, by these nodes.
    Removed(String),
    /// Answers `write`.
    Written {
        /// The request.
        request: RequestId,
        /// A state that holds the records, which are durable.
        result: Result<Arc<ClusterState>, WriteError>,
    },
    /// Answers `admit`.
    Admitted {
        /// The request.
        request: RequestId,
        /// What the new member starts from.
        result: Result<JoinBundle, AdmitError>,
    },
    /// Answers `leave`.
    Left {
        /// The request.
        request: RequestId,
        /// The records that remove this node, which the caller sends to other members.
        result: Result<Vec<Record>, WriteError>,
    },
    /// Answers `connect`.
    Connected {
        /// The request.
        request: RequestId,
        /// The peer and an open connection to it.
        result: Result<(NodeId, ConnectionId), ConnectError>,
    },
}

/// A change to the database. Changes become durable in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskChange {
    /// Store each record under its origin and [`Record::record_key`], replacing what is there.
    Records(Vec<Record>),
    /// Delete the records at these keys.
    ForgetRecords(Vec<(NodeId, RecordKey)>),
    /// Store a proved address.
    Address {
        /// The member.
        node: NodeId,
        /// The address.
        address: IpAddr,
        /// The time of the proof, which orders a member's addresses.
        unix_ms: u64,
    },
    /// Delete one proved address.
    ForgetAddress {
        /// The member.
        node: NodeId,
        /// The address.
        address: IpAddr,
    },
    /// Delete all proved addresses of a node.
    ForgetAddresses(NodeId),
    /// Call `handle_flushed` once all earlier changes are durable. At most one flush is
    /// outstanding.
    Flush,
}

/// A peer whose admission chain is valid for the key that it authenticated with.
#[derive(Clone, Debug)]
pub struct VerifiedPeer {
    /// Its admission chain.
    pub admission_chain: AdmissionChain,
    /// The result of verifying that chain.
    pub verified: VerifiedChain,
    /// Its key for SWIM datagrams.
    pub seal: SealPublicKey,
    /// A random value that distinguishes the peer's processes.
    pub session: SealSession,
}

impl VerifiedPeer {
    /// The peer's id.
    pub fn node(&self) -> NodeId {
        self.verified.node()
    }
}

/// A new connection whose peer is authenticated, but not yet checked against the cluster's state.
#[derive(Clone, Debug)]
pub struct Handshake {
    /// The connection.
    pub connection: ConnectionId,
    /// The peer's address, as this host sees it.
    pub address: SocketAddr,
    /// This node's address, as the peer sees it. Only the dialling side learns it.
    pub observed: Option<IpAddr>,
    /// The negotiated protocol level.
    pub level: Level,
    /// The peer.
    pub peer: VerifiedPeer,
}

/// The result of an [`Output::Dial`].
#[derive(Clone, Debug)]
pub enum DialResult {
    /// The peer accepted the connection.
    Connected(Box<Handshake>),
    /// The peer claims that this node was removed.
    Removed {
        /// The peer, by the key that it authenticated with.
        by: NodeId,
        /// The records that are to prove the claim.
        records: Vec<Record>,
    },
    /// Any other outcome.
    Failed,
}

/// Why an incoming connection is refused. The driver tells the peer and closes the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The peer has this node's own identity, or belongs to another cluster.
    Invalid,
    /// The peer's issuer was removed, and the records that decide on its admission have not
    /// arrived.
    Doubtful,
    /// The peer's protocol level is below the cluster's. Holds the cluster's level.
    Outdated(Level),
    /// The peer or its issuer was removed, as these records prove.
    Removed(Vec<Record>),
}

/// Why this node closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The pool has no use or no room for it.
    Unneeded,
    /// A newer process of the peer has connected.
    Replaced,
    /// The peer was removed from the cluster.
    Removed,
    /// The dialled peer belongs to another cluster, is no longer a member, or has this node's own
    /// identity.
    Refused,
    /// The peer's protocol level is below the cluster's. Holds the cluster's level.
    Outdated(Level),
}

/// What to connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// A member, by a pooled connection if there is one. A member in backoff is dialled anyway.
    Member(NodeId),
    /// A member, by a new connection. The address in use is tried last.
    OtherAddresses(NodeId),
    /// Whichever member responds at an address, by a new connection.
    Address(SocketAddr),
}

/// Why a request for a connection failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectError {
    /// The request waited for an earlier dial, which failed. Repeat the request to start a new
    /// dial.
    Retry,
    /// No record has an address of the requested node.
    NoAddress(NodeId),
    /// The driver reported this dial, the last one of the request, as failed.
    Failed(DialId),
    /// The peer belongs to another cluster.
    OtherCluster {
        /// The peer's address.
        address: SocketAddr,
        /// Its cluster.
        found: ClusterId,
    },
    /// Another node responded.
    OtherNode {
        /// The dialled address.
        address: SocketAddr,
        /// The node that was expected.
        expected: NodeId,
        /// The node that responded.
        found: NodeId,
    },
    /// The peer was removed from the cluster.
    PeerRemoved {
        /// The peer's address.
        address: SocketAddr,
        /// The peer.
        node: NodeId,
    },
    /// The peer at this address is below the cluster's protocol level.
    PeerOutdated(SocketAddr),
    /// The peer at this address proved that this node was removed.
    Removed(SocketAddr),
    /// The peer at this address claims that this node was removed, without valid proof.
    Unproved(SocketAddr),
}

/// The admission chain and first records that a newly admitted node needs to start.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct JoinBundle {
    /// Its proof of membership.
    pub admission_chain: AdmissionChain,
    /// The initial records: the managers' admission chains and facts.
    pub records: Vec<Record>,
    /// The manager that admitted it.
    pub manager: NodeId,
}

/// Why records were not written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The records cannot be signed. Nothing was written.
    #[error("cannot write the records")]
    Prepare(#[source] PrepareError),
    /// This node was removed from the cluster. Nothing was written.
    #[error("this node was removed from the cluster")]
    Removed,
    /// The disk has no space for the records. Nothing was written.
    #[error("cannot store the change, because this node's disk is full")]
    DiskFull,
    /// Gossip stopped during the write. The records may or may not be durable.
    #[error("gossip has stopped")]
    Ended,
}

/// Why a node was not admitted.
#[derive(Debug, thiserror::Error)]
pub enum AdmitError {
    /// This node is not a manager.
    #[error("this node is not a manager")]
    NotAManager,
    /// The node was removed earlier, and its key is never admitted again.
    #[error("the node was removed from the cluster and needs a new identity to join again")]
    Removed,
    /// The node is a demoted manager, and cannot be promoted again.
    #[error("the node was demoted and needs a new identity to become a manager again")]
    Demoted,
    /// Its token was refused.
    #[error("the join token was refused")]
    Token(#[source] TokenRefusal),
    /// The admission could not be written.
    #[error("cannot write the admission record")]
    Write(#[source] WriteError),
}
