//! Reserves host ports by binding sockets that never serve traffic.
//!
//! A bound TCP socket that does not listen refuses connections as if there were no socket.
//! Datagrams for a UDP socket stay unread in a minimal buffer. Another server's bind fails on the
//! wildcard and on each specific address, even with `SO_REUSEADDR` and `SO_REUSEPORT`. The tests
//! below check this.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use overlay::kernel::{PortOwner, Transport, port_owners};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use types::spec::Protocol;

use crate::ports::HostPort;

/// Held while this process has ports bound, because two concurrent attempts to bind a port would
/// conflict.
pub(crate) static BINDING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// The result of binding a port.
#[derive(Debug)]
pub(crate) enum BindOutcome {
    /// The port is bound, with one socket per family.
    Here(Vec<OwnedFd>),
    /// The port is in use by this owner.
    Taken(PortOwner),
    /// The port is in use, and the owner was not looked up.
    StillTaken,
    /// The port's address does not belong to this host.
    Elsewhere,
    /// Binding failed for another reason.
    Failed(io::Error),
}

/// Tries to bind each port. With `find_owners`, it also finds the owners of the ports that are in use.
pub(crate) fn bind_all(
    ports: &BTreeSet<HostPort>,
    find_owners: bool,
) -> BTreeMap<HostPort, BindOutcome> {
    let tried: Vec<_> = ports.iter().map(|port| (*port, bind(*port))).collect();
    let in_use = |(_, tried): &(HostPort, Result<_, BindError>)| match tried {
        Err(BindError { key: Some(key), error }) if find_owners && is(error, Errno::ADDRINUSE) => {
            Some(*key)
        }
        _ => None,
    };
    let owners = port_owners(&tried.iter().filter_map(in_use).collect());
    let became = |(port, tried): (HostPort, Result<Vec<OwnedFd>, BindError>)| {
        let bound = match tried {
            Ok(sockets) => BindOutcome::Here(sockets),
            Err(BindError { key: Some(key), error }) if is(&error, Errno::ADDRINUSE) => {
                match owners.get(&key) {
                    _ if !find_owners => BindOutcome::StillTaken,
                    Some(owner) => BindOutcome::Taken(owner.clone()),
                    None => bind_over_leftovers(port),
                }
            }
            Err(BindError { error, .. }) if is(&error, Errno::ADDRNOTAVAIL) => {
                BindOutcome::Elsewhere
            }
            Err(BindError { error, .. }) => BindOutcome::Failed(error),
        };
        (port, bound)
    };
    tried.into_iter().map(became).collect()
}

/// The ports that appear to be in use. Nothing is bound, because that could make a starting server
/// fail.
pub(crate) fn seem_taken(ports: &BTreeSet<HostPort>) -> BTreeSet<HostPort> {
    let keys = |port: &HostPort| {
        let transport = transport(port.protocol);
        port.sockets().filter_map(move |at| Some((transport?, at))).collect::<Vec<_>>()
    };
    let owners = port_owners(&ports.iter().flat_map(keys).collect());
    let seems = |port: &&HostPort| keys(port).iter().any(|key| owners.contains_key(key));
    ports.iter().filter(seems).copied().collect()
}

fn transport(protocol: Protocol) -> Option<Transport> {
    match protocol {
        Protocol::Tcp => Some(Transport::Tcp),
        Protocol::Udp => Some(Transport::Udp),
        Protocol::Sctp => None,
    }
}

/// Why one of a port's sockets was not bound.
struct BindError {
    /// The socket that failed; `None` for an unsupported protocol.
    key: Option<(Transport, SocketAddr)>,
    error: io::Error,
}

fn bind(port: HostPort) -> Result<Vec<OwnedFd>, BindError> {
    bind_with(port, false)
}

/// Binds a port that no visible process owns. Connections of a server that has exited can occupy it
/// for a minute.
fn bind_over_leftovers(port: HostPort) -> BindOutcome {
    match bind_with(port, true) {
        Ok(sockets) => BindOutcome::Here(sockets),
        Err(BindError { error, .. }) if is(&error, Errno::ADDRINUSE) => {
            BindOutcome::Taken(PortOwner::Invisible)
        }
        Err(BindError { error, .. }) => BindOutcome::Failed(error),
    }
}

fn bind_with(port: HostPort, over_leftovers: bool) -> Result<Vec<OwnedFd>, BindError> {
    let Some(transport) = transport(port.protocol) else {
        let error = io::Error::new(io::ErrorKind::Unsupported, "SCTP ports cannot be published");
        return Err(BindError { key: None, error });
    };
    let mut sockets = Vec::new();
    for at in port.sockets() {
        match socket(transport, at, over_leftovers) {
            Ok(socket) => sockets.push(socket),
            // Skip the IPv6 socket on a host without IPv6.
            Err(error) if is(&error, Errno::AFNOSUPPORT) && port.address.is_none() => {}
            Err(error) => return Err(BindError { key: Some((transport, at)), error }),
        }
    }
    Ok(sockets)
}

