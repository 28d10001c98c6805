//! The stage's decisions, with maps in memory.

mod headers;
mod policies;
mod table;

use std::net::SocketAddr;

use super::fuzz::memory::{Memory, OWN_ROUTER, addresses};
use super::fuzz::packets::{ACK, Packet, SYN};
use super::maps::Holder;
use super::{Origin, Verdict};

/// A local endpoint that is isolated. Its group has the same number.
const DB: u8 = 1;
/// Two local endpoints and a remote one, which are not isolated.
const WEB: u8 = 2;
const JOB: u8 = 3;
const FAR: u8 = 4;
/// No endpoint has the addresses of this number.
const OUTSIDE: u8 = 200;

/// An endpoint's number and a port.
type Socket = (u8, u16);

/// One host's view of a network, in one address family.
struct Site {
    maps: Memory,
    family: usize,
    now: u32,
}

fn sites() -> [Site; 2] {
    sites_with_capacity(4096)
}

fn sites_with_capacity(capacity: i64) -> [Site; 2] {
    [0, 1].map(|family| {
        let mut maps = Memory::new(capacity);
        maps.set_endpoint(DB, DB.into(), DB.into());
        maps.set_endpoint(WEB, WEB.into(), 0);
        maps.set_endpoint(JOB, JOB.into(), 0);
        maps.set_endpoint(FAR, Holder::REMOTE, 0);
        Site { maps, family, now: 1000 }
    })
}

impl Site {
    fn ends(&self, from: Socket, to: Socket) -> [SocketAddr; 2] {
        [from, to].map(|(endpoint, port)| SocketAddr::new(addresses(endpoint)[self.family], port))
    }

    fn segment(&self, from: Socket, to: Socket, flags: u8) -> Packet {
        Packet::tcp(self.ends(from, to), flags, [0; 2], &[0; 40])
    }

    fn datagram(&self, from: Socket, to: Socket) -> Packet {
        Packet::udp(self.ends(from, to), &[0; 40])
    }

    fn isolate(&mut self, local: u8) {
        self.maps.set_endpoint(local, local.into(), local.into());
    }

    fn allow(&mut self, client: u8, protocol: u8, (server, port): Socket) {
        self.maps.allow(server.into(), addresses(client)[self.family].into(), protocol, port);
    }

    fn check(&mut self, origin: Origin, frame: &[u8]) -> Verdict {
        let verdict = self.maps.check(origin, frame, self.now);
        self.maps.check_accounts();
        verdict
    }

    /// Sends a packet on its usual path. One from outside comes through this host's uplink.
    fn send(&mut self, mut packet: Packet) -> Verdict {
        if packet.macs[1][5] == OUTSIDE {
            packet.macs[1] = OWN_ROUTER;
        }
        let origin = match packet.macs[0][5] {
            OUTSIDE => Origin::HOST,
            FAR => Origin::TUNNEL,
            local => Origin::port(local.into()),
        };
        self.check(origin, &packet.frame())
    }

    /// Sends a packet through another host's router.
    fn forward(&mut self, router: [u8; 6], mut packet: Packet) -> Verdict {
        packet.macs[0] = router;
        self.check(Origin::TUNNEL, &packet.frame())
    }

    fn tcp(&mut self, from: Socket, to: Socket, flags: u8) -> Verdict {
        self.send(self.segment(from, to, flags))
    }

    fn udp(&mut self, from: Socket, to: Socket) -> Verdict {
        self.send(self.datagram(from, to))
    }

    /// Completes a handshake if its SYN passes, and returns the SYN's verdict.
    fn connect(&mut self, client: Socket, server: Socket) -> Verdict {
        let verdict = self.tcp(client, server, SYN);
        if verdict.passes() {
            assert!(self.tcp(server, client, SYN | ACK).passes());
            assert!(self.tcp(client, server, ACK).passes());
        }
        verdict
    }

    /// What a flood of new flows does.
    fn evict(&mut self) {
        self.maps.transient.clear();
    }
}
