//! One WireGuard tunnel: handshakes, encryption, decryption and endpoint roaming.

use std::net::SocketAddr;

use boringtun::noise::{Tunn, TunnResult};
use boringtun::x25519::PublicKey;

use crate::command::{Peer, Tunnel};
use crate::identity::Identity;
use crate::outbox::Outbox;
use crate::socket::Socket;

/// A peer, and the tunnel to it.
pub(crate) struct PeerTunnel {
    pub(crate) peer: Peer,
    /// This node's key.
    pub(crate) local_key: PublicKey,
    pub(crate) endpoint: Option<SocketAddr>,
    tunnel: Tunn,
    /// Whether packets are queued until a handshake completes.
    has_queued: bool,
}

/// The result of decrypting a datagram.
pub(crate) enum Decrypted {
    /// A packet of this length, at the start of the buffer.
    Packet(usize),
    /// A handshake, cookie or keepalive message.
    Nothing,
    /// The datagram is not authentic, or is a replay or has expired.
    Refused,
}

impl PeerTunnel {
    /// Creates a tunnel. `number` identifies it in the receiver index of incoming datagrams.
    pub(crate) fn new(peer: Peer, identity: &Identity, number: u32) -> Self {
        let secret = identity.own.secret.clone();
        let limiter = identity.limiter.clone();
        let tunnel = Tunn::new(secret, peer.key, None, Some(KEEPALIVE), number, Some(limiter));
        let endpoint = peer.last_endpoint.or(peer.endpoints.first().copied());
        Self { endpoint, peer, local_key: identity.public, tunnel, has_queued: false }
    }

    /// Updates the peer's configuration.
    pub(crate) fn set(&mut self, peer: Peer) {
        if !peer.endpoints.is_empty() && peer.endpoints != self.peer.endpoints {
            self.endpoint = peer.endpoints.first().copied();
        }
        self.peer = peer;
    }

    /// Whether the tunnel has a valid session.
    pub(crate) fn is_up(&self) -> bool {
        self.tunnel.time_since_last_handshake().is_some()
    }

    /// Initiates a handshake, because the peer may still use a session that this node has lost.
    pub(crate) fn begin(&mut self, out: &mut Outbox, socket: &Socket) {
        self.send_control(
            |tunnel, room| tunnel.format_handshake_initiation(room, false),
            out,
            socket,
        );
    }

    /// Runs the rekey, retry and keepalive timers. Call it several times a second. A retired tunnel
    /// starts no handshakes.
    pub(crate) fn tick(&mut self, is_retired: bool, out: &mut Outbox, socket: &Socket) {
        if is_retired {
            let _ = self.tunnel.update_timers(&mut [0; HANDSHAKE]);
            return;
        }
        if self.send_control(|tunnel, room| tunnel.update_timers(room), out, socket)
            && !self.is_up()
        {
            self.endpoint = self.next_endpoint();
        }
    }

    /// The endpoint to try if the current one does not respond.
    fn next_endpoint(&self) -> Option<SocketAddr> {
        let all = &self.peer.endpoints;
        let at = all.iter().position(|endpoint| Some(*endpoint) == self.endpoint);
        all.get(at.map_or(0, |at| (at + 1) % all.len())).copied().or(self.endpoint)
    }

