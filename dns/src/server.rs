//! The sandbox DNS server, which serves UDP and TCP sockets that were opened inside the sandbox.
//!
//! Cluster names are answered inline. Forwarded queries run concurrently, with limits per sandbox
//! so that one sandbox cannot affect others. Queries and connections above a limit wait for their
//! turn. Only a full queue causes an immediate SERVFAIL.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::change::ZonesChange;
use crate::packet::{Outcome, Reaction, Request, Transport, react};
use crate::zone::Zones;

mod admission;
mod authority;
mod cache;
mod client;
mod domain;
mod engine;
mod forward;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod handler;
mod health;
mod health_check;
mod hold;
mod notify;
mod quota;
mod reply;
mod resolv_conf;
mod resolved;
mod shared;
mod signature;
mod special;
mod stub;
mod transfer;
mod upstream;

pub use admission::{Admission, Answer};
pub use domain::{DomainServer, HOST_ADDRESS};
use engine::Engine;
pub use engine::{EngineResolver, SocketFuture, SocketOpener};
pub use forward::Forwarder;
pub use health::UpstreamFailure;
use hold::Hold;
use quota::{Quota, Slot};
pub use resolv_conf::ResolvConf;
pub use resolved::{DeniedName, ResolvedNames};
pub use shared::{DomainSettings, SharedDomain};
pub use stub::StubResolver;
pub use upstream::Timers;

/// The zones that all servers of a process answer from. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct SharedZones {
    zones: Arc<RwLock<Zones>>,
    changed: Arc<Notify>,
}

impl SharedZones {
    /// Applies a change. All later answers use the new state.
    pub fn apply(&self, change: ZonesChange) {
        change.apply(&mut self.zones.write().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_waiters();
    }

    /// Locks the zones for reading. The guard blocks [`Self::apply`], so hold it briefly and never
    /// across an await.
    pub fn read(&self) -> RwLockReadGuard<'_, Zones> {
        self.zones.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The sockets of one DNS server, bound to the same address.
#[derive(Debug)]
pub struct Sockets {
    /// The UDP socket.
    pub udp: std::net::UdpSocket,
    /// The TCP listener.
    pub tcp: std::net::TcpListener,
}

/// One sandbox's server.
#[derive(Debug)]
pub struct Server {
    sandbox: String,
    udp: UdpSocket,
    tcp: TcpListener,
    responder: Responder,
}

/// The state that a sandbox's UDP and TCP tasks share.
#[derive(Clone, Debug)]
struct Responder {
    sandbox: Arc<str>,
    zones: SharedZones,
    hold: Arc<Hold>,
    forwarder: Arc<Forwarder>,
    forwards: Queue,
    engine: Arc<Engine>,
    /// A separate limit for queries that the engine forwards back. With a shared limit, the
    /// original queries could hold every slot while they wait for the engine.
    returns: Queue,
    resolved: ResolvedNames,
    admission: Option<Arc<dyn Admission>>,
    /// Whether a socket error has been logged as a warning.
    has_warned: Arc<AtomicBool>,
}

/// A sandbox's limits on forwarded queries.
#[derive(Clone, Debug)]
struct Queue {
    pending: Quota,
    in_flight: Quota,
}

impl Server {
    /// Takes over the sockets of `sandbox`, which may be in another network namespace. Call it
    /// inside a tokio runtime. `engine` is used if the sandbox's view has a container engine.
    ///
    /// # Errors
    /// The sockets cannot be made non-blocking or registered with the runtime.
    pub fn new(
        sandbox: String,
        sockets: Sockets,
        zones: SharedZones,
        forwarder: Arc<Forwarder>,
        engine: EngineResolver,
    ) -> io::Result<Self> {
        sockets.udp.set_nonblocking(true)?;
        sockets.tcp.set_nonblocking(true)?;
        let queue =
            || Queue { pending: forwarder.pending.quota(), in_flight: forwarder.in_flight.quota() };
        let forwards = queue();
        let returns = queue();
        let responder = Responder {
            sandbox: sandbox.as_str().into(),
            hold: Arc::new(Hold::new(sandbox.clone(), zones.clone())),
            zones,
            forwarder,
            forwards,
            engine: Arc::new(Engine::new(engine)),
            returns,
            resolved: ResolvedNames::default(),
            admission: None,
            has_warned: Arc::default(),
        };
        let udp = UdpSocket::from_std(sockets.udp)?;
        let tcp = TcpListener::from_std(sockets.tcp)?;
        Ok(Self { sandbox, udp, tcp, responder })
    }

    /// The names that the sandbox resolves through forwarded queries.
    pub fn resolved_names(&self) -> ResolvedNames {
        self.responder.resolved.clone()
    }

    /// Sets what admits the addresses of the sandbox's [listed names](crate::NameFilter).
    pub fn set_admission(&mut self, admission: Arc<dyn Admission>) {
        self.responder.admission = Some(admission);
    }

    /// Answers until cancelled; then the sockets are closed and questions in flight are dropped.
    pub async fn run(self, cancel: CancellationToken) {
        let udp = serve_udp(Arc::new(self.udp), self.responder.clone());
        let tcp = serve_tcp(self.tcp, self.responder);
        tokio::select! {
            () = cancel.cancelled() => {} // drops both loops and their tasks
            () = udp => {} // never ends
            () = tcp => {} // never ends
        }
        debug!(sandbox = self.sandbox, "DNS server stopped");
    }
}

async fn serve_udp(socket: Arc<UdpSocket>, responder: Responder) {
    let mut tasks = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_LIMIT_BYTES];
    loop {
        while tasks.try_join_next().is_some() {}
        let (len, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                responder.pause("cannot receive", &error).await;
                continue;
            }
        };
        if let Some(held) = responder.hold.admit(&buffer[..len]) {
            let socket = socket.clone();
            let responder = responder.clone();
            let packet = buffer[..len].to_vec();
            tasks.spawn(async move {
                responder.hold.wait(&held).await;
                if let Some(reply) = responder.reply(packet, Transport::Udp).await {
                    send(&socket, &reply, from).await;
                }
            });
            continue;
        }
        match responder.react(&buffer[..len], Transport::Udp) {
            Reaction::Ignore => {}
            Reaction::Reply(reply) => send(&socket, &reply, from).await,
            Reaction::Forward(request) => match responder.room(&request) {
                Some(permit) => {
                    let socket = socket.clone();
                    let responder = responder.clone();
                    let packet = buffer[..len].to_vec();
                    tasks.spawn(async move {
                        let reply = responder.forward(request, packet, Transport::Udp).await;
                        send(&socket, &reply, from).await;
                        drop(permit);
                    });
                }
                None => {
                    let busy = request.reply(Outcome::code(ResponseCode::ServFail));
                    send(&socket, &busy, from).await;
                }
            },
        }
    }
}

