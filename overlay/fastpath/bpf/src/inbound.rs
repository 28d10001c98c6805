//! The programs for frames from other hosts.

use fastpath_core::frame::Frame;
use fastpath_core::tables::{Endpoint, Network};
use fastpath_core::vxlan::{Outer, overhead};
use fastpath_core::wire::{End, Family};
use kernel::{Action, Packet, Value};

use crate::external::passes_from_mesh;
use crate::handoff::{self, Step, deliver, enter_peer, hand_off};
use crate::isolated::Pair;
use crate::maps::{self, Queue};
use crate::order::{find_queue, leave_to_device, return_ticket};
use crate::published::{Translation, translate_remote_reply};
use crate::resets::{requeue_reset, take_reset_flow};
use crate::rewrite::forward;
use crate::vxlan::{Outcome, decapsulate, parse_outer};

/// What happens to a frame from another host. It is not an `Option`, because the verifier refuses to
/// copy the undefined fields of `None`.
#[derive(Clone, Copy)]
struct Delivery {
    step: Step,
    /// 0 if the frame is declined.
    device: u32,
    /// Whether it skips the router, and needs its changes.
    is_routed: bool,
}

impl Delivery {
    const DECLINED: Self = Self::unchanged(Step::TO_PORT, 0);

    const fn unchanged(step: Step, device: u32) -> Self {
        Self { step, device, is_routed: false }
    }

    fn is_declined(self) -> bool {
        self.device == 0
    }
}

/// Unless `may_route`, a frame that the router would forward is declined, and its flow stays cached.
fn admit(
    packet: Packet,
    network: &Network,
    from: &Endpoint,
    frame: &mut Frame,
    may_route: bool,
) -> Delivery {
    if frame.ethernet.destination == network.router {
        if !network.has_mesh.get() || !frame.is_external(End::Destination, network) {
            return Delivery::DECLINED;
        }
        return Delivery::unchanged(Step::TO_INGRESS, network.bridge);
    }
    let to = maps::endpoint(network.vni, frame.ethernet.destination);
    let Some(to) = to.filter(|to| to.is_local()) else { return Delivery::DECLINED };
    let passes = if from.is_router.get() {
        may_route && passes_from_mesh(packet, network, from, &to, frame)
    } else if !frame.is_between(from, &to) {
        false
    } else if !from.is_isolated() && !to.is_isolated() {
        return Delivery::unchanged(Step::TO_PORT, to.port);
    } else {
        may_route && Pair { vni: network.vni, from, to: &to }.passes(packet, frame)
    };
    if !passes {
        return Delivery::DECLINED;
    }
    frame.ethernet.source = network.router;
    Delivery { step: Step::for_routed(frame), device: to.port, is_routed: true }
}

/// On each underlay device, where it sees all of the host's traffic. Verifies that the sender is the
/// source endpoint's host.
pub(crate) fn from_underlay(packet: Packet) -> Action {
    // With a constant family, the verifier knows the offsets and lengths of the headers.
    if !packet.is_for_host() {
        Action::DECLINE
    } else if packet.has_family(Family::V4) {
        receive_vxlan(packet, Family::V4)
    } else if packet.has_family(Family::V6) {
        receive_vxlan(packet, Family::V6)
    } else {
        Action::DECLINE
    }
}

/// A VXLAN packet that may be decapsulated here.
struct Arrival {
    network: &'static Network,
    from: Value<Endpoint>,
    queue: Value<Queue>,
}

/// Checks the outer headers, and reads the inner ones into `frame`. The outer ones leave the stack
/// with this function, which makes room for a flow.
fn verify(packet: Packet, family: Family, frame: &mut Frame) -> Result<Arrival, Action> {
    let mut outer = Outer::default();
    if !parse_outer(packet, family, &mut outer) || !packet.parse(overhead(family), frame) {
        return Err(Action::DECLINE);
    }
    let mut queue = find_queue(frame).ok_or(Action::DECLINE)?;
    let is_merged = packet.is_gso();
    // A GSO packet that stays marked as a tunnel packet is corrupted if it is segmented later.
    if is_merged && !maps::kernel_features().decapsulates_gso.get() {
        return Err(leave_to_device(packet, &mut queue));
    }
    let vni = outer.vni(family);
    let from = maps::endpoint(vni, frame.ethernet.source).ok_or(Action::DECLINE)?;
    if from.is_local() || from.device != packet.device() || !outer.is_from_host_of(family, &from) {
        return Err(Action::DECLINE);
    }
    // With br_netfilter, the packet has conntrack state of the host. Only the VXLAN device removes
    // that on every kernel.
    if from.is_bridged.get() {
        return Err(Action::DECLINE);
    }
    let network = maps::network(from.slot).ok_or(Action::DECLINE)?;
    if network.vni != vni || outer.destination_port(family) != network.udp_port {
        return Err(Action::DECLINE);
    }
    if queue.is_occupied.get()
        || outer.is_for_vxlan_device(family, frame, is_merged)
        || !outer.has_valid_checksum(family, frame, is_merged)
        || !handoff::fits(packet, network.host_handoff, network, frame)
    {
        return Err(leave_to_device(packet, &mut queue));
    }
    Ok(Arrival { network, from, queue })
}

