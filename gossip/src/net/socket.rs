//! One UDP port for QUIC and encrypted datagrams, demultiplexed by the first byte (RFC 9443).
//!
//! ```text
//!   0x20         an encrypted datagram: copied out; quinn then drops it (its fixed bit is clear)
//!   0x22         a path MTU probe, or its reply
//!   0x40..0xff   QUIC
//! ```
//!
//! The socket outlives joining, running and leaving a cluster, and delivers to the task that is
//! attached. With none attached it refuses connections, so that a joining node learns that this
//! node is not in a cluster.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, Runtime, TokioRuntime, UdpPoller};
use socket2::{Domain, Protocol, Type};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::debug;

use super::Identity;
use super::path_probe::ProbePort;
use super::tls::{SERVER_NAME, TlsConfig};

/// This node's UDP port. Cheap to clone; the port is closed with the last clone.
#[derive(Clone)]
pub struct Socket {
    shared: Arc<Shared>,
}

struct Shared {
    endpoint: Endpoint,
    client: quinn::ClientConfig,
    udp: Arc<dyn AsyncUdpSocket>,
    outlet: Arc<Outlet>,
    probes: Arc<ProbePort>,
    identity: Identity,
    released: CancellationToken,
    /// The underlying socket, which [`Socket::renewed`] passes to its successor.
    port: std::net::UdpSocket,
    /// Set once a successor reads the port. This endpoint then receives nothing.
    is_renewed: Arc<AtomicBool>,
}

impl Socket {
    /// Binds `listen` and starts to read it. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The port is taken, or the system refuses the address.
    pub fn bind(listen: SocketAddr, identity: &Identity) -> Result<Self, BindError> {
        let socket = open(listen).map_err(|source| match source.kind() {
            io::ErrorKind::AddrInUse => BindError::InUse { listen },
            _ => BindError::Refused { listen, source },
        })?;
        Self::on(socket, identity).map_err(|source| BindError::Refused { listen, source })
    }

    /// Reuses the port with another identity. Closes the old connections without waiting for them
    /// to drain, which can take seconds on a busy host.
    ///
    /// # Errors
    /// The system has no more descriptors.
    pub fn renewed(self, identity: &Identity) -> io::Result<Self> {
        let port = self.shared.port.try_clone()?;
        self.shared.endpoint.close(0u32.into(), b"");
        self.shared.is_renewed.store(true, Ordering::Relaxed);
        Self::on(port, identity)
    }

    fn on(socket: std::net::UdpSocket, identity: &Identity) -> io::Result<Self> {
        let port = socket.try_clone()?;
        let probes = Arc::new(ProbePort::new(socket.try_clone()?));
        let udp = TokioRuntime.wrap_udp_socket(socket)?;
        let outlet = Arc::new(Outlet::default());
        let is_renewed = Arc::new(AtomicBool::new(false));
        let released = CancellationToken::new();
        let guard = released.clone().drop_guard();
        let demux = Arc::new(Demux {
            udp: udp.clone(),
            outlet: outlet.clone(),
            probes: probes.clone(),
            is_renewed: is_renewed.clone(),
            _released: guard,
        });
        let tls = TlsConfig::new(&identity.key);
        let mut config = EndpointConfig::default();
        // Greasing can clear the fixed bit, which distinguishes QUIC packets from encrypted
        // datagrams.
        config.grease_quic_bit(false);
        let runtime = Arc::new(TokioRuntime);
        let endpoint =
            Endpoint::new_with_abstract_socket(config, Some(tls.server), demux, runtime)?;
        tokio::spawn(accept(endpoint.clone(), outlet.clone()));
        let identity = identity.clone();
        let client = tls.client;
        let shared =
            Shared { endpoint, client, udp, outlet, probes, identity, released, port, is_renewed };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Closes the port, and waits at most `time_limit` for connections to drain. The port can then
    /// be bound again, unless the wait timed out or another clone still exists.
    pub async fn close(self, time_limit: Duration) {
        let released = self.shared.released.clone();
        let drained = async {
            self.shared.endpoint.close(0u32.into(), b"");
            self.shared.endpoint.wait_idle().await;
            drop(self);
            released.cancelled().await;
        };
        if tokio::time::timeout(time_limit, drained).await.is_err() {
            debug!("the port is still in use");
        }
    }

    /// The address bound, with the port that the system chose if 0 was asked for.
    ///
    /// # Panics
    /// Never: the socket is bound.
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.endpoint.local_addr().expect("a bound socket has an address")
    }

    /// The keys that this socket authenticates with.
    pub(super) fn identity(&self) -> &Identity {
        &self.shared.identity
    }

    /// The path MTU probes on this port.
    pub(super) fn probes(&self) -> &Arc<ProbePort> {
        &self.shared.probes
    }

    /// Begins a handshake with `to`.
    pub(super) fn connect(&self, to: SocketAddr) -> Result<quinn::Connecting, quinn::ConnectError> {
        self.shared.endpoint.connect_with(self.shared.client.clone(), to, SERVER_NAME)
    }

