//! Addresses and protocol headers, as they are on the wire.
//!
//! The types are aligned to their words, because eBPF would otherwise access them byte by byte.

use core::net::{IpAddr, Ipv6Addr};

use zerocopy::{FromBytes, Immutable, IntoBytes, transmute, transmute_ref};

use crate::checksum::{finish, sum_words};

/// A 16-bit number in network byte order.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable,
)]
#[repr(transparent)]
pub struct Be16(pub u16);

impl Be16 {
    /// Converts from host byte order.
    pub const fn new(value: u16) -> Self {
        Self(value.to_be())
    }

    /// Converts to host byte order.
    pub const fn get(self) -> u16 {
        u16::from_be(self.0)
    }
}

/// A 32-bit number or an IPv4 address, in network byte order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(transparent)]
pub struct Be32(pub u32);

impl Be32 {
    /// Converts from host byte order.
    pub const fn new(value: u32) -> Self {
        Self(value.to_be())
    }

    /// Converts to host byte order.
    pub const fn get(self) -> u32 {
        u32::from_be(self.0)
    }
}

/// An Ethernet address.
#[derive(Clone, Copy, Debug, Default, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable)]
#[repr(transparent)]
pub struct Mac([u16; 3]);

impl Mac {
    /// The address with these bytes.
    pub const fn new(octets: [u8; 6]) -> Self {
        transmute!(octets)
    }

    /// Its bytes.
    pub const fn octets(self) -> [u8; 6] {
        transmute!(self)
    }
}

impl PartialEq for Mac {
    /// Has no branches, each of which would add to the paths that the verifier follows.
    fn eq(&self, other: &Self) -> bool {
        (0..3).fold(0, |difference, index| difference | self.0[index] ^ other.0[index]) == 0
    }
}

/// An IPv6 address, or a v4-mapped IPv4 address.
#[derive(Clone, Copy, Debug, Default, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable)]
#[repr(transparent)]
pub struct Address(pub [u32; 4]);

impl Address {
    /// The address `::`, which stands for none.
    pub const UNSPECIFIED: Self = Self([0; 4]);
    const MAPPED_PREFIX: u32 = 0xffff_u32.to_be();

    /// Maps an IPv4 address.
    pub const fn from_ipv4(address: Be32) -> Self {
        Self([0, 0, Self::MAPPED_PREFIX, address.0])
    }

    /// Whether this is a mapped IPv4 address.
    pub const fn is_ipv4(&self) -> bool {
        self.0[0] | self.0[1] | (self.0[2] ^ Self::MAPPED_PREFIX) == 0
    }

    /// The last 32 bits, which hold a mapped IPv4 address.
    pub const fn ipv4(&self) -> Be32 {
        Be32(self.0[3])
    }

    /// The bits of the address that `mask` has.
    pub fn masked(&self, mask: &Self) -> Self {
        Self(core::array::from_fn(|index| self.0[index] & mask.0[index]))
    }
}

impl PartialEq for Address {
    /// Has no branches, as for [`Mac`].
    fn eq(&self, other: &Self) -> bool {
        (0..4).fold(0, |difference, index| difference | self.0[index] ^ other.0[index]) == 0
    }
}

impl From<IpAddr> for Address {
    fn from(address: IpAddr) -> Self {
        let octets = match address {
            IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
            IpAddr::V6(address) => address.octets(),
        };
        transmute!(octets)
    }
}

impl From<Address> for IpAddr {
    fn from(address: Address) -> Self {
        Ipv6Addr::from_octets(transmute!(address)).to_canonical()
    }
}

/// An IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// The length of an IP header without options.
    pub const fn header_len(self) -> u32 {
        match self {
            Self::V4 => size_of::<Ipv4>() as u32,
            Self::V6 => size_of::<Ipv6>() as u32,
        }
    }

    /// The type of its Ethernet frames.
    pub const fn ether_type(self) -> Be16 {
        match self {
            Self::V4 => Be16::new(0x0800),
            Self::V6 => Be16::new(0x86dd),
        }
    }
}

/// One of a packet's two addresses or ports, and its index in a header's pair of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The sender's.
    Source,
    /// The recipient's.
    Destination,
}

impl End {
    /// The opposite end.
    pub const fn other(self) -> Self {
        match self {
            Self::Source => Self::Destination,
            Self::Destination => Self::Source,
        }
    }
}

/// The IP protocol number of ICMP.
pub const ICMP: u8 = 1;
/// The IP protocol number of TCP.
pub const TCP: u8 = 6;
/// The IP protocol number of UDP.
pub const UDP: u8 = 17;
/// The IP protocol number of ICMPv6.
pub const ICMPV6: u8 = 58;
/// The IP protocol number of SCTP.
pub const SCTP: u8 = 132;
/// The IP protocol number of UDP-Lite.
pub const UDP_LITE: u8 = 136;

