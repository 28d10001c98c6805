//! External backends: hosts outside the cluster that serve a service.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A backend outside the cluster: an address or DNS name, and the port for its health check.
/// Clients can reach all its ports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct External {
    /// Its address, or a DNS name.
    pub host: String,
    /// A TCP port.
    pub port: u16,
}

impl External {
    /// The maximum number of external backends per service.
    pub const MAX: usize = 32;

    /// Whether an external backend can have this address. Loopback, unspecified, link-local,
    /// multicast and broadcast addresses are excluded.
    pub fn may_be_at(address: IpAddr) -> bool {
        let address = address.to_canonical();
        let is_local = match address {
            IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast() || v4.octets()[0] == 0,
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        !address.is_loopback() && !address.is_unspecified() && !address.is_multicast() && !is_local
    }

    /// Its address, unless it is a name.
    pub fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    pub(super) fn is_good(&self) -> bool {
        self.port > 0 && self.address().map_or_else(|| is_host_name(&self.host), Self::may_be_at)
    }
}

/// Whether `name` is a DNS name that no resolver would read as an address.
pub(super) fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_fit = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        (1..=63).contains(&label.len()) && label.chars().all(is_fit)
    };
    let is_number = name.rsplit('.').next().is_none_or(|last| last.parse::<u64>().is_ok());
    name.len() <= 253 && !is_number && name.split('.').all(is_label)
}

impl FromStr for External {
    type Err = String;

    /// `192.0.2.1:5432`, `[2001:db8::1]:5432` or `db.example.net:5432`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = match text.parse::<SocketAddr>() {
            Ok(at) => Some(Self { host: at.ip().to_string(), port: at.port() }),
            Err(_) => text.split_once(':').and_then(|(host, port)| {
                Some(Self { host: host.to_ascii_lowercase(), port: port.parse().ok()? })
            }),
        };
        parsed.filter(Self::is_good).ok_or_else(|| {
            format!("{text:?} is not a host and port outside the cluster, such as 192.0.2.1:5432 or db.example.net:5432")
        })
    }
}

impl fmt::Display for External {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.parse::<Ipv6Addr>() {
            Ok(v6) => write!(f, "[{v6}]:{}", self.port),
            Err(_) => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_or_a_name_with_its_port_is_written_as_it_is_read() {
        for good in ["192.0.2.1:5432", "[2001:db8::1]:5432", "db.example.net:5432", "db:1"] {
            assert_eq!(good.parse::<External>().map(|e| e.to_string()).as_deref(), Ok(good));
        }
        for bad in [
            "192.0.2.1",
            "db",
            "db:0",
            "db:65536",
            "127.0.0.1:80",
            "[::1]:80",
            "169.254.169.254:80",
            "[::ffff:127.0.0.1]:80",
            "0.0.0.0:80",
            "0.1.2.3:80",
            "224.0.0.1:80",
            "[fe80::1]:80",
            "2130706433:80",
            "127.1:80",
            "a b:80",
            ".:80",
            "a..b:80",
            ":80",
            "2001:db8::1:80",
        ] {
            assert!(bad.parse::<External>().is_err(), "{bad}");
        }
    }
}
