//! The netavark `setup` and `teardown` commands: attach and detach a container.

use std::net::IpAddr;

use api::error::Failure;
use api::types::AttachRequest;
use serde::Deserialize;
use serde_json::{Value, json};

use super::create::Network;
use super::decode;
use crate::{AttachedEndpoint, Attachment, NAME_SERVER, Plugin, PortMapping, is_nothing};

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
    options: Value,
}

/// Attaches the container. Returns when the endpoint is ready.
pub(super) async fn setup(netns: &str, stdin: &[u8]) -> Result<Value, Failure> {
    let exec: Exec = decode(stdin)?;
    let options = &exec.network_options;
    if !is_nothing(&options.options) {
        return Err(Failure::new(format!(
            "per-container network options are not supported: {}",
            options.options
        )));
    }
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
