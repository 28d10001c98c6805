//! Dispatches Docker's plugin requests, and handles those about networks and endpoints.

mod addresses;
mod ports;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use allocator::Addresses;
use api::error::{Chain, Failure};
use codes::ErrorCode;
use desired::addresses::{families, gateway};
use desired::local::{EngineEndpoint, LocalEndpoint};
use desired::macs;
use gossip::{ClusterState, EndpointBody, Network, OwnLog};
use keeper::docker::{
    CREATED_IN_LABEL, Call, CreateEndpoint, CreateNetwork, EndpointRef, InterfaceName, Join,
    JoinReply, PoolData, address, failure, parse,
};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use self::addresses::{
    no_longer_new, release_address, release_pool, request_address, request_pool, reserve,
};
use self::ports::{leave, publish, unpublish};
use super::endpoints::{own_id, remove_endpoint, set_left};
use super::several_networks::{redirect_publish, redirect_unpublish, waiting_publish};
use super::{create, hosts, ifname, mirror, networks, sandbox};
use crate::endpoints::records;
use crate::endpoints::validate::parse_mac;
use crate::networks::remove;
use crate::state::{Agent, NewEndpoint, Phase, Resource};
use crate::storage::local::LocalStore;
use crate::{docker_engine, endpoints};

/// Handles a plugin request. Errors are returned in the response body.
pub(crate) async fn answer(agent: &Arc<Agent>, method: &str, body: &[u8]) -> Value {
    let mut call = match parse(method, body) {
        Ok(call) => call,
        Err(error) => return failure(Chain(&error)),
    };
    // Docker asks about all running containers when it starts, and must not wait for the agent.
    let is_info = matches!(call, Call::EndpointInfo(_));
    if !is_info {
        until_started(agent.phase.subscribe(), OWN_LOG).await;
    }
    if let (Some(endpoint), Ok(joined)) = (call.endpoint_mut(), agent.joined()) {
        *endpoint = own_id(agent, joined.id, *endpoint);
    }
    let writes =
        matches!(call, Call::RequestAddress(_) | Call::CreateEndpoint(_) | Call::DeleteEndpoint(_));
    if writes || (call.endpoint_mut().is_some() && !is_info) {
        agent.pass_boot_gate().await;
    }
    if writes && let Some(joined) = agent.joined().ok().filter(|joined| !joined.is_provisional()) {
        until_known(joined.gossip.own_log(), OWN_LOG).await;
    }
    let call = match call {
        Call::Publish(request) => Call::Publish(redirect_publish(agent, request)),
        Call::Unpublish(request) => Call::Unpublish(redirect_unpublish(agent, request)),
        other => other,
    };
    let answer = match call {
        Call::CreateNetwork(request) => create_network(agent, &request).await,
        Call::DeleteNetwork(request) => delete_network(agent, &request.network).await,
        Call::CreateEndpoint(request) => create_endpoint(agent, request).await,
        Call::Join(request) => join(agent, request).await,
        Call::EndpointInfo(request) => {
            hosts::correct(agent, request.endpoint).await;
            Ok(json!({}))
        }
        Call::Publish(request) => publish(agent, &request).await,
        Call::Unpublish(request) => unpublish(agent, &request, false).await,
        // `Leave` also unpublishes the ports, because after a live restore Docker 29 does not
        // request that before it deletes the endpoint.
        Call::Leave(request) => {
            set_left(agent, request.endpoint, true);
            // The ports go first, because the keeper waits only 1 s for their release.
            let answer = leave(agent, &request).await;
            hosts::remove_address(agent, request.endpoint).await;
            answer
        }
        Call::DeleteEndpoint(request) => delete_endpoint(agent, &request).await,
        Call::RequestPool(request) => request_pool(agent, &request).await,
        Call::ReleasePool(request) => release_pool(&agent.docker, &request),
        Call::RequestAddress(request) => request_address(agent, &request).await,
        Call::ReleaseAddress(request) => release_address(agent, &request),
    };
    answer.unwrap_or_else(|refusal| {
        warn!(method, error = %refusal, "rejected a Docker plugin request");
        failure(error_line(refusal))
    })
}

