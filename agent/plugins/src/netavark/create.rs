//! The netavark `create` command: maps a Podman network to an existing cluster network.

use std::collections::BTreeMap;
use std::path::PathBuf;

use api::client::Client;
use api::error::Failure;
use api::types::NetworkDetail;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::decode;
use crate::startup::when_ready;
use crate::{SOCKET, is_nothing};

/// The fields of a Podman network that the plugin reads.
#[derive(Debug, Deserialize)]
pub(super) struct Network {
    pub(super) name: String,
    #[serde(default)]
    options: Option<BTreeMap<String, String>>,
    #[serde(default)]
    subnets: Option<Vec<Subnet>>,
    #[serde(default)]
    internal: bool,
}

#[derive(Debug, Deserialize)]
struct Subnet {
    subnet: IpNet,
}

/// Completes Podman's network definition from the cluster network. The cluster network must already
/// exist (`overlayd network create`), because Podman does not notify plugins when it removes a
/// network.
pub(super) async fn create(stdin: &[u8]) -> Result<Value, Failure> {
    let wanted: Network = decode(stdin)?;
    let mut answer: Map<String, Value> = decode(stdin)?;
    for key in ["network_interface", "routes", "network_dns_servers"] {
        if let Some(value) = answer.get(key).filter(|value| !is_nothing(value)) {
            return Err(Failure::new(format!("{key} is not supported: {value}")));
        }
    }
    // A Quadlet's `.network` unit creates its network at every boot.
    let client = &wanted.client()?;
    let name = wanted.cluster_name();
    let network = when_ready(|| async move { Ok(client.network(name).await?) }).await?;
    wanted.fits(&network)?;
    let subnets = network.network.subnets.iter().map(|subnet| {
        let gateways = &network.network.gateways;
        let gateway = gateways.iter().find(|gateway| subnet.contains(*gateway));
        json!({"subnet": subnet, "gateway": gateway})
    });
    let has_v6 = network.network.subnets.iter().any(|subnet| matches!(subnet, IpNet::V6(_)));
    answer.insert("subnets".into(), subnets.collect());
    answer.insert("ipv6_enabled".into(), has_v6.into());
    answer.insert("internal".into(), network.network.internal.into());
    // Podman accepts aliases only if DNS is enabled, and leaves address allocation to the plugin
    // only with the `dhcp` driver. Otherwise it would allocate the same addresses on every host.
    answer.insert("dns_enabled".into(), true.into());
    answer.insert("ipam_options".into(), json!({"driver": "dhcp"}));
    Ok(answer.into())
}

impl Network {
    /// A client for the agent.
    pub(super) fn client(&self) -> Result<Client, Failure> {
        let options = self.options.iter().flatten();
        if let Some((key, _)) = options.clone().find(|(key, _)| !OPTIONS.contains(&key.as_str())) {
            return Err(Failure::new(format!("unknown option {key}"))
                .because_of(format!("the supported options are {}", OPTIONS.join(", "))));
        }
        let socket = self.option("socket").map(PathBuf::from);
        let socket = socket.or_else(|| std::env::var_os("OVERLAYD_SOCKET").map(PathBuf::from));
        Ok(Client::new(socket.unwrap_or_else(|| SOCKET.into())))
    }

    /// The name of the cluster's network: the `network` option, or else the Podman network's name.
    pub(super) fn cluster_name(&self) -> &str {
        self.option("network").unwrap_or(&self.name)
    }

    /// Checks that the cluster's network matches the requested settings.
    fn fits(&self, network: &NetworkDetail) -> Result<(), Failure> {
        let name = &network.network.name;
        let there = &network.network.subnets;
        for Subnet { subnet } in self.subnets.iter().flatten() {
            if !there.contains(&subnet.trunc()) {
                let there: Vec<_> = there.iter().map(IpNet::to_string).collect();
                return Err(Failure::new(format!("network {name} has no subnet {subnet}"))
                    .because_of(format!("it has {}", there.join(" and ")))
                    .hint("omit --subnet"));
            }
        }
        if self.internal && !network.network.internal {
            return Err(Failure::new(format!("network {name} is not internal"))
                .hint("create an internal network with `overlayd network create --internal`"));
        }
        Ok(())
    }

    /// The value of one of the [`OPTIONS`].
    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options.as_ref()?.get(name).map(String::as_str)
    }
}

/// Options of `podman network create --opt`.
const OPTIONS: [&str; 3] = ["network", "service", "socket"];
