//! The programs for frames that this host's endpoints send.

use fastpath_core::frame::Frame;
use fastpath_core::tables::{Endpoint, Network};
use fastpath_core::wire::{End, Family};
use kernel::{Action, Packet};

use crate::external::{Exit, find_exit};
use crate::flows::annotation;
use crate::handoff::{self, Step, deliver, enter_peer, hand_off};
use crate::isolated::Pair;
use crate::maps;
use crate::resets::{requeue_reset, take_reset_flow};
use crate::rewrite::forward;
use crate::vxlan::{Outcome, encapsulate, pin_source_port};

/// On each endpoint's bridge port. Applies the anti-spoofing checks.
pub(crate) fn from_endpoint(packet: Packet) -> Action {
    packet.set_tc_index(0);
    let Some(network) = maps::network(packet.slot()) else { return Action::DECLINE };
    let mut frame = Frame::default();
    let is_parsed = packet.parse(0, &mut frame);
    let mut to = None;
    if frame.ethernet.destination != network.router {
        // The bridge sends no frame back to the port that it came from.
        to = maps::endpoint(network.vni, frame.ethernet.destination)
            .filter(|to| to.port != packet.device() && frame.has_address_of(End::Destination, to));
        if to.is_none() {
            return Action::DECLINE;
        }
    } else if !is_parsed || network.uplink == 0 && !network.has_mesh.get() {
        return Action::DECLINE;
    }
    let Some(from) = maps::endpoint(network.vni, frame.ethernet.source) else {
        return Action::DECLINE;
    };
    if from.port != packet.device()
        || !frame.has_address_of(End::Source, &from)
        || !handoff::fits(packet, network.handoff, network, &frame)
    {
        return Action::DECLINE;
    }
    if is_parsed && frame.is_reset() && take_reset_flow(network.vni, &from, to.as_deref(), &frame) {
        return requeue_reset(packet, network, &frame, false);
    }
    let Some(mut to) = to else { return send_external(packet, network, &from, &mut frame) };
    let mut step = Step::TO_PORT;
    if from.is_isolated() || to.is_isolated() {
        let pair = Pair { vni: network.vni, from: &from, to: &to };
        let passes = if is_parsed {
            pair.passes(packet, &frame)
        } else {
            pair.passes_error(packet, &mut frame)
        };
        if !passes {
            return Action::DECLINE;
        }
        if !forward(packet, &mut frame) {
            return Action::DROP;
        }
        step = Step::for_routed(&frame);
    } else if !is_parsed {
        return Action::DECLINE;
    }
    if to.is_local() {
        deliver(packet, step, to.port)
    } else {
        send_remote(packet, network, &mut to)
    }
}

fn send_remote(packet: Packet, network: &Network, to: &mut Endpoint) -> Action {
    pin_source_port(packet);
    if !packet.is_gso() {
        return hand_off(packet, network.handoff, Step::TO_TUNNEL);
    }
    // `to_underlay` would return it.
    maps::record_use(to);
    Action::send(network.tunnel)
}

fn send_external(packet: Packet, network: &Network, from: &Endpoint, frame: &mut Frame) -> Action {
    if !frame.is_external(End::Destination, network) {
        return Action::DECLINE;
    }
    let exit = find_exit(packet, network, from, frame);
    match exit {
        Exit::Discard => return Action::DROP,
        Exit::Client => return enter_peer(packet, network.uplink),
        Exit::Router => {
            packet.set_tc_index(annotation::TO_EXTERNAL);
            return Action::receive(network.bridge);
        }
        Exit::Uplink | Exit::IngressHost => {}
    }
    frame.ethernet.source = network.router;
    if !forward(packet, frame) {
        return Action::DROP;
    }
    if exit == Exit::Uplink {
        return enter_peer(packet, network.uplink);
    }
    pin_source_port(packet);
    hand_off(packet, network.handoff, Step::TO_TUNNEL)
}

/// On the host's end of the handoff link. Returns what it cannot send to `from_handoff`, for the VXLAN
/// device.
pub(crate) fn to_underlay(packet: Packet) -> Action {
    if Step::for_packet(packet) != Step::TO_TUNNEL {
        return Action::DROP;
    }
    let mut frame = Frame::default();
    if let Some(network) = maps::network(packet.slot())
        && packet.parse(0, &mut frame)
        && frame.segment_len <= network.mtu
        && let Some(mut to) = maps::endpoint(network.vni, frame.ethernet.destination)
        && !to.is_local()
    {
        maps::record_use(&mut to);
        // With a constant family, the verifier knows the offsets and lengths of the headers.
        let outcome = if to.vtep.is_ipv4() {
            encapsulate(packet, Family::V4, &frame, network, &to)
        } else {
            encapsulate(packet, Family::V6, &frame, network, &to)
        };
        match outcome {
            Outcome::Done => return Action::send(to.device),
            Outcome::Damaged => return Action::DROP,
            Outcome::Unchanged => {}
        }
    }
    hand_off(packet, packet.device(), Step::TO_TUNNEL)
}
