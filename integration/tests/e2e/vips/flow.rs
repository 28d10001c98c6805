//! Clients of the [`echo`](integration::echo) server whose sockets belong to the test's thread.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Namespace, eventually};
use rustix::net::{self, SocketType};

use super::TIMEOUT;
use crate::fast_path_routed::sockets::{TCP, UDP, bind, set_timeouts};

/// How long a client waits for a packet that may never come.
const BRIEFLY: Duration = Duration::from_millis(500);
/// The timeout of a `connect` that is retried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A client, and the address that it connects to.
#[derive(Clone)]
pub(crate) struct Path {
    origin: Namespace,
    /// Unspecified if the client's kernel chooses it.
    pub(super) source: IpAddr,
    target: SocketAddr,
}

impl Path {
    pub(crate) fn new(origin: &Namespace, address: IpAddr, port: u16) -> Self {
        let source = match address {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        Self { origin: origin.clone(), source, target: (address, port).into() }
    }

    pub(super) fn with_source(self, source: IpAddr) -> Self {
        Self { source, ..self }
    }

    /// Opens a flow from a port that no recent flow had, so that it gets a backend of its own.
    pub(crate) fn open(&self, protocol: SocketType) -> Result<Flow> {
        self.open_within(protocol, 3 * TIMEOUT)
    }

    fn open_within(&self, protocol: SocketType, timeout: Duration) -> Result<Flow> {
        static USED: AtomicU16 = AtomicU16::new(0);
        let port = 20_000 + USED.fetch_add(1, Ordering::Relaxed) % 12_000;
        let name = if protocol == TCP { "TCP" } else { "UDP" };
        let description = format!("{name} {self}, client port {port}");
        let socket = bind(&self.origin, protocol, (self.source, port).into())?;
        set_timeouts(&socket, timeout)?;
        net::connect(&socket, &self.target).with_context(|| description.clone())?;
        Ok(Flow { socket: socket.into(), description })
    }

    /// Opens flows until `backend` gets one.
    pub(crate) fn open_to(&self, protocol: SocketType, backend: &str) -> Result<Flow> {
        eventually(&format!("{backend} gets a flow {self}"), TIMEOUT, || {
            let flow = self.open_within(protocol, CONNECT_TIMEOUT)?;
            let reply = flow.ask_within(BRIEFLY)?;
            ensure!(reply.backend == backend, "{} replies", reply.backend);
            Ok(flow)
        })
    }

    /// The replies to `count` new flows, which alternate between TCP and UDP.
    pub(super) fn sample(&self, count: usize) -> Result<Vec<Reply>> {
        let protocols = [TCP, UDP].into_iter().cycle().take(count);
        protocols.map(|protocol| self.open(protocol)?.ask()).collect()
    }

    /// Checks that a new connection is neither accepted nor refused.
    pub(super) fn expect_timeout(&self) -> Result<()> {
        let connect = || Ok(TcpStream::connect_timeout(&self.target, BRIEFLY));
        let error = self.origin.within(connect)?.err().map(|error| error.kind());
        ensure!(error == Some(ErrorKind::TimedOut), "{self}: {error:?}");
        Ok(())
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "from {} to {}", self.source, self.target)
    }
}

/// A TCP connection, or a connected UDP socket.
pub(crate) struct Flow {
    socket: File,
    description: String,
}

#[derive(Debug)]
pub(super) struct Reply {
    pub(super) backend: String,
    /// The client's address as the backend sees it.
    pub(super) client: IpAddr,
}

impl Flow {
    /// Checks that `backend` replies to the next request.
    pub(crate) fn expect_backend(&self, backend: &str) -> Result<()> {
        let reply = self.ask()?;
        ensure!(reply.backend == backend, "{}: {reply:?}, not {backend}", self.description);
        Ok(())
    }

    /// Checks the address that the backend sees for the client.
    pub(crate) fn expect_client(&self, address: &str) -> Result<()> {
        let reply = self.ask()?;
        ensure!(reply.client.to_string() == address, "{}: {reply:?}", self.description);
        Ok(())
    }

    /// Sends requests until `backend` replies.
    pub(crate) fn expect_move(&self, backend: &str) -> Result<()> {
        eventually(&format!("{} moves to {backend}", self.description), TIMEOUT, || {
            let reply = self.ask_within(BRIEFLY)?;
            ensure!(reply.backend == backend, "{} replies", reply.backend);
            Ok(())
        })
    }

    /// Checks that the next request gets neither a reply nor an error.
    pub(crate) fn expect_drop(&self) -> Result<()> {
        let outcome = self.ask_within(BRIEFLY);
        let error = outcome.as_ref().err().and_then(|error| error.downcast_ref());
        let is_dropped = error.map(io::Error::kind) == Some(ErrorKind::WouldBlock);
        ensure!(is_dropped, "{}: {outcome:?}", self.description);
        Ok(())
    }

    /// Waits for a reset, and sends nothing.
    pub(super) fn expect_reset(&self) -> Result<()> {
        set_timeouts(&self.socket, 3 * TIMEOUT)?;
        let read = (&self.socket).read(&mut [0]).map_err(|error| error.kind());
        ensure!(read == Err(ErrorKind::ConnectionReset), "{}: {read:?}", self.description);
        Ok(())
    }

    fn ask(&self) -> Result<Reply> {
        self.ask_within(3 * TIMEOUT)
    }

    fn ask_within(&self, timeout: Duration) -> Result<Reply> {
        set_timeouts(&self.socket, timeout)?;
        let mut socket = &self.socket;
        let mut buffer = [0; 99];
        let received = socket.write_all(b"x").and_then(|()| socket.read(&mut buffer));
        let length = received.with_context(|| self.description.clone())?;
        let words: Vec<_> = str::from_utf8(&buffer[..length])?.split(' ').collect();
        ensure!(words.len() == 3, "{}: the reply is {words:?}", self.description);
        Ok(Reply { backend: words[0].to_owned(), client: words[1].parse()? })
    }
}
