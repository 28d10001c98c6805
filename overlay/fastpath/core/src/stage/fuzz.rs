//! Fuzz target: the stage's parser and decisions. `fuzz/README.md` describes the interface.
//!
//! A message is an origin (one byte), the ticks since the previous message (one byte), and a frame.
//! One endpoint is isolated, and one client may use one of its TCP ports. An oracle with its own parser
//! tells whether a packet that passes is allowed.

pub(super) mod memory;
mod oracle;
pub(crate) mod packets;

use std::net::SocketAddr;

use self::memory::{EGRESS_ROUTER, Memory, OWN_ROUTER, addresses};
use self::oracle::Oracle;
use self::packets::{ACK, FIN, Packet, RST, SYN};
use super::Origin;
use super::maps::Holder;

const SERVER: u8 = 1;
const CLIENT: u8 = 2;
/// An endpoint on another host, which no policy names.
const OTHER: u8 = 3;
const ALLOWED_PORT: u16 = 80;

const ORIGINS: [Origin; 4] = [Origin::HOST, Origin::port(1), Origin::port(2), Origin::TUNNEL];
const FROM_HOST: u8 = 0;
const FROM_TUNNEL: u8 = 3;

/// In both families: connections from the client and from the server, with options, fragments and
/// errors, and with an external server.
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

        let outbound = [end(SERVER, 5000), end(200, 53)];
        let inbound = [outbound[1], outbound[0]];
        let udp = |ends| shaped(Packet::udp(ends, b"data"));
        for [mut query, mut reply] in
            [[udp(outbound), udp(inbound)], [tcp(outbound, ACK), tcp(inbound, ACK)]]
        {
            query.macs[1] = OWN_ROUTER;
            reply.macs[0] = EGRESS_ROUTER;
            let origins = [(SERVER, &query), (FROM_HOST, &reply), (FROM_TUNNEL, &reply)];
            seeds.push(origins.map(|(origin, packet)| message(origin, packet.frame())).into());
        }
    }
    seeds
}

/// Returns whether all frames have passed.
pub fn run(input: &[Vec<u8>]) -> bool {
    let mut maps = Memory::new(8);
    maps.set_endpoint(SERVER, SERVER.into(), 1);
    maps.set_endpoint(CLIENT, CLIENT.into(), 0);
    maps.set_endpoint(OTHER, Holder::REMOTE, 0);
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
            oracle.verify(origin, frame);
        }
        maps.check_accounts();
        have_all_passed &= verdict.passes();
    }
    have_all_passed
}

#[cfg(test)]
#[path = "../../../../../fuzz/mutate.rs"]
mod mutate;

#[test]
fn no_mutated_frame_passes_a_policy() {
    mutate::check(seeds(), run, 5_000);
}
