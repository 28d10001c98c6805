//! Passes frames between the host and a network, and delivers them.

use fastpath_core::frame::Frame;
use fastpath_core::tables::Network;
use fastpath_core::wire::UDP;
use kernel::{Action, Packet};

use crate::maps;

/// How a frame continues. A frame on the handoff link has this in its context, with the index of its
/// device. Other frames there come from the kernel's own use of the link.
///
/// During an upgrade, programs of two versions with separate maps exchange frames, so the values
/// must not change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Step(u32);

impl Step {
    pub(crate) const TO_TUNNEL: Self = Self(0x6f76_6f75);
    pub(crate) const TO_PORT: Self = Self(0x6f76_696e);
    /// Through the CPU's backlog, behind the frames that the bridge has sent.
    pub(crate) const TO_PORT_QUEUE: Self = Self(0x6f76_7175);
    /// As if the device had received it.
    pub(crate) const TO_INGRESS: Self = Self(0x6f76_7274);

    pub(crate) fn for_packet(packet: Packet) -> Self {
        Self(packet.step())
    }

    /// The step to the port of a frame that skips the router. Some datagrams of a cached flow take
    /// the router, and the others must not overtake them.
    pub(crate) fn for_routed(frame: &Frame) -> Self {
        if frame.protocol == UDP { Self::TO_PORT_QUEUE } else { Self::TO_PORT }
    }

    pub(crate) fn assign_to(self, packet: Packet) {
        packet.set_step(self.0);
    }
}

/// Whether the handoff link exists and a frame fits the network's MTU. Deleting the link turns stale
/// programs off.
pub(crate) fn fits(packet: Packet, link: u32, network: &Network, frame: &Frame) -> bool {
    link != 0 && frame.segment_len <= network.mtu && packet.fits_device(link, frame.segment_len)
}

/// Continues at the other end of the handoff link.
pub(crate) fn hand_off(packet: Packet, link: u32, step: Step) -> Action {
    step.assign_to(packet);
    Action::redirect_peer(link)
}

/// Enters the IP stack behind a veth device.
pub(crate) fn enter_peer(packet: Packet, device: u32) -> Action {
    // The packet type was derived from the MAC of the first device, and the IP stack drops a packet
    // for another host.
    if !packet.is_for_host() {
        packet.set_for_host();
    }
    Action::redirect_peer(device)
}

pub(crate) fn deliver(packet: Packet, step: Step, device: u32) -> Action {
    packet.clear_metadata();
    if step == Step::TO_INGRESS {
        Action::receive(device)
    } else if step == Step::TO_PORT && maps::kernel_features().counts_peer_redirects.get() {
        enter_peer(packet, device)
    } else {
        Action::send(device)
    }
}