/// A send failure is treated as packet loss: the client retries.
async fn send(socket: &UdpSocket, reply: &[u8], to: SocketAddr) {
    if let Err(error) = socket.send_to(reply, to).await {
        debug!(%to, %error, "cannot send DNS reply");
    }
}

async fn serve_tcp(listener: TcpListener, responder: Responder) {
    let room = responder.forwarder.connections.quota();
    let mut tasks = JoinSet::new();
    loop {
        while tasks.try_join_next().is_some() {}
        let permit = room.acquire().await;
        match listener.accept().await {
            Ok((stream, _)) => {
                let responder = responder.clone();
                tasks.spawn(async move {
                    if let Err(error) = serve_stream(stream, &responder).await {
                        debug!(sandbox = %responder.sandbox, %error, "DNS connection closed");
                    }
                    drop(permit);
                });
            }
            Err(error) => responder.pause("cannot accept", &error).await,
        }
    }
}

/// Answers one connection's queries in order (RFC 7766), until it is idle for [`STREAM_IDLE`].
async fn serve_stream(mut stream: TcpStream, responder: &Responder) -> io::Result<()> {
    loop {
        let packet = read_message(&mut stream).await?;
        if let Some(held) = responder.hold.admit(&packet) {
            responder.hold.wait(&held).await;
        }
        let Some(reply) = responder.reply(packet, Transport::Tcp).await else { return Ok(()) };
        write_message(&mut stream, &reply).await?;
    }
}

/// Reads a length-prefixed message (RFC 1035, section 4.2.2), within [`STREAM_IDLE`].
async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let read = async {
        let mut message = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut message).await.map(|_| message)
    };
    timeout(STREAM_IDLE, read).await?
}

/// Writes a length-prefixed message, within `STREAM_IDLE`.
async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    let framed = [&len.to_be_bytes()[..], message].concat();
    timeout(STREAM_IDLE, stream.write_all(&framed)).await?
}

