//! Lists the listening TCP ports with `sock_diag(7)`. That is cheap enough to poll, because unlike
//! `/proc/net/tcp` it does not walk the table of connections.

use std::collections::BTreeSet;
use std::io;

use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_sys::constants::NETLINK_SOCK_DIAG;

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};

/// The ports with a TCP listener on any address of the calling thread's namespace.
///
/// # Errors
/// The kernel lacks `CONFIG_INET_DIAG`, or the dump fails.
pub fn listening_tcp_ports() -> io::Result<BTreeSet<u16>> {
    let mut socket = BlockingSocket::open_for(NETLINK_SOCK_DIAG, ReadBudget::ALL)?;
    let mut ports = BTreeSet::new();
    for (family, socket_id) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        let request = SockDiagMessage::InetRequest(InetRequest {
            family,
            protocol: IPPROTO_TCP,
            extensions: ExtensionFlags::empty(),
            states: StateFlags::LISTEN,
            socket_id,
        });
        let add = |message| {
            if let SockDiagMessage::InetResponse(listener) = message {
                ports.insert(listener.header.socket_id.source_port);
            }
        };
        socket.dump_each(request, add).map_err(io::Error::other)?;
    }
    Ok(ports)
}
