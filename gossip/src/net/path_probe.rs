//! Path MTU probes on the gossip port: padded datagrams with short replies (RFC 8899, section 4.1).
//!
//! ```text
//!   request  0x22 | 0 | session, 16 | tag u32 | padding, at least 4
//!   reply    0x22 | 1 | session, 16 | tag u32 | MTU of the responder's underlay interface, u32
//! ```
//!
//! Integers are big endian. Probes are not authenticated. The session is random, so only a host on
//! the path can forge a reply, and such a host can already drop packets. A reply is never longer
//! than its request.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use tokio::sync::mpsc;

/// A reply to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeReply {
    /// The tag of the request.
    pub tag: u32,
    /// The MTU of the responder's underlay interface, in bytes.
    pub link_mtu: u32,
}

/// A session of probes to one peer.
#[derive(Debug)]
pub struct PathProbe {
    to: SocketAddr,
    session: Session,
    port: Arc<ProbePort>,
    replies: mpsc::Receiver<ProbeReply>,
    /// The socket that replaces the gossip port after [`send_from`](Self::send_from).
    other: Option<(UdpSocket, tokio::net::UdpSocket)>,
}

impl PathProbe {
    /// The address that is probed.
    pub fn peer(&self) -> SocketAddr {
        self.to
    }

    /// Uses `socket` from now on. The gossip port never fragments a datagram, but another socket
    /// can.
    ///
    /// # Errors
    /// No file descriptor is free.
    pub fn send_from(&mut self, socket: UdpSocket) -> io::Result<()> {
        socket.set_nonblocking(true)?;
        self.other = Some((socket.try_clone()?, tokio::net::UdpSocket::from_std(socket)?));
        Ok(())
    }

    /// Sends a probe whose IP packet has `size` bytes, or the shortest probe if that is longer.
    pub fn send(&self, tag: u32, size: u32) {
        let headers = if self.to.is_ipv4() { 20 + 8 } else { 40 + 8 };
        let mut request = encode(REQUEST, &self.session, tag, 0);
        request.resize(LEN.max(size.saturating_sub(headers) as usize), 0);
        let socket = self.other.as_ref().map_or(&self.port.udp, |(sender, _)| sender);
        // A probe that cannot be sent, such as one above the interface's MTU, counts as lost.
        let _ = socket.send_to(&request, self.to);
    }

    /// Waits for the next reply. Cancel-safe.
    pub async fn reply(&mut self) -> ProbeReply {
        let Some((_, receiver)) = &self.other else {
            return self.replies.recv().await.expect("the sender is registered until drop");
        };
        let mut buffer = [0; LEN];
        loop {
            // Ignore errors: each reports one ICMP message, and its probe counts as lost.
            if let Ok(len) = receiver.recv(&mut buffer).await
                && let Some((REPLY, session, reply)) = decode(&buffer[..len])
                && session == self.session
            {
                return reply;
            }
        }
    }
}

impl Drop for PathProbe {
    fn drop(&mut self) {
        self.port.sessions.lock().remove(&self.session);
    }
}

/// Handles probes on the gossip port: replies to requests, and passes replies to their sessions.
#[derive(Debug)]
pub(super) struct ProbePort {
    /// quinn has configured this socket to set DF and to ignore the kernel's cached path MTU.
    udp: UdpSocket,
    /// The MTU of the underlay interface, or zero while it is unknown. Requests get no reply while
    /// it is zero.
    link_mtu: AtomicU32,
    sessions: Mutex<HashMap<Session, mpsc::Sender<ProbeReply>>>,
}

impl ProbePort {
    pub(super) fn new(udp: UdpSocket) -> Self {
        Self { udp, link_mtu: AtomicU32::new(0), sessions: Mutex::default() }
    }

    pub(super) fn set_link_mtu(&self, mtu: u32) {
        self.link_mtu.store(mtu, Ordering::Relaxed);
    }

    pub(super) fn open(self: &Arc<Self>, to: SocketAddr, session: Session) -> PathProbe {
        let (sender, replies) = mpsc::channel(REPLY_QUEUE);
        self.sessions.lock().insert(session, sender);
        PathProbe { to, session, port: self.clone(), replies, other: None }
    }

    /// Handles a datagram if it is a probe or a reply. Replies that cannot be sent or queued are
    /// lost, as on the network.
    pub(super) fn receive(&self, from: SocketAddr, datagram: &[u8]) {
        let link_mtu = self.link_mtu.load(Ordering::Relaxed);
        match decode(datagram) {
            Some((REQUEST, session, ProbeReply { tag, .. })) if link_mtu > 0 => {
                let _ = self.udp.send_to(&encode(REPLY, &session, tag, link_mtu), from);
            }
            Some((REPLY, session, reply)) => {
                let _ = self.sessions.lock().get(&session).map(|sender| sender.try_send(reply));
            }
            _ => {}
        }
    }
}

type Session = [u8; 16];

fn encode(kind: u8, session: &Session, tag: u32, link_mtu: u32) -> Vec<u8> {
    [&[FIRST_BYTE, kind][..], session, &tag.to_be_bytes(), &link_mtu.to_be_bytes()].concat()
}

fn decode(datagram: &[u8]) -> Option<(u8, Session, ProbeReply)> {
    let [FIRST_BYTE, kind, rest @ ..] = datagram else { return None };
    let (session, rest) = rest.split_first_chunk()?;
    let (tag, rest) = rest.split_first_chunk()?;
    let link_mtu = u32::from_be_bytes(*rest.first_chunk()?);
    Some((*kind, *session, ProbeReply { tag: u32::from_be_bytes(*tag), link_mtu }))
}

/// The first byte of every probe and reply. QUIC's fixed bit is clear in this value (RFC 9443).
const FIRST_BYTE: u8 = 0x22;
const REQUEST: u8 = 0;
const REPLY: u8 = 1;
/// The length of a reply, and of the shortest request.
const LEN: usize = 26;
const REPLY_QUEUE: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_as_long_as_the_reply_is_answered() {
        let bind = || UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let (port, peer) = (ProbePort::new(bind()), bind());
        let from = peer.local_addr().expect("bound");
        let message = |kind, tag| encode(kind, &[7; 16], tag, 0);
        port.receive(from, &message(REQUEST, 1));
        port.set_link_mtu(1492);
        port.receive(from, &message(REQUEST, 2)[..LEN - 1]);
        port.receive(from, &message(REPLY, 3));
        port.receive(from, &message(REQUEST, 4));

        let mut buffer = [0; 64];
        let len = peer.recv(&mut buffer).expect("a reply");
        assert_eq!(
            buffer[..len],
            [&[0x22, 1][..], &[7; 16], &[0, 0, 0, 4, 0, 0, 5, 0xd4]].concat()
        );
    }
}