/// Waits until a starting agent has resumed its membership. Docker does not repeat a deletion that
/// was rejected.
async fn until_started(mut phase: watch::Receiver<Phase>, max_wait: Duration) {
    let started = phase.wait_for(|phase| !matches!(phase, Phase::Starting));
    let _ = timeout(max_wait, started).await;
}

/// Waits until this node has confirmed its own log. After a boot, Docker starts each container once
/// and does not retry.
async fn until_known(mut own_log: watch::Receiver<OwnLog>, max_wait: Duration) {
    let known = own_log.wait_for(|own_log| *own_log != OwnLog::Asking);
    let _ = timeout(max_wait, known).await;
}

/// Formats an error as the single line that `docker run` prints.
fn error_line(failure: Failure) -> String {
    let hint = failure.hint.as_ref().map(|hint| format!(" ({hint})")).unwrap_or_default();
    format!("overlayd: {failure}{hint}")
}

/// Links a Docker network to the cluster network with the same subnet. A network created by a user
/// has none yet.
async fn create_network(agent: &Agent, request: &CreateNetwork) -> Result<Value, Failure> {
    let state = agent.joined()?.state();
    create::check(request)?;
    let subnet = |data: &PoolData| data.pool.parse().ok();
    let made = request.ipv4.iter().chain(&request.ipv6).filter_map(subnet).collect();
    no_longer_new(&agent.docker, &made);
    let subnet = request.ipv4.iter().chain(&request.ipv6).find_map(subnet);
    let Some(network) = subnet.and_then(|subnet| create::appearing(agent, &state, subnet)) else {
        return create::is_seen(agent).await.map(|()| json!({}));
    };
    let id = network.id;
    let stored = agent.local.update(|persisted| {
        persisted.docker_networks.insert(request.network.clone(), id);
    });
    stored.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    info!(
        network = network.settings.name,
        docker = request.network,
        "registered the network with Docker"
    );
    Ok(json!({}))
}

/// Handles the removal of a network from Docker. An unused network that was created in Docker is
/// removed from the cluster too. Any other is recreated in Docker, because Docker ignores an error
/// from this call. When the agent itself removes a network from Docker, it deletes the mapping
/// first, so the cluster is unchanged.
async fn delete_network(agent: &Agent, docker_id: &str) -> Result<Value, Failure> {
    // The sync task may be adopting this network right now.
    let adopted = timeout(ADOPTED, agent.docker.adopting.lock()).await;
    let known = agent.local.state().docker_networks.get(docker_id).copied();
    let forgotten = agent.local.update(|persisted| _ = persisted.docker_networks.remove(docker_id));
    forgotten.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    let Ok(joined) = agent.joined() else { return Ok(json!({})) };
    let state = joined.state();
    let known = known.and_then(|id| state.networks.get(&id));
    let network = known.or_else(|| networks::of_user(&state, docker_id));
    let Some(network) = network.filter(|network| !network.removing) else { return Ok(json!({})) };
    if !network.settings.labels.contains_key(CREATED_IN_LABEL) {
        drop(adopted);
        mirror::give_back(&agent.config.docker.socket, network).await;
    } else if joined.require_running().is_ok() {
        docker_engine::nowhere_else(&joined, &state, network).await?;
        remove(joined.caller(), &network.id.to_string()).await?;
        info!(
            network = network.settings.name,
            "removed the network because it was removed in Docker"
        );
    }
    Ok(json!({}))
}

