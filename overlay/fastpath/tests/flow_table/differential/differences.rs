//! The packets on which the stage deliberately differs. The crate's README lists them.

use std::net::SocketAddr;

use loadbalancer::Protocol;
use overlay::policies::AllowRule;

use super::{REMOTE_ROUTER, Twins};
use crate::packets::{ACK, Packet, RST, SYN, padding_header};
use crate::wires::{FILLER, Wire, address, filler_len};

/// Whether a packet arrives with the rules, and with the stage.
const BOTH: [bool; 2] = [true, true];
const ONLY_RULES: [bool; 2] = [true, false];
const ONLY_STAGE: [bool; 2] = [false, true];

const DATA: [u8; 64] = [FILLER; 64];

fn ends(is_ipv6: bool, sockets: [(u8, u16); 2]) -> [SocketAddr; 2] {
    sockets.map(|(endpoint, port)| SocketAddr::new(address(endpoint, is_ipv6), port))
}

impl Twins {
    /// Sends frames from the endpoint with the packet's source MAC.
    fn arrives_as(&self, packet: &Packet, frames: &[Vec<u8>]) -> [bool; 2] {
        let is_router = packet.macs[0] == REMOTE_ROUTER;
        let wire = if is_router { Wire::Tunnel } else { Wire::for_endpoint(packet.macs[0][5]) };
        let len = filler_len(&packet.segment);
        let outcomes = self.send(wire, packet.addresses, frames);
        outcomes.map(|outcome| outcome.delivered.into_values().any(|bytes| bytes == len))
    }

    fn arrives(&self, packet: &Packet) -> [bool; 2] {
        self.arrives_as(packet, &[packet.frame()])
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn each_listed_difference_exists() {
    let mut twins = Twins::start().await;
    for is_ipv6 in [false, true] {
        let allow = |client| AllowRule::Host(3, address(client, is_ipv6));
        twins.allow(&[allow(2), allow(4), AllowRule::AnySource(3, (Protocol::Udp, 53))]).await;
        let to_server = |port| ends(is_ipv6, [(2, port), (3, 80)]);
        let datagram = Packet::udp(to_server(1000), &DATA);
        assert_eq!(twins.arrives(&datagram), BOTH);

        // The stage does not route, and verifies neither checksums nor sequence numbers.
        assert_eq!(twins.arrives(&Packet { ttl: 1, ..datagram.clone() }), ONLY_STAGE);
        let mut damaged = datagram.clone();
        damaged.segment[7] ^= 1;
        assert_eq!(twins.arrives(&damaged), ONLY_STAGE);
        let [client, server] = to_server(1001);
        assert_eq!(twins.arrives(&Packet::tcp([client, server], SYN, [0, 0], b"")), BOTH);
        assert_eq!(twins.arrives(&Packet::tcp([server, client], SYN | ACK, [0, 1], b"")), BOTH);
        assert_eq!(twins.arrives(&Packet::tcp([client, server], ACK, [1, 1], b"")), BOTH);
        let stale_reset = Packet::tcp([client, server], RST, [u32::MAX - 100_000, 0], b"");
        assert_eq!(twins.arrives(&stale_reset), ONLY_STAGE);
        assert_eq!(twins.arrives(&Packet::tcp([server, client], ACK, [1, 1], &DATA)), BOTH);

        // It guesses no direction from the ports. Endpoint 4 is isolated too.
        let unknown = |client, port| {
            Packet::tcp(ends(is_ipv6, [(client, port), (3, 80)]), ACK, [1, 1], &DATA)
        };
        assert_eq!(twins.arrives(&unknown(2, 1002)), ONLY_STAGE);
        assert_eq!(twins.arrives(&unknown(4, 40_000)), ONLY_RULES);

        // It does not reassemble.
        let mut reordered = datagram.fragments(1, 32);
        reordered.reverse();
        assert_eq!(twins.arrives_as(&datagram, &reordered), ONLY_RULES);
        let denied = Packet::udp(ends(is_ipv6, [(7, 1000), (3, 80)]), &DATA);
        let outcomes = twins.send(Wire::Tunnel, denied.addresses, &denied.fragments(2, 32));
        assert_eq!(outcomes.map(|outcome| outcome.is_rejected), [true, false]);
        if is_ipv6 {
            let headers = [padding_header(60).repeat(8), padding_header(17).into()].concat();
            let segment = [headers, datagram.segment.clone()].concat();
            let chained = Packet { protocol: 60, segment, ..datagram.clone() };
            assert_eq!(twins.arrives(&chained), ONLY_RULES);
        } else {
            let syn = Packet::tcp(to_server(1003), SYN, [0, 0], &DATA);
            let outcomes = twins.send(Wire::Local(2), syn.addresses, &syn.fragments(3, 8));
            assert_eq!(outcomes.map(|outcome| !outcome.delivered.is_empty()), ONLY_RULES);
        }

        // Another host's router may not use an endpoint's address.
        let mut forged = Packet::udp(ends(is_ipv6, [(7, 1000), (3, 53)]), &DATA);
        forged.macs[0] = REMOTE_ROUTER;
        assert_eq!(twins.arrives(&forged), ONLY_RULES);

        // A revocation also stops the reply to a ping.
        let [client, server] = datagram.addresses;
        assert_eq!(twins.arrives(&Packet::ping([client, server], 1, &DATA)), BOTH);
        twins.allow(&[]).await;
        assert_eq!(twins.arrives(&Packet::ping_reply([server, client], 1, &DATA)), ONLY_RULES);
    }
}
