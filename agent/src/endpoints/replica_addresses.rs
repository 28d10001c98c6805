//! Reserves the addresses that a replica keeps while it is on this host.
//!
//! Docker does not tell an IPAM driver which container requests an address, and its API does not
//! respond while it starts containers at boot. A deployment therefore gets the addresses before it
//! creates a container, and makes them that container's static addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use allocator::Claim;
use api::compose::{PROJECT, SERVICE};
use api::error::Failure;
use api::types::{ReplicaAddressRequest, ReplicaAddresses};
use bollard::ClientVersion;
use codes::ErrorCode;
use desired::addresses::{families, stated_vips};
use desired::local::PersistentState;
use gossip::{ClusterState, Network, NodeId, Tag};
use ipnet::IpNet;
use keeper::docker::half;
use requests::names::{find_network, find_node};
use tokio::time::timeout;

use super::last_addresses;
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::state::Agent;
use crate::storage::replica_addresses::{Holder, Holders};

/// Asks a node for [`reserve`].
pub(crate) const RESERVE: Call<ReplicaAddressRequest, ReplicaAddresses> =
    Call::new("reserve_addresses").within(Duration::from_secs(60));

/// Reserves a replica's addresses on the node with this name or ID.
///
/// # Errors
/// As [`reserve`], or the node does not respond.
pub(crate) async fn reserve_on(
    agent: &Agent,
    node: &str,
    mut request: ReplicaAddressRequest,
) -> Result<ReplicaAddresses, Failure> {
    let joined = agent.joined()?;
    let state = joined.state();
    let node = find_node(&state, node)?;
    // The other node may still know an earlier network of the same name.
    let ids = request.networks.iter().map(|name| Ok(find_network(&state, name)?.id.to_string()));
    request.networks = ids.collect::<Result<_, Failure>>()?;
    if node == joined.id {
        return reserve(agent, &joined, &request).await;
    }
    RESERVE.ask(&joined, node, &request).await
}

/// Reserves a replica's addresses on this node. They are durable when this returns, and a repeated
/// request gets the same ones.
///
/// # Errors
/// The request is invalid, a network is unknown or full, or the reservation cannot be stored.
pub(crate) async fn reserve(
    agent: &Agent,
    joined: &Joined,
    request: &ReplicaAddressRequest,
) -> Result<ReplicaAddresses, Failure> {
    let holder = holder(request)?;
    let mut states = joined.gossip.state();
    let has_networks =
        |state: &ClusterState| request.networks.iter().all(|id| state.find_network(id).is_some());
    drop(timeout(NETWORK_DELAY, states.wait_for(|state| has_networks(state))).await);
    if !request.siblings.is_empty() {
        let store = &joined.host.replica_addresses;
        let stored = store.take_over(holder.clone(), request.siblings.clone()).await;
        stored.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    }
    let state = joined.state();
    let mut reserved = ReplicaAddresses::default();
    for id in &request.networks {
        let network = find_network(&state, id)?;
        if !accepts_static_addresses(agent, network).await? {
            continue;
        }
        let mut addresses = Vec::new();
        for (_, subnet) in families(network) {
            let demand = Demand { holder: &holder, network, subnet, previous: &request.previous };
            addresses.push(demand.reserve(agent, joined).await?);
        }
        reserved.networks.insert(network.settings.name.clone(), addresses);
    }
    Ok(reserved)
}

fn holder(request: &ReplicaAddressRequest) -> Result<Holder, Failure> {
    let ReplicaAddressRequest { project, service, replica, .. } = request.clone();
    if [&project, &service, &replica].iter().any(|name| !(1..=MAX_NAME).contains(&name.len())) {
        let message = format!("project, service and replica must have 1 to {MAX_NAME} bytes each");
        return Err(Failure::bad_request(ErrorCode::BadRequest, message));
    }
    Ok(Holder { project, service, replica })
}

