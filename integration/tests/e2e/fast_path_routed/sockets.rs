//! TCP and UDP connections whose two ends both belong to the test's thread.

use std::fmt;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Namespace, Sandbox};
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, AddressFamily, Protocol, RecvFlags, Shutdown, SocketFlags, SocketType};

pub(crate) const TCP: SocketType = SocketType::STREAM;
pub(crate) const UDP: SocketType = SocketType::DGRAM;
/// The start of every message.
pub(crate) const TEXT: &str = "ovt-cleartext";
/// A server port in the ephemeral range.
pub(crate) const HIGH_PORT: u16 = 60_000;
/// Callers retry a connection that does not open in this time.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// A namespace that can be a client, or a server on ports 80, 81 and [`HIGH_PORT`].
pub(crate) struct Station {
    pub(crate) netns: Namespace,
    pub(crate) addresses: [IpAddr; 2],
    listeners: Vec<(u16, OwnedFd)>,
    _sandbox: Option<Sandbox>,
}

impl Station {
    pub(crate) fn new(netns: Namespace, v4: &str, v6: &str) -> Result<Self> {
        let mut listeners = Vec::new();
        for port in [80, 81, HIGH_PORT] {
            let listener = bind(&netns, TCP, (Ipv6Addr::UNSPECIFIED, port).into())?;
            net::listen(&listener, 128)?;
            listeners.push((port, listener));
        }
        Ok(Self { netns, addresses: [v4.parse()?, v6.parse()?], listeners, _sandbox: None })
    }

    pub(crate) fn in_sandbox(sandbox: Sandbox) -> Result<Self> {
        let station = Self::new(Namespace::of_process(sandbox.pid()), sandbox.v4(), sandbox.v6())?;
        Ok(Self { _sandbox: Some(sandbox), ..station })
    }
}

/// One path, with one protocol and IP family.
#[derive(Clone, Copy)]
pub(crate) struct Route<'a> {
    pub(crate) name: &'static str,
    pub(crate) protocol: SocketType,
    /// 0 for IPv4 and 1 for IPv6.
    pub(crate) family: usize,
    pub(crate) client: &'a Station,
    pub(crate) server: &'a Station,
    pub(crate) first_client_port: u16,
    pub(crate) server_port: u16,
    /// The address that the client connects to.
    pub(crate) target: SocketAddr,
    /// The client's address as the server must see it.
    pub(crate) source: IpAddr,
}

impl<'a> Route<'a> {
    /// A client port that no recent connection has, so that counters can be keyed by it.
    pub(crate) fn next_port(&self) -> u16 {
        static USED: AtomicU16 = AtomicU16::new(0);
        self.first_client_port + USED.fetch_add(1, Ordering::Relaxed) % 20_000
    }

    /// Connects the client only.
    pub(crate) fn dial(&self, port: u16) -> Result<File> {
        let address = (self.client.addresses[self.family], port).into();
        let socket = bind(&self.client.netns, self.protocol, address)?;
        net::connect(&socket, &self.target).map_err(std::io::Error::from)?;
        Ok(socket.into())
    }

    pub(crate) fn open(&self) -> Result<Connection<'a>> {
        self.open_from(self.next_port()).with_context(|| format!("cannot open {self}"))
    }

    pub(crate) fn open_from(&self, port: u16) -> Result<Connection<'a>> {
        let mut client = self.dial(port)?;
        let server = if self.protocol == TCP {
            let listener =
                self.server.listeners.iter().find(|listener| listener.0 == self.server_port);
            let listener = &listener.context("no listener")?.1;
            client.write_all(&port.to_be_bytes())?;
            // The queue may hold connections of failed attempts.
            loop {
                let mut server = File::from(net::accept_with(listener, SocketFlags::CLOEXEC)?);
                let mut greeting = [0; 2];
                if server.read_exact(&mut greeting).is_ok() && greeting == port.to_be_bytes() {
                    break server;
                }
            }
        } else {
            let address = (self.server.addresses[self.family], self.server_port).into();
            let server = bind(&self.server.netns, UDP, address)?;
            client.write_all(&[0])?;
            let (.., peer) = net::recvfrom(&server, &mut [0; 1], RecvFlags::empty())?;
            net::connect(&server, &peer.context("no sender")?)?;
            server.into()
        };
        let peer = SocketAddr::try_from(net::getpeername(&server)?.context("no peer")?)?;
        ensure!(peer.ip().to_canonical() == self.source, "the server sees the client as {peer}");
        let connection = Connection { route: *self, port, ends: [client, server] };
        connection.send(End::Server, 100)?;
        connection.ends.iter().try_for_each(|end| set_timeouts(end, IO_TIMEOUT))?;
        Ok(connection)
    }

    /// Checks that a new connection fails with a reset or an ICMP error other than a closed port's.
    pub(crate) fn is_rejected(&self) -> Result<()> {
        let attempt = self.dial(self.next_port()).and_then(|mut client| {
            if self.protocol == UDP {
                client.write_all(&[0])?;
                client.read_exact(&mut [0])?;
            }
            Ok(())
        });
        let error = attempt.err().with_context(|| format!("{self} is open"))?;
        let is_rejected = match error.downcast_ref().map(std::io::Error::kind) {
            Some(ErrorKind::HostUnreachable | ErrorKind::PermissionDenied) => true,
            Some(ErrorKind::ConnectionRefused) => self.protocol == TCP,
            _ => false,
        };
        ensure!(is_rejected, "{self} is not rejected: {error}");
        Ok(())
    }
}

