//! ICMPv6 echo (RFC 4443, section 4) in one network's namespace.
//!
//! ```text
//!   request: type 128 | code 0 | checksum | identifier | sequence | peer id (16 bytes) | nonce (16 bytes)
//! ```
//!
//! A reply is valid only if it comes from the probed address and carries that peer's nonce.
//! Requests repeat the nonce until one reply has used it, because the round trip may be longer than
//! the interval between two requests. The sequence number counts those repetitions, so the first
//! reply shows how many were lost.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv6Addr, SocketAddrV6};
use std::path::Path;
use std::time::{Duration, Instant};

use gossip::NodeId;
use overlay::kernel::netns::Netns;
use rustix::net::RecvFlags;
use rustix::net::netdevice::name_to_index;
use socket2::{Domain, Protocol, SockAddr, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::cluster::probe_history::Sample;

/// A raw ICMPv6 socket and its outstanding requests.
#[derive(Debug)]
pub(super) struct EchoSocket {
    socket: AsyncFd<Socket>,
    bridge: u32,
    asked: Requests,
}

/// The nonce, the probed address and the request times of each peer that has not replied yet.
#[derive(Debug, Default)]
struct Requests(BTreeMap<NodeId, ([u8; 16], Ipv6Addr, Vec<Instant>)>);

impl EchoSocket {
    /// Opens a socket inside the namespace mounted at `path`.
    ///
    /// # Errors
    /// The namespace or its bridge does not exist, or the process is not root.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let netns = Netns::open(path).map_err(io::Error::other)?;
        let (socket, bridge) = netns.run(|| {
            let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
            socket.set_nonblocking(true)?;
            socket.attach_filter(&ONLY_REPLIES)?;
            let bridge = name_to_index(&socket, "br0")?;
            Ok::<_, io::Error>((socket, bridge))
        })??;
        #[expect(
            deprecated,
            reason = "its replacement is unsafe; a socket stays the same descriptor"
        )]
        let socket = AsyncFd::with_interest(socket, Interest::READABLE)?;
        Ok(Self { socket, bridge, asked: Requests::default() })
    }

    /// Sends an echo request to a peer's router address. A failed send counts as a lost probe.
    ///
    /// # Errors
    /// The request cannot be sent, for example because the bridge was deleted.
    pub(super) fn ask(&mut self, router: Ipv6Addr, peer: NodeId) -> io::Result<()> {
        let request = self.asked.request(router, peer);
        let to = SockAddr::from(SocketAddrV6::new(router, 0, 0, self.bridge));
        self.socket.get_ref().send_to(&request, &to).map(drop)
    }

    /// Waits for the next valid reply and returns its sender. The reply that ends an outage has no
    /// sample.
    pub(super) async fn answer(&mut self) -> (NodeId, Option<Sample>) {
        loop {
            let Ok(mut ready) = self.socket.readable().await else {
                return std::future::pending().await;
            };
            let read = ready.try_io(|socket| {
                let mut buffer = [0; 256];
                let (len, _, from) =
                    rustix::net::recvfrom(socket.get_ref(), &mut buffer, RecvFlags::empty())?;
                Ok((buffer[..len].to_vec(), from))
            });
            let (bytes, from) = match read {
                Ok(Ok(read)) => read,
                // Spurious readiness.
                Err(_would_block) => continue,
                Ok(Err(error)) => {
                    tracing::debug!(%error, "cannot read a probe reply");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            if let Some(reply) =
                self.asked.answered(&bytes, from.and_then(|from| from.try_into().ok()))
            {
                return reply;
            }
        }
    }
}

impl Requests {
    /// Encodes the next request to a peer.
    fn request(&mut self, router: Ipv6Addr, peer: NodeId) -> [u8; LEN] {
        let (nonce, _, sent) =
            self.0.entry(peer).or_insert_with(|| (rand::random(), router, Vec::new()));
        let mut request = [0; LEN];
        request[0] = REQUEST;
        request[SEQUENCE] = sent.len() as u8;
        if sent.len() < OUTAGE {
            sent.push(Instant::now());
        }
        request[HEADER..HEADER + NodeId::LEN].copy_from_slice(peer.as_bytes());
        request[HEADER + NodeId::LEN..].copy_from_slice(nonce);
        request
    }

    /// Returns the sender of a valid reply, and retires its nonce.
    fn answered(
        &mut self,
        bytes: &[u8],
        from: Option<SocketAddrV6>,
    ) -> Option<(NodeId, Option<Sample>)> {
        let (header, body) = bytes.split_at_checked(HEADER)?;
        if header[0] != REPLY || body.len() != LEN - HEADER {
            return None;
        }
        let (peer, nonce) = body.split_at(NodeId::LEN);
        let peer = NodeId::from_bytes(peer.try_into().ok()?);
        let (asked, router, sent) = self.0.get(&peer)?;
        if nonce != asked || from.map(|from| *from.ip()) != Some(*router) {
            return None;
        }
        let at = Instant::now();
        let lost = header[SEQUENCE];
        let sample = sent.get(usize::from(lost)).map(|sent| Sample {
            at,
            rtt: at - *sent,
            lost: lost.into(),
        });
        self.0.remove(&peer);
        Some((peer, sample))
    }
}

/// A classic BPF filter that passes only echo replies. A raw socket would also receive the peers'
/// requests, and all peers send one at once when they suspect that this host is down.
const ONLY_REPLIES: [SockFilter; 4] = [
    SockFilter::new(0x30, 0, 0, 0),            // ldb [0]: the ICMPv6 type
    SockFilter::new(0x15, 0, 1, REPLY as u32), // jeq
    SockFilter::new(0x06, 0, 0, u32::MAX),     // ret: accept
    SockFilter::new(0x06, 0, 0, 0),            // ret: drop
];
/// The delay after a receive error, which may repeat at once.
const PAUSE: Duration = Duration::from_millis(100);
/// This many unanswered requests in a row are an outage, which does not count as loss.
const OUTAGE: usize = 12;
/// The offset of the sequence number's low byte.
const SEQUENCE: usize = 7;
const REQUEST: u8 = 128;
const REPLY: u8 = 129;
const HEADER: usize = 8;
const LEN: usize = HEADER + NodeId::LEN + 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_that_is_slower_than_the_next_request_is_valid_once() {
        let (peer, router) = (NodeId::from_bytes([1; 16]), Ipv6Addr::LOCALHOST);
        let (mut asked, from) = (Requests::default(), Some(SocketAddrV6::new(router, 0, 0, 0)));
        let mut reply = asked.request(router, peer);
        reply[0] = REPLY;
        asked.request(router, peer);
        assert!(matches!(asked.answered(&reply, from), Some((_, Some(Sample { lost: 0, .. })))));
        asked.request(router, peer);
        assert!(asked.answered(&reply, from).is_none(), "a replay");
    }

    #[test]
    fn skipped_requests_are_lost_unless_they_are_an_outage() {
        let (peer, router) = (NodeId::from_bytes([1; 16]), Ipv6Addr::LOCALHOST);
        let (mut asked, from) = (Requests::default(), Some(SocketAddrV6::new(router, 0, 0, 0)));
        for (skipped, lost) in [(3, Some(3)), (256, None), (0, Some(0))] {
            (0..skipped).for_each(|_| _ = asked.request(router, peer));
            let mut reply = asked.request(router, peer);
            reply[0] = REPLY;
            let (_, sample) = asked.answered(&reply, from).expect("a valid reply");
            assert_eq!(sample.map(|sample| sample.lost), lost);
        }
    }
}
