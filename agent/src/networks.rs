//! Creates, updates and removes networks. Managers write the records, and workers relay their
//! requests.

pub(crate) mod inspect;
pub(crate) mod overlap;
pub(crate) mod parents;
pub(crate) mod policies;

use std::time::Duration;

use allocator::SubnetRequest;
use api::error::Failure;
use api::types::{Network, NetworkRequest, NetworkUpdate};
use codes::ErrorCode;
use gossip::{
    Body as _, ClusterState, NetworkBody, NetworkEncryption, NetworkRemoval, NetworkSettings,
    NodeId,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use overlay::kernel::current_netns::foreign_routes;
use requests::allowed;
use requests::isolation::ISOLATED_BY;
use requests::names::{find_one_network, place};
use requests::networks::{check, check_free_in, discovery, routes, shown};
use requests::plan::not_owner_error;

use crate::cluster::rpc::{Call, Caller};
use overlap::UnderlayMap;

/// Creates a network, through a manager if this node is a worker. A retry with the same nonce
/// returns the same network.
///
/// # Errors
/// The request is invalid, the name or subnet is taken, no VNI or subnet is free, or no manager
/// responds.
pub(crate) async fn create(
    caller: Caller<'_>,
    request: NetworkRequest,
) -> Result<Network, Failure> {
    check(&request).map_err(|refusal| {
        let lacks = refusal.hint.as_deref() == Some(check::WHICH_SUBNET);
        let parent = request.parent.as_ref().filter(|_| lacks && caller.from == caller.joined.id);
        match parent.and_then(|parent| foreign_routes().find(|route| route.link == *parent)) {
            Some(route) => refusal.hint(format!("--subnet {}", route.destination)),
            None => refusal,
        }
    })?;
    if caller.relays() {
        let seen = |state: &ClusterState, made: &Network| state.find_network(&made.id).is_some();
        return caller.relay(api::routes::create_network, (request,), seen).await;
    }
    let _creating = caller.joined.locks.objects.lock().await;
    create_locked(caller, request).await
}

/// As [`create`], but only on a manager. The caller must hold `MemberLocks::objects`.
///
/// # Errors
/// As [`create`].
pub(crate) async fn create_locked(
    caller: Caller<'_>,
    mut request: NetworkRequest,
) -> Result<Network, Failure> {
    let Caller { joined, from: requested_by, nonce } = caller;
    // Only `overlayd policy isolate` sets this label.
    request.labels.remove(ISOLATED_BY);
    check(&request)?;
    let state = joined.state();
    let mut networks = state.networks.values();
    let same = networks.find(|n| n.body.nonce == nonce && n.settings.requested_by == requested_by);
    if let Some(network) = same {
        return Ok(shown(network, &state));
    }
    allowed::check_network(&state, requested_by, &request.name)?;
    allowed::check_reach(&state, requested_by, &request.name, request.hosts)?;
    let egress = allowed::egress(&state, requested_by, &request.egress)?;
    allowed::check_driver(&state, requested_by, check::driver(&request))?;
    allowed::check_subnets(&state, requested_by, &request.subnets)?;
    discovery::check_new(&state, requested_by, &request)?;
    let allow_to = requests::lists::of_network(&state, requested_by, &request, None)?;
    // A name takes precedence over the prefix of an ID, but a full ID would hide it.
    let by_id =
        request.name.parse::<gossip::NetworkId>().ok().and_then(|id| state.networks.get(&id));
    if let Some(other) = state.network_named(&request.name).or(by_id) {
        return Err(Failure::conflict(
            ErrorCode::NameTaken,
            format!("network {} already exists", other.settings.name),
        )
        .hint(format!("overlayd network inspect {}", other.settings.name)));
    }
    for subnet in &request.subnets {
        check_free_in(*subnet, &state)?;
    }
    routes::check(&state, request.routes.keys())?;
    let site = UnderlayMap::for_local_node(joined, &state).await;
    let is_physical = request.is_physical();
    // A physical network is expected to overlap the underlay.
    let refusals = if is_physical { Vec::new() } else { site.refusals(&request.subnets) };
    if let Some(refusal) = refusals.into_iter().next() {
        return Err(refusal);
    }
    let given4 = request.subnets.iter().find_map(as_v4);
    let given6 = request.subnets.iter().find_map(as_v6);
    let mut avoid = site.avoid();
    avoid.never.extend(request.routes.keys());
    let wanted = SubnetRequest {
        subnet4: !is_physical && given4.is_none() && request.ipv4 != Some(false),
        subnet6: !is_physical && given6.is_none() && request.ipv6 != Some(false),
        given: &request.subnets,
        avoid: Some(&avoid),
    };
    let numbers = joined.allocator.take_numbers(&wanted).await?;
    let body = NetworkBody {
        creator: joined.id,
        driver: check::driver(&request).to_owned(),
        subnet4: given4.or(numbers.subnet4),
        subnet6: given6.or(numbers.subnet6),
        vni: numbers.vni,
        encrypted: !is_physical && request.encrypted.unwrap_or(state.settings.encrypted),
        internal: request.internal,
        nonce,
        plan: check::plan(&request),
        mode: check::mode(&request),
    };
    let id = body.id();
    let settings = NetworkSettings {
        parents: requests::networks::parents::bind(check::parents(&request), &state),
        routes: request.routes,
        egress,
        network: id,
        revision: 1,
        name: request.name,
        labels: request.labels,
        mtu: request.mtu,
        requested_by,
        isolated: request.isolated,
        watched: false,
        multicast: request.multicast,
        hosts: request.hosts,
        ipv4_only_dns: request.ipv4_only_dns.unwrap_or_default(),
        discovery: request.discovery.unwrap_or_default(),
        discovery_labels: request.discovery_labels.unwrap_or_default(),
        prior_claim: None,
        allow_to,
    };
    let state = joined.write_for(requested_by, vec![body.draft(), settings.draft()]).await?;
    let network = state.networks.get(&id).ok_or_else(|| {
        Failure::conflict(
            ErrorCode::Refused,
            "the network was rejected: this node is no longer a manager",
        )
    })?;
    joined.allocator.share_new_network(id).await?;
    Ok(shown(network, &state))
}

/// Changes a network's settings, through a manager if this node is a worker. A worker may change
/// only its own networks, and not their discovery settings.
///
/// # Errors
/// The network is unknown or another node's, the cluster's level is too low, or no manager
/// responds.
pub(crate) async fn update(
    caller: Caller<'_>,
    name: &str,
    request: NetworkUpdate,
) -> Result<(), Failure> {
    let Caller { joined, from, .. } = caller;
    let id = find_one_network(&joined.state(), name)?.id;
    if request == NetworkUpdate::default() {
        return Ok(());
    }
    if request.encrypted == Some(true) {
        requests::networks::require_encryption_level(&joined.state())?;
    }
    let updated = |old: &NetworkSettings| NetworkSettings {
        ipv4_only_dns: request.ipv4_only_dns.unwrap_or(old.ipv4_only_dns),
        discovery: request.discovery.unwrap_or(old.discovery),
        discovery_labels: request
            .discovery_labels
            .as_ref()
            .unwrap_or(&old.discovery_labels)
            .clone(),
        ..old.clone()
    };
    if caller.relays() {
        let seen = |state: &ClusterState, _: &_| {
            state.networks.get(&id).is_none_or(|network| {
                network.settings == updated(&network.settings)
                    && (network.is_encrypted() || request.encrypted != Some(true))
            })
        };
        let arguments = (id.to_string(), request.clone());
        let mut call = Call::from(api::routes::update_network);
        if request.encrypted == Some(true) {
            call = call.within(WITH_TUNNEL_TEST);
        }
        return caller.relay(call, arguments, seen).await.map(drop);
    }
    let _creating = joined.locks.objects.lock().await;
    let state = joined.state();
    let network = find_one_network(&state, name)?;
    let mut drafts = Vec::new();
    if check_update(&state, from, network, &request)? {
        drafts.push(NetworkEncryption { network: network.id }.draft());
    }
    let settings = &network.settings;
    let next = updated(settings);
    discovery::check_change(&state, from, settings, &next)?;
    if next != *settings {
        let next = NetworkSettings { revision: settings.revision + 1, ..next };
        drafts.push(state.network_update(&next));
    }
    if !drafts.is_empty() {
        joined.write_for(from, drafts).await?;
    }
    Ok(())
}

/// Checks that `from` may update a network, and returns whether the update encrypts it.
///
/// # Errors
/// The network is another node's, or its encryption cannot be changed as requested.
pub(crate) fn check_update(
    state: &ClusterState,
    from: NodeId,
    network: &gossip::Network,
    request: &NetworkUpdate,
) -> Result<bool, Failure> {
    let NetworkSettings { name, requested_by, .. } = &network.settings;
    if !state.is_manager(from) && *requested_by != from {
        return Err(not_owner_error("network", name, *requested_by, state));
    }
    let refusal =
        |why: &str| Failure::conflict(ErrorCode::NetworkDiffers, format!("network {name} {why}"));
    match (network.is_encrypted(), request.encrypted) {
        (true, Some(false)) => {
            let steps = requests::advice::Advice::for_network(state, network).replace_network(name);
            Err(refusal("is encrypted, which cannot be undone")
                .hint(format!("to send the traffic unencrypted on a new network, {steps}")))
        }
        (false, Some(true)) if network.body.is_physical() => {
            Err(refusal("cannot be encrypted, because its frames are not tunnelled")
                .hint("use an overlay network"))
        }
        (false, Some(true)) => requests::networks::require_encryption_level(state).map(|()| true),
        _ => Ok(false),
    }
}

/// The timeout of a relayed request for which the manager tests the tunnels.
pub(crate) const WITH_TUNNEL_TEST: Duration = Duration::from_secs(120);

/// Removes a network, through a manager if this node is a worker. A worker may remove only its own.
///
/// # Errors
/// The network is unknown, another node's or in use, or no manager responds.
pub(crate) async fn remove(caller: Caller<'_>, name: &str) -> Result<(), Failure> {
    let Caller { joined, from: requested_by, .. } = caller;
    if caller.relays() {
        let id = find_one_network(&joined.state(), name)?.id;
        let gone = |state: &ClusterState, _: &_| !state.networks.contains_key(&id);
        return caller.relay(api::routes::remove_network, (id.to_string(),), gone).await.map(drop);
    }
    // The lock keeps a concurrent apply from adding a service to the network.
    let _creating = joined.locks.objects.lock().await;
    let state = joined.state();
    let network = find_one_network(&state, name)?;
    let name = &network.settings.name;
    if requested_by != joined.id && network.settings.requested_by != requested_by {
        return Err(Failure::forbidden(
            ErrorCode::NotYours,
            format!(
                "network {name} was created by {}, and a worker may remove only its own networks",
                state.node_name(network.settings.requested_by)
            ),
        )
        .hint("run it on a manager"));
    }
    let on_it: Vec<_> = state.endpoints.on(network.id).map(|e| place(e, &state)).collect();
    if !on_it.is_empty() {
        return Err(Failure::conflict(
            ErrorCode::NetworkInUse,
            format!("network {name} has endpoints: {}", on_it.join(", ")),
        )
        .hint("stop or detach them first"));
    }
    let mut services: Vec<_> =
        state.services_on(network.id).map(|service| service.name()).collect();
    services.sort();
    if !services.is_empty() {
        return Err(Failure::conflict(
            ErrorCode::NetworkInUse,
            format!("network {name} has services: {}", services.join(", ")),
        )
        .hint(format!(
            "remove them first, which in a Swarm stack also deletes their containers: overlayd service rm {}",
            services.join(" ")
        )));
    }
    joined.write_for(requested_by, vec![NetworkRemoval { network: network.id }.draft()]).await?;
    Ok(())
}

fn as_v4(subnet: &IpNet) -> Option<Ipv4Net> {
    match subnet {
        IpNet::V4(subnet) => Some(*subnet),
        IpNet::V6(_) => None,
    }
}

fn as_v6(subnet: &IpNet) -> Option<Ipv6Net> {
    match subnet {
        IpNet::V6(subnet) => Some(*subnet),
        IpNet::V4(_) => None,
    }
}
