//! Keeps other containers from requesting the address of a stopped replica with `--ip`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::compose::{PROJECT, SERVICE};
use api::error::Failure;
use bollard::query_parameters::ListContainersOptions;
use codes::ErrorCode;
use gossip::Network;
use tokio::time::timeout;

use super::last_addresses::{TIMEOUT, docker_id};
use crate::docker_engine::{Requesters, summary};
use crate::state::Agent;
use crate::storage::replica_addresses::Holder;

/// Checks a request for an address that is reserved for `holder`. It passes if Docker cannot name
/// the requester, because the replica itself must start at boot.
///
/// # Errors
/// The requester is a container of another service, or of none.
pub(super) async fn check_requester(
    agent: &Agent,
    network: &Network,
    address: IpAddr,
    holder: &Holder,
) -> Result<(), Failure> {
    let found = timeout(TIMEOUT, other_requester(agent, network, address, holder)).await;
    let Ok(Some(_)) = found else { return Ok(()) };
    let message = format!(
        "{address} is in use on network {} by a stopped replica of {}",
        network.settings.name,
        holder.service_name()
    );
    Err(Failure::conflict(ErrorCode::AddressInUse, message).hint("choose another address"))
}

/// The name of the container that requests `address`, if it is certainly not of the holder's service.
async fn other_requester(
    agent: &Agent,
    network: &Network,
    address: IpAddr,
    holder: &Holder,
) -> Option<String> {
    let docker = agent.docker.client.borrow().clone()?;
    let all = ListContainersOptions { all: true, ..ListContainersOptions::default() };
    let containers = docker.list_containers(Some(all)).await.ok()?;
    let others = containers.iter().filter(|container| {
        let label = |key| container.labels.as_ref()?.get(key);
        summary::static_addresses(container).any(|stated| stated == address)
            && !holder.is_service(label(PROJECT), label(SERVICE))
    });
    let others: BTreeSet<_> = others.map(summary::name).collect();
    if others.is_empty() {
        return None;
    }
    let network = docker_id(agent, network.id)?;
    Requesters::default().find(&docker, &network, |name| others.contains(name)).await.ok()?
}
