//! Published ports of services and endpoints.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use types::spec::{Protocol, PublishMode, PublishedPort, SourceIp};

/// A range of node ports to forward, one to one, to a service or an endpoint. An endpoint's ports
/// are published only on its own node, whatever the mode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRequest {
    /// The first port on the backends.
    pub target: u16,
    /// The number of consecutive ports. The default is 1.
    #[serde(default = "one")]
    pub count: u16,
    /// Which node ports to use. The default is `dynamic`.
    #[serde(default)]
    pub published: Published,
    /// The transport protocol. The default is `tcp`.
    #[serde(default)]
    pub protocol: Protocol,
    /// `ingress` (the default) publishes on every node. `host` publishes only on nodes with a
    /// backend, and forwards to the local ones.
    #[serde(default)]
    pub mode: PublishMode,
    /// The node address to publish on. Omit it for all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The node interface to publish on. Omit it for all interfaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// The source address that backends see: the client's with `keep` (the default), or the ingress
    /// node's with `snat`.
    #[serde(default)]
    pub source_ip: SourceIp,
    /// The nodes to publish on, by name or ID. Empty means all nodes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub nodes: BTreeSet<String>,
    /// The port's name in SRV records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The client addresses and ranges that may connect, instead of the service's `sources`. An
    /// endpoint's port refuses it; use a policy there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<BTreeSet<String>>,
    /// Where the port is declared, for error messages: for example `stack.yaml:12:9`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
}

/// Which node ports to publish. A port that overlayd has chosen stays the same afterwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Published {
    /// Free ports from 30000 to 32767.
    #[default]
    Dynamic,
    /// Free ports from an inclusive range, given as its first and last port.
    OneOf(u16, u16),
    /// Consecutive ports that start at this one.
    Fixed(u16),
}

/// A range of node ports that is forwarded to a service or an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// The first port on the nodes.
    pub published: u16,
    /// The first port on the backends.
    pub target: u16,
    /// The number of consecutive ports.
    pub count: u16,
    /// The transport protocol.
    pub protocol: Protocol,
    /// `ingress` if it is published on every node, or `host` if only on nodes with a backend.
    pub mode: PublishMode,
    /// The node address that it is published on; `null` for all addresses.
    pub host_ip: Option<IpAddr>,
    /// The node interface that it is published on; `null` for all interfaces.
    pub interface: Option<String>,
    /// The source address that backends see: the client's with `keep`, or the ingress node's with
    /// `snat`.
    pub source_ip: SourceIp,
    /// The names of the nodes that it is published on. Empty means all nodes.
    pub nodes: Vec<String>,
    /// The port's name in SRV records.
    pub name: Option<String>,
    /// The client ranges that may connect, instead of the service's `sources`; absent if the port
    /// has no list of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<Vec<String>>,
    /// Other services that hold the port and get its traffic instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<PortConflict>,
}

/// A published port that a node cannot bind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortNotHeld {
    /// The port, such as `80/tcp` or `192.0.2.1:80/tcp`.
    pub port: String,
    /// Why it cannot be bound, such as the name and PID of the process that uses it.
    pub reason: String,
}

/// Another service that holds a published port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortConflict {
    /// The service's full name.
    pub service: String,
    /// The names of the nodes on which it holds the port. Empty means all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
}

impl PortRequest {
    /// A request to forward a dynamic TCP port on every node to port `target`.
    #[must_use]
    pub fn to(target: u16) -> Self {
        Self {
            target,
            count: one(),
            published: Published::default(),
            protocol: Protocol::default(),
            mode: PublishMode::default(),
            host_ip: None,
            interface: None,
            source_ip: SourceIp::default(),
            nodes: BTreeSet::new(),
            name: None,
            sources: None,
            place: None,
        }
    }

    /// Converts the request to its record type, published from port `first`. The caller must
    /// resolve and fill in `nodes`.
    pub fn at(&self, first: u16) -> PublishedPort {
        PublishedPort {
            published: first,
            count: self.count,
            target: self.target,
            protocol: self.protocol,
            mode: self.mode,
            host_ip: self.host_ip,
            interface: self.interface.clone(),
            source_ip: self.source_ip,
            nodes: BTreeSet::new(),
            name: self.name.clone(),
        }
    }

    /// Finds the first port of a free range among the [choices](Published::choices). The search
    /// starts at offset `begin` and wraps around.
    pub fn choose(&self, begin: u16, is_free: impl Fn(&PublishedPort) -> bool) -> Option<u16> {
        let (first, last) = self.published.choices()?;
        let starts = first..=last.checked_sub(self.count.saturating_sub(1))?;
        let round = starts.clone().cycle().skip(usize::from(begin).checked_rem(starts.len())?);
        round.take(starts.len()).find(|start| is_free(&self.at(*start)))
    }
}

impl Published {
    /// The first and last port to choose from; `None` for a fixed port.
    pub fn choices(self) -> Option<(u16, u16)> {
        match self {
            Self::Dynamic => Some(DYNAMIC),
            Self::OneOf(first, last) => Some((first, last)),
            Self::Fixed(_) => None,
        }
    }
}

/// Leaves `nodes`, `sources` and `conflicts` empty, because they need the cluster state.
impl From<&PublishedPort> for Port {
    fn from(port: &PublishedPort) -> Self {
        Self {
            published: port.published,
            target: port.target,
            count: port.count,
            protocol: port.protocol,
            mode: port.mode,
            host_ip: port.host_ip,
            interface: port.interface.clone(),
            source_ip: port.source_ip,
            nodes: Vec::new(),
            name: port.name.clone(),
            sources: None,
            conflicts: Vec::new(),
        }
    }
}

/// Formats as Docker does: `*:8080->80/tcp`, `127.0.0.1:8000-8010->9000-9010/udp`.
impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.host_ip, &self.interface) {
            (Some(IpAddr::V6(ip)), _) => write!(f, "[{ip}]")?,
            (Some(ip), _) => write!(f, "{ip}")?,
            (None, Some(interface)) => f.write_str(interface)?,
            (None, None) => f.write_str("*")?,
        }
        let published = run(self.published, self.count);
        let target = run(self.target, self.count);
        write!(f, ":{published}->{target}/{}", self.protocol)
    }
}

/// Formats as `shop_web`, or `shop_web on h1, h2`.
impl fmt::Display for PortConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.service)?;
        if !self.nodes.is_empty() {
            write!(f, " on {}", self.nodes.join(", "))?;
        }
        Ok(())
    }
}

/// Formats a range of `count` ports as `80` or `80-89`.
pub fn run(first: u16, count: u16) -> String {
    match count {
        0 | 1 => first.to_string(),
        _ => format!("{first}-{}", u32::from(first) + u32::from(count) - 1),
    }
}

fn one() -> u16 {
    1
}

/// The range of dynamic ports. It lies below Linux's ephemeral ports, 32768 to 60999.
const DYNAMIC: (u16, u16) = (30_000, 32_767);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_defaults_to_a_dynamic_tcp_port_on_all_nodes() {
        let read =
            serde_json::from_str::<PortRequest>(r#"{"target": 80}"#).expect("a valid request");
        assert_eq!(read, PortRequest::to(80));
        assert_eq!(read.published.choices(), Some((30_000, 32_767)));
        let fixed = r#"{"target": 53, "published": {"fixed": 5353}, "protocol": "udp"}"#;
        let fixed = serde_json::from_str::<PortRequest>(fixed).expect("a valid request");
        assert_eq!(fixed.at(5353).to_string(), "5353/udp");
        assert_eq!(fixed.published, Published::Fixed(5353));
    }
}
