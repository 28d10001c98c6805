//! Decides which packets of published ports and of outbound connections may skip the network's router.

use fastpath_core::flow::{Candidate, Kind};
use fastpath_core::frame::Frame;
use fastpath_core::policy::{Server, is_client_port};
use fastpath_core::tables::{Endpoint, Network};
use fastpath_core::wire::{End, SYN, UDP};
use kernel::{Packet, Value, tick};

use crate::flows::{continues, open_untracked, propose};
use crate::maps;
use crate::published::{Translation, translate_reply};

/// A packet that another host's router has forwarded to a local endpoint.
pub(crate) fn passes_from_mesh(
    packet: Packet,
    network: &Network,
    router: &Endpoint,
    to: &Endpoint,
    frame: &Frame,
) -> bool {
    if !frame.has_hops_left()
        || !frame.has_address_of(End::Destination, to)
        || !frame.is_external(End::Source, network)
    {
        return false;
    }
    let mut candidate = Candidate::via_mesh(network.vni, router, to, frame);
    let server = Server { vni: network.vni, endpoint: to, end: End::Destination };
    if let Some(flow) = maps::flow(&candidate.key)
        && continues(flow, &candidate, frame)
        && server.allows_all(frame, maps::has_rule)
    {
        return true;
    }
    candidate.flow.mac = frame.ethernet.source;
    propose(packet, &candidate);
    false
}

/// Where a local endpoint's packet to an external address leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Router,
    Uplink,
    /// The frame has got the MAC of that host's router.
    IngressHost,
    /// The packet is translated, and ready for the uplink.
    Client,
    Discard,
}

pub(crate) fn find_exit(
    packet: Packet,
    network: &Network,
    from: &Endpoint,
    frame: &mut Frame,
) -> Exit {
    if !frame.has_hops_left() {
        return Exit::Router;
    }
    let mut candidate = Candidate::sent(Kind::OUTBOUND, network.vni, frame);
    candidate.flow.serials[0] = from.serial;
    // A published port's client could have the same addresses and ports as a connection from a
    // server's port. Only conntrack resolves such a clash.
    if frame.control_flags() == SYN
        && network.uplink != 0
        && is_client_port(frame.port(End::Source))
        && !from.is_restricted.get()
    {
        candidate.flow.mac = frame.ethernet.source;
        return if open_untracked(&mut candidate) { Exit::Uplink } else { Exit::Router };
    }
    let Some(mut flow) = maps::flow(&candidate.key) else { return Exit::Router };
    if flow.kind == Kind::PUBLISHED {
        return match translate_reply(packet, network, from, flow, &mut candidate, frame) {
            Translation::Translated => Exit::Client,
            Translation::Damaged => Exit::Discard,
            Translation::NotCached | Translation::Reset => Exit::Router,
        };
    }
    let exit = if flow.kind == Kind::MESH {
        frame.ethernet.destination = flow.mac;
        let router = maps::endpoint(network.vni, frame.ethernet.destination);
        candidate.flow.serials[1] = router.map_or(0, |router| router.serial);
        Exit::IngressHost
    } else {
        // `from_router` does not see packets that leave through the uplink. The replies keep
        // conntrack current.
        if frame.protocol == UDP {
            flow.reply_tick = tick();
        }
        Exit::Uplink
    };
    if continues(flow, &candidate, frame) { exit } else { Exit::Router }
}

/// The local endpoint that may get a packet from the uplink directly. `frame` gets its MAC.
pub(crate) fn find_recipient(
    packet: Packet,
    network: &Network,
    frame: &mut Frame,
) -> Option<Value<Endpoint>> {
    if !is_client_port(frame.port(End::Destination))
        || !frame.has_hops_left()
        || !frame.is_external(End::Source, network)
    {
        return None;
    }
    let mut candidate = Candidate::received(Kind::OUTBOUND, network.vni, frame);
    if let Some(flow) = maps::flow(&candidate.key) {
        frame.ethernet.destination = flow.mac;
        let to = maps::endpoint(network.vni, frame.ethernet.destination);
        candidate.flow.serials[0] = to.as_ref().map_or(0, |to| to.serial);
        if continues(flow, &candidate, frame) {
            return to;
        }
    }
    propose(packet, &candidate);
    None
}
