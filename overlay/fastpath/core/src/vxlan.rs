//! Builds and checks the outer headers, in the format of the kernel's VXLAN device.
//!
//! The functions take the outer IP version as `family`.

use core::mem::offset_of;

use zerocopy::{FromBytes, Immutable, IntoBytes, transmute_mut, transmute_ref};

use crate::checksum::{finish, sum_words};
use crate::frame::Frame;
use crate::tables::{Endpoint, Network};
use crate::wire::{ACK, Be16, Be32, Ethernet, Family, Ipv4, Ipv6, PSH, UDP};

const HAS_VNI: Be32 = Be32::new(0x0800_0000);
/// The kernel's default `ip_default_ttl`.
const TTL: u8 = 64;
/// The start of the kernel's default `ip_local_port_range`.
const FIRST_SOURCE_PORT: u16 = 32768;
const SOURCE_PORTS: u64 = 60999 - FIRST_SOURCE_PORT as u64;
const NOT_ECT: u8 = 0;
const ECT_0: u8 = 2;
const CONGESTION: u8 = 3;

/// What encapsulation inserts between a frame's Ethernet header and its IP header.
pub const fn overhead(family: Family) -> u32 {
    family.header_len() + Tunnel::LEN + Ethernet::LEN
}

/// The kernel's choice among the source ports. All packets of a flow need the same port, for ECMP,
/// RSS and GRO.
pub const fn source_port(flow_hash: u32) -> Be16 {
    Be16::new(FIRST_SOURCE_PORT + source_port_index(flow_hash) as u16)
}

/// Rounds a flow hash down to a value for which all kernels choose the same source port. They differ
/// in whether their range includes the last port.
pub const fn portable_hash(flow_hash: u32) -> u32 {
    let hash = ((source_port_index(flow_hash) << 32) / SOURCE_PORTS + 1) as u32;
    hash ^ hash << 16
}

const fn source_port_index(flow_hash: u32) -> u64 {
    ((flow_hash ^ flow_hash << 16) as u64 * SOURCE_PORTS) >> 32
}

/// The UDP and VXLAN headers.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Tunnel {
    source_port: Be16,
    destination_port: Be16,
    len: Be16,
    checksum: u16,
    flags: Be32,
    /// In the upper 24 bits. The rest is reserved.
    vni: Be32,
}

impl Tunnel {
    const LEN: u32 = size_of::<Self>() as u32;
}

/// The headers before the inner IP header.
#[derive(Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C, align(8))]
pub struct Outer {
    /// Aligns the IP header.
    padding: u16,
    /// The outer Ethernet header.
    pub ethernet: Ethernet,
    /// Holds an [`OverIpv4`] on an IPv4 underlay.
    headers: OverIpv6,
}

#[derive(Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct OverIpv6 {
    ip: Ipv6,
    tunnel: Tunnel,
    inner: Ethernet,
    unused: u16,
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct OverIpv4 {
    ip: Ipv4,
    tunnel: Tunnel,
    inner: Ethernet,
    unused: [u16; 11],
}

/// An unsegmented frame on its way to another host.
#[derive(Clone, Copy)]
pub struct Outgoing<'a> {
    /// Its headers.
    pub frame: &'a Frame,
    /// Its length in bytes.
    pub len: u32,
    /// Its network.
    pub network: &'a Network,
    /// Its recipient.
    pub to: &'a Endpoint,
    /// The outer [`source_port`].
    pub source_port: Be16,
}

impl Outgoing<'_> {
    /// Whether the frame fits into one outer packet.
    pub const fn fits_one_packet(&self) -> bool {
        self.len + Tunnel::LEN + Family::V4.header_len() <= u16::MAX as u32
    }
}

impl Outer {
    /// The bytes that replace a frame's Ethernet header.
    pub fn bytes(&self, family: Family) -> &[u8] {
        let len = Ethernet::LEN + overhead(family);
        &self.as_bytes()[offset_of!(Self, ethernet)..][..len as usize]
    }

    /// The place for a received packet's IP, UDP and VXLAN headers.
    pub fn received_mut(&mut self, family: Family) -> &mut [u8] {
        &mut self.headers.as_mut_bytes()[..(family.header_len() + Tunnel::LEN) as usize]
    }

    /// Writes all headers except for the outer MACs. Only IPv4 uses `id`.
    pub fn encapsulate(&mut self, family: Family, packet: &Outgoing<'_>, id: Be16) {
        let Outgoing { frame, network, to, source_port, len } = *packet;
        let udp_len = (Tunnel::LEN + len) as u16;
        let tunnel = Tunnel {
            source_port,
            destination_port: network.udp_port,
            len: Be16::new(udp_len),
            checksum: 0,
            flags: HAS_VNI,
            vni: Be32::new(network.vni << 8),
        };
        self.ethernet.ether_type = family.ether_type();
        match family {
            Family::V4 => {
                let headers = self.over_ipv4_mut();
                headers.ip = Ipv4 {
                    version: Ipv4::VERSION_WITHOUT_OPTIONS,
                    service: outer_ecn(frame),
                    total_len: Be16::new(udp_len + family.header_len() as u16),
                    id,
                    ttl: TTL,
                    protocol: UDP,
                    addresses: [to.source.ipv4(), to.vtep.ipv4()],
                    ..Ipv4::default()
                };
                headers.ip.update_checksum();
                headers.inner = frame.ethernet;
            }
            Family::V6 => {
                self.headers.ip = Ipv6 {
                    prefix: [6 << 4, outer_ecn(frame) << 4, 0, 0],
                    payload_len: tunnel.len,
                    next_header: UDP,
                    hop_limit: TTL,
                    addresses: [to.source, to.vtep],
                };
                self.headers.inner = frame.ethernet;
            }
        }
        *self.tunnel_mut(family) = tunnel;
        let checksum = self.udp_checksum(family, frame);
        self.tunnel_mut(family).checksum = if checksum == 0 { u16::MAX } else { checksum };
    }

