//! The commands that a running gossip task accepts, and their errors.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use words::NodeId;

use super::frame::FrameError;
use super::hello::DialError;
use super::link::{Link, MAX_CALL};
use super::snapshot::Snapshot;
use crate::body::{AdmissionMethod, Role};
use crate::keys::{NodeKey, PublicKey};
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
    /// Who asks: an admitted node, by its key.
    pub from: NodeId,
    /// What, at most 1 MiB.
    pub request: Bytes,
    /// Where the answer goes, at most 1 MiB. Dropping it tells the asker that there is none.
    pub reply: oneshot::Sender<Bytes>,
}

/// A node that waits for an operator's approval on this manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingJoin {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Where it, or the member that passes its messages on, connects from.
    pub address: SocketAddr,
    /// How long it still waits.
    pub expires: Duration,
}

/// Why a pending join could not be approved or rejected.
#[derive(Debug, thiserror::Error)]
pub enum ApproveError {
    /// Not six characters of a code.
    #[error("invalid join code")]
    Parse(#[source] ParseCodeError),
    /// No single node that waits here shows it.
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
    /// No connection with it can be made.
    #[error("node {} is unreachable", node.short())]
    Unreachable {
        /// The node.
        node: NodeId,
        /// The underlying error.
        source: DialError,
    },
    /// No answer in time. It may have done what was asked.
    #[error("node {} did not respond within {} s", node.short(), after.as_secs_f32())]
    Deadline {
        /// The node.
        node: NodeId,
        /// How long was waited.
        after: Duration,
    },
    /// The connection broke, or the node does not answer this. It may have done what was asked.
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
    /// It is written, and no other member could be told: a manager has to remove this node.
    #[error("could not notify any other member that this node is leaving")]
    NobodyTold,
}

/// What the actor is asked to do.
pub(super) enum Command {
    Write { write: Write, reply: oneshot::Sender<Result<Arc<ClusterState>, WriteError>> },
    Admit { admission: Admission, reply: oneshot::Sender<Result<JoinBundle, AdmitError>> },
    Leave { reply: oneshot::Sender<Result<Vec<Record>, WriteError>> },
    Recover { key: Box<NodeKey>, node: NodeId, reply: oneshot::Sender<Result<(), RecoverError>> },
    TrustDisk { reply: oneshot::Sender<Result<(), EmptyLog>> },
    Snapshot { reply: oneshot::Sender<Snapshot> },
    Offer { token: PublicKey, reply: oneshot::Sender<Option<Box<TokenOffer>>> },
    SyncWith(NodeId),
    HurrySweep,
    Connect { target: Target, reply: oneshot::Sender<Result<Arc<Link>, DialError>> },
    // Not an event, so that a handshake does not wait behind pushed records.
    Accept { link: Arc<Link>, peer: Box<VerifiedPeer>, reply: oneshot::Sender<Result<(), Refusal>> },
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

/// Asks the actor; `None` if it has ended.
pub(super) async fn ask<T>(
    commands: &mpsc::Sender<Command>,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Option<T> {
    let (reply, answer) = oneshot::channel();
    commands.send(command(reply)).await.ok()?;
    answer.await.ok()
}
