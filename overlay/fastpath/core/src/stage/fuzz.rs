//! Fuzz target: the stage's parser and decisions. `fuzz/README.md` describes the interface.
//!
//! A message is an origin (one byte), the ticks since the previous message (one byte), and a frame.
//! One endpoint is isolated, and one client may use one of its TCP ports. A second, simpler parser
//! tells whether a packet that passes is allowed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::maps::Member;
use super::memory::{EGRESS_ROUTER, Memory, OWN_ROUTER, addresses};
use super::packets::{ACK, FIN, Packet, RST, SYN, mac_of};
use super::{Origin, Verdict};

const SERVER: u8 = 1;
const CLIENT: u8 = 2;
/// An endpoint on another host, which no policy names.
const OTHER: u8 = 3;
const ALLOWED_PORT: u16 = 80;

const ORIGINS: [Origin; 4] = [Origin::HOST, Origin::port(1), Origin::port(2), Origin::TUNNEL];
const FROM_HOST: u8 = 0;
const FROM_TUNNEL: u8 = 3;

/// In both families: connections from the client and from the server, with options, fragments and
/// errors, and a datagram through an egress host.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let message = |origin: u8, frame: Vec<u8>| [vec![origin, 0], frame].concat();
    let mut seeds = Vec::new();
    for (family, has_options) in [(0, false), (0, true), (1, false), (1, true)] {
        let end = |endpoint: u8, port| SocketAddr::new(addresses(endpoint)[family], port);
        let shaped = |packet| Packet { has_options, ..packet };
        let request = [end(CLIENT, 40_000), end(SERVER, ALLOWED_PORT)];
        let reply = [request[1], request[0]];
        let tcp = |ends, flags| shaped(Packet::tcp(ends, flags, [0; 2], &[0; 40]));
        let mut connection = vec![
            message(CLIENT, tcp(request, SYN).frame()),
            message(SERVER, tcp(reply, SYN | ACK).frame()),
        ];
        let fragments = tcp(request, ACK).fragments(1, 32);
        connection.extend(fragments.into_iter().map(|frame| message(CLIENT, frame)));
        connection.push(message(CLIENT, tcp(reply, ACK).error_from(request[0].ip()).frame()));
        connection.push(message(SERVER, tcp(reply, FIN | ACK).frame()));
        connection.push(message(CLIENT, tcp(request, RST).frame()));
        seeds.push(connection);

        let outbound = [end(SERVER, 5000), end(OTHER, 53)];
        let inbound = [outbound[1], outbound[0]];
        let [there, back] = [outbound, inbound].map(|ends| ends.map(|end| end.ip()));
        seeds.push(vec![
            message(SERVER, shaped(Packet::udp(outbound, b"query")).frame()),
            message(FROM_TUNNEL, shaped(Packet::udp(inbound, b"reply")).frame()),
            message(SERVER, shaped(Packet::ping(there, 9, b"")).frame()),
            message(FROM_TUNNEL, shaped(Packet::ping_reply(back, 9, b"")).frame()),
        ]);

        let [own, outside] = [end(SERVER, 5000), end(200, 53)];
        let mut query = shaped(Packet::udp([own, outside], b"query"));
        query.macs[1] = OWN_ROUTER;
        let mut reply = shaped(Packet::udp([outside, own], b"reply"));
        reply.macs[0] = EGRESS_ROUTER;
        let origins = [(SERVER, &query), (FROM_TUNNEL, &reply), (FROM_HOST, &reply)];
        seeds.push(origins.map(|(origin, packet)| message(origin, packet.frame())).into());
    }
    seeds
}

/// Returns whether all frames have passed.
pub fn run(input: &[Vec<u8>]) -> bool {
    let mut maps = Memory::new(8);
    maps.set_endpoint(SERVER, SERVER.into(), 1);
    maps.set_endpoint(CLIENT, CLIENT.into(), 0);
    maps.set_endpoint(OTHER, Member::REMOTE, 0);
    for client in addresses(CLIENT) {
        maps.allow(1, client.into(), 6, ALLOWED_PORT);
    }
    let mut oracle = Oracle::default();
    let mut now = 0;
    let mut have_all_passed = true;
    for message in input {
        let [origin, ticks, frame @ ..] = &message[..] else { return false };
        let origin = origin % ORIGINS.len() as u8;
        now += u32::from(*ticks);
        let verdict = maps.check(ORIGINS[usize::from(origin)], frame, now);
        if verdict.passes() {
            oracle.verify(origin, frame, verdict);
        }
        maps.check_accounts();
        have_all_passed &= verdict.passes();
    }
    have_all_passed
}