/// TCP's flag for the end of the data.
pub const FIN: u8 = 0x01;
/// TCP's flag for a new connection.
pub const SYN: u8 = 0x02;
/// TCP's flag for a reset.
pub const RST: u8 = 0x04;
/// TCP's flag for the last segment of a write.
pub const PSH: u8 = 0x08;
/// TCP's flag for a valid acknowledgement number.
pub const ACK: u8 = 0x10;

const ECN_MASK: u8 = 3;

/// An Ethernet header.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Ethernet {
    /// The recipient.
    pub destination: Mac,
    /// The sender.
    pub source: Mac,
    /// The payload's protocol.
    pub ether_type: Be16,
}

impl Ethernet {
    /// The header's length in bytes.
    pub const LEN: u32 = size_of::<Self>() as u32;
}

/// An IPv4 header without options.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Ipv4 {
    /// The version, and the header's length in words.
    pub(crate) version: u8,
    pub(crate) service: u8,
    pub(crate) total_len: Be16,
    pub(crate) id: Be16,
    pub(crate) fragment: Be16,
    pub(crate) ttl: u8,
    pub(crate) protocol: u8,
    pub(crate) checksum: u16,
    /// By [`End`].
    pub(crate) addresses: [Be32; 2],
}

impl Ipv4 {
    pub(crate) const VERSION_WITHOUT_OPTIONS: u8 = 0x45;
    /// The flag "more fragments", and the fragment's offset.
    const FRAGMENT_BITS: Be16 = Be16::new(0x3fff);

    /// Whether this is the intact header of a whole packet of `len` bytes, without options.
    pub(crate) fn is_plain(&self, len: u32) -> bool {
        self.version == Self::VERSION_WITHOUT_OPTIONS
            && self.fragment.0 & Self::FRAGMENT_BITS.0 == 0
            && u32::from(self.total_len.get()) == len
            && finish(self.sum()) == 0
    }

    pub(crate) fn ecn(&self) -> u8 {
        self.service & ECN_MASK
    }

    pub(crate) fn update_checksum(&mut self) {
        self.checksum = 0;
        self.checksum = finish(self.sum());
    }

    /// The addresses' part of a pseudo-header's sum.
    pub(crate) fn address_sum(&self) -> u64 {
        sum_words::<2>(transmute_ref!(&self.addresses))
    }

    fn sum(&self) -> u64 {
        sum_words::<5>(transmute_ref!(self))
    }
}

/// An IPv6 header.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Ipv6 {
    /// The version, the traffic class and the flow label.
    pub(crate) prefix: [u8; 4],
    pub(crate) payload_len: Be16,
    pub(crate) next_header: u8,
    pub(crate) hop_limit: u8,
    /// By [`End`].
    pub(crate) addresses: [Address; 2],
}

impl Ipv6 {
    /// The length of the fields before the addresses.
    pub const ADDRESSES_OFFSET: u32 = core::mem::offset_of!(Self, addresses) as u32;

    /// Whether this is the header of a packet of `len` bytes.
    pub(crate) fn is_plain(&self, len: u32) -> bool {
        self.prefix[0] >> 4 == 6
            && u32::from(self.payload_len.get()) + Family::V6.header_len() == len
    }

    pub(crate) fn ecn(&self) -> u8 {
        (self.prefix[1] >> 4) & ECN_MASK
    }

    /// The addresses' part of a pseudo-header's sum.
    pub(crate) fn address_sum(&self) -> u64 {
        sum_words::<8>(transmute_ref!(&self.addresses))
    }

    /// The sum of the fields before the addresses.
    pub(crate) fn sum_without_addresses(&self) -> u64 {
        let [first, second, ..]: &[u32; 10] = transmute_ref!(self);
        u64::from(*first) + u64::from(*second)
    }
}

/// A TCP header without options. A UDP header has its length and checksum in `sequence`.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Transport {
    /// By [`End`].
    pub(crate) ports: [Be16; 2],
    pub(crate) sequence: Be32,
    pub(crate) acknowledgement: Be32,
    /// The header's length in words, in the upper 4 bits.
    pub(crate) data_offset: u8,
    pub(crate) flags: u8,
    rest: [u16; 3],
}

impl Transport {
    pub(crate) const UDP_LEN: u32 = 8;

    pub(crate) fn udp_len(&self) -> u32 {
        self.sequence.get() >> 16
    }

    pub(crate) fn has_udp_checksum(&self) -> bool {
        self.sequence.0 & 0xffff_u32.to_be() != 0
    }
}
