//! Sends and receives frames of JSON and file descriptors on a Unix stream socket. The README shows
//! the format.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use bytes::{Buf, BytesMut};
use rustix::cmsg_space;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Why a frame could not be sent or received. The connection is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The socket failed.
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// The other side closed in the middle of a frame.
    #[error("the connection closed in the middle of a frame")]
    Cut,
    /// A frame exceeds the size limit.
    #[error("a frame of {len_bytes} bytes exceeds the limit of {LIMIT_BYTES} bytes")]
    TooLong {
        /// Its length.
        len_bytes: usize,
    },
    /// The received descriptors do not match the frame's header.
    #[error("the file descriptors received do not match the frame's header")]
    Descriptors,
    /// A frame's JSON is not a valid message.
    #[error("invalid JSON message in a frame")]
    Json(#[from] serde_json::Error),
}

/// One end of a connection.
#[derive(Debug)]
pub(crate) struct Frames {
    stream: UnixStream,
    bytes: BytesMut,
    descriptors: VecDeque<OwnedFd>,
}

impl Frames {
    /// Wraps a connected stream.
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self { stream, bytes: BytesMut::new(), descriptors: VecDeque::new() }
    }

    /// Receives a message with its descriptors; `None` if the other side closed. Cancel-safe: a
    /// partial frame stays buffered.
    pub(crate) async fn receive<T: DeserializeOwned>(
        &mut self,
    ) -> Result<Option<(T, Vec<OwnedFd>)>, FrameError> {
        loop {
            if let Some(frame) = self.take()? {
                return Ok(Some(frame));
            }
            if self.fill().await? == 0 {
                return if self.bytes.is_empty() { Ok(None) } else { Err(FrameError::Cut) };
            }
        }
    }

    /// Sends a message. Not cancel-safe: cancellation can truncate the frame, so the connection
    /// must then be dropped.
    pub(crate) async fn send<T: Serialize>(
        &mut self,
        message: &T,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(), FrameError> {
        self.send_bytes(&serde_json::to_vec(message)?, descriptors).await
    }

    /// Sends text that is JSON already.
    pub(crate) async fn send_bytes(
        &mut self,
        json: &[u8],
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(), FrameError> {
        let len = u32::try_from(json.len()).ok().filter(|len| *len as usize <= LIMIT_BYTES);
        let len = len.ok_or(FrameError::TooLong { len_bytes: json.len() })?;
        let count = u8::try_from(descriptors.len()).map_err(|_| FrameError::Descriptors)?;
        let head = [&len.to_be_bytes()[..], &[count]].concat();
        // Send the header separately, so that the descriptors are attached to it.
        let mut sent = self.send_some(&head, descriptors).await?;
        while sent < head.len() {
            sent += self.send_some(&head[sent..], &[]).await?;
        }
        let mut rest = json;
        while !rest.is_empty() {
            rest.advance(self.send_some(rest, &[]).await?);
        }
        Ok(())
    }

    /// Removes the next frame from the buffer, if it is complete.
    fn take<T: DeserializeOwned>(&mut self) -> Result<Option<(T, Vec<OwnedFd>)>, FrameError> {
        let Some((head, _)) = self.bytes.split_first_chunk::<HEAD_LEN_BYTES>() else {
            return Ok(None);
        };
        let [a, b, c, d, count] = *head;
        let len_bytes = u32::from_be_bytes([a, b, c, d]) as usize;
        let count = usize::from(count);
        if len_bytes > LIMIT_BYTES {
            return Err(FrameError::TooLong { len_bytes });
        }
        if count > DESCRIPTOR_LIMIT {
            return Err(FrameError::Descriptors);
        }
        if self.bytes.len() < HEAD_LEN_BYTES + len_bytes {
            return Ok(None);
        }
        if self.descriptors.len() < count {
            return Err(FrameError::Descriptors);
        }
        self.bytes.advance(HEAD_LEN_BYTES);
        let json = self.bytes.split_to(len_bytes);
        let descriptors = self.descriptors.drain(..count).collect();
        Ok(Some((serde_json::from_slice(&json)?, descriptors)))
    }

    async fn fill(&mut self) -> Result<usize, FrameError> {
        let Self { stream, bytes, descriptors } = self;
        let (len, cut) = stream
            .async_io(Interest::READABLE, || {
                let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTOR_LIMIT))];
                let mut control = RecvAncillaryBuffer::new(&mut space);
                let mut chunk = [0; CHUNK_LEN_BYTES];
                let parts = &mut [IoSliceMut::new(&mut chunk)];
                let got = recvmsg(&*stream, parts, &mut control, RecvFlags::CMSG_CLOEXEC)?;
                for message in control.drain() {
                    if let RecvAncillaryMessage::ScmRights(rights) = message {
                        descriptors.extend(rights);
                    }
                }
                bytes.extend_from_slice(&chunk[..got.bytes]);
                Ok((got.bytes, got.flags.contains(ReturnFlags::CTRUNC)))
            })
            .await?;
        // Truncated or excess descriptors are a protocol error. Keeping them would leak
        // descriptors.
        if cut || descriptors.len() > DESCRIPTOR_LIMIT {
            return Err(FrameError::Descriptors);
        }
        Ok(len)
    }

    async fn send_some(&self, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<usize> {
        let stream = &self.stream;
        stream
            .async_io(Interest::WRITABLE, || {
                let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTOR_LIMIT))];
                let mut control = SendAncillaryBuffer::new(&mut space);
                let rights = SendAncillaryMessage::ScmRights(descriptors);
                if !descriptors.is_empty() && !control.push(rights) {
                    return Err(io::ErrorKind::InvalidInput.into());
                }
                Ok(sendmsg(stream, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL)?)
            })
            .await
    }
}