impl fmt::Display for Route<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = if self.protocol == TCP { "TCP" } else { "UDP" };
        write!(f, "{} ({protocol} to {})", self.name, self.target)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    Client,
    Server,
}

impl End {
    fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

pub(crate) struct Connection<'a> {
    pub(crate) route: Route<'a>,
    /// The client's port.
    pub(crate) port: u16,
    ends: [File; 2],
}

impl Connection<'_> {
    /// Sends `rounds` messages in each direction.
    pub(crate) fn exchange(&self, first: End, rounds: u64, bytes: usize) -> Result<()> {
        (0..rounds)
            .flat_map(|_| [first, first.other()])
            .try_for_each(|from| self.send(from, bytes).with_context(|| self.describe(from)))
    }

    /// Exchanges more than a TCP handshake's window, which outdates a bypassed conntrack entry.
    pub(crate) fn transfer(&self, first: End) -> Result<()> {
        if self.route.protocol == UDP {
            return self.exchange(first, 5, 1000);
        }
        self.exchange(first, 5, 16_000)?;
        // A delayed acknowledgement would be the first packet after the next disruption.
        Ok(sockopt::set_tcp_quickack(self.end(first), true)?)
    }

    /// Writes a byte, and does not wait for it.
    pub(crate) fn write(&self, from: End) -> Result<()> {
        Ok(self.end(from).write_all(&[0])?)
    }

    /// Sends a FIN in each direction.
    pub(crate) fn close(&self, first: End) -> Result<()> {
        for from in [first, first.other()] {
            net::shutdown(self.end(from), Shutdown::Write).with_context(|| self.describe(from))?;
            let read = self.end(from.other()).read(&mut [0]);
            ensure!(matches!(read, Ok(0)), "{}: FIN: {read:?}", self.describe(from));
        }
        Ok(())
    }

    /// Closes one end with a reset, and waits until the other gets it.
    pub(crate) fn reset(&self, from: End) -> Result<()> {
        net::connect_unspec(self.end(from))?;
        self.await_reset(from.other())
    }

    pub(crate) fn await_reset(&self, at: End) -> Result<()> {
        let read = self.end(at).read(&mut [0]).map_err(|error| error.kind());
        ensure!(read == Err(ErrorKind::ConnectionReset), "{}: {read:?}", self.describe(at.other()));
        Ok(())
    }

    /// Checks that the next message is rejected and not delivered.
    pub(crate) fn is_cut(&self, from: End) -> Result<()> {
        let is_delivered = || {
            net::recv(self.end(from.other()), &mut [0; 1], RecvFlags::DONTWAIT)
                .is_ok_and(|(len, _)| len > 0)
        };
        // A delayed acknowledgement may already have drawn the reset.
        let outcome =
            self.end(from).write_all(&[0]).and_then(|()| self.end(from).read_exact(&mut [0]));
        ensure!(!is_delivered(), "{}: delivered", self.describe(from));
        let is_rejected = outcome.is_err_and(|error| error.kind() != ErrorKind::WouldBlock);
        ensure!(is_rejected, "{}: not rejected", self.describe(from));
        Ok(())
    }

    fn send(&self, from: End, bytes: usize) -> Result<()> {
        let (mut message, mut received) = (vec![0; bytes], vec![0; bytes]);
        write!(&mut message[..], "{TEXT} {}", self.route.target)?;
        self.end(from).write_all(&message)?;
        self.end(from.other()).read_exact(&mut received)?;
        ensure!(received == message, "the message has changed");
        Ok(())
    }

    fn end(&self, end: End) -> &File {
        &self.ends[end as usize]
    }

    fn describe(&self, from: End) -> String {
        format!("{}, client port {}, from the {from:?}", self.route, self.port)
    }
}

pub(crate) fn bind(
    netns: &Namespace,
    protocol: SocketType,
    address: SocketAddr,
) -> Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket =
        netns.within(|| Ok(net::socket_with(family, protocol, SocketFlags::CLOEXEC, None)?))?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if protocol == TCP {
        sockopt::set_tcp_nodelay(&socket, true)?;
    }
    set_timeouts(&socket, OPEN_TIMEOUT)?;
    net::bind(&socket, &address)?;
    Ok(socket)
}

/// A raw socket in the family of `like`.
pub(crate) fn raw_socket(netns: &Namespace, like: IpAddr, protocol: u32) -> Result<UdpSocket> {
    let family = if like.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let protocol = Some(Protocol::from_raw(protocol.try_into()?));
    let create = || Ok(net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?);
    let socket = UdpSocket::from(netns.within(create)?);
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    Ok(socket)
}

pub(crate) fn set_timeouts(socket: impl AsFd, timeout: Duration) -> Result<()> {
    sockopt::set_socket_timeout(&socket, Timeout::Recv, Some(timeout))?;
    Ok(sockopt::set_socket_timeout(&socket, Timeout::Send, Some(timeout))?)
}