/// Writes the endpoint's record. `Join` creates its interface.
async fn create_endpoint(agent: &Agent, request: CreateEndpoint) -> Result<Value, Failure> {
    let network = of_docker(&agent.local, &agent.joined()?.state(), &request.at.network)?.id;
    let daemon = docker_engine::daemon(&agent.config.docker.socket).await;
    let (_member, joined) = agent.hold_membership().await?;
    let mac = parse_mac(&request.interface.mac).map(|mac| Resource::Mac(network, mac));
    let named = mac.into_iter().chain([Resource::Endpoint(request.at.endpoint)]).collect();
    let _resources = agent.endpoint_locks.resources.lock(named).await;
    let state = joined.state();
    let network = of_docker(&agent.local, &state, &request.at.network)?;
    endpoints::validate::check_parent(agent, &joined, network, false)?;
    if let Some(there) = state.endpoints.get(&request.at.endpoint) {
        return respond_to_retry(there, network, &request);
    }
    let bad = |error: &(dyn std::error::Error + 'static)| {
        Failure::bad_request(ErrorCode::BadRequest, "invalid interface address").because(error)
    };
    let ipv4 = address(&request.interface.ipv4).map_err(|error| bad(&error))?;
    let ipv6 = address(&request.interface.ipv6).map_err(|error| bad(&error))?;
    if network.body.subnet4.is_none() && ipv6.is_none() {
        let name = &network.settings.name;
        let message = format!("network {name} has only IPv6, which is disabled in the container");
        return Err(Failure::bad_request(ErrorCode::NoAddress, message)
            .hint("remove the container's disable_ipv6 sysctl, or use a network with IPv4"));
    }
    let labels = ifname::labels(&request)?;
    let given = request.interface.mac.as_str();
    let wanted = (!given.is_empty()).then(|| endpoints::wanted_mac(given, network, &[], &state));
    let wanted = wanted.transpose()?;
    let mut reservations: Vec<Addresses> = Vec::new();
    for address in [ipv4, ipv6].into_iter().flatten() {
        let reserved = match agent.docker.addresses.take(network.id, address) {
            Some(reserved) => Ok(reserved),
            // The reservation is gone, as after a restart of the agent or a boot alone.
            None => reserve(agent, &joined, network, address.is_ipv6(), Some(address)).await,
        };
        match reserved {
            Ok(reserved) => reservations.push(reserved),
            Err(refusal) => {
                reservations.into_iter().for_each(Addresses::release);
                return Err(refusal);
            }
        }
    }
    let ipv4 = reservations.iter().find_map(|addresses| addresses.ipv4);
    let ipv6 = reservations.iter().find_map(|addresses| addresses.ipv6);
    let mac =
        wanted.unwrap_or_else(|| macs::of_endpoint(&network.body, ipv4, ipv6, rand::random()));
    let id = request.at.endpoint;
    let body = EndpointBody {
        id,
        network: network.id,
        name: None,
        aliases: Vec::new(),
        mac,
        ipv4,
        ipv6,
        labels,
        service: None,
        // Docker publishes ports in a later request, on the endpoint that it chooses.
        ports: Vec::new(),
        container: None,
    };
    let local = LocalEndpoint {
        sandbox: id.short(),
        // Docker chooses the name.
        ifname: String::new(),
        default_route: !network.body.internal,
        process: None,
    };
    let engine = Some(EngineEndpoint { daemon, ..EngineEndpoint::default() });
    let new = NewEndpoint { body, local, engine, netns_path: None, dns: Vec::new() };
    if let Err(refusal) = records::add(agent, &joined, new).await {
        records::roll_back(agent, &joined, id).await;
        reservations.into_iter().for_each(Addresses::release);
        return Err(refusal);
    }
    agent.dataplane.reconcile.force_pass();
    let chosen =
        if given.is_empty() { json!({ "MacAddress": mac.to_string() }) } else { json!({}) };
    Ok(json!({ "Interface": chosen }))
}

