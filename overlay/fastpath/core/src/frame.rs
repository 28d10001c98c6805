//! Parses and checks the Ethernet frames that endpoints exchange.
//!
//! A [`Frame`] is a copy of a packet's headers. That works for non-linear packets too, and leaves a
//! declined packet untouched.

use core::mem::offset_of;

use zerocopy::{FromBytes, Immutable, IntoBytes, transmute_mut, transmute_ref};

use crate::checksum::{finish, sum_words};
use crate::tables::{Endpoint, Network};
use crate::wire::{
    ACK, Address, Be16, Be32, End, Ethernet, FIN, Family, Ipv4, Ipv6, RST, SYN, TCP, Transport, UDP,
};

/// A frame's headers, and what [`Frame::parse`] derives from them.
#[derive(Clone, Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C, align(8))]
pub struct Frame {
    /// Aligns the IP header.
    padding: u16,
    /// The Ethernet header.
    pub ethernet: Ethernet,
    /// Holds an [`OverIpv4`] in an IPv4 frame.
    headers: OverIpv6,
    /// The length of the TCP or UDP header and payload.
    transport_len: u32,
    /// The length of the TCP or UDP payload.
    pub payload_len: u32,
    /// The length of the longest IP packet that this becomes on a wire.
    pub segment_len: u32,
    /// TCP's sequence number.
    pub(crate) sequence: Be32,
    /// TCP's acknowledgement number.
    pub(crate) acknowledgement: Be32,
    /// By [`End`].
    pub(crate) ports: [Be16; 2],
    /// TCP's flags, or 0.
    pub tcp_flags: u8,
    /// The IP protocol's number.
    pub protocol: u8,
    pub(crate) ecn: u8,
    unused: u8,
}

#[derive(Clone, Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct OverIpv6 {
    ip: Ipv6,
    transport: Transport,
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct OverIpv4 {
    ip: Ipv4,
    transport: Transport,
    unused: [u32; 5],
}

impl Frame {
    /// The offset of the first header in this struct.
    pub const START: usize = offset_of!(Self, ethernet);
    /// The length of the shortest headers that [`Self::parse`] accepts.
    pub const MIN_HEADERS: u32 = Ethernet::LEN + Family::V4.header_len() + Transport::UDP_LEN;
    /// The most bytes that [`Self::parse`] reads.
    pub const MAX_HEADERS: u32 = Ethernet::LEN + size_of::<OverIpv6>() as u32;
    /// The length of the longest frame, which has the longest IP packet.
    pub const MAX_LEN: u32 = Ethernet::LEN + u16::MAX as u32;

