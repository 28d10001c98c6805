//! Removes the IPv6 address from endpoints whose interface has IPv6 disabled, so that DNS and load
//! balancing stop using it.
//!
//! A sysctl can disable IPv6 after Docker has assigned the address: `--sysctl` on Docker 20.10, an
//! endpoint's sysctls on Docker 29, or the container itself. The network driver is not told, so the
//! setting is read from the sandbox.

use std::io;

use desired::local::LocalEndpoint;
use gossip::EndpointBody;
use overlay::kernel::Kernel;
use overlay::kernel::engine_settings::is_ipv6_disabled;
use tracing::{info, warn};

use super::names::Container;
use crate::cluster::joined::Joined;
use crate::endpoints::records;
use crate::host::netns;
use crate::state::Agent;

/// Checks the dual-stack endpoints of running containers.
pub(super) async fn release_addresses(agent: &Agent, joined: &Joined, containers: &[Container]) {
    let persisted = agent.local.state();
    let state = joined.state();
    for id in containers.iter().flat_map(|container| container.endpoints.keys()) {
        let (Some(endpoint), Some(place)) = (state.endpoints.get(id), persisted.endpoints.get(id))
        else {
            continue;
        };
        // An error means that the sandbox is not mounted yet, or is gone.
        if !is_unused(&agent.dataplane.kernel, place, &endpoint.body).await.unwrap_or(false) {
            continue;
        }
        let _member = agent.membership_lock.read().await;
        let endpoint = id.short();
        match records::update(agent, joined, *id, |body| body.ipv6 = None).await {
            Ok(()) => info!(%endpoint, "released the address of an interface with IPv6 disabled"),
            Err(error) => warn!(%endpoint, %error, "cannot release an unused IPv6 address"),
        }
    }
}

/// Whether the endpoint's interface has IPv6 disabled, and the container has not moved the address
/// to another interface.
async fn is_unused(
    kernel: &Kernel,
    place: &LocalEndpoint,
    body: &EndpointBody,
) -> io::Result<bool> {
    let (Some(_), Some(address), false) = (body.ipv4, body.ipv6, place.ifname.is_empty()) else {
        return Ok(false);
    };
    let ifname = place.ifname.clone();
    let mac = body.mac;
    let netns = netns::open(kernel, &place.sandbox).map_err(io::Error::other)?;
    if !netns.spawn(move || is_ipv6_disabled(&ifname, mac)).await?? {
        return Ok(false);
    }
    let interfaces = kernel.interfaces(&place.sandbox).await?;
    Ok(!interfaces.iter().flat_map(|link| &link.addresses).any(|net| net.addr() == address))
}
