//! What a discovery socket shows as Swarm's services, tasks and nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use types::spec::{Protocol, PublishMode};

use super::Network;

/// The services of Swarm files, with their networks and the cluster's nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Swarm {
    /// The services, by ID.
    pub services: BTreeMap<String, Service>,
    /// The nodes, by ID.
    pub nodes: BTreeMap<String, Node>,
    /// The services' networks without their containers, by name.
    pub networks: BTreeMap<String, Network>,
}

/// A service with its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// `STACK_SERVICE`.
    pub name: String,
    /// `deploy.labels`.
    pub labels: BTreeMap<String, String>,
    /// `labels`.
    pub container_labels: BTreeMap<String, String>,
    /// The wanted number of tasks.
    pub replicas: u32,
    /// Whether it has one task on each eligible node.
    pub is_global: bool,
    /// Whether its name resolves to its tasks instead of a VIP.
    pub is_dnsrr: bool,
    /// Its VIP on each network.
    pub vips: Vec<Attachment>,
    /// The published ports.
    pub ports: Vec<Port>,
    /// The containers.
    pub tasks: Vec<Task>,
    /// The labels that Traefik sees, with one made-up task, while no task runs.
    pub stand_in: Option<BTreeMap<String, String>>,
}

impl Service {
    /// The name of one of its tasks, which is also that of the task's container.
    pub fn task_name(&self, task: &Task) -> String {
        if self.is_global {
            format!("{}.{}.{}", self.name, task.node, task.id)
        } else {
            format!("{}.{}.{}", self.name, task.slot, task.id)
        }
    }

    /// Whether Traefik finds an address to send the service's requests to.
    pub fn has_servers(&self) -> bool {
        let uses_vip = self.labels.iter().any(|(key, value)| {
            key.to_ascii_lowercase().ends_with(".lbswarm")
                && ["true", "t", "1"].iter().any(|yes| value.eq_ignore_ascii_case(yes))
        });
        uses_vip || self.tasks.iter().any(|task| task.is_running)
    }
}

/// A container of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Task {
    /// The task's ID.
    pub id: String,
    /// The container's short ID, or an empty string.
    pub container: String,
    /// The node's ID.
    pub node: String,
    /// The replica's number, or 0 in a global service.
    pub slot: u32,
    /// Whether proxies may send requests to it. Any other task is shown as shut down, unless it
    /// awaits a configuration.
    pub is_running: bool,
    /// Whether it is a server that Caddy's controller must configure before it can get requests.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_configuration: bool,
    /// Its address on each network.
    pub attachments: Vec<Attachment>,
}

impl Task {
    /// Whether its desired state is `running`. Only such a task shows its addresses.
    pub fn should_run(&self) -> bool {
        self.is_running || self.awaits_configuration
    }
}

/// An address on a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The network's name.
    pub network: String,
    /// The network's ID.
    pub network_id: String,
    /// The address, with the prefix length of its subnet.
    pub address: IpNet,
}

/// A single published port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// The port on the nodes.
    pub published: u16,
    /// The port of the containers.
    pub target: u16,
    /// The protocol.
    pub protocol: Protocol,
    /// Which nodes publish it.
    pub mode: PublishMode,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its advertised address.
    pub address: SocketAddr,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Whether it is a manager.
    pub is_manager: bool,
    /// Whether it is drained.
    pub is_drained: bool,
    /// Whether it is unreachable from the socket's host.
    pub is_down: bool,
}
