//! Adds and removes a packet's outer headers. The functions take the outer IP version as `family`.

use aya_ebpf::bindings::{
    BPF_F_ADJ_ROOM_ENCAP_L2_ETH, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
    BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_ADJ_ROOM_NO_CSUM_RESET,
};
use aya_ebpf::bpf_f_adj_room_encap_l2;
use fastpath_core::frame::Frame;
use fastpath_core::tables::{Endpoint, Network};
use fastpath_core::vxlan::{Outer, Outgoing, overhead, portable_hash, source_port};
use fastpath_core::wire::{Address, Be16, Ethernet, Family, UDP};
use kernel::{Packet, Route};
use zerocopy::IntoBytes as _;

use crate::maps;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

// Newer flags of `bpf_skb_adjust_room`. A kernel that lacks one fails the call and changes nothing.
const DECAP_L3_IPV4: u64 = 1 << 7;
const DECAP_L3_IPV6: u64 = 1 << 8;
const DECAP_L4_UDP: u64 = 1 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    Unchanged,
    Damaged,
}

/// Makes the VXLAN device choose the source port that [`encapsulate`] chooses.
pub(crate) fn pin_source_port(packet: Packet) {
    packet.set_flow_hash(portable_hash(packet.flow_hash()));
}

pub(crate) fn encapsulate(
    packet: Packet,
    family: Family,
    frame: &Frame,
    network: &Network,
    to: &Endpoint,
) -> Outcome {
    // A program cannot request an outer checksum for each segment of a GSO packet. IPv6 requires one.
    // With IPv4, GRO would treat packets with and without one as two flows, and reorder them.
    if packet.is_gso() {
        return Outcome::Unchanged;
    }
    let flow_hash = packet.flow_hash();
    let source_port = source_port(flow_hash);
    let outgoing = Outgoing { frame, len: packet.len(), network, to, source_port };
    let mut outer = Outer::default();
    if !outgoing.fits_one_packet() || !route(packet, family, &outgoing, &mut outer.ethernet) {
        return Outcome::Unchanged;
    }
    let (id, family_flag) = match family {
        Family::V4 => (next_id(flow_hash), BPF_F_ADJ_ROOM_ENCAP_L3_IPV4),
        Family::V6 => (Be16(0), BPF_F_ADJ_ROOM_ENCAP_L3_IPV6),
    };
    outer.encapsulate(family, &outgoing, id);

    let flags = BPF_F_ADJ_ROOM_NO_CSUM_RESET
        | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
        | BPF_F_ADJ_ROOM_ENCAP_L2_ETH
        | family_flag;
    let flags = flags as u64 | bpf_f_adj_room_encap_l2(Ethernet::LEN.into());
    // This fails for a packet that the sandbox has already encapsulated.
    if !packet.adjust_room(overhead(family).cast_signed(), flags) {
        return Outcome::Unchanged;
    }
    if packet.store(0, outer.bytes(family)) { Outcome::Done } else { Outcome::Damaged }
}

/// Fills in the outer MACs. Fails unless the route uses the expected device, has a known neighbour
/// and fits the packet.
///
/// The lookup is that of a forwarded packet: it respects a learned path MTU, but a route's own `mtu`
/// only if that is locked.
fn route(packet: Packet, family: Family, outgoing: &Outgoing<'_>, header: &mut Ethernet) -> bool {
    let to = outgoing.to;
    let mut route = Route {
        protocol: UDP,
        ports: [outgoing.source_port, outgoing.network.udp_port],
        packet_len: (outgoing.frame.segment_len + overhead(family)) as u16,
        device: packet.device(),
        ..Route::default()
    };
    match family {
        Family::V4 => {
            route.family = AF_INET;
            route.addresses = [to.source.ipv4(), to.vtep.ipv4()].map(|ip| Address([ip.0, 0, 0, 0]));
        }
        Family::V6 => {
            route.family = AF_INET6;
            route.addresses = [to.source, to.vtep];
        }
    }
    if !packet.find_route(&mut route) || route.device != to.device {
        return false;
    }
    header.destination = route.destination_mac;
    header.source = route.source_mac;
    true
}

/// Routers may fragment the packet, so it needs an ID. GRO merges only packets with consecutive IDs.
fn next_id(flow_hash: u32) -> Be16 {
    let Some(mut counter) = maps::id_counter(flow_hash) else { return Be16(0) };
    counter[0] = counter[0].wrapping_add(1);
    Be16::new((flow_hash >> 16).wrapping_add(counter[0]) as u16)
}

/// Reads the outer headers, and returns whether they are those of a VXLAN packet.
pub(crate) fn parse_outer(packet: Packet, family: Family, outer: &mut Outer) -> bool {
    packet.load(Ethernet::LEN, outer.received_mut(family)) && outer.is_vxlan(family, packet.len())
}

pub(crate) fn decapsulate(packet: Packet, family: Family, frame: &Frame) -> Outcome {
    let mut flags = (BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET) as u64;
    if frame.family() != family {
        flags |= if frame.is_ipv4() { DECAP_L3_IPV4 } else { DECAP_L3_IPV6 };
    }
    if maps::kernel_features().decapsulates_gso.get() {
        flags |= DECAP_L4_UDP;
    }
    if !packet.adjust_room(-overhead(family).cast_signed(), flags) {
        return Outcome::Unchanged;
    }
    // A NIC that verified only the outer checksum must not vouch for the inner one.
    packet.drop_checksum_level();
    if packet.store(0, frame.ethernet.as_bytes()) { Outcome::Done } else { Outcome::Damaged }
}

/// Tries the flag for GSO packets on an IPv4 packet.
pub(crate) fn can_decapsulate_gso(packet: Packet) -> bool {
    let flags = BPF_F_ADJ_ROOM_FIXED_GSO as u64 | DECAP_L4_UDP;
    packet.adjust_room(-overhead(Family::V4).cast_signed(), flags)
}
