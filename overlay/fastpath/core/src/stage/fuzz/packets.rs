//! Builds frames byte by byte, without the types under test. The kernel tests of the crate `fastpath`
//! include this file too.

#![allow(dead_code, reason = "each test uses its part")]

use std::net::{IpAddr, SocketAddr};

pub(crate) const FIN: u8 = 0x01;
pub(crate) const SYN: u8 = 0x02;
pub(crate) const RST: u8 = 0x04;
pub(crate) const ACK: u8 = 0x10;

/// An IP packet in an Ethernet frame. Each pair has the source first.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) macs: [[u8; 6]; 2],
    pub(crate) addresses: [IpAddr; 2],
    pub(crate) protocol: u8,
    /// The transport header and its payload.
    pub(crate) segment: Vec<u8>,
    /// In IPv6: a hop-by-hop header and a destination options header.
    pub(crate) has_options: bool,
    pub(crate) ttl: u8,
}

/// The MAC of the endpoint with this address. Only the address's last byte matters.
pub(crate) fn mac_of(address: IpAddr) -> [u8; 6] {
    [2, 0x42, 0, 0, 1, *octets(address).last().expect("an address has bytes")]
}

impl Packet {
    pub(crate) fn new(addresses: [IpAddr; 2], protocol: u8, segment: Vec<u8>) -> Self {
        let macs = addresses.map(mac_of);
        Self { macs, addresses, protocol, segment, has_options: false, ttl: 64 }
    }

    /// `numbers` are the sequence number and the acknowledgement number.
    pub(crate) fn tcp(ends: [SocketAddr; 2], flags: u8, numbers: [u32; 2], data: &[u8]) -> Self {
        let numbers = numbers.map(u32::to_be_bytes).concat();
        let segment = [&ports(ends), &numbers, &[5 << 4, flags, 0xff, 0xff, 0, 0, 0, 0][..], data];
        Self::new(ends.map(|end| end.ip()), 6, segment.concat()).with_checksum(16)
    }

    pub(crate) fn udp(ends: [SocketAddr; 2], data: &[u8]) -> Self {
        let len = (8 + data.len() as u16).to_be_bytes();
        let segment = [&ports(ends), &len[..], &[0, 0], data];
        Self::new(ends.map(|end| end.ip()), 17, segment.concat()).with_checksum(6)
    }

    /// An ICMP or ICMPv6 message. `types` has its type for each.
    pub(crate) fn icmp(addresses: [IpAddr; 2], types: [u8; 2], id: u16, data: &[u8]) -> Self {
        let family = usize::from(addresses[0].is_ipv6());
        let segment = [&[types[family], 0, 0, 0], &id.to_be_bytes()[..], &[0, 0], data];
        Self::new(addresses, [1, 58][family], segment.concat()).with_checksum(2)
    }

    pub(crate) fn ping(addresses: [IpAddr; 2], id: u16, data: &[u8]) -> Self {
        Self::icmp(addresses, [8, 128], id, data)
    }

    pub(crate) fn ping_reply(addresses: [IpAddr; 2], id: u16, data: &[u8]) -> Self {
        Self::icmp(addresses, [0, 129], id, data)
    }

    /// The error "unreachable" about this packet, from `reporter` to the packet's source.
    pub(crate) fn error_from(&self, reporter: IpAddr) -> Self {
        let frame = self.frame();
        let quote = &frame[14..frame.len().min(128)];
        Self::icmp([reporter, self.addresses[0]], [3, 1], 0, quote)
    }

    pub(crate) fn frame(&self) -> Vec<u8> {
        let (protocol, payload) = self.fragmentable();
        self.wrap(protocol, &payload, [0; 2])
    }

    /// The packet's fragments, each with `len` bytes of its payload.
    pub(crate) fn fragments(&self, id: u16, len: usize) -> Vec<Vec<u8>> {
        let (protocol, payload) = self.fragmentable();
        let fragment = |(index, part): (usize, &[u8])| {
            let offset = index * len;
            let has_more = u16::from(offset + len < payload.len());
            if self.addresses[0].is_ipv4() {
                return self.wrap(protocol, part, [id, has_more << 13 | (offset as u16 / 8)]);
            }
            let words = [u16::from(protocol) << 8, offset as u16 | has_more, 0, id];
            self.wrap(44, &[&words.map(u16::to_be_bytes).concat(), part].concat(), [0; 2])
        };
        payload.chunks(len).enumerate().map(fragment).collect()
    }

    fn with_checksum(mut self, offset: usize) -> Self {
        let sum = if self.protocol == 1 {
            checksum(&self.segment)
        } else {
            transport_checksum(self.addresses, self.protocol, &self.segment)
        };
        let sum = if sum == 0 { u16::MAX } else { sum };
        self.segment[offset..][..2].copy_from_slice(&sum.to_be_bytes());
        self
    }

    /// The first protocol and the bytes that may be split into fragments.
    fn fragmentable(&self) -> (u8, Vec<u8>) {
        if self.has_options && self.addresses[0].is_ipv6() {
            (60, [&padding_header(self.protocol), &self.segment[..]].concat())
        } else {
            (self.protocol, self.segment.clone())
        }
    }

    /// `fragment` has the two words of IPv4 for the ID, and for the flags and the offset.
    fn wrap(&self, protocol: u8, payload: &[u8], fragment: [u16; 2]) -> Vec<u8> {
        let addresses = self.addresses.map(octets).concat();
        let mut frame = [self.macs[1], self.macs[0]].concat();
        if self.addresses[0].is_ipv4() {
            // The option "no operation".
            let options = vec![1; if self.has_options { 8 } else { 0 }];
            let header_len = 20 + options.len();
            let mut header = vec![0x40 | (header_len as u8 / 4), 0];
            header.extend(((header_len + payload.len()) as u16).to_be_bytes());
            header.extend(fragment.map(u16::to_be_bytes).concat());
            header.extend([&[self.ttl, protocol, 0, 0], &addresses[..], &options].concat());
            let sum = checksum(&header).to_be_bytes();
            header[10..12].copy_from_slice(&sum);
            frame.extend([&[0x08, 0x00], &header[..]].concat());
        } else {
            let (first, options) = if self.has_options {
                (0, padding_header(protocol).into())
            } else {
                (protocol, vec![])
            };
            frame.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
            frame.extend(((options.len() + payload.len()) as u16).to_be_bytes());
            frame.extend([&[first, self.ttl], &addresses[..], &options].concat());
        }
        frame.extend(payload);
        frame
    }
}

/// An IPv6 options header with nothing but padding.
pub(crate) fn padding_header(next_header: u8) -> [u8; 8] {
    [next_header, 0, 1, 4, 0, 0, 0, 0]
}

fn ports(ends: [SocketAddr; 2]) -> Vec<u8> {
    ends.map(|end| end.port().to_be_bytes()).concat()
}

/// 0 if the segment has a valid checksum.
pub(crate) fn transport_checksum(ends: [IpAddr; 2], protocol: u8, segment: &[u8]) -> u16 {
    let mut summed = ends.map(octets).concat();
    summed.extend([0, protocol]);
    summed.extend((segment.len() as u16).to_be_bytes());
    summed.extend(segment);
    checksum(&summed)
}

pub(crate) fn checksum(bytes: &[u8]) -> u16 {
    let words =
        bytes.chunks(2).map(|pair| u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]));
    !words.fold(0, |sum: u16, word| {
        let (sum, has_carry) = sum.overflowing_add(word);
        sum + u16::from(has_carry)
    })
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}
