//! Tells whether a packet may reach the isolated endpoint, without the code under test.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::memory::{EGRESS_ROUTER, ROUTER, addresses};
use super::packets::{ACK, SYN, mac_of};
use super::{ALLOWED_PORT, CLIENT, FROM_HOST, FROM_TUNNEL, OTHER, SERVER};

/// Knows what may reach the server. It forgets nothing, so it checks no timeout.
#[derive(Default)]
pub(super) struct Oracle {
    /// What the server has sent or received.
    flows: BTreeSet<Tuple>,
    /// The flows that the server has sent on.
    sent: BTreeSet<Tuple>,
    /// The sources and IDs of the first fragments that it has received.
    fragments: BTreeSet<(IpAddr, u32)>,
}

/// The peer, the protocol, and the server's and the peer's port.
type Tuple = (IpAddr, u8, [u16; 2]);

fn is_server(address: IpAddr) -> bool {
    addresses(SERVER).contains(&address)
}

fn is_outside(address: IpAddr) -> bool {
    [SERVER, CLIENT, OTHER].iter().all(|endpoint| !addresses(*endpoint).contains(&address))
}

impl Oracle {
    /// Checks a frame that has passed.
    pub(super) fn verify(&mut self, origin: u8, frame: &[u8]) {
        let packet = Summary::parse(&frame[14..], false);
        assert_eq!(word(frame, 12), if packet.source.is_ipv4() { 0x0800 } else { 0x86dd });
        if origin != FROM_HOST {
            for (endpoint, own) in [(SERVER, SERVER), (CLIENT, CLIENT), (OTHER, FROM_TUNNEL)] {
                if addresses(endpoint).contains(&packet.source) {
                    assert_eq!(origin, own, "a forged address");
                    assert_eq!(frame[6..12], mac_of(packet.source), "a forged MAC");
                }
            }
            if is_outside(packet.source) {
                assert_eq!(origin, FROM_TUNNEL, "an external address from a port");
                assert!([ROUTER, EGRESS_ROUTER].iter().any(|mac| frame[6..12] == *mac));
                let is_related =
                    packet.is_later_fragment || matches!(packet.icmp_type(), Some(IcmpType::Error));
                let may_arrive = frame[6..12] == EGRESS_ROUTER || is_related;
                assert!(may_arrive || !is_server(packet.destination), "a reply off its path");
            }
            let is_for_server = frame[..6] == mac_of(addresses(SERVER)[0]);
            assert!(!is_for_server || is_server(packet.destination), "a foreign address");
        }
        if is_server(packet.source) {
            self.flows.insert(packet.outbound_tuple());
            self.sent.insert(packet.outbound_tuple());
        } else if is_server(packet.destination) {
            assert!(origin == FROM_HOST || self.allows(&packet), "{packet:?}");
            self.flows.insert(packet.inbound_tuple());
            self.fragments.extend(packet.fragment_id.map(|id| (packet.source, id)));
        }
    }

    fn allows(&self, packet: &Summary<'_>) -> bool {
        if packet.is_later_fragment {
            return packet
                .fragment_id
                .is_some_and(|id| self.fragments.contains(&(packet.source, id)));
        }
        let is_reply = self.sent.contains(&packet.inbound_tuple());
        match packet.icmp_type() {
            Some(IcmpType::Error) => {
                let quote = Summary::parse(&packet.transport[8..], true);
                let is_peer = packet.source == quote.destination;
                quote.source == packet.destination
                    && self.flows.contains(&quote.outbound_tuple())
                    && (is_peer || is_outside(packet.source) && is_outside(quote.destination))
            }
            Some(IcmpType::Request) => false,
            Some(IcmpType::Reply) => is_reply,
            None if packet.protocol == 6 => {
                let is_client = addresses(CLIENT).contains(&packet.source);
                let is_syn = packet.transport[13] & (SYN | ACK) == SYN;
                is_client && packet.ports()[1] == ALLOWED_PORT || is_reply && !is_syn
            }
            None => is_reply,
        }
    }
}

