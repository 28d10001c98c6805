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
    /// Packets wait in it for a handshake.
    has_queued: bool,
}

/// The result of decrypting a datagram.
pub(crate) enum Decrypted {
    /// So many bytes of a packet, at the beginning of the buffer.
    Packet(usize),
    /// A handshake, cookie or keepalive message.
    Nothing,
    /// The datagram is not authentic, or is a replay or has expired.
    Refused,
}

impl PeerTunnel {
    /// `number` is what datagrams to us carry.
    pub(crate) fn new(peer: Peer, identity: &Identity, number: u32) -> Self {
        let (secret, limiter) = (identity.own.secret.clone(), identity.limiter.clone());
        let tunnel = Tunn::new(secret, peer.key, None, Some(KEEPALIVE), number, Some(limiter));
        let endpoint = peer.endpoints.first().copied();
        Self { endpoint, peer, local_key: identity.public, tunnel, has_queued: false }
    }

    /// Takes over what is said of the node now.
    pub(crate) fn set(&mut self, peer: Peer) {
        if !peer.endpoints.is_empty() && peer.endpoints != self.peer.endpoints {
            self.endpoint = peer.endpoints.first().copied();
        }
        self.peer = peer;
    }

    /// Whether it can carry anything now.
    pub(crate) fn is_up(&self) -> bool {
        self.tunnel.time_since_last_handshake().is_some()
    }

    /// Initiates a handshake, because the peer may still use a session that this node has lost.
    pub(crate) fn begin(&mut self, out: &mut Outbox, socket: &Socket) {
        self.say(|tunnel, room| tunnel.format_handshake_initiation(room, false), out, socket);
    }

    /// Keys grow old, and answers fail to come: to be called several times a second. One that is retired begins no more handshakes.
    pub(crate) fn tick(&mut self, is_retired: bool, out: &mut Outbox, socket: &Socket) {
        if is_retired {
            let _ = self.tunnel.update_timers(&mut [0; HANDSHAKE]);
            return;
        }
        if self.say(|tunnel, room| tunnel.update_timers(room), out, socket) && !self.is_up() {
            self.endpoint = self.next_endpoint();
        }
    }

    /// Where to try next, after the one that does not answer.
    fn next_endpoint(&self) -> Option<SocketAddr> {
        let all = &self.peer.endpoints;
        let at = all.iter().position(|endpoint| Some(*endpoint) == self.endpoint);
        all.get(at.map_or(0, |at| (at + 1) % all.len())).copied().or(self.endpoint)
    }

    /// Sends what the tunnel has to say of itself; whether that was anything.
    fn say(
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

    /// Seals a packet and puts it into the outbox. Without keys it waits, and a handshake begins.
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

    /// Opens a datagram that carries this tunnel's index, or begins it. What is to be said to that goes out at once.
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
            TunnResult::WriteToTunnelV6(packet, _) => Decrypted::Packet(packet.len()),
            // A cookie reply needs only public keys, so it must not move the endpoint.
            TunnResult::Done if is_cookie(datagram) => return Decrypted::Nothing,
            TunnResult::WriteToTunnelV4(..) | TunnResult::Done => Decrypted::Nothing,
            TunnResult::WriteToNetwork(answer) => {
                out.send_now(socket, from, answer);
                if is_cookie(answer) {
                    // to one who has yet to show that he hears it
                    return Decrypted::Nothing;
                }
                Decrypted::Nothing
            }
        };
        // only the peer can have sealed it
        self.endpoint = Some(from);
        if self.has_queued {
            self.send_waiting(from, out, socket);
        }
        opened
    }

    /// What waited for a handshake that has come.
    fn send_waiting(&mut self, to: SocketAddr, out: &mut Outbox, socket: &Socket) {
        loop {
            let room = out.room(socket, to, crate::outbox::LONGEST);
            match self.tunnel.decapsulate(None, &[], room) {
                TunnResult::WriteToNetwork(datagram) => {
                    let (len, is_data) = (datagram.len(), is_data(datagram));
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

/// Whether it is a packet, and no message of a handshake.
pub(crate) fn is_data(datagram: &[u8]) -> bool {
    datagram.first() == Some(&4)
}

fn is_cookie(datagram: &[u8]) -> bool {
    datagram.first() == Some(&3)
}

/// The persistent keepalive in seconds. Firewalls and NAT keep a mapping for at least 30 s.
const KEEPALIVE: u16 = 25;
/// Bytes by which a sealed packet is longer.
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
