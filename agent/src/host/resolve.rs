//! Resolves a peer given as an address or a host name, with an optional port.

use std::net::{IpAddr, SocketAddr};

use crate::host::nss;

/// Resolves `IP|NAME[:PORT]`.
///
/// # Errors
/// It does not resolve.
pub(crate) async fn resolve(peer: &str) -> std::io::Result<SocketAddr> {
    if let Ok(ip) = peer.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, DEFAULT_PORT));
    }
    if let Ok(address) = peer.parse() {
        return Ok(address);
    }
    let with_port = peer.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = with_port.unwrap_or((peer, DEFAULT_PORT));
    let host = host.to_owned();
    let found = tokio::task::spawn_blocking(move || nss::addresses(&host, port)).await??;
    found
        .first()
        .copied()
        .ok_or_else(|| std::io::Error::new(std::io::ErrorKind::NotFound, "the name has no address"))
}

const DEFAULT_PORT: u16 = 7947;