fn socket(transport: Transport, at: SocketAddr, over_leftovers: bool) -> io::Result<OwnedFd> {
    let kind = match transport {
        Transport::Tcp => Type::STREAM,
        Transport::Udp => Type::DGRAM,
    };
    let socket = Socket::new(Domain::for_address(at), kind, None)?;
    if at.is_ipv6() {
        // Restrict this socket to IPv6, because IPv4 has its own socket.
        socket.set_only_v6(true)?;
    }
    // The socket is never read. The kernel rounds the size of 1 up to its minimum buffer size.
    socket.set_recv_buffer_size(1)?;
    let reuse = over_leftovers && transport == Transport::Tcp;
    if reuse {
        socket.set_reuse_address(true)?;
    }
    socket.bind(&at.into())?;
    if reuse {
        // Clear `SO_REUSEADDR` again, so that no other socket with that option can bind the port.
        socket.set_reuse_address(false)?;
    }
    Ok(socket.into())
}

fn is(error: &io::Error, errno: Errno) -> bool {
    error.raw_os_error() == Some(errno.raw_os_error())
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};

    use super::*;

    const V4: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    /// A port that is currently free on every address.
    fn free(protocol: Protocol, address: Option<IpAddr>) -> HostPort {
        let tcp = TcpListener::bind("0.0.0.0:0").expect("a port is free");
        HostPort { protocol, port: tcp.local_addr().expect("bound").port(), address }
    }

    fn bind_one(port: HostPort, find_owners: bool) -> BindOutcome {
        bind_all(&BTreeSet::from([port]), find_owners).remove(&port).expect("it was asked for")
    }

    fn held(port: HostPort) -> Vec<OwnedFd> {
        match bind_one(port, true) {
            BindOutcome::Here(sockets) => sockets,
            other => panic!("{port}: {other:?}"),
        }
    }

    /// Binds like a competing server that sets every reuse option.
    fn other_server(protocol: Protocol, at: SocketAddr) -> io::Result<Socket> {
        let kind = if protocol == Protocol::Tcp { Type::STREAM } else { Type::DGRAM };
        let socket = Socket::new(Domain::for_address(at), kind, None)?;
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(true)?;
        socket.bind(&at.into())?;
        if protocol == Protocol::Tcp {
            socket.listen(1)?;
        }
        Ok(socket)
    }

    fn is_in_use<T>(result: io::Result<T>) -> bool {
        result.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    }

    #[test]
    fn held_port_blocks_other_binds_and_refuses_clients() {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let port = free(protocol, None);
            let sockets = held(port);
            for address in ["0.0.0.0", "127.0.0.1", "::", "::1"] {
                let at = SocketAddr::new(address.parse().expect("an address"), port.port);
                let tried = other_server(protocol, at);
                // A host without IPv6 has only the IPv4 socket.
                if sockets.len() == 2 || at.is_ipv4() {
                    assert!(is_in_use(tried), "{at} {protocol}");
                }
            }
            if protocol == Protocol::Tcp {
                let client =
                    TcpStream::connect((V4, port.port)).expect_err("the socket does not listen");
                assert_eq!(client.kind(), io::ErrorKind::ConnectionRefused);
            }
            drop(sockets);
            other_server(protocol, (V4, port.port).into()).expect("it is free again");
        }
    }

    #[test]
    fn port_on_one_address_leaves_other_addresses_free() {
        let port = free(Protocol::Tcp, Some(V4));
        let sockets = held(port);
        assert_eq!(sockets.len(), 1);
        assert!(is_in_use(TcpListener::bind((V4, port.port))));
        TcpListener::bind(("127.0.0.2", port.port)).expect("another address");
    }

    #[test]
    fn port_owner_is_looked_up_on_request() {
        let server = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let port = server.local_addr().expect("bound").port();
        let port = HostPort { protocol: Protocol::Tcp, port, address: None };
        match bind_one(port, true) {
            BindOutcome::Taken(PortOwner::Process { pid, .. }) => {
                assert_eq!(pid, std::process::id())
            }
            other => panic!("{other:?}"),
        }
        assert!(matches!(bind_one(port, false), BindOutcome::StillTaken));
        let server = UdpSocket::bind("[::]:0");
        if let Ok(server) = server {
            let port = server.local_addr().expect("bound").port();
            let port = HostPort { protocol: Protocol::Udp, port, address: None };
            assert!(matches!(bind_one(port, true), BindOutcome::Taken(PortOwner::Process { .. })));
        }
    }

    #[test]
    fn lingering_connections_do_not_block_a_bind_after_owner_lookup() {
        let server = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let at = server.local_addr().expect("bound");
        let client = TcpStream::connect(at).expect("it listens");
        let (accepted, _) = server.accept().expect("it connected");
        let port = HostPort { protocol: Protocol::Tcp, port: at.port(), address: None };
        drop(server);
        assert!(matches!(bind_one(port, true), BindOutcome::Taken(_)), "its connection lives");
        // Close the server side first, so that its port enters `TIME_WAIT`.
        drop(accepted);
        drop(client);
        assert!(
            matches!(bind_one(port, false), BindOutcome::StillTaken),
            "it is left for a minute"
        );
        let sockets = held(port);
        assert!(is_in_use(other_server(Protocol::Tcp, at)), "bound beside leftovers only");
        drop(sockets);
    }

    #[test]
    fn foreign_address_and_unsupported_protocol_have_distinct_outcomes() {
        let elsewhere = Some("192.0.2.77".parse().expect("an address"));
        assert!(matches!(bind_one(free(Protocol::Udp, elsewhere), true), BindOutcome::Elsewhere));
        assert!(matches!(bind_one(free(Protocol::Sctp, None), true), BindOutcome::Failed(_)));
    }
}
