//! Builds packets without the types under test.

use std::net::{IpAddr, SocketAddr};

use proptest::prelude::*;

use crate::frame::Frame;
use crate::stage::fuzz::packets::octets;
pub(super) use crate::stage::fuzz::packets::{checksum, transport_checksum};
use crate::tables::Endpoint;
use crate::wire::{ACK, Address, TCP, UDP};

pub(super) const ETHERNET_LEN: usize = 14;

/// A TCP or UDP packet.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
    pub(super) protocol: u8,
    pub(super) flags: u8,
    pub(super) sequence: u32,
    pub(super) acknowledgement: u32,
    pub(super) ecn: u8,
    pub(super) payload: Vec<u8>,
}

impl Sample {
    /// A bare ACK.
    pub(super) fn tcp(source: &str, destination: &str) -> Self {
        Self {
            source: source.parse().expect("an address and a port"),
            destination: destination.parse().expect("an address and a port"),
            protocol: TCP,
            flags: ACK,
            sequence: 0,
            acknowledgement: 0,
            ecn: 0,
            payload: Vec::new(),
        }
    }

    pub(super) fn reversed(&self) -> Self {
        Self { source: self.destination, destination: self.source, ..self.clone() }
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut segment =
            [self.source.port(), self.destination.port()].map(u16::to_be_bytes).concat();
        let checksum_offset = if self.protocol == UDP {
            segment.extend((8 + self.payload.len() as u16).to_be_bytes());
            segment.extend([0, 0]);
            6
        } else {
            segment.extend([self.sequence, self.acknowledgement].map(u32::to_be_bytes).concat());
            segment.extend([5 << 4, self.flags, 1, 0, 0, 0, 0, 0]);
            16
        };
        segment.extend(&self.payload);
        let ends = [self.source.ip(), self.destination.ip()];
        let sum = transport_checksum(ends, self.protocol, &segment);
        let sum = if sum == 0 { u16::MAX } else { sum };
        segment[checksum_offset..][..2].copy_from_slice(&sum.to_be_bytes());
        ethernet_frame(ends, self.protocol, self.ecn, &segment)
    }

    pub(super) fn frame(&self) -> Frame {
        let (frame, is_parsed) = parse(&self.bytes());
        assert!(is_parsed, "{self:?}");
        frame
    }
}

pub(super) fn samples() -> impl Strategy<Value = Sample> {
    let addresses = prop_oneof![
        any::<[[u8; 4]; 2]>().prop_map(|ends| ends.map(IpAddr::from)),
        any::<[[u8; 16]; 2]>().prop_map(|ends| ends.map(IpAddr::from)),
    ];
    let header = (prop_oneof![Just(TCP), Just(UDP)], any::<u8>(), any::<[u32; 2]>(), 0..4_u8);
    let payload = proptest::collection::vec(any::<u8>(), 0..100);
    (addresses, [1024..=u16::MAX, 1024..=u16::MAX], header, payload).prop_map(
        |(addresses, ports, (protocol, flags, [sequence, acknowledgement], ecn), payload)| Sample {
            source: SocketAddr::new(addresses[0], ports[0]),
            destination: SocketAddr::new(addresses[1], ports[1]),
            protocol,
            flags,
            sequence,
            acknowledgement,
            ecn,
            payload,
        },
    )
}

/// Copies the headers as the programs do, and parses them.
pub(super) fn parse(bytes: &[u8]) -> (Frame, bool) {
    let mut frame = Frame::default();
    let copied = bytes.len().min(Frame::MAX_HEADERS as usize);
    frame.bytes_mut()[..copied].copy_from_slice(&bytes[..copied]);
    let is_parsed = frame.parse(bytes.len() as u32, 0);
    (frame, is_parsed)
}

pub(super) fn ethernet_frame(ends: [IpAddr; 2], protocol: u8, ecn: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1];
    let len = payload.len() as u16;
    if ends[0].is_ipv4() {
        bytes.extend([0x08, 0x00, 0x45, ecn]);
        bytes.extend((20 + len).to_be_bytes());
        bytes.extend([0, 0, 0, 0, 64, protocol, 0, 0]);
        bytes.extend(ends.map(octets).concat());
        fill_ipv4_checksum(&mut bytes);
    } else {
        bytes.extend([0x86, 0xdd, 0x60, ecn << 4, 0, 0]);
        bytes.extend(len.to_be_bytes());
        bytes.extend([protocol, 64]);
        bytes.extend(ends.map(octets).concat());
    }
    bytes.extend(payload);
    bytes
}

pub(super) fn fill_ipv4_checksum(frame: &mut [u8]) {
    let header = &mut frame[ETHERNET_LEN..][..20];
    header[10..12].fill(0);
    let sum = checksum(header);
    header[10..12].copy_from_slice(&sum.to_be_bytes());
}

pub(super) fn address(text: &str) -> Address {
    text.parse::<IpAddr>().expect("an address").into()
}

pub(super) fn endpoint(serial: u32) -> Endpoint {
    Endpoint { serial, ..Endpoint::default() }
}
