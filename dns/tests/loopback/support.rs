//! Socket helpers for DNS server tests.

use std::net::{SocketAddr, TcpListener, UdpSocket};

/// Both sockets of a name server, at one free port of loopback. A port that is free for datagrams may be some stream's.
pub(crate) fn sockets() -> (SocketAddr, UdpSocket, TcpListener) {
    loop {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let at = udp.local_addr().unwrap();
        if let Ok(tcp) = TcpListener::bind(at) {
            return (at, udp, tcp);
        }
    }
}
