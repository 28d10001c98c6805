//! Allocates an endpoint's addresses. On a physical network, it probes for machines outside the
//! cluster that already use them.

use std::net::Ipv4Addr;

use allocator::{Addresses, Claim};
use api::error::Failure;
use codes::ErrorCode;
use desired::macs;
use gossip::Network;
use overlay::MacAddr;
use overlay::kernel::{HostLink, probe_address};
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use crate::cluster::joined::Joined;
use crate::state::Agent;

/// Allocates addresses in all families of a network, or in the one that `is_v6` selects. On a
/// physical network, it skips IPv4 addresses that another machine responds to.
///
/// # Errors
/// No address is free, or another machine has the requested one.
pub(crate) async fn take(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    claim: &Claim<'_>,
    is_v6: Option<bool>,
) -> Result<Addresses, Failure> {
    let allocator = &joined.allocator;
    // Addresses in use stay reserved until a free one is found, and are then quarantined.
    let mut others = Vec::new();
    loop {
        let addresses = match is_v6 {
            None => allocator.take_addresses(claim).await?,
            Some(is_v6) => allocator.take_address(claim, is_v6).await?,
        };
        let Some(ip) = addresses.ipv4.filter(|_| network.body.is_physical()) else {
            return Ok(addresses);
        };
        let Some(mac) = conflicting_mac(agent, joined, network, ip).await else {
            return Ok(addresses);
        };
        let name = &network.settings.name;
        info!(network = %name, %ip, %mac, "address is in use by a machine outside the cluster");
        let is_wanted = claim.wanted.contains(&ip.into());
        others.push(addresses);
        if is_wanted || others.len() > TRIES {
            let message =
                format!("{ip} is in use on network {name} by the machine with MAC address {mac}");
            return Err(Failure::conflict(ErrorCode::AddressInUse, message).hint(
                "exclude addresses with --ip-range or --aux-address of `overlayd network create`",
            ));
        }
    }
}

/// The MAC address of another machine on the physical network that has `ip`.
async fn conflicting_mac(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    ip: Ipv4Addr,
) -> Option<MacAddr> {
    let state = joined.state();
    let local = agent.local_node(joined, &state);
    // A VLAN interface that does not exist yet cannot be probed.
    let link: HostLink = desired::parent(&state, network, &local).ok()??.clone();
    let own = macs::of_wanted(&network.body, &[ip.into()])?;
    match spawn_blocking(move || probe_address(&link, ip)).await {
        // A reply from the derived MAC comes from a just-deleted endpoint that had this address.
        Ok(Ok(mac)) => mac.filter(|mac| *mac != own),
        Ok(Err(error)) => {
            warn!(network = %network.settings.name, %error, "cannot probe whether the address is free");
            None
        }
        Err(_) => None,
    }
}

/// The most addresses that one allocation skips because other machines use them.
const TRIES: usize = 16;
