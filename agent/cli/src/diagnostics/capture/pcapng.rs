//! Encodes the three pcapng blocks that a capture needs, in little-endian byte order
//! (draft-ietf-opsawg-pcapng).

use overlay::kernel::packet_socket::FrameInfo;

/// The most bytes that are saved of one packet. It is tcpdump's default.
pub(super) const SNAP_LENGTH: u32 = 262_144;
/// Interface types of `linux/if_arp.h`.
pub(super) const ARPHRD_ETHER: u16 = 1;
pub(super) const ARPHRD_LOOPBACK: u16 = 772;

/// A `LINKTYPE_*` value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkType {
    Ethernet = 1,
    /// The link type of a TUN or WireGuard interface that the container created.
    RawIp = 101,
}

impl LinkType {
    pub(super) fn of(hardware_type: u16) -> Self {
        match hardware_type {
            ARPHRD_ETHER | ARPHRD_LOOPBACK => Self::Ethernet,
            _ => Self::RawIp,
        }
    }
}

/// Appends the Section Header Block.
pub(super) fn section(out: &mut Vec<u8>) {
    const BYTE_ORDER: u32 = 0x1a2b_3c4d;
    const VERSION_1_0: u32 = 1;
    const SHB_USERAPPL: u16 = 4;
    let application = concat!("overlayd ", env!("CARGO_PKG_VERSION"));
    // The section's length is unknown.
    let fields = [BYTE_ORDER, VERSION_1_0, u32::MAX, u32::MAX];
    block(out, 0x0a0d_0d0a, &fields, &[], &[(SHB_USERAPPL, application.as_bytes())]);
}

/// Appends an Interface Description Block. Interfaces are numbered from 0 in the order of these
/// blocks.
pub(super) fn interface(out: &mut Vec<u8>, name: &str, link_type: LinkType) {
    const IF_NAME: u16 = 2;
    const IF_TSRESOL: u16 = 9;
    const NANOSECONDS: &[u8] = &[9];
    let options = [(IF_NAME, name.as_bytes()), (IF_TSRESOL, NANOSECONDS)];
    block(out, 1, &[link_type as u32, SNAP_LENGTH], &[], &options);
}

/// Appends an Enhanced Packet Block.
pub(super) fn packet(out: &mut Vec<u8>, interface: u32, frame: &FrameInfo, data: &[u8]) {
    const EPB_FLAGS: u16 = 2;
    let direction: u32 = if frame.outbound { 2 } else { 1 };
    let time = frame.time.as_nanos();
    let fields =
        [interface, (time >> 32) as u32, time as u32, data.len() as u32, frame.length as u32];
    block(out, 6, &fields, data, &[(EPB_FLAGS, &direction.to_le_bytes()[..])]);
}

fn block(out: &mut Vec<u8>, kind: u32, fields: &[u32], data: &[u8], options: &[(u16, &[u8])]) {
    let padded = |out: &mut Vec<u8>, bytes: &[u8]| {
        out.extend_from_slice(bytes);
        out.extend_from_slice(&[0; 3][..bytes.len().next_multiple_of(4) - bytes.len()]);
    };
    let start = out.len();
    for field in [kind, 0].iter().chain(fields) {
        out.extend_from_slice(&field.to_le_bytes());
    }
    padded(out, data);
    for (code, value) in options {
        out.extend_from_slice(&code.to_le_bytes());
        out.extend_from_slice(&(value.len() as u16).to_le_bytes());
        padded(out, value);
    }
    // Append the end-of-options marker and the block's length. The length is also stored in the
    // block's second field.
    out.extend_from_slice(&[0; 4]);
    let length = ((out.len() - start + 4) as u32).to_le_bytes();
    out.extend_from_slice(&length);
    out[start + 4..start + 8].copy_from_slice(&length);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_packet_block_has_its_interface_time_lengths_and_direction() {
        let time = Duration::from_nanos((7 << 32) + 9);
        let frame = FrameInfo { ifindex: 5, hardware_type: 1, outbound: true, length: 60, time };
        let mut out = Vec::new();
        packet(&mut out, 3, &frame, &[1, 0, 0, 0, 2]);
        let expected: [u32; 13] = [6, 52, 3, 7, 9, 5, 60, 1, 2, 0x0004_0002, 2, 0, 52];
        assert_eq!(out, expected.map(u32::to_le_bytes).concat());
    }
}
