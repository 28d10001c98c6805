//! The desired state of a physical network: its local endpoints and its parent interface on this
//! host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::{ClusterState, Endpoint, EndpointId, Network};
use imbl::OrdMap;
use ipam::subnet::overlap;
use overlay::HostLink;
use overlay::{BRIDGE, Parent, PhysicalIntent, Sharing, Vlan};

use super::placement::{self, Placements};
use super::policy_routing::PolicyRouting;
use super::{Inputs, Site};
use crate::addresses::families;
use crate::local::LocalNode;
use crate::macs;

/// The placements of the local endpoints among `endpoints`.
pub(super) fn place_endpoints(
    Inputs { state, local, .. }: &Inputs,
    network: &Network,
    endpoints: &[&Endpoint],
    routing: &PolicyRouting,
    left_out: &mut OrdMap<EndpointId, String>,
) -> Placements {
    let unfit = without_endpoints(state, network, local).err();
    let mut placements = Placements::default();
    let mut taken = BTreeSet::new();
    for endpoint in endpoints {
        let Some(own) = placement::local_endpoint(endpoint, network, local, routing) else {
            continue;
        };
        let id = endpoint.body.id;
        if macs::is_fit(&network.body, &endpoint.body) && taken.insert(endpoint.body.mac) {
            placements.here.insert(id.to_string(), own);
        } else {
            left_out.insert(id, placement::mac_taken(endpoint));
        }
        left_out.extend(unfit.clone().map(|reason| (id, reason)));
    }
    placements
}

/// The intent for a physical network on this host.
pub(super) fn network(
    state: &ClusterState,
    local: &LocalNode,
    network: &Network,
    placements: &Placements,
) -> Option<PhysicalIntent> {
    let intent = without_endpoints(state, network, local).ok().or_else(|| detached(network))?;
    Some(PhysicalIntent { endpoints: placements.here.clone(), ..intent })
}

/// The intent for a bridge network whose parent is missing or unusable. It keeps the endpoints'
/// bridge ports, because the bridge may return shortly. `None` for other drivers.
fn detached(network: &Network) -> Option<PhysicalIntent> {
    let sharing = Sharing::named(&network.body.driver, &network.body.mode);
    sharing.filter(|sharing| *sharing == Sharing::Bridged).map(|sharing| PhysicalIntent {
        name: network.settings.name.clone(),
        vni: network.body.vni,
        mtu: None,
        parent: Parent { index: 0, lowest_index: 0, name: String::new() },
        port_mtu: None,
        sharing,
        floating: crate::floating::addresses(network),
        gateways: placement::gateways(network),
        endpoints: OrdMap::new(),
    })
}

/// An older network whose subnet overlaps this one's, and that is not suspended for its VNI. Both
/// would allocate the same addresses.
pub fn older_overlapping_network<'a>(
    state: &'a ClusterState,
    network: &Network,
) -> Option<&'a Network> {
    let is_before = |other: &&Network| (other.created, other.id) < (network.created, network.id);
    let shares = |other: &&Network| {
        families(other).any(|(_, a)| families(network).any(|(_, b)| overlap(a, b)))
    };
    state.vni_holders().filter(is_before).find(shares)
}

/// The intent for a physical network on this host, without its endpoints.
///
/// # Errors
/// The network cannot be attached on this host. The text gives the reason.
pub fn without_endpoints(
    state: &ClusterState,
    network: &Network,
    local: &LocalNode,
) -> Result<PhysicalIntent, String> {
    let body = &network.body;
    let sharing = Sharing::named(&body.driver, &body.mode).ok_or_else(|| {
        format!(
            "this version of overlayd does not support driver {} with mode {:?}",
            body.driver, body.mode
        )
    })?;
    let link = parent(state, network, local)?;
    let link = link.ok_or("its VLAN interface is still being created")?;
    let name = &link.parent.name;
    let mtu = network.settings.mtu.map(u32::from);
    if sharing == Sharing::Bridged && !link.is_bridge {
        return Err(format!("{name} is not a bridge; use -d macvlan for other kinds of interface"));
    }
    // Bridges are exempt from this check, because a bridge's MTU drops temporarily when a port with
    // a lower MTU is added.
    let too_large = mtu.filter(|mtu| *mtu > link.mtu && sharing != Sharing::Bridged);
    if let Some(mtu) = too_large {
        return Err(format!(
            "an MTU of {mtu} bytes exceeds the MTU of {name}, which is {}",
            link.mtu
        ));
    }
    let is_own = |addresses: &BTreeSet<IpAddr>| addresses.contains(&local.underlay);
    if sharing == Sharing::MacvlanPassthru && local.interfaces.get(name).is_some_and(is_own) {
        return Err(format!(
            "mode passthru would take over {name}, which has this host's underlay address"
        ));
    }
    Ok(PhysicalIntent {
        name: network.settings.name.clone(),
        vni: body.vni,
        mtu: Some(mtu.map_or(link.mtu, |mtu| mtu.min(link.mtu))),
        parent: link.parent.clone(),
        // A bridge adopts the lowest MTU of its ports, so overlayd's ports must not keep it low.
        port_mtu: (sharing == Sharing::Bridged).then_some(link.mtu.max(USUAL)),
        sharing,
        floating: crate::floating::addresses(network),
        gateways: placement::gateways(network),
        endpoints: OrdMap::new(),
    })
}

/// The parent interface of a network on this host, or `None` for a VLAN interface that is about to
/// be created.
///
/// # Errors
/// The parent is not configured or does not exist.
pub fn parent<'a>(
    state: &ClusterState,
    network: &Network,
    local: &'a LocalNode,
) -> Result<Option<&'a HostLink>, String> {
    let node = state.node_name(local.id);
    let name = &network.settings.name;
    let parent = network
        .settings
        .parents
        .interface_for(local.id, &node, |id| state.nodes.contains_key(id))
        .ok_or_else(|| {
            format!(
                "{node} has no interface for network {name}: no parent is configured for this node"
            )
        })?;
    match (local.parents.get(parent), vlan(network, parent, local)) {
        (None, None) => {
            Err(format!("{node} has no interface {parent}, the parent of network {name}"))
        }
        (there, _) => Ok(there),
    }
}

/// The VLAN interfaces that this host's physical networks need, by name, whether or not overlayd
/// created them.
pub(super) fn required_vlans(
    state: &ClusterState,
    sites: &[Site<'_>],
    local: &LocalNode,
) -> BTreeMap<String, Vlan> {
    let networks = sites.iter().map(|site| site.network).filter(|n| n.body.is_physical());
    let tagged = |network: &Network| {
        let node = state.node_name(local.id);
        let parent = network
            .settings
            .parents
            .interface_for(local.id, &node, |id| state.nodes.contains_key(id))?;
        Some((parent.to_owned(), vlan(network, parent, local)?))
    };
    networks.filter_map(tagged).collect()
}

/// The VLAN that an interface name such as `eth0.10` denotes, if its parent exists. A bridge is
/// never treated as a VLAN, whatever its name.
fn vlan(network: &Network, name: &str, local: &LocalNode) -> Option<Vlan> {
    let (on, id) = Vlan::named(name).filter(|_| network.body.driver != BRIDGE)?;
    Some(Vlan { parent: local.parents.get(on)?.parent.clone(), id })
}

/// The default MTU of an interface, in bytes.
const USUAL: u32 = 1500;
