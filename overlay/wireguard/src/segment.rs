//! Segmentation offload (GSO): splits a large frame from a TAP into segments, and completes their
//! checksums.

use std::ops::Range;

use types::checksum::{finish, sum};

use crate::frame::{IP, Layout, Transport, Version};
use crate::offload::{Offload, Split};

/// The segments of one frame from the kernel, in order.
#[derive(Debug)]
pub(crate) struct Frames<'a> {
    frame: &'a [u8],
    work: Operation,
    /// The range that has not been written yet.
    rest: Range<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// The frame is sent unchanged.
    None,
    Checksum {
        start: usize,
        field: usize,
    },
    Split {
        layout: Layout,
        size: usize,
    },
}

impl<'a> Frames<'a> {
    /// `None` if the frame does not match `offload`.
    pub(crate) fn new(offload: Offload, frame: &'a [u8]) -> Option<Self> {
        if frame.len() < IP {
            return None;
        }
        let Some((split, size)) = offload.split else {
            let work = match offload.checksum {
                None => Operation::None,
                Some((start, offset)) => {
                    let start = usize::from(start);
                    let field = start + usize::from(offset);
                    if start < IP || field + 2 > frame.len() {
                        return None;
                    }
                    Operation::Checksum { start, field }
                }
            };
            return Some(Self { frame, work, rest: 0..frame.len() });
        };
        let transport = if split == Split::Udp { Transport::Udp } else { Transport::Tcp };
        let layout = Layout::at(frame, transport, usize::from(offload.checksum?.0))?;
        let fits = match split {
            Split::Tcp4 => layout.version == Version::V4,
            Split::Tcp6 => layout.version == Version::V6,
            Split::Udp => true,
        };
        let rest = layout.payload..frame.len();
        let work = Operation::Split { layout, size: size.into() };
        (fits && size > 0 && !rest.is_empty()).then_some(Self { frame, work, rest })
    }

    /// Writes the next segment to the start of `to`, and returns its length; `None` after the last,
    /// or if it does not fit.
    pub(crate) fn write_next(&mut self, to: &mut [u8]) -> Option<usize> {
        if self.rest.is_empty() {
            return None;
        }
        match self.work {
            Operation::Split { layout, size } => self.write_part(layout, size, to),
            Operation::None | Operation::Checksum { .. } => {
                self.rest = 0..0;
                let to = to.get_mut(..self.frame.len())?;
                to.copy_from_slice(self.frame);
                if let Operation::Checksum { start, field } = self.work {
                    let checksum = finish(sum(&to[start..]));
                    to[field..field + 2].copy_from_slice(&checksum);
                }
                Some(to.len())
            }
        }
    }

    fn write_part(&mut self, layout: Layout, size: usize, to: &mut [u8]) -> Option<usize> {
        let Layout { header, payload, .. } = layout;
        let carried = size.min(self.rest.len());
        let done = self.rest.start - payload;
        let is_last = carried == self.rest.len();
        let to = to.get_mut(..payload + carried)?;
        to[..payload].copy_from_slice(&self.frame[..payload]);
        to[payload..].copy_from_slice(&self.frame[self.rest.start..][..carried]);
        self.rest.start += carried;
        if layout.version == Version::V4 {
            let number = u16::from_be_bytes([to[IP + 4], to[IP + 5]]);
            let number = number.wrapping_add(u16::try_from(done / size).unwrap_or(0));
            to[IP + 4..IP + 6].copy_from_slice(&number.to_be_bytes());
        }
        layout.set_len(to, payload + carried);
        if layout.transport == Transport::Tcp {
            let (sequence, _) = to[header + 4..].split_first_chunk_mut::<4>()?;
            let next = u32::from_be_bytes(*sequence).wrapping_add(u32::try_from(done).ok()?);
            *sequence = next.to_be_bytes();
            // FIN and PSH belong only on the last segment (RFC 9293), and CWR only on the first
            // (RFC 3168).
            let flags = &mut to[header + 13];
            *flags &= if is_last { 0xff } else { !(FIN | PSH) };
            *flags &= if done == 0 { 0xff } else { !CWR };
        }
        let field = header + layout.checksum();
        to[field..field + 2].fill(0);
        let checksum = finish(layout.pseudo(to, to.len() - header) + sum(&to[header..]));
        to[field..field + 2].copy_from_slice(&checksum);
        Some(to.len())
    }
}

