//! The CNI CHECK command: verifies that an attachment still matches the result of ADD.

use std::net::IpAddr;

use api::client::Client;
use api::types::{Endpoint, EndpointState};
use ipnet::IpNet;
use serde_json::{Map, Value};

use super::config::{Config, Env, bad_config};
use super::error::{self, CniError};
use crate::{Attachment, InterfaceState, inspect, local_endpoints};

/// Compares `prevResult` with the agent's endpoint and the kernel state.
pub(super) async fn check(client: &Client, config: &Config, env: &Env) -> Result<(), CniError> {
    let attachment = env.attachment(config)?;
    let netns = env.netns()?;
    let previous =
        config.prev_result()?.ok_or_else(|| bad_config("prevResult is missing".into()))?;
    let previous = PrevResult::read(&previous, &attachment.ifname, netns)?;
    let endpoints = local_endpoints(client).await?;
    let endpoint =
        endpoints.iter().find(|e| Attachment::from_labels(&e.labels).as_ref() == Some(&attachment));
    let endpoint = endpoint.ok_or_else(|| {
        CniError::new(error::UNKNOWN_CONTAINER, "the container is not attached to this network")
    })?;
    let inside = inspect(netns, &attachment.ifname)?;
    let different = differences(&previous, endpoint, inside.as_ref());
    if different.is_empty() {
        return Ok(());
    }
    let message = format!("interface {} does not match prevResult", attachment.ifname);
    Err(CniError::new(error::DIFFERS, message).details(different.join("; ")))
}

/// The part of `prevResult` that describes this interface.
#[derive(Debug, Default)]
pub(super) struct PrevResult {
    pub(super) mac: Option<String>,
    pub(super) ips: Vec<IpNet>,
}

impl PrevResult {
    pub(super) fn read(
        result: &Map<String, Value>,
        ifname: &str,
        netns: &str,
    ) -> Result<Self, CniError> {
        let items = |key: &str| result.get(key).and_then(Value::as_array).into_iter().flatten();
        let (index, interface) = items("interfaces")
            .enumerate()
            .find(|(_, one)| one["name"] == ifname && one["sandbox"] == netns)
            .ok_or_else(|| bad_config(format!("prevResult has no interface {ifname}")))?;
        let ours = items("ips").filter(|ip| ip["interface"].as_u64() == Some(index as u64));
        let parsed = ours.map(|ip| {
            let address = ip["address"].as_str().unwrap_or_default();
            address
                .parse()
                .map_err(|_| bad_config(format!("prevResult has an invalid address {address:?}")))
        });
        let mac = interface["mac"].as_str().map(str::to_lowercase);
        Ok(Self { mac, ips: parsed.collect::<Result<_, _>>()? })
    }
}

/// The differences between `prevResult` and the current state.
pub(super) fn differences(
    previous: &PrevResult,
    endpoint: &Endpoint,
    inside: Option<&InterfaceState>,
) -> Vec<String> {
    let mut different = Vec::new();
    let mut unless = |same: bool, what: String| {
        if !same {
            different.push(what);
        }
    };
    let detail = endpoint.detail.as_deref().unwrap_or("no details");
    unless(
        endpoint.state() == EndpointState::Up,
        format!("the endpoint is {}: {detail}", endpoint.state),
    );
    let addresses: Vec<IpAddr> = previous.ips.iter().map(IpNet::addr).collect();
    for address in &addresses {
        let known = endpoint.ips.contains(address);
        unless(known, format!("the endpoint does not have address {address}"));
    }
    for address in endpoint.ips.iter().filter(|address| !addresses.contains(address)) {
        unless(false, format!("the endpoint's address {address} is missing from prevResult"));
    }
    let Some(inside) = inside else {
        unless(false, "the interface is gone".into());
        return different;
    };
    if let Some(mac) = &previous.mac {
        unless(*mac == endpoint.mac, format!("the endpoint's MAC is {}, not {mac}", endpoint.mac));
        let held = inside.mac.as_deref().unwrap_or("none");
        unless(held == mac, format!("the interface's MAC is {held}, not {mac}"));
    }
    for address in &previous.ips {
        unless(
            inside.addresses.contains(address),
            format!("the interface does not have address {address}"),
        );
    }
    different
}
