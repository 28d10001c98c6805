//! Fuzz target: the tunnel's envelope, segmentation and coalescing. `fuzz/README.md` describes the
//! interface.
//!
//! A message is a type (one byte) and its content. All frames from peers in one input are coalesced
//! as one batch.

use std::iter;
use std::net::Ipv6Addr;

use types::checksum::{finish, is_valid, sum};

use crate::coalesce::Coalescer;
use crate::envelope::{self, Envelope};
use crate::frame::testing::{frame, seal};
use crate::frame::{IP, Layout, Transport, Version};
use crate::offload::{self, Offload, Split};
use crate::segment::{Frames, PSH};

/// For TCP and UDP over both IP versions: a long frame from the TAP device, and its segments from a
/// peer.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let address = |n| Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, n);
    let envelope = Envelope { from: address(1), to: address(2), port: 7950, vni: 4_096 };
    let mut seeds = Vec::new();
    for (version, transport, kind) in [
        (Version::V4, Transport::Tcp, Split::Tcp4),
        (Version::V6, Transport::Tcp, Split::Tcp6),
        (Version::V4, Transport::Udp, Split::Udp),
        (Version::V6, Transport::Udp, Split::Udp),
    ] {
        let long = frame(version, transport, b"three segments of text");
        let layout = Layout::parse(&long).expect("a valid frame");
        let short = |number| u16::try_from(number).expect("an offset in the headers");
        let checksum = Some((short(layout.header), short(layout.checksum())));
        let offload = Offload { split: Some((kind, 8)), checksum, headers: short(layout.payload) };
        for offload in [offload, Offload { split: None, ..offload }, Offload::default()] {
            seeds.push(vec![[&[FROM_TAP][..], &offload.write(), &long].concat()]);
        }
        let segments = split(offload, &long).expect("a valid frame");
        let tunnelled =
            |packet: &Vec<u8>| [&[FROM_PEER][..], &envelope.write(packet.len()), packet].concat();
        seeds.push(segments.iter().map(tunnelled).collect());
        for kind in [FRAME, FRAME_WITH_CHECKSUM] {
            seeds.push(segments.iter().map(|segment| [&[kind][..], segment].concat()).collect());
        }
    }
    seeds
}

/// Processes the messages, and returns whether all are valid.
///
/// # Panics
/// Segmentation or coalescing changes a packet, or a header changes when it is encoded and decoded
/// again.
pub fn run(messages: &[Vec<u8>]) -> bool {
    let mut received = Vec::new();
    let is_valid = messages.iter().all(|message| {
        match message.split_first() {
            Some((&FROM_TAP, bytes)) => return from_tap(bytes).is_some(),
            Some((&FROM_PEER, packet)) => {
                let Some(envelope) = Envelope::read(packet) else { return false };
                let frame = &packet[envelope::LEN..];
                assert_eq!(Envelope::read(&envelope.write(frame.len())), Some(envelope));
                received.push(frame.to_vec());
            }
            Some((&FRAME, frame)) => received.push(with_checksums(frame, seal)),
            Some((&FRAME_WITH_CHECKSUM, frame)) => {
                received.push(with_checksums(frame, set_checksum))
            }
            _ => return false,
        }
        true
    });
    coalesce(&received);
    is_valid
}

/// The segments must carry the payload in order, with valid checksums.
fn from_tap(bytes: &[u8]) -> Option<()> {
    let (header, long) = bytes.split_first_chunk::<{ offload::LEN }>()?;
    let offload = Offload::read(header)?;
    assert_eq!(Offload::read(&offload.write()), Some(offload));
    let segments = split(offload, long)?;
    let (Some((kind, size)), Some((start, _))) = (offload.split, offload.checksum) else {
        let [only] = &segments[..] else { panic!("{} frames instead of one", segments.len()) };
        assert_eq!(only.len(), long.len());
        let field = offload.checksum.map(|(start, at)| usize::from(start) + usize::from(at));
        let is_checksum = |at| field.is_some_and(|field| (field..field + 2).contains(&at));
        assert!((0..long.len()).all(|at| only[at] == long[at] || is_checksum(at)));
        return Some(());
    };
    let transport = if kind == Split::Udp { Transport::Udp } else { Transport::Tcp };
    let layout = Layout::at(long, transport, start.into()).expect("it was segmented");
    let payloads = segments.iter().map(|segment| &segment[layout.payload..]);
    assert!(payloads.eq(long[layout.payload..].chunks(size.into())));
    for segment in &segments {
        let transport = &segment[layout.header..];
        assert_eq!(layout.packet_len(segment), segment.len() - IP);
        assert!(is_valid(layout.pseudo(segment, transport.len()) + sum(transport)));
    }
    Some(())
}