/// Responds to a repeated request, whose first response may have been lost.
fn respond_to_retry(
    there: &gossip::Endpoint,
    network: &Network,
    request: &CreateEndpoint,
) -> Result<Value, Failure> {
    let body = &there.body;
    let has = |text: &str, has: Option<IpAddr>| address(text).is_ok_and(|wanted| wanted == has);
    let given = &request.interface.mac;
    let is_same = body.network == network.id
        && has(&request.interface.ipv4, body.ipv4.map(IpAddr::from))
        && has(&request.interface.ipv6, body.ipv6.map(IpAddr::from))
        && (given.is_empty() || given.eq_ignore_ascii_case(&body.mac.to_string()));
    if !is_same {
        let message =
            format!("endpoint {} already exists with different settings", body.id.short());
        return Err(Failure::conflict(ErrorCode::EndpointExists, message));
    }
    let mac = body.mac.to_string();
    let chosen = if given.is_empty() { json!({ "MacAddress": mac }) } else { json!({}) };
    Ok(json!({ "Interface": chosen }))
}

/// Creates the interface that Docker will move into the sandbox. It passes traffic as soon as it is
/// moved.
async fn join(agent: &Arc<Agent>, request: Join) -> Result<Value, Failure> {
    let joined = agent.joined()?;
    let state = joined.state();
    let id = request.at.endpoint;
    tokio::spawn(super::last_addresses::learn(agent.clone(), id));
    let unknown = || {
        Failure::not_found(ErrorCode::UnknownEndpoint, "the endpoint does not exist on this node")
    };
    let endpoint = state.endpoints.get(&id).filter(|e| e.node == joined.id).ok_or_else(unknown)?;
    let network = state.networks.get(&endpoint.body.network).ok_or_else(unknown)?;
    let name = sandbox::name(&request.sandbox_key).ok_or_else(|| {
        let message = format!("{:?} is not a valid sandbox key", request.sandbox_key);
        Failure::bad_request(ErrorCode::BadRequest, message)
    })?;
    let prefix = ifname::prefix(&endpoint.body, &request.sandbox_key).await?;
    // The container's name is not known yet, so assume that it may be the gateway of any route.
    let places = &agent.local.state().endpoints;
    endpoints::validate::check_other_networks(&state, places, &name, network, |_| true)?;
    let placed = agent.local.update(|persisted| {
        persisted.endpoints.change(id, |place| place.sandbox = name.clone());
        let daemon = persisted.engines.get(&id).and_then(|engine| engine.daemon);
        let key = request.sandbox_key.clone();
        persisted.engines.insert(id, EngineEndpoint { key, daemon, ..EngineEndpoint::default() });
    });
    placed.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;

    let mac = endpoint.body.mac;
    // Wait first: a pass that began before the endpoint existed may be about to remove the
    // network's namespace and all its links.
    endpoints::wait_until_ready(agent, id, None, SETTLE).await?;
    let here = agent.local_node(&joined, &state);
    let made = if network.body.is_physical() {
        let there = desired::physical(&state, network, &here)
            .map_err(|reason| Failure::conflict(ErrorCode::NoParent, reason))?;
        agent.dataplane.kernel.make_engine_link(&there, mac).await
    } else {
        let mtu = desired::mtu(&state, network, &here);
        agent.dataplane.kernel.make_engine_pair(network.body.vni, mac, mtu).await
    };
    let source = made.map_err(|error| Failure::internal(ErrorCode::DataPlane, &error))?;
    let probed = endpoints::probed_networks(agent);
    agent.dataplane.force_pass_and_wait().await;
    endpoints::wait_until_ready(agent, id, None, SETTLE).await?;
    endpoints::wait_for_probes(agent, id, &probed).await;
    sandbox::adopt(agent, id, &request.sandbox_key, &name).await;
    if let Some(ports) = waiting_publish(agent, &state, id) {
        publish(agent, &ports).await?;
    }
    set_left(agent, id, false);
    hosts::begin(agent, id, &request.sandbox_key).await;
    let gateways = || families(network).map(|(_, net)| gateway(&network.body, net));
    let out = |is_v6: bool| {
        gateways().find(|gateway| gateway.is_ipv6() == is_v6 && !network.body.internal)
    };
    let joined = JoinReply {
        interface: InterfaceName { source, prefix },
        gateway: out(false),
        gateway6: out(true).filter(|_| endpoint.body.ipv6.is_some()),
        static_routes: super::multicast::early_routes(agent, &state, id),
    };
    serde_json::to_value(joined).map_err(|error| Failure::internal(ErrorCode::Internal, &error))
}

