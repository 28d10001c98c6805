//! Repeats the router's DNAT for the established flows of this host's published ports.
//!
//! They are tracked flows: the router picks the backend, and sees the handshake and the close. The
//! host's own DNAT does not pick it, for two reasons. The host's `forward` rules would no longer see
//! the published port. And only the router's conntrack can separate two connections that reach one
//! backend from the same client port through different hosts. A flow whose client port it has changed
//! for that reason is not cached.

use fastpath_core::flow::{Candidate, Flow, Kind, Pick};
use fastpath_core::frame::Frame;
use fastpath_core::tables::{BackendKey, Endpoint, Network};
use fastpath_core::wire::{Address, End, Ethernet, UDP};
use kernel::{Packet, Value, tick};

use crate::flows::{continues, learn, propose};
use crate::maps;
use crate::resets::announce_reset;
use crate::rewrite::translate;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Translation {
    NotCached,
    Translated,
    /// The packet must take the router through the CPU's backlog, behind the FIN of
    /// [`announce_reset`].
    Reset,
    Damaged,
}

/// Translates a request from the uplink. Only a translated one comes with a backend. An enum would
/// have undefined fields, which the verifier refuses to copy.
pub(crate) fn translate_request(
    packet: Packet,
    network: &Network,
    frame: &mut Frame,
) -> (Translation, Option<Value<Endpoint>>) {
    let mut candidate = Candidate::received(Kind::PUBLISHED, network.vni, frame);
    candidate.flow.uplink_port = frame.port(End::Destination);
    let mut translation = Translation::NotCached;
    let backend = pick_backend(&mut candidate, frame);
    if backend.is_some()
        && let Some(flow) = maps::flow(&candidate.key)
        && flow.kind == Kind::PUBLISHED
        && flow.uplink_port == candidate.flow.uplink_port
    {
        translation = check_flow(packet, flow, &candidate, frame, network.uplink);
    }
    if translation == Translation::NotCached {
        propose(packet, &candidate);
    }
    if translation != Translation::Translated {
        return (translation, None);
    }
    frame.ethernet.source = network.router;
    frame.ethernet.destination = candidate.flow.mac;
    let key = &candidate.key;
    if !translate(packet, frame, End::Destination, &key.addresses[0], key.ports[0]) {
        return (Translation::Damaged, None);
    }
    count(packet, frame, End::Destination);
    (Translation::Translated, backend)
}

/// Gives a request the backend that the router has picked for its flow.
fn pick_backend(candidate: &mut Candidate, frame: &Frame) -> Option<Value<Endpoint>> {
    let pick = *maps::pick(&candidate.request_key()).filter(|_| frame.has_hops_left())?;
    let backend = maps::endpoint(candidate.key.vni, pick.mac)?;
    candidate.key.addresses[0] =
        if frame.is_ipv4() { Address::from_ipv4(backend.ipv4) } else { backend.ipv6 };
    candidate.key.ports[0] = pick.port;
    candidate.flow.mac = pick.mac;
    candidate.flow.set_backend(&backend);
    Some(backend)
}

/// Translates a packet from `backend` whose `flow` is that of a published port.
pub(crate) fn translate_reply(
    packet: Packet,
    network: &Network,
    backend: &Endpoint,
    mut flow: Value<Flow>,
    candidate: &mut Candidate,
    frame: &mut Frame,
) -> Translation {
    let port = flow.uplink_port;
    candidate.flow.set_backend(backend);
    // A reply that took the router would be overtaken, so none does while the requests keep conntrack
    // current.
    if frame.protocol == UDP && tick().wrapping_sub(flow.request_tick) <= 1 {
        flow.reply_tick = tick();
    }
    let translation = check_flow(packet, flow, candidate, frame, network.bridge);
    if translation != Translation::Translated {
        return translation;
    }
    count(packet, frame, End::Source);
    frame.ethernet.source = network.router;
    let address = network.uplink_address(frame.family());
    if translate(packet, frame, End::Source, address, port) {
        Translation::Translated
    } else {
        Translation::Damaged
    }
}

/// Translates a packet that another host has sent to this host's router.
pub(crate) fn translate_remote_reply(
    packet: Packet,
    network: &Network,
    frame: &mut Frame,
) -> Translation {
    let mut candidate = Candidate::sent(Kind::PUBLISHED, network.vni, frame);
    if let Some(flow) = maps::flow(&candidate.key)
        && flow.kind == Kind::PUBLISHED
        && frame.has_hops_left()
        && let Some(backend) = maps::endpoint(network.vni, flow.mac)
        && !backend.is_local()
    {
        return translate_reply(packet, network, &backend, flow, &mut candidate, frame);
    }
    Translation::NotCached
}

/// As [`continues`], and checks TCP's numbers. [`Translation::Translated`] means that the caller may
/// translate. A packet that `router_device` receives reaches the router.
fn check_flow(
    packet: Packet,
    mut flow: Value<Flow>,
    candidate: &Candidate,
    frame: &Frame,
    router_device: u32,
) -> Translation {
    // Side 0 is the backend.
    let is_request = candidate.flow.is_client_side_1.get();
    if frame.is_reset() {
        let is_exact = flow.is_exact_reset(is_request, frame);
        maps::forget_flow(&candidate.key);
        if !is_exact {
            return Translation::NotCached;
        }
        let is_announced = announce_reset(packet, frame, router_device);
        return if is_announced { Translation::Reset } else { Translation::Damaged };
    }
    if !flow.stays_in_step(is_request, frame) {
        maps::forget_flow(&candidate.key);
        return Translation::NotCached;
    }
    if continues(flow, candidate, frame) { Translation::Translated } else { Translation::NotCached }
}

/// Counts a packet that has the backend's address at this `end`.
fn count(packet: Packet, frame: &Frame, end: End) {
    let backend = BackendKey {
        address: frame.address(end),
        port: frame.port(end),
        protocol: frame.protocol,
        padding: 0,
    };
    maps::count_bytes(&backend, end, packet.len() - Ethernet::LEN);
}

/// Caches the flow of a request that the router has sent to `backend`.
pub(crate) fn learn_published(
    candidate: &mut Candidate,
    backend: &Endpoint,
    frame: &Frame,
    is_confirmed: bool,
) {
    candidate.flow.set_backend(backend);
    candidate.flow.mac = frame.ethernet.destination;
    if learn(candidate, frame, is_confirmed) {
        let pick = Pick { mac: frame.ethernet.destination, port: frame.port(End::Destination) };
        maps::set_pick(&candidate.request_key(), &pick);
    }
}
