//! The recorded connections between endpoints, in the terms of policies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::error::harmless;
use api::text::some_of;
use api::types::{Exposed, Flow, Protocol};

/// The two ends of connections, by the names that a policy uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pair {
    pub(super) client: String,
    pub(super) server: String,
}

/// A server's ports. Empty means all, as in a policy.
pub(super) type Ports = BTreeSet<Exposed>;

/// The connections on one network.
pub(super) type Connections = BTreeMap<Pair, Ports>;

/// The connections on all recorded networks.
#[derive(Default)]
pub(super) struct Traffic {
    networks: BTreeMap<String, Connections>,
    /// The connections that no policy can name, as text.
    omitted: BTreeSet<String>,
    /// The pairs that get all ports because they used too many, as text.
    widened: BTreeSet<String>,
}

impl Traffic {
    /// Groups the flows. `unnamed` has the names that stand for an endpoint's ID.
    pub(super) fn new(flows: &[Flow], unnamed: &BTreeSet<String>) -> Self {
        // A removed endpoint appears as its address, which may be reassigned.
        let is_name = |name: &String| {
            is_plain(name) && name.parse::<IpAddr>().is_err() && !unnamed.contains(name)
        };
        let mut traffic = Self::default();
        for flow in flows {
            // A policy cannot allow ICMP alone, and a policy without ports would allow everything.
            let Some(port) = port(flow) else { continue };
            if is_name(&flow.from) && is_name(&flow.to) {
                let pair = Pair { client: flow.from.clone(), server: flow.to.clone() };
                let connections = traffic.networks.entry(flow.network.clone()).or_default();
                connections.entry(pair).or_default().insert(port);
            } else {
                let text = format!("{} to {}:{port}", flow.from, flow.to);
                traffic.omitted.insert(harmless(&text, &[]).into_owned());
            }
        }
        for (pair, ports) in traffic.networks.values_mut().flatten() {
            if ports.len() > MAX_LEARNED_PORTS {
                ports.clear();
                traffic.widened.insert(format!("{} to {}", pair.client, pair.server));
            }
        }
        traffic
    }

    pub(super) fn on(&self, network: &str) -> &Connections {
        static NONE: Connections = Connections::new();
        self.networks.get(network).unwrap_or(&NONE)
    }

    /// Lists the omitted connections, and those that get all ports.
    pub(super) fn warning(&self) -> String {
        let mut text = String::new();
        if !self.omitted.is_empty() {
            text += &format!(
                "warning: these connections are omitted and will be denied, because one end is removed or has no usable name: {}\n",
                some_of(&Vec::from_iter(&self.omitted))
            );
        }
        if !self.widened.is_empty() {
            text += &format!(
                "warning: these connections will be allowed on all ports, because they used more than {MAX_LEARNED_PORTS}: {}\n",
                some_of(&Vec::from_iter(&self.widened))
            );
        }
        text
    }
}

/// The server's port, if a policy can list it.
pub(super) fn port(flow: &Flow) -> Option<Exposed> {
    let mut protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter();
    let protocol = protocols.find(|protocol| protocol.to_string() == flow.protocol)?;
    let port = flow.port.filter(|port| *port > 0)?;
    Some(Exposed { first: port, last: port, protocol })
}

/// Whether a name is safe in a command. Containers and workers choose the names, so none may act as
/// shell syntax, a flag, a wildcard or a range.
pub(super) fn is_plain(name: &str) -> bool {
    !name.starts_with('-') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// With more ports than this, `learn` allows all ports. A policy can list at most 256.
const MAX_LEARNED_PORTS: usize = 64;

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The traffic of flows in the form `NETWORK CLIENT SERVER PORT/PROTOCOL`.
    pub(in super::super) fn traffic(lines: &[impl AsRef<str>]) -> Traffic {
        let flow = |line: &str| {
            let words: Vec<_> = line.split([' ', '/']).collect();
            Flow {
                network: words[0].into(),
                from: words[1].into(),
                to: words[2].into(),
                port: words[3].parse().ok(),
                protocol: words[4].into(),
                packets: 3,
                policy: None,
            }
        };
        let flows: Vec<_> = lines.iter().map(|line| flow(line.as_ref())).collect();
        Traffic::new(&flows, &["abcd2345".into()].into())
    }

    #[test]
    fn pairs_that_get_all_ports_are_reported() {
        let flows: Vec<_> = (1..=65).map(|port| format!("app web db {port}/tcp")).collect();
        assert_eq!(traffic(&flows[..64]).warning(), "");
        assert!(traffic(&flows).warning().ends_with("more than 64: web to db\n"));
    }

    #[test]
    fn flows_that_no_policy_can_name_are_reported() {
        let traffic = traffic(&[
            "app monitor db -/icmp",
            "app web db 0/udp",
            "app 10.0.0.9 web 80/tcp",
            "app abcd2345 web 80/tcp",
            "app web --undo 80/tcp",
        ]);
        assert!(traffic.on("app").is_empty());
        let omitted = "10.0.0.9 to web:80/tcp, abcd2345 to web:80/tcp, web to --undo:80/tcp\n";
        assert!(traffic.warning().ends_with(omitted), "{}", traffic.warning());
    }
}
