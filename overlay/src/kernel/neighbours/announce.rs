//! Sends gratuitous ARP and unsolicited neighbour advertisements, so that local sandboxes learn an
//! address's new MAC.
//!
//! ```text
//! IPv4, gratuitous ARP reply (RFC 826, RFC 5227):   broadcast | mac | 0806 | 0001 0800 6 4 0002 | mac | ip | mac | ip
//! IPv6, unsolicited NA (RFC 4861, section 4.4):     33:33:00:00:00:01 | mac | 86dd | IPv6 ip -> ff02::1 | 136 0 sum | override | ip | 2 1 mac
//! ```

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use types::{MacAddr, checksum};

/// The frame that announces an address.
pub(crate) fn frame(address: IpAddr, mac: MacAddr) -> Vec<u8> {
    match address {
        // The target MAC must equal the sender MAC. Otherwise Linux treats the frame as an ordinary
        // reply, and ignores it within a second of the entry's last update.
        IpAddr::V4(a) => arp(REPLY, (mac, a), (mac, a)),
        IpAddr::V6(a) => advertisement(a, mac),
    }
}

/// Builds an ARP probe (RFC 5227, section 2.1): a broadcast request without a sender address.
pub(crate) fn probe(own: MacAddr, address: Ipv4Addr) -> Vec<u8> {
    arp(REQUEST, (own, Ipv4Addr::UNSPECIFIED), (MacAddr([0; 6]), address))
}

/// Builds a broadcast ARP frame.
fn arp(operation: u8, sender: (MacAddr, Ipv4Addr), target: (MacAddr, Ipv4Addr)) -> Vec<u8> {
    let mut frame = Vec::with_capacity(42);
    frame.extend([0xff; 6]);
    frame.extend(sender.0.0);
    frame.extend([0x08, 0x06, 0, 1, 0x08, 0x00, 6, 4, 0, operation]);
    for (mac, address) in [sender, target] {
        frame.extend(mac.0);
        frame.extend(address.octets());
    }
    frame
}

fn advertisement(address: Ipv6Addr, mac: MacAddr) -> Vec<u8> {
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    // Type, code, checksum, flags: override.
    let mut icmp = vec![136, 0, 0, 0, 0x20, 0, 0, 0];
    icmp.extend(address.octets());
    icmp.extend([2, 1]);
    icmp.extend(mac.0);
    let length = u8::try_from(icmp.len()).expect("32 bytes");
    let mut pseudo = Vec::new();
    pseudo.extend(address.octets());
    pseudo.extend(ALL_NODES.octets());
    pseudo.extend([0, 0, 0, length, 0, 0, 0, 58]);
    pseudo.extend(&icmp);
    icmp[2..4].copy_from_slice(&checksum::finish(checksum::sum(&pseudo)));
    let mut frame = vec![0x33, 0x33, 0, 0, 0, 1];
    frame.extend(mac.0);
    frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, length, 58, 255]);
    frame.extend(address.octets());
    frame.extend(ALL_NODES.octets());
    frame.extend(icmp);
    frame
}

/// A packet socket in a namespace. It stays open for a whole pass, because closing it waits about
/// 20 ms for an RCU grace period.
#[derive(Debug)]
pub(crate) struct Announcer(OwnedFd);

impl Announcer {
    /// Opens a socket in the namespace of the calling thread.
    pub(crate) fn open() -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        Ok(Self(socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?))
    }

    /// Sends a frame out of a link.
    #[expect(unsafe_code, reason = "no dependency builds a `sockaddr_ll` safely")]
    pub(crate) fn send(&self, index: u32, frame: &[u8]) -> io::Result<()> {
        let to = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: 0,
            sll_ifindex: i32::try_from(index).map_err(io::Error::other)?,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        // SAFETY: both pointers are to live values of the lengths given.
        let sent = unsafe {
            libc::sendto(
                self.0.as_raw_fd(),
                frame.as_ptr().cast(),
                frame.len(),
                0,
                (&raw const to).cast(),
                size_of_val(&to) as libc::socklen_t,
            )
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

/// ARP's operations (RFC 826).
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: MacAddr = MacAddr([2, 0x42, 0, 0, 1, 0xf]);

    #[test]
    fn an_arp_reply_names_its_own_address_twice() {
        let frame = frame("10.0.1.9".parse().expect("an address"), MAC);
        assert_eq!(frame.len(), 42);
        assert_eq!(frame[20..22], [0, 2]);
        assert_eq!(frame[28..32], frame[38..42]);
    }

    #[test]
    fn an_advertisement_has_a_right_checksum() {
        let frame = frame("fd01::9".parse().expect("an address"), MAC);
        let mut pseudo = frame[22..54].to_vec();
        pseudo.extend([0, 0, 0, 32, 0, 0, 0, 58]);
        pseudo.extend(&frame[54..]);
        assert_eq!(frame.len(), 86);
        assert!(checksum::is_valid(checksum::sum(&pseudo)));
    }
}
