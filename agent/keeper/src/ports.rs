//! Ports of the host, as they are held.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use words::spec::Protocol;

/// A port of this host, on one address or on all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostPort {
    /// Its protocol.
    pub protocol: Protocol,
    /// Its number.
    pub port: u16,
    /// The address; an unspecified one is every address of its family, and `None` every address there is.
    pub address: Option<IpAddr>,
}

impl HostPort {
    /// Where its sockets are bound: on every address, one per family.
    pub(crate) fn sockets(&self) -> impl Iterator<Item = SocketAddr> {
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

/// Why a published port is not held here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotHeld {
    /// Somebody has it.
    Taken {
        /// Process name and pid: `nginx (pid 123)`.
        by: String,
    },
    /// It may succeed the next time.
    Failed {
        /// What the kernel or the keeper says.
        error: String,
    },
}

impl fmt::Display for NotHeld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Taken { by } => write!(f, "taken by {by}"),
            Self::Failed { error } => write!(f, "cannot be held: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_reads_as_people_write_it() {
        let text = |address: Option<&str>| {
            let address = address.map(|address| address.parse().expect("an address"));
            HostPort { protocol: Protocol::Tcp, port: 80, address }.to_string()
        };
        assert_eq!(text(None), "80/tcp");
        assert_eq!(text(Some("192.0.2.1")), "192.0.2.1:80/tcp");
        assert_eq!(text(Some("::1")), "[::1]:80/tcp");
    }
}