    /// Sends one datagram, or drops it if the socket is busy or the address is unreachable: SWIM
    /// expects loss.
    pub(super) fn send(&self, to: SocketAddr, datagram: &[u8]) {
        let transmit = Transmit {
            destination: to,
            ecn: None,
            contents: datagram,
            segment_size: None,
            src_ip: None,
        };
        if let Err(error) = self.shared.udp.try_send(&transmit) {
            debug!(%to, %error, "datagram dropped");
        }
    }

    /// Delivers incoming traffic to the returned receivers, until they are dropped or another
    /// caller attaches.
    pub(super) fn attach(&self) -> SocketReceivers {
        let (incoming, incoming_rx) = mpsc::channel(INCOMING_QUEUE);
        let (datagrams, datagrams_rx) = mpsc::channel(DATAGRAM_QUEUE);
        *self.shared.outlet.0.lock() = Some(Attachment { incoming, datagrams });
        SocketReceivers { incoming: incoming_rx, datagrams: datagrams_rx }
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Socket({})", self.local_addr())
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.endpoint.close(0u32.into(), b"");
    }
}

/// The receivers for a socket's incoming connections and datagrams.
pub(super) struct SocketReceivers {
    pub(super) incoming: mpsc::Receiver<quinn::Incoming>,
    pub(super) datagrams: mpsc::Receiver<(SocketAddr, Bytes)>,
}

/// Why the UDP port could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process holds it.
    #[error("UDP port {} is in use (listening on {listen})", listen.port())]
    InUse {
        /// The address asked for.
        listen: SocketAddr,
    },
    /// Any other operating system error.
    #[error("cannot listen on {listen}")]
    Refused {
        /// The address asked for.
        listen: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
}

#[derive(Default)]
struct Outlet(Mutex<Option<Attachment>>);

struct Attachment {
    incoming: mpsc::Sender<quinn::Incoming>,
    datagrams: mpsc::Sender<(SocketAddr, Bytes)>,
}

impl Outlet {
    fn incoming(&self, incoming: quinn::Incoming) {
        let sender = self.0.lock().as_ref().map(|a| a.incoming.clone());
        let Some(sender) = sender else { return incoming.refuse() };
        match sender.try_send(incoming) {
            Ok(()) => {}
            // The client retransmits. A refusal would tell it that this node is not in a cluster.
            Err(TrySendError::Full(incoming)) => incoming.ignore(),
            Err(TrySendError::Closed(incoming)) => incoming.refuse(),
        }
    }

    fn datagram(&self, from: SocketAddr, datagram: &[u8]) {
        if let Some(attached) = &*self.0.lock() {
            // The datagram is dropped if the queue is full.
            let _ = attached.datagrams.try_send((from, Bytes::copy_from_slice(datagram)));
        }
    }
}

/// Forwards incoming connections until the endpoint is closed.
async fn accept(endpoint: Endpoint, outlet: Arc<Outlet>) {
    while let Some(incoming) = endpoint.accept().await {
        outlet.incoming(incoming);
    }
}

/// quinn's socket, with the encrypted datagrams copied out of each read.
struct Demux {
    udp: Arc<dyn AsyncUdpSocket>,
    outlet: Arc<Outlet>,
    probes: Arc<ProbePort>,
    is_renewed: Arc<AtomicBool>,
    /// Signals on drop that quinn has released the socket.
    _released: DropGuard,
}

impl fmt::Debug for Demux {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Demux")
    }
}

impl AsyncUdpSocket for Demux {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.udp.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.udp.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if self.is_renewed.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        let read = self.udp.poll_recv(cx, bufs, meta);
        if let Poll::Ready(Ok(count)) = &read {
            for (meta, buf) in meta.iter().zip(bufs.iter()).take(*count) {
                // With GRO, one read can hold both QUIC packets and other datagrams.
                for datagram in buf[..meta.len].chunks(meta.stride.max(1)) {
                    if datagram.first() == Some(&SEALED) {
                        self.outlet.datagram(meta.addr, datagram);
                    } else {
                        self.probes.receive(meta.addr, datagram);
                    }
                }
            }
        }
        read
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}

fn open(listen: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket =
        socket2::Socket::new(Domain::for_address(listen), Type::DGRAM, Some(Protocol::UDP))?;
    if listen.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;
    // A large buffer keeps bulk traffic from displacing probes. The kernel caps it at
    // net.core.rmem_max.
    socket.set_recv_buffer_size(RECV_BUFFER)?;
    socket.bind(&listen.into())?;
    Ok(socket.into())
}

