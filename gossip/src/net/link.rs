//! A QUIC connection to an authenticated member, for requests and pushes in both directions.
//!
//! Each stream carries one message, or one request and its response. The first byte of a
//! bidirectional stream gives its purpose:
//!
//! ```text
//!  unidirectional   push                       records, one way
//!  1  sync          SyncRequest -> SyncReply
//!  2  call          bytes -> bytes             the agent's own requests
//!  3  join          the join exchange, see `join`; all that a guest is served
//!  4  relayed join  the same, relayed by a member to a manager
//! ```

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt, WriteError};
use tokio::time::timeout;
use types::NodeId;

use super::frame::{self, FrameError};
use super::hello::{DONE, REFUSED, REMOVED, REPLACED};
use super::levels;
use crate::node::{CloseReason, ConnectionId, Handshake, VerifiedPeer};
use crate::record::Record;
use crate::sync::{self, SyncReply, SyncRequest};
use crate::wire;

/// A connection and the member at its other end.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) connection: Connection,
    pub(super) node: NodeId,
    pub(super) id: ConnectionId,
    busy: AtomicUsize,
    replaced: AtomicBool,
}

/// What a bidirectional stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Sync,
    Call,
    Join,
    RelayedJoin,
}

impl Purpose {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Sync,
            2 => Self::Call,
            3 => Self::Join,
            4 => Self::RelayedJoin,
            _ => return None,
        })
    }

    fn byte(self) -> u8 {
        match self {
            Self::Sync => 1,
            Self::Call => 2,
            Self::Join => 3,
            Self::RelayedJoin => 4,
        }
    }
}

/// Keeps a link from being dropped as the least recently used.
pub(super) struct UseGuard<'a>(&'a Link);

impl Drop for UseGuard<'_> {
    fn drop(&mut self) {
        self.0.busy.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Cancels a request when its caller stops waiting. Otherwise a request sent into a partition would
/// be executed when the partition heals.
struct CancelOnDrop(SendStream);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        // This has no effect if the request has already been delivered.
        let _ = self.0.reset(REVOKED);
    }
}

/// Encodes an anti-entropy response: this node's wall clock, then the reply.
pub(super) fn encode_answer(unix_ms: u64, reply: &SyncReply) -> Bytes {
    [wire::encode(&unix_ms), reply.encode()].concat().into()
}

/// Reads what [`encode_answer`] wrote.
pub(super) fn decode_answer(answer: &[u8]) -> Result<(SyncReply, u64), FrameError> {
    let clock = wire::decode_prefix::<u64, MAX_ANSWER>(answer).map_err(FrameError::Malformed)?;
    let (unix_ms, reply) = clock;
    Ok((SyncReply::decode(reply).map_err(FrameError::Malformed)?, unix_ms))
}

