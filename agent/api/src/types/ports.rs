//! Ports of nodes that lead to services, or to one endpoint.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use words::spec::{Protocol, PublishMode, PublishedPort, SourceIp};

/// Ports of nodes that should lead to a service, or to one endpoint: a run of them, one to one. An endpoint's are those of its own node, whatever
/// the mode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRequest {
    /// The first port of its backends.
    pub target: u16,
    /// How many.
    #[serde(default = "one")]
    pub count: u16,
    /// Which ports of the nodes.
    #[serde(default)]
    pub published: Published,
    /// TCP or UDP.
    #[serde(default)]
    pub protocol: Protocol,
    /// `ingress`, on every node (the default), or `host`, where backends run and to those.
    #[serde(default)]
    pub mode: PublishMode,
    /// The nodes' address; any if `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The nodes' interface; any if `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// What a backend sees as the client: the client, with `keep` (the default), or the ingress node, with `snat`.
    #[serde(default)]
    pub source_ip: SourceIp,
    /// The nodes that it is published on, by name or id; all if empty.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub nodes: BTreeSet<String>,
    /// Its name in SRV records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Where that is written, for messages: `stack.yaml:12:9`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
}

/// Which ports of nodes are published; once chosen, one stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Published {
    /// Free ones of 30000 to 32767.
    #[default]
    Dynamic,
    /// Free ones from the first to the last.
    OneOf(u16, u16),
    /// From this one on.
    Fixed(u16),
}

/// Ports of nodes that lead to a service, or to one endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// The first port of the nodes.
    pub published: u16,
    /// The first port of its backends.
    pub target: u16,
    /// How many.
    pub count: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// `ingress`, on every node, or `host`, where backends run.
    pub mode: PublishMode,
    /// The nodes' address; any if `None`.
    pub host_ip: Option<IpAddr>,
    /// The nodes' interface; any if `None`.
    pub interface: Option<String>,
    /// What a backend sees as the client: the client, with `keep`, or the ingress node, with `snat`.
    pub source_ip: SourceIp,
    /// Names of the nodes that it is published on; all if empty.
    pub nodes: Vec<String>,
    /// Its name in SRV records.
    pub name: Option<String>,
    /// Other services that hold it, so that it does not lead here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<PortConflict>,
}

/// A node cannot hold a port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortNotHeld {
    /// The port: `80/tcp`, or `192.0.2.1:80/tcp`.
    pub port: String,
    /// Why: `taken by nginx (pid 123)`.
    pub reason: String,
}

/// Another service holds a port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortConflict {
    /// The service, by its full name.
    pub service: String,
    /// Names of the nodes on which it does; everywhere if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
}

impl PortRequest {
    /// A free TCP port of every node that leads to port `target`.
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
            place: None,
        }
    }

    /// The record of it, published from `first` on, without its nodes: their ids are the cluster's to know.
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

    /// The first of its [choices](Published::choices) from which a run of ports is free, beginning with the `begin`th and going round.
    pub fn choose(&self, begin: u16, is_free: impl Fn(&PublishedPort) -> bool) -> Option<u16> {
        let (first, last) = self.published.choices()?;
        let starts = first..=last.checked_sub(self.count.saturating_sub(1))?;
        let round = starts.clone().cycle().skip(usize::from(begin).checked_rem(starts.len())?);
        round.take(starts.len()).find(|start| is_free(&self.at(*start)))
    }
}

impl Published {
    /// The ports among which one is chosen; `None` if there is nothing to choose.
    pub fn choices(self) -> Option<(u16, u16)> {
        match self {
            Self::Dynamic => Some(DYNAMIC),
            Self::OneOf(first, last) => Some((first, last)),
            Self::Fixed(_) => None,
        }
    }
}

/// Without what only the cluster knows: the names of its nodes, and who else wants it.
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
            conflicts: Vec::new(),
        }
    }
}

/// As Docker has it: `*:8080->80/tcp`, `127.0.0.1:8000-8010->9000-9010/udp`.
impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.host_ip, &self.interface) {
            (Some(IpAddr::V6(ip)), _) => write!(f, "[{ip}]")?,
            (Some(ip), _) => write!(f, "{ip}")?,
            (None, Some(interface)) => f.write_str(interface)?,
            (None, None) => f.write_str("*")?,
        }
        let (published, target) = (run(self.published, self.count), run(self.target, self.count));
        write!(f, ":{published}->{target}/{}", self.protocol)
    }
}

/// For people: `shop_web`, or `shop_web on h1, h2`.
impl fmt::Display for PortConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.service)?;
        if !self.nodes.is_empty() {
            write!(f, " on {}", self.nodes.join(", "))?;
        }
        Ok(())
    }
}

/// Consecutive ports for people: `80`, `80-89`.
pub fn run(first: u16, count: u16) -> String {
    match count {
        0 | 1 => first.to_string(),
        _ => format!("{first}-{}", u32::from(first) + u32::from(count) - 1),
    }
}

fn one() -> u16 {
    1
}

/// Where ports are taken from when nothing is said. Below Linux's own ephemeral ports, 32768 to 60999.
const DYNAMIC: (u16, u16) = (30_000, 32_767);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_out_of_a_request_is_a_free_tcp_port_everywhere() {
        let read = serde_json::from_str::<PortRequest>(r#"{"target": 80}"#).expect("enough");
        assert_eq!(read, PortRequest::to(80));
        assert_eq!(read.published.choices(), Some((30_000, 32_767)));
        let fixed = r#"{"target": 53, "published": {"fixed": 5353}, "protocol": "udp"}"#;
        let fixed = serde_json::from_str::<PortRequest>(fixed).expect("enough");
        assert_eq!(fixed.at(5353).to_string(), "5353/udp");
        assert_eq!(fixed.published, Published::Fixed(5353));
    }
}