/// First byte of every encrypted datagram.
const SEALED: u8 = 0x20;
const RECV_BUFFER: usize = 4 * 1024 * 1024;
const INCOMING_QUEUE: usize = 64;
const DATAGRAM_QUEUE: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{NodeKey, SealKey};
    use crate::net::tls::peer_key;

    fn identity(seed: u8) -> Identity {
        Identity { key: NodeKey::from_seed([seed; 32]), seal: SealKey::from_bytes([seed; 32]) }
    }

    fn loopback() -> SocketAddr {
        ([127, 0, 0, 1], 0).into()
    }

    #[tokio::test]
    async fn a_closed_port_can_be_bound_again_at_once() {
        let first = Socket::bind(loopback(), &identity(1)).expect("loopback");
        let peer = Socket::bind(loopback(), &identity(2)).expect("loopback");
        let listen = first.local_addr();
        let mut receivers = peer.attach();
        let connecting = first.connect(peer.local_addr()).expect("a valid address");
        let server = async { receivers.incoming.recv().await.expect("attached").await };
        let (client, _server) = tokio::join!(connecting, server);
        drop(client);
        first.close(Duration::from_secs(5)).await;
        Socket::bind(listen, &identity(3)).expect("released");
    }

    #[tokio::test]
    async fn a_port_has_another_key_while_connections_to_the_old_one_still_drain() {
        let first = Socket::bind(loopback(), &identity(1)).expect("loopback");
        let peer = Socket::bind(loopback(), &identity(2)).expect("loopback");
        let mut receivers = peer.attach();
        let connecting = first.connect(peer.local_addr()).expect("a valid address");
        let server = async { receivers.incoming.recv().await.expect("attached").await };
        let (_client, _server) = tokio::join!(connecting, server);
        let (listen, _used) = (first.local_addr(), first.clone());
        let second = first.renewed(&identity(3)).expect("a descriptor");
        assert_eq!(second.local_addr(), listen);
        let mut receivers = second.attach();
        let connecting = peer.connect(listen).expect("a valid address");
        let server = async { receivers.incoming.recv().await.expect("attached").await };
        let (client, _server) = tokio::join!(connecting, server);
        let client = client.expect("it has the new key");
        assert_eq!(peer_key(&client), Some(identity(3).key.public()));
    }

    #[tokio::test]
    async fn quic_and_sealed_datagrams_share_the_port() {
        let a = Socket::bind(loopback(), &identity(1)).expect("loopback");
        let b = Socket::bind(loopback(), &identity(2)).expect("loopback");
        let mut receivers = b.attach();
        let connecting = a.connect(b.local_addr()).expect("a valid address");
        let server = async {
            let incoming = receivers.incoming.recv().await.expect("attached");
            incoming.await.expect("both sides hold their keys")
        };
        let (client, server) = tokio::join!(connecting, server);
        let client = client.expect("both sides hold their keys");
        assert_eq!(peer_key(&client), Some(identity(2).key.public()));
        assert_eq!(peer_key(&server), Some(identity(1).key.public()));
        a.send(b.local_addr(), b"\x20sealed");
        a.send(b.local_addr(), b"\x21not ours, not QUIC");
        a.send(b.local_addr(), b"\x20again");
        for expected in [&b"\x20sealed"[..], b"\x20again"] {
            let (from, datagram) = receivers.datagrams.recv().await.expect("attached");
            assert_eq!((from, &datagram[..]), (a.local_addr(), expected));
        }
    }

    #[tokio::test]
    async fn a_socket_with_nobody_attached_refuses_connections() {
        let a = Socket::bind(loopback(), &identity(1)).expect("loopback");
        let b = Socket::bind(loopback(), &identity(2)).expect("loopback");
        let refused = a.connect(b.local_addr()).expect("a valid address").await;
        assert!(matches!(refused, Err(quinn::ConnectionError::ConnectionClosed(_))), "{refused:?}");
        drop(b.attach());
        let refused = a.connect(b.local_addr()).expect("a valid address").await;
        assert!(matches!(refused, Err(quinn::ConnectionError::ConnectionClosed(_))));
    }

    async fn wait_until(what: &str, condition: impl Fn() -> bool) {
        let met = async {
            while !condition() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(25), met).await.expect(what);
    }

    #[tokio::test]
    async fn a_full_queue_delays_connections_and_refuses_none() {
        let a = Socket::bind(loopback(), &identity(1)).expect("loopback");
        let b = Socket::bind(loopback(), &identity(2)).expect("loopback");
        let mut receivers = b.attach();
        let connect = || a.connect(b.local_addr()).expect("a valid address");
        let _queued: Vec<_> = (0..INCOMING_QUEUE).map(|_| connect()).collect();
        wait_until("the queue is full", || receivers.incoming.len() >= INCOMING_QUEUE).await;
        let surplus = connect();
        let rejected = || {
            let stats = b.shared.endpoint.stats();
            stats.ignored_handshakes + stats.refused_handshakes
        };
        wait_until("a handshake is rejected", || rejected() > 0).await;
        tokio::spawn(async move {
            let mut accepted = Vec::new();
            while let Some(incoming) = receivers.incoming.recv().await {
                accepted.push(incoming.accept());
            }
        });
        surplus.await.expect("the retransmission is accepted");
    }

    #[tokio::test]
    async fn a_taken_port_is_named() {
        let a = Socket::bind(loopback(), &identity(1)).expect("loopback");
        let taken = Socket::bind(a.local_addr(), &identity(2));
        assert!(matches!(taken, Err(BindError::InUse { listen }) if listen == a.local_addr()));
    }
}
