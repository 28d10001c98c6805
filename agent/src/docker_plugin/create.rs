//! Validates `docker network create -d overlayd --ipam-driver overlayd NAME`.
//!
//! `RequestPool` proposes or checks the subnet, and `CreateNetwork` checks the options. Docker does
//! not tell a plugin the network's name, so the sync task creates the network in the cluster a
//! moment later.
//!
//! The IPAM driver is required. Without it, Docker on each host would assign the same addresses
//! from its own pool.

use std::collections::BTreeMap;
use std::time::Duration;

use allocator::proposed;
use api::error::Failure;
use api::types::NetworkRequest;
use codes::ErrorCode;
use desired::addresses::families;
use gossip::{ClusterState, Network};
use ipnet::IpNet;
use keeper::docker::{CreateNetwork, ENCRYPTED, FAMILIES, MTU, RequestPool, SPACE};
use requests::networks::{check as check_request, check_free_in};
use serde_json::Value;
use tokio::time::timeout;

use crate::cluster::joined::Joined;
use crate::networks::overlap::UnderlayMap;
use crate::state::Agent;

/// Chooses or validates the subnet of a new network.
///
/// # Errors
/// The requested subnet is invalid or taken.
pub(super) async fn pool(
    agent: &Agent,
    joined: &Joined,
    request: &RequestPool,
) -> Result<IpNet, Failure> {
    let state = joined.state();
    if let Some(option) = request.options.keys().next() {
        return Err(Failure::bad_request(
            ErrorCode::BadRequest,
            format!("unknown IPAM option {option}"),
        ));
    }
    if request.pool.is_empty() {
        return free(joined, request.v6).await;
    }
    let subnet: IpNet = request.pool.parse().map_err(|error: ipnet::AddrParseError| {
        Failure::bad_request(
            ErrorCode::BadRequest,
            format!("{} is not a valid subnet", request.pool),
        )
        .because(&error)
    })?;
    if subnet.addr().is_unspecified() {
        let message = format!("cannot choose a subnet by its size ({subnet})");
        return Err(Failure::bad_request(ErrorCode::BadRequest, message).hint(
            "give the subnet's address, or omit --subnet for one of the cluster's default size",
        ));
    }
    if appearing(agent, &state, subnet).is_some() {
        return Ok(subnet);
    }
    let range = Some(&request.sub_pool).filter(|range| !range.is_empty());
    let range = range.map(|range| range.parse()).transpose();
    let range = range.map_err(|error: ipnet::AddrParseError| {
        Failure::bad_request(
            ErrorCode::BadRequest,
            format!("{} is not a valid address range", request.sub_pool),
        )
        .because(&error)
    })?;
    check_request(&NetworkRequest {
        name: "new".into(),
        subnets: vec![subnet],
        ip_ranges: range.into_iter().collect(),
        ..NetworkRequest::default()
    })?;
    check_free_in(subnet, &state)?;
    UnderlayMap::for_local_node(joined, &state)
        .await
        .refusals(&[subnet])
        .into_iter()
        .next()
        .map_or(Ok(subnet), Err)
}

/// The cluster network with this subnet, if Docker does not have that network yet. The sync task is
/// then about to create the network in Docker.
pub(super) fn appearing<'a>(
    agent: &Agent,
    state: &'a ClusterState,
    subnet: IpNet,
) -> Option<&'a Network> {
    let persisted = agent.local.state();
    let is_there =
        |network: &Network| persisted.docker_networks.values().any(|id| *id == network.id);
    let mut missing = state.vni_holders().filter(|n| !n.removing && !is_there(n));
    missing.find(|network| families(network).any(|(_, net)| net == subnet))
}

async fn free(joined: &Joined, is_v6: bool) -> Result<IpNet, Failure> {
    let state = joined.state();
    let avoid = UnderlayMap::for_local_node(joined, &state).await.avoid();
    proposed(&state, joined.id, is_v6, &avoid, rand::random()).ok_or_else(|| {
        Failure::conflict(ErrorCode::NoSubnet, "the cluster's pool has no free subnet")
            .hint("choose a subnet with --subnet")
    })
}

/// Validates the IPAM driver and options of a new network.
///
/// # Errors
/// The IPAM driver or an option is not supported.
pub(super) fn check(request: &CreateNetwork) -> Result<(), Failure> {
    if request.ipv4.iter().chain(&request.ipv6).any(|data| data.space != SPACE) {
        let message = "the network needs overlayd's IPAM driver: otherwise Docker on each host would assign the same addresses";
        return Err(Failure::bad_request(ErrorCode::IpamDriver, message).hint(
            "docker network create -d overlayd --ipam-driver overlayd NAME; in Compose: ipam: {driver: overlayd}",
        ));
    }
    let generic = request.options.get("com.docker.network.generic").and_then(Value::as_object);
    let options: BTreeMap<_, _> = generic.into_iter().flatten().collect();
    // Skip the IP family options, which Docker has already applied to the pools.
    for (name, value) in options.into_iter().filter(|(name, _)| !FAMILIES.contains(&name.as_str()))
    {
        if name == ENCRYPTED {
            let value = value.as_str().unwrap_or_default();
            encrypted(value).ok_or_else(|| {
                let message = format!("{ENCRYPTED}={value} must be true or false");
                Failure::bad_request(ErrorCode::BadRequest, message)
            })?;
            continue;
        }
        let mtu = value.as_str().and_then(|value| value.parse::<u16>().ok());
        if name != MTU {
            return Err(Failure::bad_request(
                ErrorCode::BadRequest,
                format!("unknown option {name}"),
            )
            .hint(format!("the supported options are {ENCRYPTED} and {MTU}")));
        }
        let mtu = Some(mtu.ok_or_else(|| {
            Failure::bad_request(
                ErrorCode::BadRequest,
                format!("{MTU}={value} is not a valid number of bytes"),
            )
        })?);
        check_request(&NetworkRequest { name: "new".into(), mtu, ..NetworkRequest::default() })?;
    }
    Ok(())
}

/// Parses the value of the `encrypted` option. An empty value means true.
pub(super) fn encrypted(value: &str) -> Option<bool> {
    if value.is_empty() { Some(true) } else { value.parse().ok() }
}

/// Checks that the sync task is connected to Docker, and so will adopt the new network.
///
/// # Errors
/// The sync task is not connected.
pub(super) async fn is_seen(agent: &Agent) -> Result<(), Failure> {
    let mut docker = agent.docker.status.subscribe();
    let seen = timeout(SEEN_WITHIN, docker.wait_for(|docker| docker.answers)).await;
    if !matches!(seen, Ok(Ok(_))) {
        let socket = agent.config.docker.socket.display();
        let message = format!("the overlayd agent cannot reach Docker at {socket}");
        return Err(Failure::unavailable(ErrorCode::DockerUnseen, message)
            .hint("set the socket's path in /etc/overlayd/config.yaml: docker: {socket: PATH}"));
    }
    Ok(())
}

/// How long the sync task may take to connect to a Docker that has just started.
const SEEN_WITHIN: Duration = Duration::from_secs(5);
