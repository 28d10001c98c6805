//! Batches encrypted datagrams into one system call with UDP GSO (`UDP_SEGMENT`, udp(7)). A batch
//! has one destination, and all its datagrams but the last have the same length.

use std::net::SocketAddr;

use crate::socket::Socket;

/// Collects datagrams until they can be sent.
#[derive(Debug)]
pub(crate) struct Outbox {
    buffer: Vec<u8>,
    to: SocketAddr,
    /// The batch's length in bytes.
    len: usize,
    /// Bytes of each datagram but the last.
    size: usize,
    count: usize,
    /// Sends that the kernel refused.
    pub(crate) refused: u64,
}

impl Outbox {
    pub(crate) fn new() -> Self {
        let nowhere = SocketAddr::new(std::net::Ipv4Addr::UNSPECIFIED.into(), 0);
        let buffer = vec![0; 2 * LONGEST + SPARE];
        Self { buffer, to: nowhere, len: 0, size: 0, count: 0, refused: 0 }
    }

    /// Returns the buffer for a datagram of `len` bytes to `to`, and flushes the batch first if the
    /// datagram cannot join it. The buffer also fits any handshake message.
    pub(crate) fn room(&mut self, socket: &Socket, to: SocketAddr, len: usize) -> &mut [u8] {
        let is_over = self.count > 0 && !self.len.is_multiple_of(self.size);
        let fits = self.count < socket.max_batch_len() && self.len + len <= LONGEST;
        if self.count > 0 && (to != self.to || is_over || len > self.size || !fits) {
            self.flush(socket);
        }
        self.to = to;
        &mut self.buffer[self.len..]
    }

    /// Adds the datagram that was written to [`Self::room`] to the batch.
    pub(crate) fn keep(&mut self, len: usize) {
        if self.count == 0 {
            self.size = len;
        }
        self.len += len;
        self.count += 1;
    }

    /// Flushes the batch, then separately sends the datagram that was written to [`Self::room`].
    pub(crate) fn send_alone(&mut self, socket: &Socket, len: usize) {
        let from = self.len;
        self.flush(socket);
        let contents = &self.buffer[from..from + len];
        self.refused += u64::from(socket.send(self.to, contents).is_err());
    }

    /// Sends a datagram from another buffer immediately.
    pub(crate) fn send_now(&mut self, socket: &Socket, to: SocketAddr, datagram: &[u8]) {
        self.refused += u64::from(socket.send(to, datagram).is_err());
    }

    /// Sends the batch.
    pub(crate) fn flush(&mut self, socket: &Socket) {
        if self.count > 0 {
            let sent = socket.send_batch(self.to, &self.buffer[..self.len], self.size);
            self.refused += u64::from(sent.is_err());
        }
        self.len = 0;
        self.count = 0;
    }
}

/// Payload of the longest UDP datagram over IPv4.
pub(crate) const LONGEST: usize = 65_507;
/// Spare room for the encryption overhead or a handshake message.
const SPARE: usize = 256;
