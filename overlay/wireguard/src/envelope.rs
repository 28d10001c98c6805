//! Encapsulates frames inside the tunnel in IPv6, UDP and VXLAN (RFC 7348), exactly as a kernel
//! VXLAN device on a WireGuard device does.
//!
//! The UDP checksum is zero (RFC 6935), because WireGuard already authenticates each packet.

use std::net::Ipv6Addr;

/// Bytes before the frame.
pub(crate) const LEN: usize = 56;

/// The addresses, port and VNI of an encapsulated frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub(crate) from: Ipv6Addr,
    pub(crate) to: Ipv6Addr,
    /// The VXLAN port of encrypted networks.
    pub(crate) port: u16,
    /// The network.
    pub(crate) vni: u32,
}

impl Envelope {
    /// Encodes the headers for a frame of `frame` bytes.
    pub(crate) fn write(&self, frame: usize) -> [u8; LEN] {
        let mut bytes = [0; LEN];
        let mut put = |at: usize, part: &[u8]| bytes[at..at + part.len()].copy_from_slice(part);
        let len = u16::try_from(16 + frame).unwrap_or(0).to_be_bytes();
        put(0, &[0x60]);
        put(4, &len);
        put(6, &[UDP, HOPS]);
        put(8, &self.from.octets());
        put(24, &self.to.octets());
        put(40, &self.port.to_be_bytes());
        put(42, &self.port.to_be_bytes());
        put(44, &len);
        put(48, &[HAS_VNI]);
        put(52, &(self.vni << 8).to_be_bytes());
        bytes
    }

    /// Parses a packet's headers; `None` if they are not a valid envelope.
    pub(crate) fn read(packet: &[u8]) -> Option<Self> {
        let (bytes, _) = packet.split_first_chunk::<LEN>()?;
        let address = |at: usize| {
            let octets: [u8; 16] = bytes[at..at + 16].try_into().expect("16 bytes");
            Ipv6Addr::from(octets)
        };
        let is_vxlan = bytes[0] >> 4 == 6 && bytes[6] == UDP && bytes[48] & HAS_VNI != 0;
        is_vxlan.then(|| Self {
            from: address(8),
            to: address(24),
            port: u16::from_be_bytes([bytes[42], bytes[43]]),
            vni: u32::from_be_bytes([0, bytes[52], bytes[53], bytes[54]]),
        })
    }
}

const UDP: u8 = 17;
const HOPS: u8 = 64;
const HAS_VNI: u8 = 0x08;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips() {
        let envelope = Envelope {
            from: "fd00::1".parse().expect("an address"),
            to: "fd00::2".parse().expect("an address"),
            port: 7950,
            vni: 0x12_3456,
        };
        let written = envelope.write(100);
        assert_eq!(Envelope::read(&written), Some(envelope));
        assert_eq!((written[5], written[45]), (116, 116));
        assert_eq!(Envelope::read(&written[..55]), None);
        let mut other = written;
        other[6] = 6;
        assert_eq!(Envelope::read(&other), None);
    }
}
