//! Messages on a stream: a `u32` length in little endian, then that many bytes. Every read is
//! bounded.

use bytes::Bytes;
use quinn::{ReadExactError, RecvStream, SendStream};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::wire::{self, DecodeError};

/// A message that could not be sent or received.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The connection or the stream was closed, or the peer stopped reading.
    #[error("the stream ended early")]
    Lost(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The message exceeds its size limit.
    #[error("the message is {len} bytes long; the limit is {limit}")]
    TooLong {
        /// Its length in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// Not the message expected.
    #[error("the peer sent an unexpected message")]
    Malformed(#[source] DecodeError),
}

impl FrameError {
    pub(super) fn lost(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Lost(Box::new(error))
    }
}

/// Sends one message.
pub(super) async fn write<T: Serialize>(
    stream: &mut SendStream,
    message: &T,
) -> Result<(), FrameError> {
    write_bytes(stream, wire::encode(message).into()).await
}

/// Sends one message that is encoded already.
pub(super) async fn write_bytes(stream: &mut SendStream, bytes: Bytes) -> Result<(), FrameError> {
    let len = u32::try_from(bytes.len()).expect("messages are far below 4 GiB");
    let len = Bytes::copy_from_slice(&len.to_le_bytes());
    stream.write_all_chunks(&mut [len, bytes]).await.map_err(FrameError::lost)
}

/// Receives one message of at most `LIMIT` bytes.
pub(super) async fn read<T: DeserializeOwned, const LIMIT: usize>(
    stream: &mut RecvStream,
) -> Result<T, FrameError> {
    let bytes = read_bytes(stream, LIMIT).await?;
    wire::decode::<T, LIMIT>(&bytes).map_err(FrameError::Malformed)
}

/// Receives one message of at most `limit` bytes, undecoded. The buffer grows as bytes arrive, so a
/// peer cannot cause a large allocation only by announcing a large length.
pub(super) async fn read_bytes(stream: &mut RecvStream, limit: usize) -> Result<Bytes, FrameError> {
    let mut len = [0; 4];
    stream.read_exact(&mut len).await.map_err(FrameError::lost)?;
    let len = u32::from_le_bytes(len) as usize;
    if len > limit {
        return Err(FrameError::TooLong { len, limit });
    }
    let mut bytes = Vec::new();
    while bytes.len() < len {
        let chunk = stream.read_chunk(len - bytes.len(), true).await.map_err(FrameError::lost)?;
        match chunk {
            Some(chunk) => bytes.extend_from_slice(&chunk.bytes),
            None => return Err(FrameError::lost(ReadExactError::FinishedEarly(bytes.len()))),
        }
    }
    Ok(bytes.into())
}
