//! Resolves a peer given as an address or a host name, with an optional port.

use std::io;
use std::net::{IpAddr, SocketAddr};

use desired::egress::family as family_of;
use gossip::Family;

use crate::host::nss;

/// Resolves `IP|NAME[:PORT]` to one address, in the cluster's `family` if the name has one.
///
/// # Errors
/// It does not resolve.
pub(crate) async fn resolve(peer: &str, family: Option<Family>) -> io::Result<SocketAddr> {
    let found = addresses(peer).await?;
    let in_family = found.iter().find(|address| Some(family_of(address.ip())) == family);
    Ok(*in_family.unwrap_or(&found[0]))
}

/// Resolves `IP|NAME[:PORT]` to at least one address, in order of preference.
///
/// # Errors
/// It does not resolve.
pub(crate) async fn addresses(peer: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = peer.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, DEFAULT_PORT)]);
    }
    if let Ok(address) = peer.parse() {
        return Ok(vec![address]);
    }
    let with_port = peer.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = with_port.unwrap_or((peer, DEFAULT_PORT));
    let host = host.to_owned();
    let mut found = tokio::task::spawn_blocking(move || nss::addresses(&host, port)).await??;
    if found.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    }
    found.dedup();
    Ok(found)
}

const DEFAULT_PORT: u16 = 7947;
