//! The kernel's path MTU cache for one peer, in the calling thread's namespace. The tunnels
//! fragment their packets to the cached MTU.
//!
//! Linux fills the cache only from ICMP errors. For a path that sends none, this module builds the
//! error and sends it to the local host. Unlike a route, the entry needs no copy of the host's next
//! hop, and it expires by itself (after 10 minutes by default).

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::{fs, io};

use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::net::{self, SendFlags, SocketFlags, SocketType, ipproto, sockopt};
use types::checksum::{finish, sum};

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};

/// The cache entry for the peer of a connected UDP socket.
#[derive(Clone, Copy, Debug)]
pub struct PathMtuCache<'a>(pub &'a UdpSocket);

impl PathMtuCache<'_> {
    /// The MTU that the kernel uses: the cached one, or else that of the route or the interface.
    ///
    /// # Errors
    ///
    /// There is no route to the peer.
    pub fn get(self) -> io::Result<u32> {
        let peer = self.0.peer_addr()?;
        // Connect again, because the socket caches the route from its last `connect`.
        self.0.connect(peer)?;
        Ok(if peer.is_ipv4() { sockopt::ip_mtu(self.0) } else { sockopt::ipv6_mtu(self.0) }?)
    }

    /// Lowers the entry to `mtu`. The socket's next call may fail with `EMSGSIZE`.
    ///
    /// # Errors
    ///
    /// The caller lacks `CAP_NET_RAW`, or a firewall rejects the packet.
    pub fn lower(self, mtu: u32) -> io::Result<()> {
        let local = self.0.local_addr()?;
        let peer = self.0.peer_addr()?;
        let (family, protocol) = match peer {
            SocketAddr::V4(_) => (net::AddressFamily::INET, ipproto::ICMP),
            SocketAddr::V6(_) => (net::AddressFamily::INET6, ipproto::ICMPV6),
        };
        let raw = net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol))?;
        let to = SocketAddr::new(local.ip(), 0);
        net::sendto(&raw, &too_big(local, peer, mtu), SendFlags::DONTWAIT, &to)?;
        Ok(())
    }

    /// Removes the entry. IPv4 has no request for a single entry, so its whole cache is flushed.
    ///
    /// # Errors
    ///
    /// The kernel refuses, or there is no IPv6 entry in the main table.
    pub fn forget(self) -> io::Result<()> {
        let IpAddr::V6(peer) = self.0.peer_addr()?.ip() else {
            return fs::write("/proc/sys/net/ipv4/route/flush", "1");
        };
        let mut message = RouteMessage::default();
        message.header = RouteHeader {
            address_family: AddressFamily::Inet6,
            destination_prefix_length: 128,
            table: RouteHeader::RT_TABLE_MAIN,
            protocol: RouteProtocol::Unspec,
            flags: RouteFlags::Cloned,
            ..RouteHeader::default()
        };
        message.attributes.push(RouteAttribute::Destination(IpAddr::V6(peer).into()));
        let mut socket = BlockingSocket::open_here(ReadBudget::ALL)?;
        socket.request(RouteNetlinkMessage::DelRoute(message)).map(drop).map_err(io::Error::other)
    }
}

/// Fragmentation Needed (RFC 1191, section 4) or Packet Too Big (RFC 4443, section 3.2) for a UDP
/// packet between two sockets.
fn too_big(from: SocketAddr, to: SocketAddr, mtu: u32) -> Vec<u8> {
    const UDP: u8 = 17;
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let (icmp, ip): ([u8; 4], &[u8]) = match to {
        SocketAddr::V4(_) => ([3, 4, 0, 0], &[0x45, 0, 0xff, 0xff, 0, 0, 0x40, 0, 64, UDP, 0, 0]),
        SocketAddr::V6(_) => ([2, 0, 0, 0], &[0x60, 0, 0, 0, 0xff, 0xff, UDP, 64]),
    };
    let udp = [from.port(), to.port(), 8, 0].map(u16::to_be_bytes).concat();
    let mut message = [&icmp, &mtu.to_be_bytes(), ip, &octets(from), &octets(to), &udp].concat();
    // Only ICMPv4 needs a checksum here, because the kernel computes that of ICMPv6.
    if to.is_ipv4() {
        let checksum = finish(sum(&message));
        message[2..4].copy_from_slice(&checksum);
    }
    message
}
