//! The fast path: forwards unicast TCP and UDP without the bridge, the router, the VXLAN device or
//! the host's IP stack.
//!
//! ```text
//!            network's namespace              |             host
//! sandbox -> port: from_endpoint -> fp0 ======|=> ov-x<vni>: to_underlay -> NIC
//! sandbox <- port <- fp0: from_handoff <======|== ov-x<vni> <- NIC: from_underlay
//! sandbox <- port <- vx0: from_tunnel <-------|-- UDP <------- NIC
//! sandbox <- port <- up0: from_uplink <=======|== ov-<vni> <-- NAT
//! ```
//!
//! The programs are direct-action filters on clsact ingress, except for `from_router` on the egress
//! of `br0`. The bridge path is the reference: a packet that its rules could drop, count or
//! translate is declined, and continues there unchanged. Only [`published`] counts and translates.
//!
//! Run `build.sh` after a change, and commit its output with it.

#![no_std]
#![no_main]
#![deny(unsafe_code)]

mod external;
mod flows;
mod handoff;
mod inbound;
mod isolated;
mod maps;
mod order;
mod outbound;
mod published;
mod resets;
mod rewrite;
mod router;
mod vxlan;

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use kernel::Packet;

#[classifier]
fn from_endpoint(context: TcContext) -> i32 {
    outbound::from_endpoint(Packet::new(&context)).code()
}

#[classifier]
fn to_underlay(context: TcContext) -> i32 {
    outbound::to_underlay(Packet::new(&context)).code()
}

#[classifier]
fn from_underlay(context: TcContext) -> i32 {
    inbound::from_underlay(Packet::new(&context)).code()
}

#[classifier]
fn from_handoff(context: TcContext) -> i32 {
    inbound::from_handoff(Packet::new(&context)).code()
}

#[classifier]
fn from_tunnel(context: TcContext) -> i32 {
    inbound::from_tunnel(Packet::new(&context)).code()
}

#[classifier]
fn from_uplink(context: TcContext) -> i32 {
    router::from_uplink(Packet::new(&context)).code()
}

#[classifier]
fn from_router(context: TcContext) -> i32 {
    router::from_router(Packet::new(&context)).code()
}

/// Never attached. The agent runs it once on an IPv4 packet, and it returns 1 if the kernel can
/// decapsulate a GSO packet.
#[classifier]
fn probe(context: TcContext) -> i32 {
    vxlan::can_decapsulate_gso(Packet::new(&context)).into()
}