enum IcmpType {
    Request,
    Reply,
    Error,
}

/// An IP packet. Its methods panic if it lacks a header that they read.
#[derive(Debug)]
struct Summary<'a> {
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    fragment_id: Option<u32>,
    is_later_fragment: bool,
    transport: &'a [u8],
}

impl<'a> Summary<'a> {
    fn parse(ip: &'a [u8], is_quote: bool) -> Self {
        if ip[0] >> 4 == 4 {
            Self::parse_ipv4(ip, is_quote)
        } else {
            Self::parse_ipv6(ip, is_quote)
        }
    }

    fn parse_ipv4(ip: &'a [u8], is_quote: bool) -> Self {
        let address = |at: usize| IpAddr::from(*ip[at..].first_chunk::<4>().expect("a header"));
        let end = if is_quote { ip.len() } else { word(ip, 2).into() };
        Self {
            source: address(12),
            destination: address(16),
            protocol: ip[9],
            fragment_id: (word(ip, 6) & 0x3fff != 0).then(|| word(ip, 4).into()),
            is_later_fragment: word(ip, 6) & 0x1fff != 0,
            transport: &ip[usize::from(ip[0] & 15) * 4..end],
        }
    }

    fn parse_ipv6(ip: &'a [u8], is_quote: bool) -> Self {
        let address = |at: usize| IpAddr::from(*ip[at..].first_chunk::<16>().expect("a header"));
        let end = if is_quote { ip.len() } else { 40 + usize::from(word(ip, 4)) };
        let mut packet = Self {
            source: address(8),
            destination: address(24),
            protocol: ip[6],
            fragment_id: None,
            is_later_fragment: false,
            transport: &ip[40..end],
        };
        while !packet.is_later_fragment && matches!(packet.protocol, 0 | 43 | 44 | 60) {
            let header = packet.transport;
            let mut len = (usize::from(header[1]) + 1) * 8;
            if packet.protocol == 44 {
                len = 8;
                packet.is_later_fragment = word(header, 2) >= 8;
                packet.fragment_id = header[4..].first_chunk().copied().map(u32::from_be_bytes);
            }
            packet.protocol = header[0];
            packet.transport = &header[len..];
        }
        packet
    }

    fn icmp_type(&self) -> Option<IcmpType> {
        let is_ipv4 = self.source.is_ipv4();
        if self.protocol != if is_ipv4 { 1 } else { 58 } {
            return None;
        }
        Some(match (is_ipv4, self.transport[0]) {
            (true, 3 | 4 | 11 | 12) | (false, 1..=4) => IcmpType::Error,
            (true, 0 | 14 | 16 | 18) | (false, 129 | 140) => IcmpType::Reply,
            _ => IcmpType::Request,
        })
    }

    /// An ICMP query has its identifier as the client's port, and its type and code as the server's.
    fn ports(&self) -> [u16; 2] {
        if self.is_later_fragment {
            return [0; 2];
        }
        match self.icmp_type() {
            Some(IcmpType::Request) => [word(self.transport, 4), word(self.transport, 0)],
            Some(IcmpType::Reply) => {
                let request_type = self.transport[0].checked_sub(1).unwrap_or(8);
                [u16::from_be_bytes([request_type, self.transport[1]]), word(self.transport, 4)]
            }
            None if matches!(self.protocol, 6 | 17 | 132 | 136) => {
                [word(self.transport, 0), word(self.transport, 2)]
            }
            _ => [0; 2],
        }
    }

    fn outbound_tuple(&self) -> Tuple {
        (self.destination, self.protocol, self.ports())
    }

    fn inbound_tuple(&self) -> Tuple {
        let [source, destination] = self.ports();
        (self.source, self.protocol, [destination, source])
    }
}

fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}