fn receive_vxlan(packet: Packet, family: Family) -> Action {
    let mut frame = Frame::default();
    let Arrival { network, mut from, mut queue } = match verify(packet, family, &mut frame) {
        Ok(arrival) => arrival,
        Err(action) => return action,
    };
    // Only `from_tunnel` can announce a reset to the router.
    let may_route = !frame.is_reset();
    let mut delivery = admit(packet, network, &from, &mut frame, may_route);
    // A handshake that needs the router still skips the host's UDP stack. It has no data that could
    // be overtaken.
    if delivery.is_declined() && frame.tcp_flags != 0 && frame.payload_len == 0 {
        delivery = Delivery::unchanged(Step::TO_INGRESS, network.tunnel);
    }
    let outcome = if delivery.is_declined() {
        Outcome::Unchanged
    } else {
        decapsulate(packet, family, &frame)
    };
    if outcome == Outcome::Unchanged {
        return leave_to_device(packet, &mut queue);
    }
    if outcome == Outcome::Damaged || delivery.is_routed && !forward(packet, &mut frame) {
        return Action::DROP;
    }
    maps::record_use(&mut from);
    packet.set_step_device(delivery.device);
    hand_off(packet, network.host_handoff, delivery.step)
}

/// On the network's end of the handoff link. Delivers inbound frames, and gives returned ones to the
/// VXLAN device.
pub(crate) fn from_handoff(packet: Packet) -> Action {
    let step = Step::for_packet(packet);
    if step == Step::TO_PORT || step == Step::TO_PORT_QUEUE {
        return deliver(packet, step, packet.step_device());
    }
    let network = maps::network(packet.slot());
    if step == Step::TO_INGRESS {
        let mut frame = Frame::default();
        if let Some(network) = network
            && packet.step_device() == network.bridge
            && packet.parse(0, &mut frame)
        {
            return deliver_external(packet, network, &mut frame);
        }
        return deliver(packet, step, packet.step_device());
    }
    match network {
        Some(network) if step == Step::TO_TUNNEL => Action::send(network.tunnel),
        _ => Action::DROP,
    }
}

/// On the VXLAN device. The host's rules have verified that the sender is the host of the source MAC.
pub(crate) fn from_tunnel(packet: Packet) -> Action {
    let mut frame = Frame::default();
    let is_parsed = packet.parse(0, &mut frame);
    if is_parsed {
        return_ticket(packet, &frame);
    }
    packet.set_tc_index(0);
    let Some(network) = maps::network(packet.slot()) else { return Action::DECLINE };
    let Some(mut from) = maps::endpoint(network.vni, frame.ethernet.source) else {
        return Action::DECLINE;
    };
    if from.is_local() || !handoff::fits(packet, network.handoff, network, &frame) {
        return Action::DECLINE;
    }
    if is_parsed
        && frame.is_reset()
        && let Some(to) = maps::endpoint(network.vni, frame.ethernet.destination)
        && to.is_local()
        && take_reset_flow(network.vni, &from, Some(&to), &frame)
    {
        return requeue_reset(packet, network, &frame, from.is_router.get());
    }
    let delivery = if is_parsed {
        admit(packet, network, &from, &mut frame, true)
    } else {
        admit_error(packet, network, &from, &mut frame)
    };
    if delivery.is_declined() {
        return Action::DECLINE;
    }
    if delivery.is_routed && !forward(packet, &mut frame) {
        return Action::DROP;
    }
    maps::record_use(&mut from);
    if delivery.step == Step::TO_INGRESS {
        return deliver_external(packet, network, &mut frame);
    }
    deliver(packet, delivery.step, delivery.device)
}

/// As [`admit`], for a frame that the parser has refused.
fn admit_error(packet: Packet, network: &Network, from: &Endpoint, frame: &mut Frame) -> Delivery {
    if let Some(to) = maps::endpoint(network.vni, frame.ethernet.destination)
        && (Pair { vni: network.vni, from, to: &to }).passes_error(packet, frame)
    {
        return Delivery { step: Step::TO_PORT, device: to.port, is_routed: true };
    }
    Delivery::DECLINED
}

/// Delivers a frame that [`admit`] has addressed to the router.
fn deliver_external(packet: Packet, network: &Network, frame: &mut Frame) -> Action {
    packet.clear_metadata();
    match translate_remote_reply(packet, network, frame) {
        Translation::Translated => enter_peer(packet, network.uplink),
        Translation::Damaged => Action::DROP,
        Translation::NotCached | Translation::Reset => Action::receive(network.bridge),
    }
}
