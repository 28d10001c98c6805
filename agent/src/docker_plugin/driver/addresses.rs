//! The handlers of Docker's IPAM driver protocol.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use allocator::{Addresses, Claim};
use api::error::Failure;
use codes::ErrorCode;
use desired::addresses::{families, gateway};
use gossip::{ClusterState, Network, NetworkId};
use ipam::subnet;
use ipnet::IpNet;
use keeper::docker::{AddressRef, PoolRef, RequestPool};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster::joined;
use crate::docker_engine::DockerState;
use crate::docker_plugin::{create, last_addresses, replica_addresses};
use crate::endpoints;
use crate::state::Agent;

/// Chooses or validates a new network's subnet. The subnet also serves as Docker's pool ID.
pub(super) async fn request_pool(agent: &Agent, request: &RequestPool) -> Result<Value, Failure> {
    let joined = agent.joined()?;
    let subnet = create::pool(agent, &joined, request).await?;
    agent.docker.new_pools.send_modify(|pools| _ = pools.insert(subnet));
    Ok(json!({ "PoolID": subnet, "Pool": subnet, "Data": {} }))
}

/// Releases a pool. The subnet itself is freed with its network.
pub(super) fn release_pool(docker: &DockerState, request: &PoolRef) -> Result<Value, Failure> {
    no_longer_new(docker, &[pool(&request.pool)?].into());
    Ok(json!({}))
}

/// Marks subnets as no longer being created.
pub(super) fn no_longer_new(docker: &DockerState, subnets: &BTreeSet<IpNet>) {
    docker.new_pools.send_modify(|pools| pools.retain(|pool| !subnets.contains(pool)));
}

pub(super) async fn request_address(agent: &Agent, request: &AddressRef) -> Result<Value, Failure> {
    let joined = agent.joined()?;
    let subnet = pool(&request.pool)?;
    let with_prefix = |address: IpAddr| format!("{address}/{}", subnet.prefix_len());
    let wanted = request
        .requested_address()
        .map_err(|error| Failure::bad_request(ErrorCode::BadRequest, error))?;
    let state = joined.state();
    let known = of_subnet(&state, subnet).and_then(|id| state.networks.get(&id));
    let own = match known {
        Some(network) => gateway(&network.body, subnet),
        // A network that is being created in Docker uses the requested gateway, if there is one.
        None => wanted.filter(|_| request.is_gateway()).unwrap_or(subnet::gateway(subnet)),
    };
    // The gateway is not allocated: every request on every host gets the same address.
    if request.is_gateway() || wanted == Some(own) {
        if wanted.is_some_and(|wanted| wanted != own) || !subnet.contains(&own) {
            let message = format!("the gateway of {subnet} is {own}");
            return Err(Failure::bad_request(ErrorCode::BadRequest, message));
        }
        return Ok(json!({ "Address": with_prefix(own), "Data": {} }));
    }
    // An `--aux-address` of a new network. The cluster reserves it when the network is adopted.
    if let Some(aux) = wanted.filter(|_| agent.docker.new_pools.borrow().contains(&subnet)) {
        return Ok(json!({ "Address": with_prefix(aux), "Data": {} }));
    }
    let network = once_there(&joined, subnet).await?;
    // The lock keeps a provisional reservation from being stored after signing has released them.
    let (_member, joined) = agent.hold_membership().await?;
    let state = joined.state();
    let known = state.networks.get(&network);
    let known = known.ok_or_else(|| {
        Failure::not_found(ErrorCode::UnknownNetwork, "the network no longer exists")
    })?;
    let addresses = reserve(agent, &joined, known, subnet.addr().is_ipv6(), wanted).await?;
    let address = addresses
        .first()
        .ok_or_else(|| Failure::not_found(ErrorCode::NoAddress, "no address was allocated"))?;
    agent.docker.addresses.keep(network, address, addresses);
    Ok(json!({ "Address": with_prefix(address), "Data": {} }))
}

/// Releases a reserved address. An endpoint's address is freed with its record.
pub(super) fn release_address(agent: &Agent, request: &AddressRef) -> Result<Value, Failure> {
    let subnet = pool(&request.pool)?;
    let Ok(joined) = agent.joined() else { return Ok(json!({})) };
    let state = joined.state();
    if let (Ok(Some(address)), Some(network)) =
        (request.requested_address(), of_subnet(&state, subnet))
        && let Some(reserved) = agent.docker.addresses.take(network, address)
    {
        reserved.release();
    }
    Ok(json!({}))
}

pub(super) async fn reserve(
    agent: &Agent,
    joined: &joined::Joined,
    network: &Network,
    is_v6: bool,
    wanted: Option<IpAddr>,
) -> Result<Addresses, Failure> {
    let claim = Claim { network: network.id, name: None, wanted: wanted.as_slice() };
    if let Some(address) = wanted
        && let Some(holder) = joined.host.replica_addresses.holder(address)
    {
        replica_addresses::check_requester(agent, joined, network, address, &holder).await?;
        // The last container stays recorded. It may have no static address, and return in a rollback.
        return endpoints::addresses::take(agent, joined, network, &claim, Some(is_v6)).await;
    }
    last_addresses::take(agent, joined, network, &claim, is_v6).await
}

fn pool(id: &str) -> Result<IpNet, Failure> {
    id.parse()
        .map_err(|_| Failure::bad_request(ErrorCode::BadRequest, format!("invalid pool id {id:?}")))
}

/// The network with a subnet. If a partition or a restore produced two, the one without a conflict
/// is preferred.
fn of_subnet(state: &ClusterState, subnet: IpNet) -> Option<NetworkId> {
    let live = state.networks.values().filter(|network| !network.removing);
    let having = live.filter(|network| families(network).any(|(_, net)| net == subnet));
    having
        .min_by_key(|network| (network.vni_conflict.is_some(), network.conflict.is_some()))
        .map(|network| network.id)
}

/// Waits for the network with a subnet. One created in Docker reaches the cluster a moment later.
async fn once_there(joined: &joined::Joined, subnet: IpNet) -> Result<NetworkId, Failure> {
    let mut states = joined.gossip.state();
    let there = states.wait_for(|state| of_subnet(state, subnet).is_some());
    let there = timeout(APPEARS, there).await.ok().and_then(Result::ok);
    there.and_then(|state| of_subnet(&state, subnet)).ok_or_else(|| {
        let message = format!("the cluster has no network with the subnet {subnet}");
        Failure::not_found(ErrorCode::UnknownNetwork, message)
            .hint("overlayd status shows why the Docker network was not added to the cluster")
    })
}

/// How long a network created in Docker may take to reach the cluster.
const APPEARS: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn a_pool_is_a_subnet_and_tells_its_network() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24,fd00:1::/64");
        for id in ["10.0.0.0/24", "fd00:1::/64"] {
            let subnet = pool(id).expect("a subnet");
            assert_eq!(
                (of_subnet(&cluster.state, subnet), subnet.to_string()),
                (Some(app), id.into())
            );
        }
        assert_eq!(of_subnet(&cluster.state, pool("10.0.0.0/25").expect("a subnet")), None);
        for bad in ["", "/24", "10.0.0.0", "x/4"] {
            assert!(pool(bad).is_err(), "{bad:?}");
        }
    }
}
