//! Validates network requests, and converts networks to their API form.

pub mod check;
pub mod discovery;
mod hostname;
pub mod parents;
pub mod routes;

use api::error::Failure;
use api::types::{Network, NetworkState};
use codes::ErrorCode;
use desired::addresses::gateway;
use gossip::{ClusterState, Level};
use ipam::subnet::overlap;
use ipnet::IpNet;

pub use check::check;
pub use hostname::has_ipv4_only_hostname;

/// All networks, sorted by name.
pub fn list(state: &ClusterState) -> Vec<Network> {
    let mut networks: Vec<_> = state.networks.values().map(|n| shown(n, state)).collect();
    networks.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    networks
}

/// Converts a network to its API form.
pub fn shown(network: &gossip::Network, state: &ClusterState) -> Network {
    let body = &network.body;
    let parents = &network.settings.parents;
    let subnets: Vec<IpNet> =
        body.subnet4.map(IpNet::from).into_iter().chain(body.subnet6.map(IpNet::from)).collect();
    Network {
        id: network.id.to_string(),
        name: network.settings.name.clone(),
        driver: body.driver.clone(),
        mode: Some(body.mode.clone()).filter(|mode| !mode.is_empty()),
        parent: Some(parents.everywhere.clone()).filter(|parent| !parent.is_empty()),
        parents: parents::by_current_name(parents, state),
        vni: body.vni,
        gateways: subnets.iter().map(|net| gateway(body, *net)).collect(),
        ip_ranges: body.plan.ranges.iter().copied().collect(),
        aux_addresses: body.plan.aux.clone(),
        routes: network.settings.routes.clone(),
        egress: network.settings.egress.iter().map(|node| state.node_name(*node)).collect(),
        subnets,
        encrypted: network.is_encrypted(),
        internal: body.internal,
        isolated: network.settings.isolated,
        allow_to: network.settings.allow_to.as_ref().map(|list| list.texts()),
        multicast: network.settings.multicast,
        hosts: network.settings.hosts,
        ipv4_only_dns: network.settings.ipv4_only_dns,
        ipv4_only_hostname: has_ipv4_only_hostname(network, state),
        discovery: network.settings.discovery,
        discovery_labels: network.settings.discovery_labels.clone(),
        labels: network.settings.labels.clone(),
        endpoints: state.endpoints.count_on(network.id),
        state: match (network.removing, network.conflict) {
            (true, _) => NetworkState::Removing,
            _ if network.vni_conflict.is_some() => NetworkState::Suspended,
            (false, Some(_)) => NetworkState::Conflicted,
            (false, None) => NetworkState::Active,
        }
        .to_string(),
    }
}

/// Checks that `subnet` overlaps no existing network.
///
/// # Errors
/// The subnet overlaps an existing network.
pub fn check_free_in(subnet: IpNet, state: &ClusterState) -> Result<(), Failure> {
    for network in state.networks.values() {
        let others = [network.body.subnet4.map(IpNet::from), network.body.subnet6.map(IpNet::from)];
        if let Some(other) = others.into_iter().flatten().find(|other| overlap(*other, subnet)) {
            return Err(Failure::conflict(
                ErrorCode::SubnetTaken,
                format!("{subnet} overlaps {other} of network {}", network.settings.name),
            ));
        }
    }
    Ok(())
}

/// Checks that the cluster can encrypt an existing network.
///
/// # Errors
/// The cluster's level is too low.
pub fn require_encryption_level(state: &ClusterState) -> Result<(), Failure> {
    crate::levels::require(state, Level::PATHS)
        .map_err(|failure| failure.within("cannot encrypt an existing network"))
}

/// Why a network is suspended and what to do, if an older network has its VNI.
pub fn vni_conflict(network: &gossip::Network, state: &ClusterState) -> Option<(String, String)> {
    let holder = &state.networks.get(&network.vni_conflict?)?.settings.name;
    let name = &network.settings.name;
    let id = network.id.short();
    let vni = network.body.vni;
    let message = format!(
        "network {name} is suspended: a manager with an old disk gave it VNI {vni}, which the older network {holder} has"
    );
    let hint = format!(
        "remove its endpoints and services, run overlayd network rm {id}, and create it again"
    );
    Some((message, hint))
}