impl Link {
    pub(super) fn new(connection: Connection, node: NodeId) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = ConnectionId(NEXT_ID.fetch_add(1, Ordering::Relaxed));
        Self { connection, node, id, busy: AtomicUsize::new(0), replaced: AtomicBool::new(false) }
    }

    /// Describes this connection to the node.
    pub(super) fn handshake(&self, peer: VerifiedPeer, observed: Option<IpAddr>) -> Handshake {
        let level = levels::negotiated(&self.connection);
        Handshake { connection: self.id, address: self.address(), observed, level, peer }
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.connection.remote_address()
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    /// Whether the peer closed the connection because this node was removed.
    pub(super) fn says_removed(&self) -> bool {
        matches!(
            self.connection.close_reason(),
            Some(ConnectionError::ApplicationClosed(close)) if close.error_code == REMOVED
        )
    }

    /// Whether the connection closed before the peer's current process saw the last request: the
    /// peer restarted, or closed the connection as idle.
    pub(super) fn closed_before_delivery(&self) -> bool {
        let closed_idle = matches!(
            self.connection.close_reason(),
            Some(ConnectionError::ApplicationClosed(close)) if close.error_code == DONE
        );
        closed_idle || self.replaced.load(Ordering::Relaxed)
    }

    pub(super) fn close(&self, reason: CloseReason) {
        match reason {
            CloseReason::Unneeded => self.connection.close(DONE, b""),
            CloseReason::Replaced => {
                self.replaced.store(true, Ordering::Relaxed);
                self.connection.close(REPLACED, b"");
            }
            CloseReason::Removed => self.connection.close(REMOVED, b"removed from the cluster"),
            CloseReason::Refused => self.connection.close(REFUSED, b""),
            CloseReason::Outdated(cluster) => levels::refuse(&self.connection, cluster),
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed) > 0
    }

    pub(super) fn in_use(&self) -> UseGuard<'_> {
        self.busy.fetch_add(1, Ordering::Relaxed);
        UseGuard(self)
    }

    /// Sends records, one way. Resolves when the peer has received them all.
    pub(super) async fn push(&self, records: &[Record]) -> Result<(), FrameError> {
        let _in_use = self.in_use();
        let push = async {
            let mut stream = self.connection.open_uni().await.map_err(FrameError::lost)?;
            let bytes = sync::encode_push(records).into();
            stream.write_chunk(bytes).await.map_err(FrameError::lost)?;
            stream.finish().map_err(FrameError::lost)?;
            match stream.stopped().await.map_err(FrameError::lost)? {
                None => Ok(()),
                Some(_code) => Err(FrameError::lost(WriteError::ClosedStream)),
            }
        };
        self.with_timeout(MESSAGE_TIMEOUT, push).await
    }

    /// Sends one anti-entropy request. Returns the reply and the peer's wall clock, in Unix
    /// milliseconds.
    pub(super) async fn sync(&self, request: &SyncRequest) -> Result<(SyncReply, u64), FrameError> {
        let ask = async {
            let (mut send, mut receive) = self.open(Purpose::Sync).await?;
            frame::write_bytes(&mut send, request.encode().into()).await?;
            send.finish().map_err(FrameError::lost)?;
            let answer = frame::read_bytes(&mut receive, MAX_ANSWER).await?;
            decode_answer(&answer)
        };
        let _in_use = self.in_use();
        self.with_timeout(MESSAGE_TIMEOUT, ask).await
    }

    /// Sends one agent request, and returns the response.
    pub(super) async fn call(
        &self,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, FrameError> {
        let ask = async {
            let (send, mut receive) = self.open(Purpose::Call).await?;
            let mut send = CancelOnDrop(send);
            frame::write_bytes(&mut send.0, request).await?;
            send.0.finish().map_err(FrameError::lost)?;
            frame::read_bytes(&mut receive, MAX_CALL).await
        };
        let _in_use = self.in_use();
        self.with_timeout(deadline, ask).await
    }

    /// Opens a stream.
    pub(super) async fn open(
        &self,
        purpose: Purpose,
    ) -> Result<(SendStream, RecvStream), FrameError> {
        open(&self.connection, purpose).await
    }

    /// Runs `work` with the timeout `time_limit`. If it times out and no datagram has arrived from
    /// the peer, the connection is closed, so that the next request dials again. It stays open if
    /// the time was too short for its round trips, because a handshake adds to a slow peer's load.
    async fn with_timeout<T>(
        &self,
        time_limit: Duration,
        work: impl Future<Output = Result<T, FrameError>>,
    ) -> Result<T, FrameError> {
        let received = || self.connection.stats().udp_rx.datagrams;
        let before = received();
        match timeout(time_limit, work).await {
            Ok(result) => result,
            Err(elapsed) => {
                if received() == before && time_limit >= 3 * self.connection.rtt() {
                    self.connection.close(REPLACED, b"");
                }
                Err(FrameError::lost(elapsed))
            }
        }
    }
}

/// Opens a stream on a member's or a guest's connection.
pub(super) async fn open(
    connection: &Connection,
    purpose: Purpose,
) -> Result<(SendStream, RecvStream), FrameError> {
    let (mut send, receive) = connection.open_bi().await.map_err(FrameError::lost)?;
    send.write_all(&[purpose.byte()]).await.map_err(FrameError::lost)?;
    Ok((send, receive))
}

/// Reads what a stream is for; `None` if this version does not know it.
pub(super) async fn purpose(receive: &mut RecvStream) -> Result<Option<Purpose>, FrameError> {
    let mut byte = [0];
    timeout(MESSAGE_TIMEOUT, receive.read_exact(&mut byte))
        .await
        .map_err(FrameError::lost)?
        .map_err(FrameError::lost)?;
    Ok(Purpose::from_byte(byte[0]))
}

/// Reads a push.
pub(super) async fn read_push(receive: &mut RecvStream) -> Result<Vec<Record>, FrameError> {
    let bytes = timeout(MESSAGE_TIMEOUT, receive.read_to_end(SyncReply::MAX_LEN))
        .await
        .map_err(FrameError::lost)?
        .map_err(FrameError::lost)?;
    sync::decode_push(&bytes).map_err(FrameError::Malformed)
}

/// Reads the one message of a request.
pub(super) async fn read_request(
    receive: &mut RecvStream,
    limit: usize,
) -> Result<Bytes, FrameError> {
    let read = frame::read_bytes(receive, limit);
    timeout(MESSAGE_TIMEOUT, read).await.map_err(FrameError::lost)?
}

/// Sends the one message that answers a request.
pub(super) async fn answer(send: &mut SendStream, bytes: Bytes) -> Result<(), FrameError> {
    let write = async {
        frame::write_bytes(send, bytes).await?;
        send.finish().map_err(FrameError::lost)
    };
    timeout(MESSAGE_TIMEOUT, write).await.map_err(FrameError::lost)?
}

/// The maximum length of an agent request or response, in bytes.
pub(super) const MAX_CALL: usize = 1024 * 1024;
/// The stream reset code for a request that is not served.
pub(super) const NOT_SERVED: VarInt = VarInt::from_u32(1);
/// The maximum length of an anti-entropy response. The clock takes at most 9 bytes.
pub(super) const MAX_ANSWER: usize = 9 + SyncReply::MAX_LEN;
/// The stream reset code for a request whose caller has stopped waiting.
const REVOKED: VarInt = VarInt::from_u32(2);
/// The timeout for transferring one message, and for one response.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
