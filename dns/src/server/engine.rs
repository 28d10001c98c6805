//! Forwards queries to the container engine's embedded DNS server in the same sandbox.
//!
//! Both servers have the same address. The rules that redirect queries to overlayd's server exempt
//! the source address used here, so the engine's own NAT rules apply. overlayd therefore need not
//! track the port on which the engine listens after a restart.
//!
//! A forwarded query can come back: the engine's upstream may be this server, or there may be no
//! engine server at all. Such a query is recognized by its ID and is not sent to the engine again,
//! which prevents a loop. It goes to the upstream servers, if the sandbox may use them.

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::time::Duration;

use hickory_proto::op::{Query, ResponseCode};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::debug;

use super::{read_message, write_message};
use crate::packet::{Outcome, Request, Transport};

/// How to reach the container engine's DNS server.
pub struct EngineResolver {
    /// The server's address.
    pub address: SocketAddr,
    /// Opens an unconnected socket in the sandbox, bound to the source address that is exempt from
    /// redirection.
    pub open: SocketOpener,
}

/// Opens a socket for the given transport.
pub type SocketOpener = Box<dyn Fn(Transport) -> SocketFuture + Send + Sync>;
/// A socket that is being opened.
pub type SocketFuture = Pin<Box<dyn Future<Output = io::Result<OwnedFd>> + Send>>;

/// A client of the engine's DNS server, with the queries in flight.
#[derive(Debug)]
pub(super) struct Engine {
    way: EngineResolver,
    asked: Mutex<HashMap<u16, Query>>,
    opening: Semaphore,
    /// Idle sockets. They are reused, because opening one takes longer than a query.
    idle: Mutex<Vec<UdpSocket>>,
}

impl Engine {
    pub(super) fn new(way: EngineResolver) -> Self {
        Self {
            way,
            asked: Mutex::default(),
            opening: Semaphore::new(OPENING),
            idle: Mutex::default(),
        }
    }

    /// Whether this is one of our own queries that the engine has forwarded back.
    pub(super) fn passes_back(&self, request: &Request) -> bool {
        self.asked.lock().get(&request.id()) == Some(request.question())
    }

    /// Forwards the original `packet` under a new ID, and returns the reply with the original ID.
    /// The reply is SERVFAIL if none arrives within `time_limit`. Returns `None` after an I/O
    /// error, for example if the engine has no server.
    pub(super) async fn ask(
        &self,
        request: &Request,
        mut packet: Vec<u8>,
        transport: Transport,
        time_limit: Duration,
    ) -> Option<Vec<u8>> {
        let asked = PendingQuery::new(self, request.question());
        packet[..2].copy_from_slice(&asked.id.to_be_bytes());
        let asking = async {
            match transport {
                Transport::Udp => self.by_datagram(&packet).await,
                Transport::Tcp => self.by_stream(&packet).await,
            }
        };
        match timeout(time_limit, asking).await {
            Ok(Ok(mut reply)) => {
                reply[..2].copy_from_slice(&request.id().to_be_bytes());
                Some(reply)
            }
            Ok(Err(error)) => {
                debug!(%error, "cannot reach the container engine's DNS server");
                None
            }
            // Docker does not reply if all of its upstreams are unreachable.
            Err(_) => Some(request.reply(Outcome::code(ResponseCode::ServFail))),
        }
    }

    async fn by_datagram(&self, packet: &[u8]) -> io::Result<Vec<u8>> {
        let used = self.idle.lock().pop();
        if let Some(socket) = used
            && let Ok(reply) = exchange(&socket, packet).await
        {
            self.keep(socket);
            return Ok(reply);
        }
        // There was no idle socket, or it failed. A reused socket can fail because NAT still maps
        // it to the engine's previous port, so try a new socket.
        let socket = std::net::UdpSocket::from(self.open(Transport::Udp).await?);
        socket.set_nonblocking(true)?;
        let socket = UdpSocket::from_std(socket)?;
        socket.connect(self.way.address).await?;
        let reply = exchange(&socket, packet).await?;
        self.keep(socket);
        Ok(reply)
    }

    async fn open(&self, transport: Transport) -> io::Result<OwnedFd> {
        let _permit = self.opening.acquire().await;
        (self.way.open)(transport).await
    }

    fn keep(&self, socket: UdpSocket) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE {
            idle.push(socket);
        }
    }

    async fn by_stream(&self, packet: &[u8]) -> io::Result<Vec<u8>> {
        let socket = std::net::TcpStream::from(self.open(Transport::Tcp).await?);
        socket.set_nonblocking(true)?;
        let mut stream = TcpSocket::from_std_stream(socket).connect(self.way.address).await?;
        write_message(&mut stream, packet).await?;
        let reply = read_message(&mut stream).await?;
        is_reply(packet, &reply).then_some(reply).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

impl fmt::Debug for EngineResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Way").field("address", &self.address).finish_non_exhaustive()
    }
}

/// A query in flight. It has a new ID, so that a client's retransmission is not mistaken for a
/// loop.
struct PendingQuery<'a> {
    engine: &'a Engine,
    id: u16,
}

impl<'a> PendingQuery<'a> {
    fn new(engine: &'a Engine, question: &Query) -> Self {
        let mut asked = engine.asked.lock();
        let is_free = |id: &u16| !asked.contains_key(id);
        let id = std::iter::repeat_with(rand::random).find(is_free).unwrap_or_default();
        asked.insert(id, question.clone());
        Self { engine, id }
    }
}

impl Drop for PendingQuery<'_> {
    fn drop(&mut self) {
        self.engine.asked.lock().remove(&self.id);
    }
}

async fn exchange(socket: &UdpSocket, packet: &[u8]) -> io::Result<Vec<u8>> {
    socket.send(packet).await?;
    // The large buffer is allocated only once there is something to read.
    socket.ready(Interest::READABLE | Interest::ERROR).await?;
    let mut reply = Vec::with_capacity(usize::from(u16::MAX));
    loop {
        socket.recv_buf(&mut reply).await?;
        if is_reply(packet, &reply) {
            return Ok(reply);
        }
        reply.clear();
    }
}

/// Whether `message` is a response with the same ID as `packet`.
fn is_reply(packet: &[u8], message: &[u8]) -> bool {
    message.len() >= 12 && message[..2] == packet[..2] && message[2] & 0x80 != 0
}

/// The maximum number of idle sockets per sandbox.
const IDLE: usize = 4;
/// The most sockets that a sandbox opens concurrently. Opening one takes a thread.
const OPENING: usize = 16;