    /// Whether these are the headers of a whole VXLAN packet with no reserved bit set, on any UDP
    /// port. `len` includes the outer Ethernet header.
    pub fn is_vxlan(&self, family: Family, len: u32) -> bool {
        let ip_len = len.wrapping_sub(Ethernet::LEN);
        let tunnel = self.tunnel(family);
        let protocol = match family {
            Family::V4 => self.over_ipv4().ip.protocol,
            Family::V6 => self.headers.ip.next_header,
        };
        protocol == UDP
            && tunnel.flags == HAS_VNI
            && tunnel.vni.0 & Be32::new(0xff).0 == 0
            && u32::from(tunnel.len.get()) == ip_len.wrapping_sub(family.header_len())
            && match family {
                Family::V4 => self.over_ipv4().ip.is_plain(ip_len),
                Family::V6 => self.headers.ip.is_plain(ip_len),
            }
    }

    /// The packet's network.
    pub fn vni(&self, family: Family) -> u32 {
        self.tunnel(family).vni.get() >> 8
    }

    /// The UDP port that the packet was sent to.
    pub fn destination_port(&self, family: Family) -> Be16 {
        self.tunnel(family).destination_port
    }

    /// Whether the packet was sent by the host of `from`, to this host.
    pub fn is_from_host_of(&self, family: Family, from: &Endpoint) -> bool {
        if from.underlay_family() != family {
            return false;
        }
        match family {
            Family::V4 => {
                let [source, destination] = self.over_ipv4().ip.addresses;
                source == from.vtep.ipv4() && destination == from.source.ipv4()
            }
            Family::V6 => {
                let [source, destination] = &self.headers.ip.addresses;
                *source == from.vtep && *destination == from.source
            }
        }
    }

    /// Checks the outer UDP checksum against the headers. The sandbox completes the check when it
    /// verifies the inner checksum. GRO has verified the segments of a packet that `is_merged`.
    pub fn has_valid_checksum(&self, family: Family, frame: &Frame, is_merged: bool) -> bool {
        if self.tunnel(family).checksum == 0 {
            return family == Family::V4;
        }
        is_merged || self.udp_checksum(family, frame) == 0
    }

    /// Whether the packet needs the VXLAN device, or gains from it.
    pub fn is_for_vxlan_device(&self, family: Family, frame: &Frame, is_merged: bool) -> bool {
        let ecn = match family {
            Family::V4 => self.over_ipv4().ip.ecn(),
            Family::V6 => self.headers.ip.ecn(),
        };
        // A mark that a router has set must be copied to the inner header.
        if ecn != NOT_ECT && ecn != outer_ecn(frame) {
            return true;
        }
        // More segments follow, and the NIC has not merged them. The device's GRO does.
        !is_merged && frame.payload_len != 0 && frame.tcp_flags & (ACK | PSH) == ACK
    }

    /// The outer UDP checksum of an unsegmented packet, or 0 if it already has the right one.
    fn udp_checksum(&self, family: Family, frame: &Frame) -> u16 {
        let tunnel = self.tunnel(family);
        let addresses = match family {
            Family::V4 => self.over_ipv4().ip.address_sum(),
            Family::V6 => self.headers.ip.address_sum(),
        };
        let pseudo_header =
            addresses + u64::from(Be16::new(UDP.into()).0) + u64::from(tunnel.len.0);
        finish(pseudo_header + sum_words::<4>(transmute_ref!(tunnel)) + frame.sum())
    }

    fn over_ipv4(&self) -> &OverIpv4 {
        transmute_ref!(&self.headers)
    }

    fn over_ipv4_mut(&mut self) -> &mut OverIpv4 {
        transmute_mut!(&mut self.headers)
    }

    fn tunnel(&self, family: Family) -> &Tunnel {
        match family {
            Family::V4 => &self.over_ipv4().tunnel,
            Family::V6 => &self.headers.tunnel,
        }
    }

    fn tunnel_mut(&mut self, family: Family) -> &mut Tunnel {
        match family {
            Family::V4 => &mut self.over_ipv4_mut().tunnel,
            Family::V6 => &mut self.headers.tunnel,
        }
    }
}

/// RFC 3168, 9.1.1: the outer header copies the inner ECN field, except for a congestion mark.
fn outer_ecn(frame: &Frame) -> u8 {
    if frame.ecn == CONGESTION { ECT_0 } else { frame.ecn }
}