/// The size limit of a frame's JSON. The zones of 100,000 endpoints take about 10 MB.
const LIMIT_BYTES: usize = 64 << 20;
/// The most descriptors per frame, which is the kernel's limit per message (`SCM_MAX_FD`, unix(7)).
pub(super) const DESCRIPTOR_LIMIT: usize = 253;
/// Bytes before a frame's JSON.
const HEAD_LEN_BYTES: usize = 5;
/// Bytes that are read at once.
const CHUNK_LEN_BYTES: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::os::fd::AsFd;

    use proptest::prelude::*;
    use serde_json::{Value, json};
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::message::{Reply, Request};

    fn pair() -> (Frames, Frames) {
        let (a, b) = UnixStream::pair().expect("a socket pair");
        (Frames::new(a), Frames::new(b))
    }

    #[tokio::test]
    async fn messages_keep_their_order_and_their_descriptors() {
        let (mut here, mut there) = pair();
        let (mut reader, writer) = io::pipe().expect("a pipe");
        let big = json!("x".repeat(1_000_000));
        let sending = async {
            here.send(&json!(1), &[]).await.expect("sent");
            here.send(&json!(2), &[writer.as_fd()]).await.expect("sent");
            here.send(&big, &[]).await.expect("sent");
        };
        let receiving = async {
            let mut got = Vec::new();
            for _ in 0..3 {
                got.push(there.receive::<Value>().await.expect("a frame").expect("no end"));
            }
            got
        };
        let ((), got) = tokio::join!(sending, receiving);
        drop(writer);
        let counts: Vec<_> = got.iter().map(|(_, descriptors)| descriptors.len()).collect();
        assert_eq!(counts, [0, 1, 0]);
        assert_eq!(got[2].0, big);
        for (_, descriptors) in got {
            for descriptor in descriptors {
                File::from(descriptor).write_all(b"through").expect("the pipe is open");
            }
        }
        let mut text = String::new();
        reader.read_to_string(&mut text).expect("all writers are closed");
        assert_eq!(text, "through");
    }

    #[tokio::test]
    async fn eof_is_clean_between_frames_and_an_error_inside_one() {
        let (here, mut there) = pair();
        drop(here);
        assert!(there.receive::<Value>().await.expect("no error").is_none());

        let (mut here, mut there) = pair();
        here.stream.write_all(&[0, 0, 0, 9, 0, b'[']).await.expect("sent");
        drop(here);
        assert!(matches!(there.receive::<Value>().await, Err(FrameError::Cut)));
    }

    #[tokio::test]
    async fn wrong_lengths_and_descriptor_counts_are_rejected() {
        let (mut here, mut there) = pair();
        here.stream.write_all(&[0xff, 0xff, 0xff, 0xff, 0]).await.expect("sent");
        assert!(matches!(there.receive::<Value>().await, Err(FrameError::TooLong { .. })));

        let (mut here, mut there) = pair();
        here.stream.write_all(&[0, 0, 0, 1, 2, b'1']).await.expect("sent");
        assert!(matches!(there.receive::<Value>().await, Err(FrameError::Descriptors)));

        let (mut here, mut there) = pair();
        here.stream.write_all(&[0, 0, 0, 1, 254]).await.expect("sent");
        assert!(matches!(there.receive::<Value>().await, Err(FrameError::Descriptors)));
    }

    #[tokio::test]
    async fn descriptors_that_no_frame_claims_are_not_hoarded() {
        let (here, mut there) = pair();
        let (_reader, writer) = io::pipe().expect("a pipe");
        let many = [writer.as_fd(); DESCRIPTOR_LIMIT];
        here.send_some(&[0], &many).await.expect("sent");
        here.send_some(&[0], &many[..1]).await.expect("sent");
        assert!(matches!(there.receive::<Value>().await, Err(FrameError::Descriptors)));
    }

    proptest! {
        /// Arbitrary bytes in arbitrary chunks give a message or an error. The buffer never exceeds
        /// the bytes received.
        #[test]
        fn any_bytes_are_survived(cuts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..64), 0..12)) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().expect("a runtime");
            runtime.block_on(async {
                let (mut here, mut there) = pair();
                for cut in &cuts {
                    here.stream.write_all(cut).await.expect("the pair holds it");
                }
                drop(here);
                while let Ok(Some(_)) = there.receive::<Value>().await {}
            });
        }

        /// Text that resembles a request either fails to parse or round-trips, and never parses as
        /// a reply.
        #[test]
        fn any_json_is_survived(text in r#"[{]"(hello|zones|serve|drop|hold|release|stop)":([{]"[a-z]{1,8}":(1|-1|"x"|null|[{][}])[}]|null|"\PC{0,9}"|[0-9]{1,30})[}]"#) {
            if let Ok(request) = serde_json::from_str::<Request>(&text) {
                let again = serde_json::to_string(&request).expect("plain data");
                prop_assert_eq!(serde_json::from_str::<Request>(&again).expect("our own text"), request);
            }
            prop_assert!(serde_json::from_str::<Reply>(&text).is_err());
        }
    }
}
