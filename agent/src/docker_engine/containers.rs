//! Queries about Docker's containers: which networks they are on, and which Compose project
//! publishes a port.
//!
//! A stopped container is still attached to its networks. Docker on one host does not know the
//! containers of other hosts when it removes or prunes a network, so those hosts are asked first.

use std::collections::BTreeSet;
use std::time::Duration;

use api::compose::PROJECT;
use api::error::Failure;
use bollard::models::ContainerSummary;
use bollard::query_parameters::ListContainersOptions;
use codes::ErrorCode;
use gossip::{ClusterState, Network, NetworkId};
use keeper::in_use::PortInUse;
use tokio::time::timeout;

use super::{connect, may_connect};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::{Call, fan_out};

/// Asks a node for [`has_containers`].
pub(crate) const HAS_CONTAINERS: Call<NetworkId, bool> = Call::new("has_containers");

/// Whether this host's Docker has containers on a network. Also true if Docker had the network and
/// does not respond now.
pub(crate) async fn has_containers(joined: &Joined, network: NetworkId) -> bool {
    let is_known = joined.host.local.borrow().docker_networks.values().any(|id| *id == network);
    is_known && networks_with(joined, ListContainersOptions::default()).await.contains(&network)
}

/// The networks of the containers that Docker is about to restart, or all of Docker's networks if
/// it does not respond.
pub(crate) async fn networks_with_restarts(joined: &Joined) -> BTreeSet<NetworkId> {
    let filters = Some([("status".to_owned(), vec!["restarting".to_owned()])].into());
    networks_with(joined, ListContainersOptions { filters, ..Default::default() }).await
}

async fn networks_with(joined: &Joined, options: ListContainersOptions) -> BTreeSet<NetworkId> {
    let known = joined.host.local.borrow().docker_networks.clone();
    let all = || known.values().copied().collect();
    if known.is_empty() || !may_connect(&joined.host.docker_socket) {
        return all();
    }
    let listed = async {
        let options = ListContainersOptions { all: true, ..options };
        connect(&joined.host.docker_socket).await?.list_containers(Some(options)).await
    };
    let Ok(Ok(containers)) = timeout(TIMEOUT, listed).await else { return all() };
    let attached = containers.into_iter().filter_map(|one| one.network_settings?.networks);
    let ids = attached.flatten().filter_map(|(_, settings)| settings.network_id);
    ids.filter_map(|docker_id| known.get(&docker_id).copied()).collect()
}

/// Fills in the Compose project for each port that Docker itself publishes for a Compose container.
pub(crate) async fn name_projects(joined: &Joined, in_use: &mut [PortInUse]) {
    if !in_use.iter().any(PortInUse::is_dockers) || !may_connect(&joined.host.docker_socket) {
        return;
    }
    let listed = async {
        connect(&joined.host.docker_socket)
            .await?
            .list_containers(None::<ListContainersOptions>)
            .await
    };
    let Ok(Ok(containers)) = timeout(TIMEOUT, listed).await else { return };
    for taken in in_use.iter_mut().filter(|taken| taken.is_dockers()) {
        let has_it = |one: &&ContainerSummary| {
            let mut ports = one.ports.iter().flatten();
            ports.any(|port| port.public_port == Some(taken.port.port))
        };
        let labels = containers.iter().find(has_it).and_then(|one| one.labels.as_ref());
        taken.project = labels.and_then(|labels| labels.get(PROJECT)).cloned();
    }
}

/// Checks that no other host's Docker has containers on a network.
///
/// # Errors
/// Some host has containers on it or does not respond. The error names those hosts.
pub(crate) async fn nowhere_else(
    joined: &Joined,
    state: &ClusterState,
    network: &Network,
) -> Result<(), Failure> {
    let others: Vec<_> = state.nodes.keys().copied().filter(|id| *id != joined.id).collect();
    let ask = |node| async move { HAS_CONTAINERS.ask(joined, node, &network.id).await };
    let (has, _) = fan_out(joined, others.clone(), HOST_TIMEOUT, ask).await;
    let using = state.node_names(others.into_iter().filter(|id| has.get(id) != Some(&false)));
    if using.is_empty() {
        return Ok(());
    }
    let name = &network.settings.name;
    let using = using.join(", ");
    let message = format!(
        "network {name} was not removed from the cluster: these hosts have containers on it or did not respond: {using}"
    );
    Err(Failure::conflict(ErrorCode::NetworkInUse, message)
        .hint(format!("remove those containers with docker rm, or run overlayd network rm {name}")))
}

const HOST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long Docker may take to list its containers.
const TIMEOUT: Duration = Duration::from_secs(3);
