//! Locates the IP and transport headers in Ethernet frames that contain TCP or UDP.

use types::checksum::{finish, sum, word};

/// The header offsets of a frame. They are in bounds for that frame, and for any frame with the
/// same headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) version: Version,
    pub(crate) transport: Transport,
    /// The offset of the TCP or UDP header.
    pub(crate) header: usize,
    /// The offset of the payload.
    pub(crate) payload: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    V4,
    V6,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Udp,
}

impl Layout {
    /// The layout of a frame whose transport header is at `header`; `None` if the frame does not
    /// match that.
    pub(crate) fn at(frame: &[u8], transport: Transport, header: usize) -> Option<Self> {
        let (version, least) = match u16::from_be_bytes([*frame.get(12)?, *frame.get(13)?]) {
            0x0800 => (Version::V4, 20),
            0x86dd => (Version::V6, 40),
            _ => return None,
        };
        let is_of = frame.get(IP)? >> 4 == if version == Version::V4 { 4 } else { 6 };
        let own = match transport {
            Transport::Tcp => usize::from(frame.get(header + 12)? >> 4) * 4,
            Transport::Udp => 8,
        };
        let payload = header + own;
        let fits = header >= IP + least && own >= transport.least() && payload <= frame.len();
        let is_whole =
            version == Version::V6 || IP + usize::from(frame.get(IP)? & 15) * 4 == header;
        (is_of && fits && is_whole).then_some(Self { version, transport, header, payload })
    }

    /// Parses a frame; `None` if it is neither TCP nor UDP, is a fragment, or has IP options or
    /// extension headers.
    pub(crate) fn parse(frame: &[u8]) -> Option<Self> {
        let (protocol, header) = match frame.get(IP)? >> 4 {
            4 => {
                let parts = u16::from_be_bytes([*frame.get(IP + 6)?, *frame.get(IP + 7)?]);
                (*frame.get(IP + 9).filter(|_| parts & 0x3fff == 0)?, 20)
            }
            6 => (*frame.get(IP + 6)?, 40),
            _ => return None,
        };
        let transport = match protocol {
            6 => Transport::Tcp,
            17 => Transport::Udp,
            _ => return None,
        };
        Self::at(frame, transport, IP + header)
    }

    /// The packet's length according to its IP header, including that header.
    pub(crate) fn packet_len(&self, frame: &[u8]) -> usize {
        match self.version {
            Version::V4 => usize::from(u16::from_be_bytes([frame[IP + 2], frame[IP + 3]])),
            Version::V6 => 40 + usize::from(u16::from_be_bytes([frame[IP + 4], frame[IP + 5]])),
        }
    }

    /// Sets the length fields and the IP header checksum for a frame of `len` bytes.
    pub(crate) fn set_len(&self, frame: &mut [u8], len: usize) {
        let put = |frame: &mut [u8], at: usize, len: usize| {
            let len = u16::try_from(len).unwrap_or(0);
            frame[at..at + 2].copy_from_slice(&len.to_be_bytes());
        };
        match self.version {
            Version::V4 => {
                put(frame, IP + 2, len - IP);
                frame[IP + 10..IP + 12].fill(0);
                let checksum = finish(sum(&frame[IP..self.header]));
                frame[IP + 10..IP + 12].copy_from_slice(&checksum);
            }
            Version::V6 => put(frame, IP + 4, len - IP - 40),
        }
        if self.transport == Transport::Udp {
            put(frame, self.header + 4, len - self.header);
        }
    }

    /// The sum of the pseudo header (RFC 9293 section 3.1, RFC 8200 section 8.1) for a transport
    /// length of `len`.
    pub(crate) fn pseudo(&self, frame: &[u8], len: usize) -> u64 {
        let addresses = match self.version {
            Version::V4 => &frame[IP + 12..IP + 20],
            Version::V6 => &frame[IP + 8..IP + 40],
        };
        let protocol = if self.transport == Transport::Tcp { 6 } else { 17 };
        sum(addresses) + word(protocol) + word(u16::try_from(len).unwrap_or(0))
    }

    /// The offset of the checksum within the transport header.
    pub(crate) fn checksum(&self) -> usize {
        match self.transport {
            Transport::Tcp => 16,
            Transport::Udp => 6,
        }
    }
}

impl Transport {
    fn least(self) -> usize {
        match self {
            Self::Tcp => 20,
            Self::Udp => 8,
        }
    }
}

/// The offset of the IP header.
pub(crate) const IP: usize = 14;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod testing {
    use super::*;

    /// A frame with this payload and valid checksums.
    pub(crate) fn frame(version: Version, transport: Transport, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1];
        let protocol = if transport == Transport::Tcp { 6 } else { 17 };
        match version {
            Version::V4 => {
                frame.extend([8, 0, 0x45, 0, 0, 0, 0x12, 0x34, 0x40, 0, 64, protocol, 0, 0]);
                frame.extend([10, 0, 0, 1, 10, 0, 0, 2]);
            }
            Version::V6 => {
                frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, protocol, 64]);
                frame.extend((0..32).map(|n| 0x20 + n));
            }
        }
        let header = frame.len();
        frame.extend([0x9c, 0x40, 0, 80]);
        match transport {
            // The header has sequence number 7, ACK number 9, length 20, the ACK flag and window
            // 256.
            Transport::Tcp => frame.extend([0, 0, 0, 7, 0, 0, 0, 9, 0x50, 0x10, 1, 0, 0, 0, 0, 0]),
            Transport::Udp => frame.extend([0; 4]),
        }
        frame.extend(payload);
        seal(&mut frame, transport, header);
        frame
    }

    /// Writes lengths and checksums.
    pub(crate) fn seal(frame: &mut [u8], transport: Transport, header: usize) {
        let layout = Layout::at(frame, transport, header).expect("a valid frame");
        let len = frame.len();
        layout.set_len(frame, len);
        let at = header + layout.checksum();
        frame[at..at + 2].fill(0);
        let total = layout.pseudo(frame, len - header) + sum(&frame[header..]);
        frame[at..at + 2].copy_from_slice(&finish(total));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::testing::frame;
    use super::*;

    #[test]
    fn headers_are_found() {
        for (version, header) in [(Version::V4, 34), (Version::V6, 54)] {
            for (transport, own) in [(Transport::Tcp, 20), (Transport::Udp, 8)] {
                let frame = frame(version, transport, b"hello");
                let layout = Layout { version, transport, header, payload: header + own };
                assert_eq!(Layout::parse(&frame), Some(layout));
                assert_eq!(layout.packet_len(&frame), frame.len() - IP);
            }
        }
        let mut part = frame(Version::V4, Transport::Udp, b"hello");
        part[IP + 6] = 0x20;
        assert_eq!(Layout::parse(&part), None);
    }

    proptest! {
        #[test]
        fn parsed_offsets_are_within_the_frame(
            mut bytes in prop::collection::vec(any::<u8>(), 0..80),
            version in prop::sample::select(vec![0x45, 0x46, 0x60]),
        ) {
            let kind = if version == 0x60 { [0x86, 0xdd] } else { [8, 0] };
            if let Some(bytes) = bytes.get_mut(12..15) {
                bytes.copy_from_slice(&[kind[0], kind[1], version]);
            }
            if let Some(layout) = Layout::parse(&bytes) {
                prop_assert!(layout.payload <= bytes.len() && layout.header < layout.payload);
                let len = bytes.len();
                layout.set_len(&mut bytes, len);
            }
        }
    }
}
