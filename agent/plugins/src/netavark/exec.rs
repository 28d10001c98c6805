//! The netavark `setup` and `teardown` commands: attach and detach a container.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::error::Failure;
use api::types::AttachRequest;
use serde::Deserialize;
use serde_json::{Value, json};

use super::create::Network;
use super::decode;
use crate::{AttachedEndpoint, Attachment, NAME_SERVER, Plugin, PortMapping};

/// The input of `setup` and `teardown`: one container on one network.
#[derive(Debug, Deserialize)]
struct Exec {
    container_id: String,
    container_name: String,
    #[serde(default)]
    port_mappings: Option<Vec<PortMapping>>,
    network: Network,
    network_options: Options,
}

#[derive(Debug, Deserialize)]
struct Options {
    interface_name: String,
    #[serde(default)]
    aliases: Option<Vec<String>>,
    #[serde(default)]
    static_ips: Option<Vec<IpAddr>>,
    #[serde(default)]
    static_mac: Option<String>,
    #[serde(default)]
    options: Option<BTreeMap<String, String>>,
}

/// Attaches the container. Returns when the endpoint is ready.
pub(super) async fn setup(netns: &str, stdin: &[u8]) -> Result<Value, Failure> {
    let exec: Exec = decode(stdin)?;
    let options = &exec.network_options;
    let ports = exec.port_mappings.iter().flatten().map(PortMapping::requests);
    let ports: Vec<_> = ports
        .collect::<Result<_, _>>()
        .map_err(|error| Failure::new("cannot publish the container's ports").because_of(error))?;
    let request = AttachRequest {
        network: exec.network.cluster_name().to_owned(),
        name: Some(exec.container_name.clone()),
        aliases: options.aliases.clone().unwrap_or_default(),
        ips: options.static_ips.clone().unwrap_or_default(),
        mac: options.static_mac.clone().filter(|mac| !mac.is_empty()),
        service: exec.service()?.map(str::to_owned),
        ports: ports.concat(),
        ..AttachRequest::default()
    };
    let attached =
        crate::attach(&exec.attachment()?, &exec.network.client()?, netns, request).await?;
    Ok(status(&options.interface_name, &attached))
}

/// Detaches the container, if it is attached.
pub(super) async fn teardown(stdin: &[u8]) -> Result<(), Failure> {
    let exec: Exec = decode(stdin)?;
    Ok(crate::detach_or_defer(&exec.network.client()?, &exec.attachment()?).await?)
}

impl Exec {
    /// The service that the container joins. Its own option overrides the network's, and an empty
    /// value means none.
    fn service(&self) -> Result<Option<&str>, Failure> {
        let mut service = self.network.option("service");
        for (key, value) in self.network_options.options.iter().flatten() {
            if key != "service" {
                return Err(Failure::new(format!("unknown per-container network option {key}"))
                    .hint("remove it; the plugin supports only service=NAME"));
            }
            service = Some(value.as_str());
        }
        Ok(service.filter(|name| !name.is_empty()))
    }

    fn attachment(&self) -> Result<Attachment, Failure> {
        Attachment::new(
            Plugin::Netavark,
            &self.network.name,
            &self.container_id,
            &self.network_options.interface_name,
        )
        .map_err(|bad| {
            Failure::new(format!("invalid network name, container ID or interface name {bad:?}"))
        })
    }
}

/// The status block that Podman shows in `podman inspect` and uses to write `/etc/resolv.conf`.
pub(super) fn status(ifname: &str, attached: &AttachedEndpoint) -> Value {
    let AttachedEndpoint { endpoint, network, inside } = attached;
    let ours = inside.addresses.iter().filter(|net| endpoint.ips.contains(&net.addr()));
    let subnets = ours.map(|net| {
        let gateway = network.network.gateways.iter().find(|gateway| net.contains(*gateway));
        json!({"ipnet": net, "gateway": gateway})
    });
    json!({
        "interfaces": {ifname: {"mac_address": endpoint.mac, "subnets": subnets.collect::<Value>()}},
        "dns_server_ips": [NAME_SERVER],
        "dns_search_domains": [],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_option_of_the_container_overrides_that_of_the_network() {
        let exec = |options: Value| -> Exec {
            let exec = json!({
                "container_id": "0123456789ab", "container_name": "web",
                "network": {"name": "app", "options": {"service": "shop_web"}},
                "network_options": {"interface_name": "eth0", "options": options},
            });
            serde_json::from_value(exec).expect("a valid request")
        };
        for (options, service) in [
            (Value::Null, Some("shop_web")),
            (json!({"service": "shop_api"}), Some("shop_api")),
            (json!({"service": ""}), None),
        ] {
            assert_eq!(exec(options).service().expect("known options"), service);
        }
        exec(json!({"mtu": "9000"})).service().expect_err("an unknown option");
    }
}