/// Coalesces the frames as the worker does. Segmenting the result must give the same frames.
fn coalesce(frames: &[Vec<u8>]) {
    let mut buffer = frames.concat();
    let mut joined = Coalescer::default();
    let mut ranges = frames
        .iter()
        .scan(0, |end, frame| Some(std::mem::replace(end, *end + frame.len())..*end))
        .peekable();
    let mut rest = frames;
    while let Some(first) = ranges.next() {
        joined.begin(&buffer, first);
        while ranges.next_if(|next| joined.add(&buffer, next.clone())).is_some() {}
        let offload = joined.finish(&mut buffer);
        let long: Vec<u8> =
            joined.parts.iter().flat_map(|at| &buffer[at.clone()]).copied().collect();
        let originals = rest.split_off(..joined.parts.len()).expect("a part for each frame");
        if let [only] = originals {
            assert_eq!((offload, &long), (Offload::default(), only));
        } else {
            let segments = split(offload, &long).expect("a coalesced frame is valid");
            let normalize =
                |frames: &[Vec<u8>]| frames.iter().map(|frame| normalized(frame)).collect();
            let segments: Vec<_> = normalize(&segments);
            let originals: Vec<_> = normalize(originals);
            assert_eq!(segments, originals);
        }
    }
}

/// A frame without what coalescing may change (the PSH flag and the IPv4 id), and whether its
/// checksums are valid.
fn normalized(frame: &[u8]) -> (Vec<u8>, [bool; 2]) {
    let layout = Layout::parse(frame).expect("only TCP and UDP are coalesced");
    let ip = &frame[IP..layout.header];
    let transport = &frame[layout.header..];
    let are_valid = [
        layout.version == Version::V6 || is_valid(sum(ip)),
        is_valid(layout.pseudo(frame, transport.len()) + sum(transport)),
    ];
    let mut frame = frame.to_vec();
    frame[layout.header + layout.checksum()..][..2].fill(0);
    if layout.transport == Transport::Tcp {
        frame[layout.header + 13] &= !PSH;
    }
    if layout.version == Version::V4 {
        frame[IP + 4..IP + 6].fill(0);
        frame[IP + 10..IP + 12].fill(0);
    }
    (frame, are_valid)
}

fn split(offload: Offload, long: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut frames = Frames::new(offload, long)?;
    let mut buffer = vec![0; long.len()];
    Some(
        iter::from_fn(|| frames.write_next(&mut buffer).map(|len| buffer[..len].to_vec()))
            .collect(),
    )
}

/// Repairs a mutated frame, so that it passes the checksum test before coalescing.
fn with_checksums(frame: &[u8], repair: fn(&mut [u8], Transport, usize)) -> Vec<u8> {
    let mut frame = frame.to_vec();
    if let Some(layout) = Layout::parse(&frame) {
        repair(&mut frame, layout.transport, layout.header);
    }
    frame
}

fn set_checksum(frame: &mut [u8], transport: Transport, header: usize) {
    let layout = Layout::at(frame, transport, header).expect("a valid layout");
    let field = header + layout.checksum();
    frame[field..field + 2].fill(0);
    let checksum = finish(layout.pseudo(frame, frame.len() - header) + sum(&frame[header..]));
    frame[field..field + 2].copy_from_slice(&checksum);
}

/// An offload header and a frame, from a container.
const FROM_TAP: u8 = 0;
/// A decrypted packet: an envelope and a frame.
const FROM_PEER: u8 = 1;
/// A frame from a peer. The target sets its lengths and all its checksums.
const FRAME: u8 = 2;
/// A frame from a peer. The target sets only its TCP or UDP checksum.
const FRAME_WITH_CHECKSUM: u8 = 3;

#[cfg(test)]
#[path = "../../../fuzz/mutate.rs"]
mod mutate;

#[test]
fn mutated_frames_survive_segmentation_and_coalescing() {
    mutate::check(seeds(), run, 5_000);
}
