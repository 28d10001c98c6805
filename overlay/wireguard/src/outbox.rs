//! Batches encrypted datagrams into one system call with UDP GSO (`UDP_SEGMENT`, udp(7)). A batch has one destination, and all
//! its datagrams but the last have the same length.

use std::net::SocketAddr;

use crate::socket::Socket;

/// Collects datagrams until they can be sent.
#[derive(Debug)]
pub(crate) struct Outbox {
    buffer: Vec<u8>,
    to: SocketAddr,
    /// Bytes that are collected.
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

    /// Room for a datagram of so many bytes to `to`, and for any message of a handshake in its stead.
    pub(crate) fn room(&mut self, socket: &Socket, to: SocketAddr, len: usize) -> &mut [u8] {
        let is_over = self.count > 0 && !self.len.is_multiple_of(self.size);
        let fits = self.count < socket.max_batch_len() && self.len + len <= LONGEST;
        if self.count > 0 && (to != self.to || is_over || len > self.size || !fits) {
            self.flush(socket);
        }
        self.to = to;
        &mut self.buffer[self.len..]
    }

    /// Keeps what was written there.
    pub(crate) fn keep(&mut self, len: usize) {
        if self.count == 0 {
            self.size = len;
        }
        self.len += len;
        self.count += 1;
    }

    /// Sends what was written there, after all that was kept.
    pub(crate) fn send_alone(&mut self, socket: &Socket, len: usize) {
        let from = self.len;
        self.flush(socket);
        let contents = &self.buffer[from..from + len];
        self.refused += u64::from(socket.send(self.to, contents).is_err());
    }

    /// Sends something that was written elsewhere.
    pub(crate) fn send_now(&mut self, socket: &Socket, to: SocketAddr, datagram: &[u8]) {
        self.refused += u64::from(socket.send(to, datagram).is_err());
    }

    /// Sends what was kept.
    pub(crate) fn flush(&mut self, socket: &Socket) {
        if self.count > 0 {
            let sent = socket.send_batch(self.to, &self.buffer[..self.len], self.size);
            self.refused += u64::from(sent.is_err());
        }
        (self.len, self.count) = (0, 0);
    }
}

/// Payload of the longest UDP datagram over IPv4.
pub(crate) const LONGEST: usize = 65_507;
/// What a sealed packet is longer than itself.
const SPARE: usize = 256;