/// Whether this host's Docker is certain to accept static addresses on a network. Before version
/// 29.2, it may refuse them if a user has created the network there without `--subnet`.
async fn accepts_static_addresses(agent: &Agent, network: &Network) -> Result<bool, Failure> {
    let local = agent.local.state();
    let is_of_user = |id: &&String| half(id) == Some(network.body.nonce);
    let Some(id) = local.docker_networks.keys().find(is_of_user) else { return Ok(true) };
    let unreachable = || Failure::unavailable(ErrorCode::Unreachable, "Docker does not respond");
    let docker = agent.docker.client.borrow().clone().ok_or_else(unreachable)?;
    if docker.client_version() >= ANY_SUBNET_API {
        return Ok(true);
    }
    let Ok(Ok(details)) = timeout(DOCKER_TIMEOUT, docker.inspect_network(id, None)).await else {
        return Err(unreachable());
    };
    // Docker shows the gateway of each subnet that it did not get from the user.
    let pools = details.ipam.and_then(|ipam| ipam.config).unwrap_or_default();
    Ok(pools.iter().all(|pool| pool.gateway.as_ref().is_none_or(String::is_empty)))
}

/// A replica's need for an address in one subnet.
struct Demand<'a> {
    holder: &'a Holder,
    network: &'a Network,
    subnet: IpNet,
    previous: &'a BTreeSet<IpAddr>,
}

/// How a replica gets its address.
#[derive(Debug, PartialEq, Eq)]
enum Choice {
    /// It has this one already.
    Keep(IpAddr),
    /// It had this one, which may be taken by now.
    Prefer(IpAddr),
    Allocate,
}

impl Demand<'_> {
    async fn reserve(&self, agent: &Agent, joined: &Joined) -> Result<IpAddr, Failure> {
        let store = &joined.host.replica_addresses;
        let take = async |wanted: &[IpAddr]| {
            let claim = Claim { network: self.network.id, name: None, wanted };
            let is_v6 = Some(self.subnet.addr().is_ipv6());
            last_addresses::take(agent, joined, self.network, &claim, is_v6, None).await
        };
        let choice =
            self.choose(&joined.state(), joined.id, &agent.local.state(), &store.holders());
        let taken = match choice {
            Choice::Keep(address) => return self.store(joined, address).await,
            Choice::Prefer(address) => match take(&[address]).await {
                Ok(taken) => taken,
                Err(_) => take(&[]).await?,
            },
            Choice::Allocate => take(&[]).await?,
        };
        let stored = match taken.first() {
            Some(address) => self.store(joined, address).await,
            None => Err(Failure::not_found(ErrorCode::NoAddress, "no address was allocated")),
        };
        taken.release();
        stored
    }

    async fn store(&self, joined: &Joined, address: IpAddr) -> Result<IpAddr, Failure> {
        let stored = joined.host.replica_addresses.insert(address, self.holder.clone()).await;
        stored.map(|()| address).map_err(|error| Failure::internal(ErrorCode::Disk, &error))
    }

    fn choose(
        &self,
        state: &ClusterState,
        node: NodeId,
        local: &PersistentState,
        holders: &Holders,
    ) -> Choice {
        let is_own = |address: &&IpAddr| holders.get(address).is_none_or(|its| its == self.holder);
        let mut known = self.previous.iter().chain(holders.keys()).filter(is_own);
        let Some(&address) = known.find(|address| self.subnet.contains(*address)) else {
            return Choice::Allocate;
        };
        let is_owned = last_addresses::is_owned(state, node, self.network, address);
        let mut users = state.endpoints.with(Tag::Address(self.network.id, address));
        let is_kept = match users.find(|endpoint| endpoint.node == node) {
            // The endpoint is not of the container that is replaced, but may be of the same service.
            Some(_) if !self.previous.contains(&address) => false,
            // The endpoint of a container that has just restarted has no name and no labels yet.
            Some(user) if user.body.name.is_none() => local.engines.contains_key(&user.body.id),
            Some(user) => {
                let labels = &user.body.labels;
                self.holder.is_service(labels.get(PROJECT), labels.get(SERVICE))
            }
            // On a physical network, a machine outside the cluster may have taken it.
            None => holders.contains_key(&address) && !self.network.body.is_physical(),
        };
        let is_vip = stated_vips(state, self.network.id).any(|(_, vip)| vip == address);
        if is_owned && is_kept && !is_vip { Choice::Keep(address) } else { Choice::Prefer(address) }
    }
}

/// How long a new network may take to reach this node.
const NETWORK_DELAY: Duration = Duration::from_secs(15);
const DOCKER_TIMEOUT: Duration = Duration::from_secs(5);
/// The API version from which Docker accepts a static address on any network.
const ANY_SUBNET_API: ClientVersion = ClientVersion { major_version: 1, minor_version: 53 };
const MAX_NAME: usize = 255;

#[cfg(test)]
mod tests;
