//! The programs on the router's two devices: its uplink and the bridge.

use fastpath_core::flow::{Candidate, FlowKey, Kind};
use fastpath_core::frame::Frame;
use fastpath_core::tables::{Endpoint, Network};
use fastpath_core::wire::End;
use kernel::{Action, Packet};

use crate::external::find_recipient;
use crate::flows::{annotation, learn, record_routed};
use crate::handoff::{self, Step, deliver};
use crate::maps;
use crate::published::{Translation, learn_published, translate_request};
use crate::rewrite::forward;
use crate::vxlan::pin_source_port;

/// The mark with which the router confirms a flow, as in `overlay/src/build/fast_path.rs`.
const CONFIRMED: u32 = 0x2f76_0000;

/// On the network's end of the uplink. Delivers the requests of published ports, and the replies of
/// outbound connections.
pub(crate) fn from_uplink(packet: Packet) -> Action {
    packet.set_tc_index(0);
    let Some(network) = maps::network(packet.slot()) else { return Action::DECLINE };
    let mut frame = Frame::default();
    if !packet.is_for_host()
        || !packet.parse(0, &mut frame)
        || !handoff::fits(packet, network.handoff, network, &frame)
    {
        return Action::DECLINE;
    }
    packet.set_tc_index(annotation::FROM_UPLINK);
    if network.uplink == 0 {
        return Action::DECLINE;
    }
    if frame.is_published(network) && frame.is_external(End::Source, network) {
        return send_to_backend(packet, network, &mut frame);
    }
    let Some(to) = find_recipient(packet, network, &mut frame) else { return Action::DECLINE };
    frame.ethernet.source = network.router;
    if !forward(packet, &mut frame) {
        return Action::DROP;
    }
    deliver(packet, Step::for_routed(&frame), to.port)
}

fn send_to_backend(packet: Packet, network: &Network, frame: &mut Frame) -> Action {
    let to = match translate_request(packet, network, frame) {
        (_, Some(backend)) => backend,
        (Translation::NotCached, None) => return Action::DECLINE,
        (Translation::Reset, None) => return deliver(packet, Step::TO_INGRESS, network.uplink),
        (_, None) => return Action::DROP,
    };
    let step = Step::for_routed(frame);
    if to.is_local() {
        return deliver(packet, step, to.port);
    }
    packet.clear_metadata();
    pin_source_port(packet);
    Step::TO_TUNNEL.assign_to(packet);
    // The client is the host itself, whose rules drop a VXLAN packet that belongs to one of its
    // sockets. A copy has no socket.
    if packet.has_socket() {
        packet.send_copy(network.handoff);
        return Action::CONSUME;
    }
    if step == Step::TO_PORT {
        Action::redirect_peer(network.handoff)
    } else {
        Action::send(network.handoff)
    }
}

/// On the egress of the bridge device, where it sees what the router has forwarded into the network.
/// Fills the flow cache, and takes packets from the uplink past the bridge.
///
/// It acts only on packets that another program has annotated.
pub(crate) fn from_router(packet: Packet) -> Action {
    let is_confirmed = packet.mark() == CONFIRMED;
    let annotations = packet.tc_index();
    packet.set_tc_index(0);
    if is_confirmed {
        packet.set_mark(0);
    }
    if annotations == 0 {
        return Action::DECLINE;
    }
    let Some(network) = maps::network(packet.slot()) else { return Action::DECLINE };
    let mut frame = Frame::default();
    if !packet.parse(0, &mut frame) {
        return Action::DECLINE;
    }
    let mut to = None;
    if annotations & annotation::FROM_UPLINK != 0 {
        to = maps::endpoint(network.vni, frame.ethernet.destination);
    }
    if !to.as_ref().is_some_and(|to| to.is_local()) {
        pin_source_port(packet);
    }
    if annotations & annotation::TO_EXTERNAL != 0 {
        record_routed(&FlowKey::new(network.vni, &frame, false), &frame);
    }
    if annotations & annotation::PROPOSED != 0
        && let Some(mut proposal) = maps::proposal()
        && complete(&mut proposal, network, &frame)
    {
        learn_proposal(&mut proposal, to.as_deref(), &frame, is_confirmed);
    }
    let Some(to) = to else { return Action::DECLINE };
    Step::TO_TUNNEL.assign_to(packet);
    Action::send(if to.is_local() { to.port } else { network.handoff })
}

/// Gives a published port's request the destination that the router has picked. Returns whether the
/// proposal is then that of `frame`, which any other NAT of the router prevents.
fn complete(proposal: &mut Candidate, network: &Network, frame: &Frame) -> bool {
    if proposal.flow.kind == Kind::PUBLISHED {
        proposal.key.set_side(0, frame, End::Destination);
    }
    proposal.key == FlowKey::new(network.vni, frame, proposal.flow.is_client_side_1.get())
}

/// `to` is the recipient of a frame from the uplink.
fn learn_proposal(
    proposal: &mut Candidate,
    to: Option<&Endpoint>,
    frame: &Frame,
    is_confirmed: bool,
) {
    let kind = proposal.flow.kind;
    if kind != Kind::PUBLISHED && kind != Kind::OUTBOUND {
        learn(proposal, frame, is_confirmed);
        return;
    }
    let Some(to) = to.filter(|to| frame.has_address_of(End::Destination, to)) else { return };
    if kind == Kind::PUBLISHED {
        learn_published(proposal, to, frame, is_confirmed);
    } else if to.is_local() && !to.is_restricted.get() {
        // Between the uplink and an endpoint the router only forwards, so this needs no confirmation.
        proposal.flow.serials[0] = to.serial;
        proposal.flow.mac = frame.ethernet.destination;
        learn(proposal, frame, true);
    }
}
