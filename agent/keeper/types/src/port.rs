//! Host ports.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use types::spec::Protocol;

/// A host port, on one address or on all addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostPort {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The port number.
    pub port: u16,
    /// The address. An unspecified address means every address of its family, and `None` means both
    /// families.
    pub address: Option<IpAddr>,
}

impl HostPort {
    /// The socket addresses to bind: one per family if the port is on all addresses.
    pub fn sockets(&self) -> impl Iterator<Item = SocketAddr> {
        const ANY: [IpAddr; 2] =
            [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
        let port = self.port;
        let any = if self.address.is_none() { &ANY[..] } else { &[] };
        let addresses = self.address.into_iter().chain(any.iter().copied());
        addresses.map(move |address| SocketAddr::new(address, port))
    }
}

/// `80/tcp`, `192.0.2.1:80/tcp`, `[::1]:80/tcp`.
impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "{}/{}", SocketAddr::new(address, self.port), self.protocol),
            None => write!(f, "{}/{}", self.port, self.protocol),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_displayed_in_the_usual_notation() {
        let text = |address: Option<&str>| {
            let address = address.map(|address| address.parse().expect("an address"));
            HostPort { protocol: Protocol::Tcp, port: 80, address }.to_string()
        };
        assert_eq!(text(None), "80/tcp");
        assert_eq!(text(Some("192.0.2.1")), "192.0.2.1:80/tcp");
        assert_eq!(text(Some("::1")), "[::1]:80/tcp");
    }
}
