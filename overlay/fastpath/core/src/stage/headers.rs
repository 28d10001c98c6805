//! Reads the IP and transport headers of any packet.
//!
//! This parser is a security boundary: it must find the same protocol and ports as the recipient's
//! kernel, or else refuse the packet. It verifies no checksum, because the recipient does.

use zerocopy::{FromBytes, IntoBytes};

use crate::wire::{
    Address, Be16, Be32, End, Family, ICMP, ICMPV6, Ipv4, Ipv6, SCTP, TCP, Transport, UDP, UDP_LITE,
};

/// The most IPv6 extension headers in a packet. RFC 8200, section 4.1, recommends at most 6.
pub const MAX_EXTENSIONS: usize = 8;

const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const DESTINATION_OPTIONS: u8 = 60;

const IPV4_FRAGMENT_OFFSET: u16 = 0x1fff;
const IPV4_MORE_FRAGMENTS: u16 = 0x2000;
const IPV6_FRAGMENT_OFFSET: u16 = 0xfff8;
const IPV6_MORE_FRAGMENTS: u16 = 0x0001;

/// The length of an ICMP header, and of the part of a transport header that an error must quote.
const SHORT_HEADER_LEN: u32 = 8;

/// An Ethernet frame.
pub trait Source {
    /// Its length in bytes.
    fn frame_len(&self) -> u32;
    /// Whether it is segmented later.
    fn is_gso(&self) -> bool;
    /// Fills `bytes` from an offset. Returns `false` if the frame is too short.
    fn load(&self, offset: u32, bytes: &mut [u8]) -> bool;
}

/// How a packet relates to a flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    /// A TCP segment.
    Segment,
    /// A packet of another protocol, which either end may send first.
    #[default]
    Datagram,
    /// An ICMP request, such as a ping.
    Query,
    /// The reply to one.
    QueryReply,
    /// An ICMP error, which quotes a packet.
    Error,
    /// A fragment without the transport header.
    LaterFragment,
}

/// The fields of a packet that the stage uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers {
    /// By [`End`].
    pub addresses: [Address; 2],
    /// By [`End`], or zeros. The port of an ICMP query's client is its identifier, and that of its
    /// server is the request's type and code.
    pub ports: [Be16; 2],
    /// The ID of a fragmented packet. In IPv4 it includes the protocol.
    pub fragment_id: u32,
    /// The IP protocol's number, after any extension headers.
    pub protocol: u8,
    /// TCP's flags, or 0.
    pub tcp_flags: u8,
    /// See [`Kind`].
    pub kind: Kind,
    /// Whether the packet is a fragment.
    pub is_fragment: bool,
    /// The offset of the next header in the frame.
    offset: u32,
    /// The offset at which the recipient stops reading.
    end: u32,
}

impl Headers {
    /// Parses the packet at `offset` into an empty value. Returns `false` if it is malformed, or is
    /// an ICMP message that belongs to no flow, such as neighbour discovery.
    pub fn parse(&mut self, source: &impl Source, family: Family, offset: u32) -> bool {
        self.offset = offset;
        self.end = source.frame_len();
        self.parse_ip(source, family, false)
            && (self.kind == Kind::LaterFragment || self.parse_transport(source, family, false))
    }

    /// Parses the packet that `error` quotes into an empty value. Returns `false` unless the quote
    /// identifies a flow.
    pub fn parse_quote(&mut self, source: &impl Source, family: Family, error: &Self) -> bool {
        self.offset = error.offset + SHORT_HEADER_LEN;
        self.end = error.end;
        self.parse_ip(source, family, true)
            && self.kind != Kind::LaterFragment
            && self.parse_transport(source, family, true)
            && self.kind != Kind::Error
    }

    /// One of the packet's addresses.
    pub fn address(&self, end: End) -> &Address {
        &self.addresses[end as usize]
    }

    /// One of its ports.
    pub fn port(&self, end: End) -> Be16 {
        self.ports[end as usize]
    }

    /// A quoted packet is cut short, so its length field is ignored.
    fn parse_ip(&mut self, source: &impl Source, family: Family, is_quote: bool) -> bool {
        match family {
            Family::V4 => self.parse_ipv4(source, is_quote),
            Family::V6 => self.parse_ipv6(source, is_quote) && self.skip_extensions(source),
        }
    }

    fn parse_ipv4(&mut self, source: &impl Source, is_quote: bool) -> bool {
        let mut ip = Ipv4::default();
        if !self.read(source, &mut ip) || ip.version >> 4 != 4 {
            return false;
        }
        let header_len = u32::from(ip.version & 0xf) * 4;
        if header_len < Family::V4.header_len()
            || !is_quote && !self.limit(source, ip.total_len, 0)
            || !self.skip(header_len)
        {
            return false;
        }
        self.addresses = ip.addresses.map(Address::from_ipv4);
        self.protocol = ip.protocol;
        let is_later = ip.fragment.get() & IPV4_FRAGMENT_OFFSET != 0;
        let has_more = ip.fragment.get() & IPV4_MORE_FRAGMENTS != 0;
        if is_later || has_more {
            let id = u32::from(ip.id.0) << 8 | u32::from(ip.protocol);
            self.start_fragment(id, is_later, has_more);
        }
        true
    }

