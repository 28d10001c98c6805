//! The offload header before each frame on a TAP: `struct virtio_net_hdr` (`linux/virtio_net.h`),
//! 10 bytes, little endian.
//!
//! It lets one frame of up to 64 KiB represent many segments.

/// The header's length in bytes.
pub(crate) const LEN: usize = 10;

/// The segmentation and checksum work that a frame still needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offload {
    /// The segmentation type, and the payload size of each segment.
    pub(crate) split: Option<(Split, u16)>,
    /// `csum_start` and `csum_offset`. The checksum field holds the sum of the pseudo header.
    pub(crate) checksum: Option<(u16, u16)>,
    /// The total length of the frame's headers.
    pub(crate) headers: u16,
}

/// The segmentation (GSO) type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Split {
    Tcp4,
    Tcp6,
    /// UDP datagrams of equal length, except that the last may be shorter.
    Udp,
}

impl Offload {
    /// Decodes the header; `None` if it requests an offload that was not enabled.
    pub(crate) fn read(bytes: &[u8; LEN]) -> Option<Self> {
        let number = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
        let split = match bytes[1] & !ECN {
            0 => None,
            TCP4 => Some(Split::Tcp4),
            TCP6 => Some(Split::Tcp6),
            UDP => Some(Split::Udp),
            _ => return None,
        };
        Some(Self {
            split: split.map(|split| (split, number(4))),
            checksum: (bytes[0] & NEEDS_CHECKSUM != 0).then(|| (number(6), number(8))),
            headers: number(2),
        })
    }

    /// Encodes the header.
    pub(crate) fn write(&self) -> [u8; LEN] {
        let mut bytes = [0; LEN];
        let mut put = |at: usize, number: u16| {
            bytes[at..at + 2].copy_from_slice(&number.to_le_bytes());
        };
        put(2, self.headers);
        if let Some((_, size)) = self.split {
            put(4, size);
        }
        if let Some((start, offset)) = self.checksum {
            put(6, start);
            put(8, offset);
        }
        bytes[0] = if self.checksum.is_some() { NEEDS_CHECKSUM } else { 0 };
        bytes[1] = match self.split {
            None => 0,
            Some((Split::Tcp4, _)) => TCP4,
            Some((Split::Tcp6, _)) => TCP6,
            Some((Split::Udp, _)) => UDP,
        };
        bytes
    }
}

const NEEDS_CHECKSUM: u8 = 1;
const TCP4: u8 = 1;
const TCP6: u8 = 4;
const UDP: u8 = 5;
/// The flag for keeping CWR only on the first segment. Segmentation always does that.
const ECN: u8 = 0x80;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips() {
        for offload in [
            Offload::default(),
            Offload { checksum: Some((34, 16)), ..Offload::default() },
            Offload { split: Some((Split::Tcp6, 1350)), checksum: Some((54, 16)), headers: 86 },
            Offload { split: Some((Split::Udp, 1200)), checksum: Some((34, 6)), headers: 42 },
        ] {
            assert_eq!(Offload::read(&offload.write()), Some(offload));
        }
        assert_eq!(Offload::read(&[0, 3, 0, 0, 0, 0, 0, 0, 0, 0]), None, "fragments of UDP");
    }
}
