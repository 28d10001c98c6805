//! Changes a packet as the network's router would. Each function returns `false` if the packet may be
//! damaged.

use aya_ebpf::bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR};
use fastpath_core::frame::Frame;
use fastpath_core::wire::{Address, Be16, Be32, End, Ethernet, Family, Ipv6, UDP};
use kernel::Packet;
use zerocopy::IntoBytes as _;

const UDP_CHECKSUM_OFFSET: u32 = 6;
const TCP_CHECKSUM_OFFSET: u32 = 16;

/// Decrements the TTL, and writes the MACs that are in `frame`.
#[must_use]
pub(crate) fn forward(packet: Packet, frame: &mut Frame) -> bool {
    frame.take_hop();
    if frame.is_ipv4() {
        let len = Ethernet::LEN + Family::V4.header_len();
        return packet.store(0, &frame.bytes()[..len as usize]);
    }
    // A NIC's sum of the packet excludes the MACs.
    let (ethernet, ip) = frame.bytes().split_at(Ethernet::LEN as usize);
    packet.store(0, ethernet)
        && packet.store_and_sum(Ethernet::LEN, &ip[..Ipv6::ADDRESSES_OFFSET as usize])
}

/// As [`forward`], and replaces the address and the port of one end.
#[must_use]
pub(crate) fn translate(
    packet: Packet,
    frame: &mut Frame,
    end: End,
    address: &Address,
    port: Be16,
) -> bool {
    let port_offset = end as u32 * size_of::<Be16>() as u32;
    if !replace_field(packet, frame, port_offset, frame.port(end), port) {
        return false;
    }
    let is_replaced = if frame.is_ipv4() {
        let flags = BPF_F_PSEUDO_HDR | size_of::<Be32>() as u32;
        update_checksum(packet, frame, frame.ipv4_address(end).0, address.ipv4().0, flags)
    } else {
        let difference = Packet::checksum_difference(frame.ipv6_address(end), address);
        let offset = Ipv6::ADDRESSES_OFFSET + end as u32 * size_of::<Address>() as u32;
        // The first call applies the checksum's change to a NIC's sum of the packet, and the second
        // the address's.
        update_checksum(packet, frame, 0, difference, BPF_F_PSEUDO_HDR)
            && packet.store_and_sum(Ethernet::LEN + offset, address.as_bytes())
    };
    frame.set_end(end, address, port);
    is_replaced && forward(packet, frame)
}

/// Replaces 16 bits of the TCP or UDP header.
#[must_use]
pub(crate) fn replace_field(
    packet: Packet,
    frame: &Frame,
    offset: u32,
    from: Be16,
    to: Be16,
) -> bool {
    from == to
        || update_checksum(packet, frame, from.0.into(), to.0.into(), size_of::<Be16>() as u32)
            && packet.store(frame.transport_offset() + offset, to.as_bytes())
}

/// Updates the TCP or UDP checksum, with the arguments of `bpf_l4_csum_replace`.
fn update_checksum(packet: Packet, frame: &Frame, from: u32, to: u32, flags: u32) -> bool {
    let (offset, protocol_flags) = if frame.protocol == UDP {
        (UDP_CHECKSUM_OFFSET, BPF_F_MARK_MANGLED_0)
    } else {
        (TCP_CHECKSUM_OFFSET, 0)
    };
    packet.update_checksum(frame.transport_offset() + offset, from, to, flags | protocol_flags)
}

/// Writes the frame's addresses and ports to the packet, with `source` first. No checksum depends on
/// their order.
#[must_use]
pub(crate) fn write_ends(packet: Packet, frame: &Frame, source: End) -> bool {
    let offset = frame.transport_offset();
    let destination = source.other();
    if !packet.store(offset, [frame.port(source), frame.port(destination)].as_bytes()) {
        return false;
    }
    if frame.is_ipv4() {
        let addresses = [frame.ipv4_address(source), frame.ipv4_address(destination)];
        return packet.store(offset - size_of_val(&addresses) as u32, addresses.as_bytes());
    }
    let len = size_of::<Address>() as u32;
    packet.store(offset - 2 * len, frame.ipv6_address(source).as_bytes())
        && packet.store(offset - len, frame.ipv6_address(destination).as_bytes())
}
