//! The commands that a running gossip task accepts, and their errors.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use types::NodeId;

use super::frame::FrameError;
use super::hello::DialError;
use super::link::{Link, MAX_CALL};
use super::snapshot::Snapshot;
use crate::body::{AdmissionMethod, Role};
use crate::keys::{NodeKey, PublicKey, SealPublicKey};
use crate::node::{
    Admission, AdmitError, JoinBundle, Refusal, Target, VerifiedPeer, Write, WriteError,
};
use crate::record::Record;
use crate::replica::{EmptyLog, RecoverError};
use crate::state::ClusterState;
use crate::trust::{DecideError, ParseCodeError, TokenOffer};

/// A request of another node's agent.
#[derive(Debug)]
pub struct RpcCall {
    /// The authenticated sender.
    pub from: NodeId,
    /// The encoded request, at most 1 MiB.
    pub request: Bytes,
    /// Receives the response, at most 1 MiB. Dropping it fails the call.
    pub reply: oneshot::Sender<Bytes>,
}

/// A node that waits for an operator's approval on this manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingJoin {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The source address of the joiner, or of the member that relays for it.
    pub address: SocketAddr,
    /// The time until the request expires.
    pub expires: Duration,
}

/// Why a pending join could not be approved or rejected.
#[derive(Debug, thiserror::Error)]
pub enum ApproveError {
    /// The text is not a six-character join code.
    #[error("invalid join code")]
    Parse(#[source] ParseCodeError),
    /// The code does not match exactly one pending request.
    #[error("no matching join request")]
    Decide(#[source] DecideError),
    /// The node stopped waiting, and was not admitted.
    #[error("the node is no longer waiting for approval")]
    Gone,
    /// The node was not admitted.
    #[error("cannot admit the node")]
    Admit(#[source] AdmitError),
}

/// Why a request to another node got no response.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No connection to the node could be established.
    #[error("node {} is unreachable", node.short())]
    Unreachable {
        /// The node.
        node: NodeId,
        /// The underlying error.
        source: DialError,
    },
    /// The deadline passed. The node may have executed the request.
    #[error("node {} did not respond within {} s", node.short(), after.as_secs_f32())]
    Deadline {
        /// The node.
        node: NodeId,
        /// The timeout.
        after: Duration,
    },
    /// The connection broke, or the node does not serve this request. It may have executed the
    /// request.
    #[error("node {} did not send a response", node.short())]
    Lost {
        /// The node.
        node: NodeId,
        /// The underlying error.
        source: FrameError,
    },
    /// The request is too long; it was not sent.
    #[error("the request is {len} bytes long; the limit is {MAX_CALL}")]
    TooLong {
        /// Its length in bytes.
        len: usize,
    },
}

/// Why this node could not announce that it leaves.
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    /// This node's removal of itself could not be written.
    #[error("cannot write the record that removes this node")]
    Write(#[source] WriteError),
    /// The removal was written, but no other member could be notified. A manager must remove this
    /// node.
    #[error("could not notify any other member that this node is leaving")]
    NoMemberNotified,
}

/// What the actor is asked to do.
pub(super) enum Command {
    Write { write: Write, reply: oneshot::Sender<Result<Arc<ClusterState>, WriteError>> },
    Admit { admission: Admission, reply: oneshot::Sender<Result<JoinBundle, AdmitError>> },
    Leave { reply: oneshot::Sender<Result<Vec<Record>, WriteError>> },
    Recover { key: Box<NodeKey>, node: NodeId, reply: oneshot::Sender<Result<(), RecoverError>> },
    TrustDisk { reply: oneshot::Sender<Result<(), EmptyLog>> },
    BeginProvisional { reply: oneshot::Sender<bool> },
    SignProvisional { reply: oneshot::Sender<Result<Arc<ClusterState>, WriteError>> },
    Snapshot { reply: oneshot::Sender<Snapshot> },
    Offer { token: PublicKey, reply: oneshot::Sender<Option<Box<TokenOffer>>> },
    SyncWith(NodeId),
    ExpediteSweep,
    SetHubKey(SealPublicKey),
    Connect(ConnectRequest),
    // This is a command and not an event, so that a handshake does not wait behind pushed records.
    Accept { link: Arc<Link>, peer: Box<VerifiedPeer>, reply: oneshot::Sender<Result<(), Refusal>> },
}

/// A request for a connection.
pub(super) struct ConnectRequest {
    pub(super) target: Target,
    /// The timeout of the dials that this request begins.
    pub(super) dial_timeout: Duration,
    pub(super) reply: oneshot::Sender<Result<Arc<Link>, DialError>>,
}

pub(super) async fn admit(
    commands: &mpsc::Sender<Command>,
    key: PublicKey,
    role: Role,
    via: AdmissionMethod,
) -> Result<JoinBundle, AdmitError> {
    let admission = Admission::Direct { key, role, via };
    let asked = ask(commands, |reply| Command::Admit { admission, reply }).await;
    asked.unwrap_or(Err(AdmitError::Write(WriteError::Ended)))
}

/// Sends a command to the actor and waits for the reply; `None` if the actor has stopped.
pub(super) async fn ask<T>(
    commands: &mpsc::Sender<Command>,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Option<T> {
    let (reply, answer) = oneshot::channel();
    commands.send(command(reply)).await.ok()?;
    answer.await.ok()
}