impl Responder {
    fn react(&self, packet: &[u8], transport: Transport) -> Reaction {
        react(&self.zones.read(), &self.sandbox, packet, transport)
    }

    /// Answers or forwards a message. `None` if it is not a query.
    async fn reply(&self, packet: Vec<u8>, transport: Transport) -> Option<Vec<u8>> {
        match self.react(&packet, transport) {
            Reaction::Ignore => None,
            Reaction::Reply(reply) => Some(reply),
            Reaction::Forward(request) => Some(match self.room(&request) {
                Some(_permit) => self.forward(request, packet, transport).await,
                None => request.reply(Outcome::code(ResponseCode::ServFail)),
            }),
        }
    }

    fn queue(&self, request: &Request) -> &Queue {
        if self.engine.passes_back(request) { &self.returns } else { &self.forwards }
    }

    /// Takes a place in the queue, unless it is full.
    fn room(&self, request: &Request) -> Option<Slot> {
        self.queue(request).pending.try_acquire()
    }

    /// Waits for the query's turn, and forwards it.
    async fn forward(&self, request: Request, packet: Vec<u8>, transport: Transport) -> Vec<u8> {
        let deadline = Instant::now() + self.forwarder.timers.timeout;
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let Ok(slot) = timeout(time_left(), self.queue(&request).in_flight.acquire()).await else {
            return request.reply(Outcome::code(ResponseCode::ServFail));
        };
        let (view, upstreams) = {
            let zones = self.zones.read();
            let view = zones.sandboxes.get(&*self.sandbox);
            let own = view.map(|view| &view.upstreams).filter(|own| !own.servers.is_empty());
            let upstreams = own.unwrap_or(&zones.upstreams).clone();
            (view.map(|view| (view.engine, view.forward)), upstreams)
        };
        let name = request.question().name();
        let (has_engine, forwards) = match self.check(name) {
            Some(Err(denial)) => return request.reply(denial),
            Some(Ok(_)) => (false, true),
            None => view.unwrap_or_default(),
        };
        let time_limit = if forwards { time_left() } else { time_left().min(INTERNAL_DEADLINE) };
        if has_engine
            && !self.engine.passes_back(&request)
            && let Some(reply) = self.engine.ask(&request, packet, transport, time_limit).await
            // The sandbox may have got a list meanwhile.
            && self.check(name).is_none()
        {
            // SERVFAIL from the engine makes our upstreams suspect, because by default the engine
            // forwards to those servers too.
            let code = reply.get(3).map(|flags| flags & 0x0f);
            if forwards && code == Some(ResponseCode::ServFail.low()) {
                self.forwarder.suspect(request.question(), &upstreams);
            }
            self.resolved.record_reply(request.question(), &reply);
            return reply;
        }
        if !forwards {
            return request.reply(Outcome::code(ResponseCode::NXDomain));
        }
        let mut outcome =
            self.forwarder.ask(request.query(), &upstreams, Some(slot), time_left()).await;
        if self.filter().is_some() {
            // Boxed, so that the future of every query does not grow by a second lookup.
            let rest = self.follow_aliases(request.query(), outcome, &upstreams, deadline);
            outcome = Box::pin(rest).await;
        }
        self.resolved.record(request.question(), outcome.code, &outcome.answers);
        request.reply(self.admit(request.question(), outcome).await)
    }

    /// Sleeps after a socket error to avoid a busy loop. Warns only once, because root in a sandbox
    /// can destroy any socket there (`ss --kill`).
    async fn pause(&self, what: &str, error: &io::Error) {
        if self.has_warned.swap(true, Ordering::Relaxed) {
            debug!(sandbox = %self.sandbox, %error, what, "DNS socket error; retrying after a delay");
        } else {
            warn!(sandbox = %self.sandbox, %error, what, "DNS socket error; retrying after a delay");
        }
        sleep(PAUSE).await;
    }
}

/// The timeout of a query to the engine, in a sandbox whose overlayd networks are all internal. The
/// engine's own networks may have external access, but usually no reply arrives.
const INTERNAL_DEADLINE: Duration = Duration::from_secs(2);
/// The idle timeout of a connection, and the time limit for one message.
const STREAM_IDLE: Duration = Duration::from_secs(10);
/// The delay after a socket error.
const PAUSE: Duration = Duration::from_millis(200);
/// The receive buffer size. Real queries are far shorter, and a truncated one fails to decode.
const DATAGRAM_LIMIT_BYTES: usize = 4096;