pub(crate) const FIN: u8 = 0x01;
pub(crate) const PSH: u8 = 0x08;
pub(crate) const ACK: u8 = 0x10;
pub(crate) const CWR: u8 = 0x80;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::frame::testing::{frame, seal};

    fn all(offload: Offload, long: &[u8]) -> Vec<Vec<u8>> {
        let mut frames = Frames::new(offload, long).expect("a valid frame");
        let mut buffer = vec![0; 70_000];
        std::iter::from_fn(|| frames.write_next(&mut buffer).map(|len| buffer[..len].to_vec()))
            .collect()
    }

    #[test]
    fn large_frame_is_segmented() {
        let payload: Vec<u8> = (0..=255).cycle().take(2_500).collect();
        for version in [Version::V4, Version::V6] {
            for transport in [Transport::Tcp, Transport::Udp] {
                let mut long = frame(version, transport, &payload);
                let layout = Layout::parse(&long).expect("a valid frame");
                if transport == Transport::Tcp {
                    long[layout.header + 13] = ACK | PSH | CWR;
                }
                let split = match (transport, version) {
                    (Transport::Udp, _) => Split::Udp,
                    (Transport::Tcp, Version::V4) => Split::Tcp4,
                    (Transport::Tcp, Version::V6) => Split::Tcp6,
                };
                let start = u16::try_from(layout.header).expect("short");
                let offload = Offload {
                    split: Some((split, 1_000)),
                    checksum: Some((start, 16)),
                    headers: 0,
                };
                let parts = all(offload, &long);
                assert_eq!(parts.len(), 3);
                for (n, part) in parts.iter().enumerate() {
                    let mut wanted = frame(
                        version,
                        transport,
                        &payload[n * 1_000..][..1_000.min(2_500 - n * 1_000)],
                    );
                    if version == Version::V4 {
                        wanted[IP + 5] += u8::try_from(n).expect("three");
                    }
                    if transport == Transport::Tcp {
                        let sequence = 7 + u32::try_from(n * 1_000).expect("small");
                        wanted[layout.header + 4..][..4].copy_from_slice(&sequence.to_be_bytes());
                        wanted[layout.header + 13] = [ACK | CWR, ACK, ACK | PSH][n];
                    }
                    seal(&mut wanted, transport, layout.header);
                    assert_eq!(*part, wanted, "{version:?} {transport:?} {n}");
                }
            }
        }
    }

    #[test]
    fn a_checksum_is_finished() {
        let whole = frame(Version::V4, Transport::Udp, b"hello");
        let layout = Layout::parse(&whole).expect("a valid frame");
        let mut begun = whole.clone();
        let pseudo = types::checksum::fold(layout.pseudo(&whole, whole.len() - 34));
        begun[40..42].copy_from_slice(&pseudo);
        let offload = Offload { checksum: Some((34, 6)), ..Offload::default() };
        assert_eq!(all(offload, &begun), [whole]);
    }

    proptest! {
        /// A container controls both the frame and its offload header.
        #[test]
        fn arbitrary_frames_do_not_panic(
            mut bytes in prop::collection::vec(any::<u8>(), 0..300),
            header in prop::array::uniform10(any::<u8>()),
            is_ip in any::<bool>(),
            start in 0..80u8,
        ) {
            if let Some(bytes) = bytes.get_mut(12..15).filter(|_| is_ip) {
                bytes.copy_from_slice(&[8, 0, 0x45]);
            }
            let mut header = header;
            header[1] %= 6;
            header[7] = 0;
            header[6] = start;
            let Some(offload) = Offload::read(&header) else { return Ok(()) };
            let Some(mut frames) = Frames::new(offload, &bytes) else { return Ok(()) };
            let mut buffer = [0; 300];
            let mut written = 0;
            while let Some(len) = frames.write_next(&mut buffer) {
                prop_assert!(len <= bytes.len());
                written += 1;
            }
            prop_assert!(written <= 300);
        }
    }
}