    /// The headers' bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.as_bytes()[Self::START..][..Self::MAX_HEADERS as usize]
    }

    /// The place for the first bytes of a packet.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.as_mut_bytes()[Self::START..][..Self::MAX_HEADERS as usize]
    }

    /// Derives the other fields from the headers of a frame of `len` bytes. `gso_size` is the payload
    /// of each segment, or 0 if the frame is not segmented later.
    ///
    /// Accepts only well-formed, unfragmented TCP and UDP without IP options, extension headers or
    /// padding. A refused frame still has its addresses and its `protocol`.
    pub fn parse(&mut self, len: u32, gso_size: u32) -> bool {
        let ip_len = len.wrapping_sub(Ethernet::LEN);
        if self.is_ipv4() {
            self.protocol = self.ipv4().protocol;
            self.ecn = self.ipv4().ecn();
            self.ipv4().is_plain(ip_len) && self.parse_transport(Family::V4, ip_len, gso_size)
        } else {
            self.protocol = self.ipv6().next_header;
            self.ecn = self.ipv6().ecn();
            self.is_plain_ipv6(ip_len) && self.parse_transport(Family::V6, ip_len, gso_size)
        }
    }

    pub(crate) fn is_plain_ipv6(&self, ip_len: u32) -> bool {
        self.ethernet.ether_type == Family::V6.ether_type() && self.ipv6().is_plain(ip_len)
    }

    fn parse_transport(&mut self, family: Family, ip_len: u32, gso_size: u32) -> bool {
        let header = match family {
            Family::V4 => self.over_ipv4().transport,
            Family::V6 => self.headers.transport,
        };
        let len = ip_len.wrapping_sub(family.header_len());
        let header_len = match self.protocol {
            TCP => {
                self.sequence = header.sequence;
                self.acknowledgement = header.acknowledgement;
                self.tcp_flags = header.flags;
                u32::from(header.data_offset >> 4) * 4
            }
            // [`Self::sum`] needs a checksum that covers the rest of the packet.
            UDP if header.has_udp_checksum()
                && header.udp_len() == len
                && !header.ports.into_iter().any(is_dhcp_port) =>
            {
                Transport::UDP_LEN
            }
            _ => return false,
        };
        if header_len > len || self.protocol == TCP && header_len < size_of::<Transport>() as u32 {
            return false;
        }
        self.ports = header.ports;
        self.transport_len = len;
        self.payload_len = len - header_len;
        self.segment_len =
            if gso_size == 0 { ip_len } else { family.header_len() + header_len + gso_size };
        true
    }

    /// Whether the frame has IPv4. Any other is taken for IPv6.
    pub fn is_ipv4(&self) -> bool {
        self.ethernet.ether_type == Family::V4.ether_type()
    }

    /// The IP version.
    pub fn family(&self) -> Family {
        if self.is_ipv4() { Family::V4 } else { Family::V6 }
    }

    /// The offset of the TCP or UDP header in the frame.
    pub fn transport_offset(&self) -> u32 {
        Ethernet::LEN + self.family().header_len()
    }

    fn over_ipv4(&self) -> &OverIpv4 {
        transmute_ref!(&self.headers)
    }

    pub(crate) fn ipv4(&self) -> &Ipv4 {
        &self.over_ipv4().ip
    }

    fn ipv4_mut(&mut self) -> &mut Ipv4 {
        let headers: &mut OverIpv4 = transmute_mut!(&mut self.headers);
        &mut headers.ip
    }

    pub(crate) fn ipv6(&self) -> &Ipv6 {
        &self.headers.ip
    }

    /// An address of an IPv4 frame.
    pub fn ipv4_address(&self, end: End) -> Be32 {
        self.ipv4().addresses[end as usize]
    }

    /// An address of an IPv6 frame.
    pub fn ipv6_address(&self, end: End) -> &Address {
        &self.ipv6().addresses[end as usize]
    }

    /// One of the frame's IP addresses.
    pub fn address(&self, end: End) -> Address {
        if self.is_ipv4() {
            Address::from_ipv4(self.ipv4_address(end))
        } else {
            *self.ipv6_address(end)
        }
    }

    /// One of the frame's TCP or UDP ports.
    pub fn port(&self, end: End) -> Be16 {
        self.ports[end as usize]
    }

    /// Replaces the address and the port of one end. No checksum changes.
    pub fn set_end(&mut self, end: End, address: &Address, port: Be16) {
        self.ports[end as usize] = port;
        if self.is_ipv4() {
            self.ipv4_mut().addresses[end as usize] = address.ipv4();
        } else {
            self.headers.ip.addresses[end as usize] = *address;
        }
    }

    /// TCP's flags that open, acknowledge and close.
    pub fn control_flags(&self) -> u8 {
        self.tcp_flags & (SYN | FIN | RST | ACK)
    }

    /// Whether this is a TCP reset.
    pub fn is_reset(&self) -> bool {
        self.tcp_flags & RST != 0
    }

    /// Whether a router would forward the packet.
    pub fn has_hops_left(&self) -> bool {
        let hops = if self.is_ipv4() { self.ipv4().ttl } else { self.ipv6().hop_limit };
        hops > 1
    }

    /// Decrements the TTL, and updates the checksum of an IPv4 header.
    pub fn take_hop(&mut self) {
        if self.is_ipv4() {
            let header = self.ipv4_mut();
            header.ttl = header.ttl.wrapping_sub(1);
            header.update_checksum();
        } else {
            self.headers.ip.hop_limit = self.headers.ip.hop_limit.wrapping_sub(1);
        }
    }

    /// Whether one of the frame's IP addresses is the endpoint's.
    pub fn has_address_of(&self, end: End, endpoint: &Endpoint) -> bool {
        if self.is_ipv4() {
            endpoint.ipv4 != Be32(0) && self.ipv4_address(end) == endpoint.ipv4
        } else {
            endpoint.ipv6 != Address::UNSPECIFIED && *self.ipv6_address(end) == endpoint.ipv6
        }
    }

    /// Whether the frame's IP addresses are those of the two endpoints.
    pub fn is_between(&self, from: &Endpoint, to: &Endpoint) -> bool {
        self.has_address_of(End::Source, from) && self.has_address_of(End::Destination, to)
    }

    /// Whether an address is unicast, and is routed beyond the network and its router.
    pub fn is_external(&self, end: End, network: &Network) -> bool {
        if self.is_ipv4() {
            let own = &network.ipv4;
            let address = self.ipv4_address(end);
            matches!(address.get() >> 24, 1..=126 | 128..=223)
                && address != own.uplink.ipv4()
                && address.0 & own.mask.ipv4().0 != own.subnet.ipv4().0
        } else {
            let own = &network.ipv6;
            let address = self.ipv6_address(end);
            matches!(Be32(address.0[0]).get() >> 24, 1..0xfe)
                && *address != own.uplink
                && address.masked(&own.mask) != own.subnet
        }
    }

    /// Whether the host has forwarded this packet from a published port.
    pub fn is_published(&self, network: &Network) -> bool {
        if self.is_ipv4() {
            self.ipv4_address(End::Destination) == network.ipv4.uplink.ipv4()
        } else {
            *self.ipv6_address(End::Destination) == network.ipv6.uplink
        }
    }

    /// The sum of the whole frame, provided that its TCP or UDP checksum is valid or will be filled
    /// in by an offload.
    ///
    /// A segment with a valid checksum sums to the complement of its pseudo-header, so the payload
    /// need not be read. The kernel calls this local checksum offload.
    pub(crate) fn sum(&self) -> u64 {
        let [first, second, third, fourth, ..]: &[u32; size_of::<Self>() / 4] =
            transmute_ref!(self);
        let mut sum = sum_words(&[*first, *second, *third, *fourth]);
        let mut pseudo_header = u64::from(Be16::new(self.protocol.into()).0)
            + u64::from(Be16::new(self.transport_len as u16).0);
        // A valid IPv4 header sums to zero. IPv6 addresses are in both the header and the
        // pseudo-header, and cancel out.
        if self.is_ipv4() {
            pseudo_header += self.ipv4().address_sum();
        } else {
            sum += self.ipv6().sum_without_addresses();
        }
        sum + u64::from(finish(pseudo_header))
    }
}

/// The bridge's rules filter DHCP.
fn is_dhcp_port(port: Be16) -> bool {
    matches!(port.get(), 67 | 68 | 546 | 547)
}
