//! Lets the router's conntrack close a tracked connection when it is reset. Its entry would otherwise
//! last 5 minutes.
//!
//! Conntrack closes an established connection only for a reset with the sequence number that it
//! expects, and it has missed the data. A client that reused the port would then keep its backend,
//! even a withdrawn one. After a FIN, conntrack accepts any reset, so the programs send it one first.

use fastpath_core::flow::{Candidate, Kind};
use fastpath_core::frame::Frame;
use fastpath_core::tables::{Endpoint, Network};
use fastpath_core::wire::{ACK, Be16, End, FIN, RST};
use kernel::{Action, Packet};
use zerocopy::IntoBytes as _;

use crate::maps;
use crate::rewrite::{replace_field, write_ends};

const TCP_FLAGS_OFFSET: u32 = 12;

/// Queues a FIN on `device`, ahead of the reset in `packet`. The FIN has a multicast MAC, so the
/// router does not forward it. Returns `false` if the packet may be damaged.
pub(crate) fn announce_reset(packet: Packet, frame: &Frame, device: u32) -> bool {
    let mut reset = Be16(0);
    if !packet.load(frame.transport_offset() + TCP_FLAGS_OFFSET, reset.as_mut_bytes()) {
        return false;
    }
    let fin = Be16::new(reset.get() & !u16::from(RST) | u16::from(FIN | ACK));
    let multicast = [1];
    if !replace_field(packet, frame, TCP_FLAGS_OFFSET, reset, fin) || !packet.store(0, &multicast) {
        return false;
    }
    packet.receive_copy(device);
    replace_field(packet, frame, TCP_FLAGS_OFFSET, fin, reset)
        && packet.store(0, &frame.bytes()[..1])
}

/// Removes the tracked flow without NAT that a reset closes, and returns whether there was one. `to`
/// is `None` if the destination is external.
pub(crate) fn take_reset_flow(
    vni: u32,
    from: &Endpoint,
    to: Option<&Endpoint>,
    frame: &Frame,
) -> bool {
    let candidate = match to {
        None => Candidate::sent(Kind::MESH, vni, frame),
        Some(to) if from.is_router.get() => Candidate::via_mesh(vni, from, to, frame),
        Some(to) => Candidate::isolated(vni, from, to, frame),
    };
    let is_closed = maps::flow(&candidate.key).is_some_and(|flow| {
        !flow.is_untracked.get()
            && flow.kind == candidate.flow.kind
            && (to.is_none() || flow.has_path(&candidate.flow))
            && flow.is_exact_reset(flow.is_request(&candidate.flow), frame)
    });
    if is_closed {
        maps::forget_flow(&candidate.key);
    }
    is_closed
}

/// Announces a reset, and receives it again behind the announcement. It then takes the router,
/// because its flow is not cached.
///
/// A request from another host's router has a conntrack zone, which only the bridge's rules assign.
/// Replies have none, so the announcement of such a request `is_reversed`.
pub(crate) fn requeue_reset(
    packet: Packet,
    network: &Network,
    frame: &Frame,
    is_reversed: bool,
) -> Action {
    let is_intact = (!is_reversed || write_ends(packet, frame, End::Destination))
        && announce_reset(packet, frame, network.bridge)
        && (!is_reversed || write_ends(packet, frame, End::Source));
    if is_intact { Action::receive(packet.device()) } else { Action::DROP }
}
