//! Socket helpers for DNS server tests.

use std::net::{SocketAddr, TcpListener, UdpSocket};

/// Binds UDP and TCP to the same loopback port. It loops because a free UDP port may be in use for
/// TCP.
pub(crate) fn sockets() -> (SocketAddr, UdpSocket, TcpListener) {
    loop {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let at = udp.local_addr().unwrap();
        if let Ok(tcp) = TcpListener::bind(at) {
            return (at, udp, tcp);
        }
    }
}
