//! The host DNS server's UDP and TCP loops. It serves programs on the host, and zone transfers to
//! secondary servers.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use hickory_server::net::xfer::Protocol;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::handler::Handler;
use super::shared::SharedDomain;
use super::{DATAGRAM_LIMIT_BYTES, PAUSE, Sockets, read_message, write_message};

/// The DNS server of a host.
#[derive(Debug)]
pub struct DomainServer {
    udp: UdpSocket,
    tcp: TcpListener,
    handler: Handler,
}

impl DomainServer {
    /// Takes over its sockets; call it inside a tokio runtime.
    ///
    /// # Errors
    /// The sockets cannot be made non-blocking or registered with the runtime.
    pub fn new(sockets: Sockets, domain: SharedDomain) -> io::Result<Self> {
        sockets.udp.set_nonblocking(true)?;
        sockets.tcp.set_nonblocking(true)?;
        let address = sockets.udp.local_addr()?.ip();
        let handler = Handler::new(address, domain);
        Ok(Self {
            udp: UdpSocket::from_std(sockets.udp)?,
            tcp: TcpListener::from_std(sockets.tcp)?,
            handler,
        })
    }

    /// Answers until cancelled; then the sockets are closed.
    pub async fn run(self, cancel: CancellationToken) {
        let Self { udp, tcp, handler } = self;
        let address = handler.address;
        let changes = handler.domain.serial.subscribe();
        let telling = handler.secondaries.clone().follow(address, changes);
        let handler = Arc::new(handler);
        tokio::select! {
            () = cancel.cancelled() => {} // drops the loops and their tasks
            () = serve_udp(udp, &handler) => {} // never ends
            () = serve_tcp(tcp, &handler) => {} // never ends
            () = async { telling.await; pending().await } => {} // likewise
        }
    }
}

async fn serve_udp(socket: UdpSocket, handler: &Handler) {
    let mut buffer = vec![0; DATAGRAM_LIMIT_BYTES];
    loop {
        let Ok((len, from)) = socket.recv_from(&mut buffer).await else {
            sleep(PAUSE).await;
            continue;
        };
        for reply in handler.answer(buffer[..len].to_vec(), from, Protocol::Udp).await {
            // A send failure is treated as packet loss: the client retries.
            let _ = socket.send_to(&reply, from).await;
        }
    }
}

async fn serve_tcp(listener: TcpListener, handler: &Arc<Handler>) {
    let room = Arc::new(Semaphore::new(CONNECTIONS));
    let mut clients: BTreeMap<IpAddr, Arc<()>> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    loop {
        while tasks.try_join_next().is_some() {}
        let Ok(permit) = room.clone().acquire_owned().await else { return };
        let Ok((stream, from)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        clients.retain(|_, connections| Arc::strong_count(connections) > 1);
        let connection = clients.entry(from.ip()).or_default().clone();
        // The map holds one reference, and each connection another.
        if Arc::strong_count(&connection) - 1 > CONNECTIONS_EACH {
            continue; // this client is at its connection limit
        }
        let handler = handler.clone();
        tasks.spawn(async move {
            if let Err(error) = serve_stream(stream, from, &handler).await {
                debug!(%from, %error, "DNS connection closed");
            }
            drop((permit, connection));
        });
    }
}

/// Answers one connection's queries in order (RFC 7766), until a read or write stalls for
/// [`super::STREAM_IDLE`].
async fn serve_stream(
    mut stream: TcpStream,
    from: SocketAddr,
    handler: &Handler,
) -> io::Result<()> {
    loop {
        let packet = read_message(&mut stream).await?;
        for reply in handler.answer(packet, from, Protocol::Tcp).await {
            write_message(&mut stream, &reply).await?;
        }
    }
}

/// The default listen address of the host's DNS server.
pub const HOST_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 79));
/// The limit on concurrent connections. Further clients wait.
const CONNECTIONS: usize = 256;
/// The limit per client address. Further connections are closed.
const CONNECTIONS_EACH: usize = 16;
