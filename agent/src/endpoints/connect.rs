//! Opens a TCP connection to a local endpoint from its own network namespace, for `overlayd service
//! forward`. Only users of the API socket can ask for it; no other node can.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use api::error::Failure;
use api::types::Endpoint;
use codes::ErrorCode;
use overlay::kernel::netns::Netns;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to `port`. Loopback comes last, because servers often trust its clients more.
///
/// # Errors
/// The endpoint is on another node, or nothing accepts the connection.
pub(crate) async fn open(endpoint: &Endpoint, port: u16) -> Result<TcpStream, Failure> {
    let Endpoint { name, netns, ips, .. } = endpoint;
    let Some(netns) = netns.as_ref().and_then(|path| Netns::open(Path::new(path)).ok()) else {
        let message = format!("endpoint {name} does not run on this node");
        return Err(
            Failure::not_found(ErrorCode::UnknownEndpoint, message).hint("overlayd endpoint ls")
        );
    };
    let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let message = format!("{name} accepts no connection on port {port}");
    let mut failure = Failure::conflict(ErrorCode::NotListening, message)
        .hint("use the port that the container listens on");
    for ip in ips.iter().chain(&loopback) {
        match connect(&netns, SocketAddr::new(*ip, port)).await {
            Ok(stream) => return Ok(stream),
            Err(error) if failure.causes.is_empty() => failure = failure.because(&error),
            Err(_) => {}
        }
    }
    Err(failure)
}

async fn connect(netns: &Netns, address: SocketAddr) -> io::Result<TcpStream> {
    let open = if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
    let stream = timeout(CONNECT_TIMEOUT, netns.spawn(open).await??.connect(address)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}
