//! Reads the flow that an ICMP error is about.

use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::frame::Frame;
use crate::wire::{Be16, End, Ethernet, ICMP, ICMPV6, Ipv4, Ipv6};

/// An ICMP message, up to the ports of the packet that it quotes.
#[derive(Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct MessageV4 {
    kind: u8,
    rest: [u8; 7],
    quoted: Ipv4,
    ports: [Be16; 2],
}

/// The same for ICMPv6.
#[derive(Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct MessageV6 {
    kind: u8,
    rest: [u8; 7],
    quoted: Ipv6,
    ports: [Be16; 2],
}

const UNREACHABLE: u8 = 3;
const UNREACHABLE_V6: u8 = 1;
const TOO_BIG_V6: u8 = 2;

impl Frame {
    /// Gives a frame of `len` bytes that [`Self::parse`] has refused the protocol and the ports of a
    /// reply to the packet that it quotes. `read` fills a buffer from an offset in the frame.
    ///
    /// Returns `false` unless it is an ICMP error that the quoted packet's recipient has sent to
    /// that packet's sender.
    pub fn parse_error(&mut self, len: u32, read: impl FnOnce(u32, &mut [u8]) -> bool) -> bool {
        let ip_len = len.wrapping_sub(Ethernet::LEN);
        if self.is_ipv4() {
            let mut error = MessageV4::default();
            let is_accepted = self.protocol == ICMP
                && self.ipv4().is_plain(ip_len)
                && read(self.transport_offset(), error.as_mut_bytes())
                && error.kind == UNREACHABLE
                && error.quoted.version & 0xf == Ipv4::VERSION_WITHOUT_OPTIONS & 0xf
                && error.quoted.addresses[0] == self.ipv4_address(End::Destination)
                && error.quoted.addresses[1] == self.ipv4_address(End::Source);
            if is_accepted {
                self.reply_to(error.quoted.protocol, error.ports);
            }
            is_accepted
        } else {
            let mut error = MessageV6::default();
            let is_accepted = self.protocol == ICMPV6
                && self.is_plain_ipv6(ip_len)
                && read(self.transport_offset(), error.as_mut_bytes())
                && matches!(error.kind, UNREACHABLE_V6 | TOO_BIG_V6)
                && error.quoted.addresses[0] == *self.ipv6_address(End::Destination)
                && error.quoted.addresses[1] == *self.ipv6_address(End::Source);
            if is_accepted {
                self.reply_to(error.quoted.next_header, error.ports);
            }
            is_accepted
        }
    }

    fn reply_to(&mut self, protocol: u8, [source, destination]: [Be16; 2]) {
        self.protocol = protocol;
        self.ports = [destination, source];
    }
}
