//! Keeps other containers from requesting the address of a replica with `--ip`.
//!
//! The check asks whether the replica's service can be the requester, and not which container is.
//! Docker's listing shows the address of a `docker network connect` only after it has succeeded.

use std::net::IpAddr;

use api::compose::{PROJECT, SERVICE};
use api::error::Failure;
use bollard::Docker;
use codes::ErrorCode;
use gossip::{Network, Tag};
use tokio::time::timeout;

use super::last_addresses::{TIMEOUT, client};
use crate::cluster::joined::Joined;
use crate::docker_engine::is_ruled_out;
use crate::state::Agent;
use crate::storage::replica_addresses::Holder;

/// Checks a request for an address that is reserved for `holder`. It passes if Docker does not
/// respond, because the replica itself must start at boot.
///
/// # Errors
/// No container of the holder's service can be the requester.
pub(super) async fn check_requester(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    address: IpAddr,
    holder: &Holder,
) -> Result<(), Failure> {
    // Docker creates a network's endpoints one at a time, so a pending address of the holder is the
    // IPv4 address of the same requester, which has passed this check.
    let has_passed = joined.host.replica_addresses.holders().iter().any(|(reserved, its)| {
        its == holder && agent.docker.addresses.contains(network.id, *reserved)
    });
    if has_passed {
        return Ok(());
    }
    let Some(docker) = client(&agent.docker).await else { return Ok(()) };
    if may_be_requester(&docker, holder).await {
        return Ok(());
    }
    let state = joined.state();
    let is_used = state.endpoints.with(Tag::Address(network.id, address)).next().is_some();
    let replica = if is_used { "a replica" } else { "a stopped replica" };
    let message = format!(
        "{address} is in use on network {} by {replica} of {}",
        network.settings.name,
        holder.service_name()
    );
    Err(Failure::conflict(ErrorCode::AddressInUse, message).hint("choose another address"))
}

/// Whether Docker may be connecting a container of the holder's service.
async fn may_be_requester(docker: &Docker, holder: &Holder) -> bool {
    let Holder { project, service, .. } = holder;
    let labels = vec![format!("{PROJECT}={project}"), format!("{SERVICE}={service}")];
    !timeout(TIMEOUT, is_ruled_out(docker, labels)).await.unwrap_or(false)
}

#[cfg(test)]
mod tests;