/// Knows what may reach the server.
#[derive(Default)]
struct Oracle {
    /// The peer, the protocol, and the server's and the peer's port, of what the server has sent.
    sent: BTreeSet<(IpAddr, u8, [u16; 2])>,
    /// The sources whose packets the server has received.
    heard: BTreeSet<IpAddr>,
}

impl Oracle {
    fn verify(&mut self, origin: u8, frame: &[u8], verdict: Verdict) {
        let Summary { ends: [source, destination], transport } = summarize(frame);
        let is_server = |address| addresses(SERVER).contains(&address);
        if origin == FROM_HOST {
            self.heard.insert(source);
            return;
        }
        for (endpoint, own_origin) in [(SERVER, SERVER), (CLIENT, CLIENT), (OTHER, FROM_TUNNEL)] {
            if addresses(endpoint).contains(&source) {
                assert_eq!(origin, own_origin, "a forged address");
                assert_eq!(frame[6..12], mac_of(source), "a forged MAC");
            }
        }
        if is_server(source) {
            self.sent.extend(transport.map(|(protocol, ports)| (destination, protocol, ports)));
            return;
        }
        let is_for_server = frame[..6] == mac_of(addresses(SERVER)[0]);
        assert!(!is_for_server || is_server(destination), "a foreign address");
        if !is_server(destination) {
            return;
        }
        let is_allowed = match transport {
            None => self.heard.contains(&source),
            Some((6, [_, ALLOWED_PORT])) if addresses(CLIENT).contains(&source) => true,
            // A reply or an error. The latter can quote a flow that the host has opened.
            Some((1 | 58, _)) => verdict == Verdict::Reply,
            Some((protocol, [from, to])) => self.sent.contains(&(source, protocol, [to, from])),
        };
        assert!(is_allowed, "{verdict:?} for {transport:?} from {source}");
        self.heard.insert(source);
    }
}

struct Summary {
    ends: [IpAddr; 2],
    /// The protocol and the ports. A later fragment has none.
    transport: Option<(u8, [u16; 2])>,
}

/// Panics if the frame lacks a header that it reads.
fn summarize(frame: &[u8]) -> Summary {
    let word = |bytes: &[u8], at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
    let ip = &frame[14..];
    let (ends, mut protocol, mut rest);
    let mut is_later = false;
    if word(frame, 12) == 0x0800 {
        ends = [12, 16].map(|at| IpAddr::from(*ip[at..].first_chunk::<4>().expect("a header")));
        protocol = ip[9];
        rest = &ip[usize::from(ip[0] & 15) * 4..usize::from(word(ip, 2))];
        is_later = word(ip, 6) & 0x1fff != 0;
    } else {
        assert_eq!(word(frame, 12), 0x86dd);
        ends = [8, 24].map(|at| IpAddr::from(*ip[at..].first_chunk::<16>().expect("a header")));
        protocol = ip[6];
        rest = &ip[40..][..usize::from(word(ip, 4))];
        while !is_later {
            let len = match protocol {
                0 | 43 | 60 => (usize::from(rest[1]) + 1) * 8,
                51 => (usize::from(rest[1]) + 2) * 4,
                44 => 8,
                _ => break,
            };
            is_later = protocol == 44 && word(rest, 2) >= 8;
            protocol = rest[0];
            rest = &rest[len..];
        }
    }
    let transport = (!is_later).then(|| {
        let has_ports = matches!(protocol, 6 | 17 | 132 | 136);
        (protocol, if has_ports { [word(rest, 0), word(rest, 2)] } else { [0; 2] })
    });
    Summary { ends, transport }
}

#[cfg(test)]
#[path = "../../../../../fuzz/mutate.rs"]
mod mutate;

#[test]
fn no_mutated_frame_passes_a_policy() {
    mutate::check(seeds(), run, 5_000);
}