    fn parse_ipv6(&mut self, source: &impl Source, is_quote: bool) -> bool {
        let mut ip = Ipv6::default();
        let header_len = Family::V6.header_len();
        if !self.read(source, &mut ip) || ip.prefix[0] >> 4 != 6 {
            return false;
        }
        self.addresses = ip.addresses;
        self.protocol = ip.next_header;
        // A v4-mapped address would find the entries of an IPv4 address.
        !ip.addresses[0].is_ipv4()
            && !ip.addresses[1].is_ipv4()
            && (is_quote || self.limit(source, ip.payload_len, header_len))
            && self.skip(header_len)
    }

    fn skip_extensions(&mut self, source: &impl Source) -> bool {
        for _ in 0..MAX_EXTENSIONS {
            if !self.has_extension() {
                return true;
            }
            if !self.skip_extension(source) {
                return false;
            }
        }
        !self.has_extension()
    }

    /// As in nftables, IPsec's authentication header counts as a protocol.
    fn has_extension(&self) -> bool {
        self.kind != Kind::LaterFragment
            && matches!(self.protocol, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION_OPTIONS)
    }

    fn skip_extension(&mut self, source: &impl Source) -> bool {
        let mut header = Extension::default();
        if !self.read(source, &mut header) {
            return false;
        }
        let kind = core::mem::replace(&mut self.protocol, header.next_header);
        if kind != FRAGMENT {
            return self.skip(u32::from(header.len) * 8 + 8);
        }
        // Linux refuses a second fragment header.
        if self.is_fragment || !self.skip(size_of::<Extension>() as u32) {
            return false;
        }
        let is_later = header.fragment.get() & IPV6_FRAGMENT_OFFSET != 0;
        let has_more = header.fragment.get() & IPV6_MORE_FRAGMENTS != 0;
        self.start_fragment(header.id.0, is_later, has_more);
        true
    }

    fn start_fragment(&mut self, id: u32, is_later: bool, has_more: bool) {
        self.is_fragment = true;
        self.fragment_id = id;
        if is_later {
            self.kind = Kind::LaterFragment;
        } else if has_more {
            // In IPv4, Linux cuts such a fragment to a multiple of 8 bytes.
            self.end -= (self.end - self.offset) % 8;
        }
    }

    fn parse_transport(&mut self, source: &impl Source, family: Family, is_quote: bool) -> bool {
        let icmp = if family == Family::V4 { ICMP } else { ICMPV6 };
        if self.protocol == TCP && !is_quote {
            return self.parse_tcp(source);
        }
        if self.protocol != icmp && !matches!(self.protocol, TCP | UDP | SCTP | UDP_LITE) {
            return true;
        }
        let mut words = [Be16(0); SHORT_HEADER_LEN as usize / 2];
        if !self.read(source, &mut words) {
            return false;
        }
        let [first, second, third, _] = words;
        if self.protocol == icmp {
            return self.classify_icmp(family, first, third);
        }
        self.ports = [first, second];
        true
    }

    fn parse_tcp(&mut self, source: &impl Source) -> bool {
        let mut header = Transport::default();
        if !self.read(source, &mut header) {
            return false;
        }
        self.kind = Kind::Segment;
        self.ports = header.ports;
        self.tcp_flags = header.flags;
        true
    }

    /// Knows the same queries as conntrack: echo, timestamp, information and address mask in IPv4,
    /// and echo and node information in IPv6.
    fn classify_icmp(&mut self, family: Family, type_and_code: Be16, id: Be16) -> bool {
        let [message_type, code] = type_and_code.get().to_be_bytes();
        let request_type = match (family, message_type) {
            (Family::V4, 3 | 4 | 11 | 12) | (Family::V6, 1..=4) => {
                self.kind = Kind::Error;
                return true;
            }
            (Family::V4, 8 | 13 | 15 | 17) | (Family::V6, 128 | 139) => {
                self.kind = Kind::Query;
                self.ports = [id, type_and_code];
                return true;
            }
            (Family::V4, 0) => 8,
            (Family::V4, 14 | 16 | 18) | (Family::V6, 129 | 140) => message_type - 1,
            _ => return false,
        };
        self.kind = Kind::QueryReply;
        self.ports = [Be16::new(u16::from_be_bytes([request_type, code])), id];
        true
    }

    /// Ends the packet after `header_len` and the bytes of its length field. The rest of the frame
    /// is padding. A GSO packet above 64 KiB has the length 0.
    fn limit(&mut self, source: &impl Source, len: Be16, header_len: u32) -> bool {
        if len.0 == 0 && source.is_gso() {
            return true;
        }
        let frame_end = self.end;
        self.end = self.offset + header_len + u32::from(len.get());
        self.end <= frame_end
    }

    fn skip(&mut self, len: u32) -> bool {
        self.offset += len;
        self.offset <= self.end
    }

    fn read<T: FromBytes + IntoBytes>(&self, source: &impl Source, header: &mut T) -> bool {
        self.offset + size_of::<T>() as u32 <= self.end
            && source.load(self.offset, header.as_mut_bytes())
    }
}

/// The first 8 bytes of an IPv6 extension header. The last two fields are those of a fragment header.
#[derive(Default, FromBytes, IntoBytes)]
#[repr(C)]
struct Extension {
    next_header: u8,
    len: u8,
    fragment: Be16,
    id: Be32,
}
