//! Carries a TCP connection over a pair of pipes.
//!
//! A frame is a 16-bit length and that many bytes. An empty frame is a half-close, which `ssh` does
//! not pass on while its command runs. The end of a pipe aborts the connection, so neither side
//! outlives the other.

use std::io;
use std::pin::pin;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

const HEADER_BYTES: usize = size_of::<u16>();

/// Copies between `socket` and the frames of another relay, until both directions are closed.
///
/// # Errors
/// The socket fails, or the other relay exits.
pub async fn relay(
    socket: impl AsyncRead + AsyncWrite,
    incoming: impl AsyncRead + Unpin,
    outgoing: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(socket);
    let mut sending = pin!(send(reader, outgoing));
    let mut receiving = pin!(receive(incoming, writer));
    // cancel-safe: both futures are pinned outside
    let mut incoming = tokio::select! {
        sent = &mut sending => {
            // The other side may have responded before it stopped reading.
            if sent.as_ref().err().is_none_or(|error| error.kind() == io::ErrorKind::BrokenPipe) {
                receiving.await?;
            }
            return sent;
        }
        incoming = &mut receiving => incoming?,
    };
    // cancel-safe: either arm closes the connection
    tokio::select! {
        biased;
        sent = sending => sent,
        _ = incoming.read_u8() => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

async fn send(
    mut socket: impl AsyncRead + Unpin,
    mut frames: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut frame = vec![0; HEADER_BYTES + usize::from(u16::MAX)];
    loop {
        let length = socket.read(&mut frame[HEADER_BYTES..]).await?;
        frame[..HEADER_BYTES].copy_from_slice(&(length as u16).to_be_bytes());
        frames.write_all(&frame[..HEADER_BYTES + length]).await?;
        if length == 0 {
            return Ok(());
        }
    }
}

/// Returns `frames` after the half-close.
async fn receive<R: AsyncRead + Unpin>(
    mut frames: R,
    mut socket: impl AsyncWrite + Unpin,
) -> io::Result<R> {
    loop {
        let mut data = vec![0; frames.read_u16().await?.into()];
        if data.is_empty() {
            socket.shutdown().await?;
            return Ok(frames);
        }
        frames.read_exact(&mut data).await?;
        socket.write_all(&data).await?;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn half_closed_connection_is_aborted_when_the_other_relay_exits() -> io::Result<()> {
        let (socket, mut server) = duplex(64);
        let result = relay(socket, &b"\0\x02hi\0\0"[..], &mut tokio::io::sink()).await;
        assert_eq!(result.map_err(|error| error.kind()), Err(io::ErrorKind::UnexpectedEof));
        let mut received = String::new();
        server.read_to_string(&mut received).await?;
        assert_eq!(received, "hi");
        Ok(())
    }
}
