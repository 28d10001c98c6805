//! Cluster-wide settings, which managers write.

use std::fmt;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use types::NodeId;

/// Settings of the cluster. Key: empty. The highest (revision, HLC, NodeId) wins. Without a record,
/// the defaults apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// The permissions of workers.
    pub workers_may: WorkerPermissions,
    /// Whether new networks are encrypted by default.
    #[serde(skip)]
    pub encrypted: bool,
    /// The hub. It has an effect only while it is a manager.
    #[serde(skip)]
    pub hub: Option<HubSetting>,
    /// The manager that relays, on the same port, while `hub` does not.
    #[serde(skip)]
    pub second_hub: Option<NodeId>,
    /// The pool that replaces the one of the cluster's genesis.
    #[serde(skip)]
    pub pool: Option<PoolSetting>,
}

impl Settings {
    /// The nodes that are named as hubs, in order of preference.
    pub fn hubs(&self) -> impl Iterator<Item = NodeId> {
        self.hub.iter().map(|hub| hub.node).chain(self.second_hub)
    }
}

/// The choice of a [`SubnetPool`](crate::SubnetPool).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSetting {
    /// The range.
    pub net: Ipv4Net,
    /// The prefix length of its subnets.
    pub prefix: u8,
    /// The manager that chose it, which initially owns all of it.
    pub owner: NodeId,
    /// The random ID of its ring.
    pub id: [u8; 8],
}

/// The choice of a [`Hub`](crate::Hub).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubSetting {
    /// The manager that relays.
    pub node: NodeId,
    /// The UDP port of the link to it.
    pub port: u16,
}

impl HubSetting {
    /// The default port.
    pub const PORT: u16 = 7951;
}

/// The permissions of workers for actions that affect other nodes. Every node may attach endpoints
/// and publish their ports on its own host.
///
/// The text form is a list: `networks=32,serve`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerPermissions {
    /// The maximum number of networks per worker.
    pub networks: u32,
    /// Whether their endpoints may be backends of other nodes' services that have no node list.
    pub serve: bool,
    /// Whether they may create and change services.
    pub services: bool,
    /// Whether their services may publish ports on all nodes.
    pub ports: bool,
    /// Whether they may use names with a dot, which could shadow DNS names outside the cluster.
    pub names: bool,
    /// Whether they may define proxy routes with the labels of their containers and services.
    #[serde(skip)]
    pub discovery: bool,
}

impl WorkerPermissions {
    /// No permissions.
    pub const NOTHING: Self = Self {
        networks: 0,
        serve: false,
        services: false,
        ports: false,
        names: false,
        discovery: false,
    };
    /// The default number of networks per worker.
    pub const NETWORKS: u32 = 32;
}

impl Default for WorkerPermissions {
    fn default() -> Self {
        Self { networks: Self::NETWORKS, serve: true, ..Self::NOTHING }
    }
}

impl fmt::Display for WorkerPermissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { networks, serve, services, ports, names, discovery } = self;
        let networks = (*networks > 0).then(|| format!("networks={networks}"));
        let others = [
            (serve, "serve"),
            (services, "services"),
            (ports, "ports"),
            (names, "names"),
            (discovery, "discovery"),
        ];
        let others = others.into_iter().filter(|(may, _)| **may).map(|(_, word)| word.to_owned());
        let words: Vec<_> = networks.into_iter().chain(others).collect();
        f.write_str(if words.is_empty() { NOTHING } else { "" })?;
        f.write_str(&words.join(","))
    }
}

/// An unknown word in a list of worker permissions.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{word:?} is not a worker permission; use networks, networks=NUMBER, serve, services, ports, names, discovery, or nothing"
)]
pub struct ParseWorkerPermissionsError {
    /// The word that is not understood.
    word: String,
}

impl FromStr for WorkerPermissions {
    type Err = ParseWorkerPermissionsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut may = Self::NOTHING;
        if text == NOTHING {
            return Ok(may);
        }
        for word in text.split(',') {
            let number = word.strip_prefix("networks=").and_then(|number| number.parse().ok());
            match (word, number) {
                (_, Some(number)) => may.networks = number,
                ("networks", _) => may.networks = Self::NETWORKS,
                ("serve", _) => may.serve = true,
                ("services", _) => may.services = true,
                ("ports", _) => may.ports = true,
                ("names", _) => may.names = true,
                ("discovery", _) => may.discovery = true,
                _ => return Err(ParseWorkerPermissionsError { word: word.to_owned() }),
            }
        }
        Ok(may)
    }
}

const NOTHING: &str = "nothing";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_permissions_round_trip_as_text() {
        let all = WorkerPermissions {
            networks: 7,
            serve: true,
            services: true,
            ports: true,
            names: true,
            discovery: true,
        };
        for (may, text) in [
            (WorkerPermissions::default(), "networks=32,serve"),
            (WorkerPermissions::NOTHING, "nothing"),
            (all, "networks=7,serve,services,ports,names,discovery"),
            (WorkerPermissions { services: true, ..WorkerPermissions::NOTHING }, "services"),
        ] {
            assert_eq!(may.to_string(), text);
            assert_eq!(text.parse(), Ok(may));
        }
        assert_eq!("networks,serve".parse(), Ok(WorkerPermissions::default()));
        for bad in ["", "network", "networks=", "networks=-1", "services,", "nothing,names"] {
            assert!(bad.parse::<WorkerPermissions>().is_err(), "{bad:?}");
        }
    }
}