async fn delete_endpoint(agent: &Arc<Agent>, request: &EndpointRef) -> Result<Value, Failure> {
    // Fail early, because `overlayd join` can hold `membership_lock` for minutes.
    agent.joined()?;
    remove_endpoint(agent, request.endpoint).await.map(|()| json!({}))
}

/// The cluster network behind a Docker network.
fn of_docker<'a>(
    local: &LocalStore,
    state: &'a ClusterState,
    docker_id: &str,
) -> Result<&'a Network, Failure> {
    let id = local.state().docker_networks.get(docker_id).copied();
    let known = id.and_then(|id| state.networks.get(&id));
    let network = known.or_else(|| networks::of_user(state, docker_id));
    let network = network.ok_or_else(|| gone(docker_id))?;
    if network.removing {
        let message = format!("network {} is being removed", network.settings.name);
        return Err(Failure::conflict(ErrorCode::NetworkRemoving, message));
    }
    Ok(network)
}

fn gone(network: &str) -> Failure {
    Failure::not_found(ErrorCode::UnknownNetwork, format!("the cluster has no network {network}"))
        .hint("overlayd network ls")
}

/// How long a container may wait for a peer that has this node's own log.
const OWN_LOG: Duration = Duration::from_secs(30);
/// How long a deletion waits for a running adoption.
const ADOPTED: Duration = Duration::from_secs(2);
/// How long the data plane may make no progress.
const SETTLE: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    #[test]
    fn an_endpoint_is_created_once_however_often_it_is_asked_for() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "web", "10.0.0.2");
        let (there, network) = (&cluster.state.endpoints[&id], &cluster.state.networks[&app]);
        let ask = |address: &str, mac: &str| {
            let interface = json!({ "Address": address, "AddressIPv6": "", "MacAddress": mac });
            let id = "0123456789abcdef".repeat(4);
            let body = json!({ "NetworkID": "n", "EndpointID": id, "Interface": interface });
            let call = parse("NetworkDriver.CreateEndpoint", body.to_string().as_bytes());
            let Ok(Call::CreateEndpoint(request)) = call else { panic!("{call:?}") };
            respond_to_retry(there, network, &request)
        };
        let mac = there.body.mac.to_string();
        let answer = ask("10.0.0.2/24", "").expect("the same");
        assert_eq!(answer, json!({ "Interface": { "MacAddress": mac } }));
        assert_eq!(ask("10.0.0.2/24", &mac).expect("the same"), json!({ "Interface": {} }));
        for (address, mac) in [("10.0.0.3/24", ""), ("", ""), ("10.0.0.2/24", "02:00:00:00:00:01")]
        {
            assert!(ask(address, mac).is_err(), "{address} {mac}");
        }
    }

    #[tokio::test]
    async fn a_request_waits_while_the_agent_starts() {
        let phase = watch::Sender::new(Phase::Starting);
        let mut waiting = tokio::spawn(until_started(phase.subscribe(), Duration::MAX));
        assert!(timeout(Duration::from_millis(50), &mut waiting).await.is_err(), "it waits");
        phase.send_replace(Phase::Unjoined);
        waiting.await.expect("it has started");
    }

    #[tokio::test]
    async fn a_container_waits_for_a_node_that_asks_for_its_own_log() {
        let (own_log, asked) = watch::channel(OwnLog::Asking);
        let mut waiting = tokio::spawn(until_known(asked.clone(), Duration::MAX));
        assert!(timeout(Duration::from_millis(50), &mut waiting).await.is_err(), "it waits");
        until_known(asked, Duration::ZERO).await;
        own_log.send_replace(OwnLog::Contested);
        waiting.await.expect("the wait ends once the log is known");
    }
}
