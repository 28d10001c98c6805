//! The programs of the [flow stage](fastpath_core::stage).
//!
//! ```text
//! sandbox -> port: check_port ------> br0 -> router -> br0: check_router -> port or tunnel
//! other host -> vx0: check_tunnel --> br0 -> port
//! ```
//!
//! Each is a direct-action filter. It stamps its verdict on the packet, and lets the packet continue.
//!
//! Run `build.sh` after a change, and commit its output with it.

#![no_std]
#![no_main]
#![deny(unsafe_code)]

mod maps;

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use fastpath_core::stage::maps::Expiry;
use fastpath_core::stage::{Origin, Verdict, check, table};
use fastpath_core::wire::Ethernet;
use kernel::{Action, Packet, tick};
use zerocopy::IntoBytes as _;

use crate::maps::KernelMaps;

/// On the ingress of each endpoint's bridge port.
#[classifier]
fn check_port(context: TcContext) -> i32 {
    let packet = Packet::new(&context);
    stamp(packet, Origin::port(packet.device()))
}

/// On the ingress of each tunnel device.
#[classifier]
fn check_tunnel(context: TcContext) -> i32 {
    stamp(Packet::new(&context), Origin::TUNNEL)
}

/// On the egress of the bridge device, where packets from the uplink have passed the router's NAT.
#[classifier]
fn check_router(context: TcContext) -> i32 {
    let packet = Packet::new(&context);
    // A packet from the bridge keeps its verdict, or stays without one. The router's IPv6 fragments
    // lose their ingress device, so the bridge's rules must stamp a frame that has none.
    if packet.ingress_device() == packet.device() || Verdict::is_stamp(packet.priority()) {
        return Action::DECLINE.code();
    }
    stamp(packet, Origin::HOST)
}

/// Never attached. The agent runs it on an [`Expiry`], and it returns 1 if that flow has expired.
#[classifier]
fn expire(context: TcContext) -> i32 {
    let mut expiry = Expiry::default();
    let is_read = Packet::new(&context).load(Ethernet::LEN, expiry.as_mut_bytes());
    (is_read && table::expire(&mut KernelMaps::default(), &expiry)).into()
}

fn stamp(packet: Packet, origin: Origin) -> i32 {
    let verdict = match maps::network(packet.slot()) {
        // The device has moved a VLAN tag out of the frame.
        Some(network) if packet.vlan_present() == 0 => {
            check(&mut KernelMaps::default(), network, origin, &packet, tick())
        }
        _ => Verdict::Unchecked,
    };
    packet.set_priority(verdict.stamp());
    Action::DECLINE.code()
}