    /// Sends the handshake or keepalive message that the closure produces. Returns whether there
    /// was one.
    fn send_control(
        &mut self,
        message: impl for<'b> FnOnce(&mut Tunn, &'b mut [u8]) -> TunnResult<'b>,
        out: &mut Outbox,
        socket: &Socket,
    ) -> bool {
        let Some(endpoint) = self.endpoint else { return false };
        let room = out.room(socket, endpoint, HANDSHAKE);
        let TunnResult::WriteToNetwork(message) = message(&mut self.tunnel, room) else {
            return false;
        };
        let len = message.len();
        out.send_alone(socket, len);
        true
    }

    /// Encrypts a packet into the outbox. Without a session, it queues the packet and starts a
    /// handshake. The packet is dropped if the peer has no known endpoint.
    pub(crate) fn seal(&mut self, packet: &[u8], out: &mut Outbox, socket: &Socket) {
        let Some(endpoint) = self.endpoint else { return };
        let room = out.room(socket, endpoint, packet.len() + SEAL);
        let result = self.tunnel.encapsulate(packet, room);
        match result {
            TunnResult::WriteToNetwork(datagram) if is_data(datagram) => {
                let len = datagram.len();
                out.keep(len);
            }
            TunnResult::WriteToNetwork(handshake) => {
                let len = handshake.len();
                out.send_alone(socket, len);
                self.has_queued = true;
            }
            _ => self.has_queued = true,
        }
    }

    /// Decrypts a datagram for this tunnel, or handles a handshake message. Any reply is sent
    /// immediately.
    pub(crate) fn open(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        to: &mut [u8],
        out: &mut Outbox,
        socket: &Socket,
    ) -> Decrypted {
        let opened = match self.tunnel.decapsulate(Some(from.ip()), datagram, to) {
            TunnResult::Err(_) => return Decrypted::Refused,
            TunnResult::WriteToTunnelV4(packet, _) | TunnResult::WriteToTunnelV6(packet, _) => {
                Decrypted::Packet(packet.len())
            }
            // A cookie reply can be forged from public keys, so it must not change the endpoint.
            TunnResult::Done if is_cookie(datagram) => return Decrypted::Nothing,
            TunnResult::Done => Decrypted::Nothing,
            TunnResult::WriteToNetwork(answer) => {
                out.send_now(socket, from, answer);
                if is_cookie(answer) {
                    // A cookie challenge goes to an unverified address, which must not become the
                    // endpoint.
                    return Decrypted::Nothing;
                }
                Decrypted::Nothing
            }
        };
        // The datagram is authenticated, so roam to its source.
        self.endpoint = Some(from);
        if self.has_queued {
            self.send_waiting(from, out, socket);
        }
        opened
    }

    /// Sends the packets that were queued during the handshake.
    fn send_waiting(&mut self, to: SocketAddr, out: &mut Outbox, socket: &Socket) {
        loop {
            let room = out.room(socket, to, crate::outbox::LONGEST);
            match self.tunnel.decapsulate(None, &[], room) {
                TunnResult::WriteToNetwork(datagram) => {
                    let len = datagram.len();
                    let is_data = is_data(datagram);
                    out.send_alone(socket, len);
                    if !is_data {
                        return;
                    }
                }
                _ => {
                    self.has_queued = false;
                    return;
                }
            }
        }
    }

    pub(crate) fn status(&self) -> Tunnel {
        let (handshake, sent, received, _, _) = self.tunnel.stats();
        let endpoint = self.endpoint;
        Tunnel { endpoint, handshake, sent: sent as u64, received: received as u64 }
    }
}

/// Whether this is a transport data message, and not a handshake message.
pub(crate) fn is_data(datagram: &[u8]) -> bool {
    datagram.first() == Some(&4)
}

fn is_cookie(datagram: &[u8]) -> bool {
    datagram.first() == Some(&3)
}

/// The persistent keepalive in seconds. Firewalls and NAT often keep a mapping for only 30 s.
const KEEPALIVE: u16 = 25;
/// The encryption overhead per packet, in bytes.
const SEAL: usize = 32;
/// Bytes of the longest message of a handshake.
const HANDSHAKE: usize = 148;

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use boringtun::noise::rate_limiter::RateLimiter;
    use boringtun::x25519::StaticSecret;

    use super::*;
    use crate::command::LocalConfig;

    /// A third party that knows both public keys and saw the initiation can forge a cookie reply.
    #[test]
    fn cookie_reply_does_not_change_the_endpoint() {
        let [own, other] = [1, 2].map(|seed| StaticSecret::from([seed; 32]));
        let keys = [&own, &other].map(PublicKey::from);
        let [peer, forger] = ["192.0.2.1:7949", "192.0.2.66:7949"]
            .map(|address| address.parse().expect("an address"));
        let of = Peer {
            id: [2; 16],
            key: keys[1],
            address: "fd00::2".parse().expect("an address"),
            endpoints: vec![peer],
            last_endpoint: None,
        };
        let address = "fd00::1".parse().expect("an address");
        let identity = Identity::new(LocalConfig { secret: own, address, port: 7950 });
        let mut known = PeerTunnel::new(of, &identity, 1);
        let mut begun = [0; 200];
        let TunnResult::WriteToNetwork(begun) =
            known.tunnel.format_handshake_initiation(&mut begun, false)
        else {
            panic!("expected a handshake initiation")
        };
        let (busy, mut cookie) = (RateLimiter::new(&keys[1], 0), [0; 64]);
        let refused = busy.verify_packet(Some(peer.ip()), begun, &mut cookie);
        let Err(TunnResult::WriteToNetwork(cookie)) = refused else {
            panic!("expected a cookie reply")
        };

        let socket = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let (socket, mut out) = (Socket::new(socket).expect("a socket"), Outbox::new());
        let opened = known.open(forger, cookie, &mut [0; 200], &mut out, &socket);
        assert!(matches!(opened, Decrypted::Nothing), "the cookie is accepted");
        assert_eq!(known.endpoint, Some(peer));
    }
}
