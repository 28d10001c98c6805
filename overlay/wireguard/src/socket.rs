//! The UDP socket of all tunnels. A datagram that exceeds the path MTU is fragmented, as it is with
//! the kernel's WireGuard.
//!
//! This crate uses quinn-udp only to receive. Its send path disables GSO permanently after
//! `EINVAL`, which older kernels return for a batch that exceeds one peer's path MTU.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use nix::sys::socket::sockopt::{Ipv6DontFrag, ReceiveTimestampns};
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg, setsockopt};
use quinn_udp::UdpSocketState;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};

/// A non-blocking UDP socket with GSO and GRO.
#[derive(Debug)]
pub(crate) struct Socket {
    pub(crate) udp: UdpSocket,
    pub(crate) state: UdpSocketState,
    max_batch_len: Cell<usize>,
}

impl Socket {
    /// Configures `udp`, which may be inherited from a process that set other options.
    pub(crate) fn new(udp: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&udp).into())?;
        // Allow fragmentation again. quinn-udp has just disabled it, because QUIC discovers the
        // path MTU itself, which WireGuard does not. Without DF, IPv4 routers fragment and no ICMP
        // is needed. The IPv4 option is always set, because an IPv6 socket can send IPv4 too.
        sockopt::set_ip_mtu_discover(&udp, Ipv4PathMtuDiscovery::DONT)?;
        if udp.local_addr()?.is_ipv6() {
            // In IPv6 only the sender can fragment. It uses the path MTU that the kernel learns
            // from ICMPv6.
            sockopt::set_ipv6_mtu_discover(&udp, Ipv6PathMtuDiscovery::WANT)?;
            setsockopt(&udp, Ipv6DontFrag, &false)?;
        }
        // While one socket asks for timestamps, the kernel stamps every packet of the host.
        setsockopt(&udp, ReceiveTimestampns, &false)?;
        let max_batch_len = Cell::new(state.max_gso_segments());
        Ok(Self { udp, state, max_batch_len })
    }

    /// The maximum number of datagrams in a batch.
    pub(crate) fn max_batch_len(&self) -> usize {
        self.max_batch_len.get()
    }

    /// Sends one datagram.
    pub(crate) fn send(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        self.udp.send_to(datagram, to).map(drop)
    }

    /// Sends `batch` as datagrams of `size` bytes. The last one may be shorter.
    pub(crate) fn send_batch(&self, to: SocketAddr, batch: &[u8], size: usize) -> io::Result<()> {
        if batch.len() > size {
            match self.send_with_gso(to, batch, size) {
                Ok(()) => return Ok(()),
                // Send the datagrams one by one, because the kernel does not fragment GSO segments.
                // The next batch tries GSO again, because the path MTU can grow.
                Err(Errno::EMSGSIZE | Errno::EINVAL) => {}
                // Disable GSO: the interface has no checksum offload, or the route uses IPsec.
                Err(Errno::EIO) => self.max_batch_len.set(1),
                Err(error) => return Err(error.into()),
            }
        }
        batch.chunks(size).try_for_each(|datagram| self.send(to, datagram))
    }

    fn send_with_gso(&self, to: SocketAddr, batch: &[u8], size: usize) -> nix::Result<()> {
        let size = u16::try_from(size).map_err(|_| Errno::EMSGSIZE)?;
        let control = [ControlMessage::UdpGsoSegments(&size)];
        let fd = self.udp.as_raw_fd();
        let to = SockaddrStorage::from(to);
        sendmsg(fd, &[IoSlice::new(batch)], &control, MsgFlags::empty(), Some(&to)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Too many segments cause `EINVAL` on every kernel. Segments above the path MTU do so only on
    /// older ones.
    #[test]
    fn einval_loses_no_datagram_and_leaves_gso_enabled() {
        let bind = || UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let (socket, receiver) = (Socket::new(bind()).expect("a socket"), bind());
        receiver.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
        let to = receiver.local_addr().expect("bound");
        let batch: Vec<u8> = (0..150).collect();
        assert_eq!(socket.send_with_gso(to, &batch, 1), Err(Errno::EINVAL));

        socket.send_batch(to, &batch, 1).expect("sent one at a time");
        for byte in batch {
            let mut buffer = [0; 2];
            let len = receiver.recv(&mut buffer).expect("a datagram");
            assert_eq!(buffer[..len], [byte]);
        }
        assert!(socket.max_batch_len() > 1);
    }
}
