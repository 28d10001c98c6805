#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod addresses;
pub mod flows;
pub mod local;
pub mod macs;
mod own;
pub mod participation;
mod physical;
mod placement;
mod policies;
mod policy_routing;
pub mod ports;
mod published;
pub mod rules;
mod services;
mod srv;
mod tables;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tunnels;
mod unreachable;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;

use dns::Zones;
use gossip::service::Selection;
use gossip::{ClusterState, EndpointId, Network, NetworkId, NodeId};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use keeper::ended::Life;
use keeper::ports::HostPort;
use keeper::tunnels::Tunnels;
use overlay::{Intent, Uplink};

use crate::addresses::{ClaimState, Rings, claim_states_on};
use crate::local::{LocalEndpoint, LocalNode};
use crate::participation::Need;

pub use physical::{first_there, parent, without_endpoints as physical};
use policy_routing::PolicyRouting;
use ports::{Publisher, published_on};
use published::Published;
pub use published::{host_ports, pairs, ways_in};
pub use services::names_of;
use tunnels::Stations;
pub use unreachable::Unreachable;

/// Underlay addresses of the other members, as proved by an exchange with their keys: the one that is sent to, and then others that they may
/// speak from.
pub type Peers = BTreeMap<NodeId, Vec<IpAddr>>;

/// Everything that this host should carry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Desired {
    /// The data plane.
    pub intent: Intent,
    /// What the resolvers answer.
    pub zones: Arc<Zones>,
    /// Published ports that this host should hold.
    pub ports: BTreeMap<HostPort, Publisher>,
    /// Those of them that container engines hold themselves.
    pub reserved: BTreeSet<HostPort>,
    /// How the keeper carries encrypted networks to other hosts, if there are any and the kernel does not.
    pub tunnels: Option<Tunnels>,
    /// What each endpoint of this host lives as long as.
    pub lives: Arc<BTreeMap<EndpointId, Life>>,
    /// Endpoints on networks of this host that are left out, and why.
    pub left_out: BTreeMap<EndpointId, String>,
}

/// Computes what this host should carry.
pub fn compute(
    state: &ClusterState,
    peers: &Peers,
    unreachable: &Unreachable,
    local: &LocalNode,
) -> Desired {
    let rings = Rings::new(state);
    let selection = Selection::new(state);
    let mut left_out = BTreeMap::new();
    let sites = local_networks(state, &rings, &selection, local);
    for site in &sites {
        for (id, standing) in site.claims.iter().filter(|(_, standing)| !standing.counts()) {
            left_out.extend(standing.reason(state).map(|reason| (*id, reason)));
        }
    }
    let mut here: Vec<_> = local.endpoints(state).collect();
    // the network with the default route first, then by interface
    here.sort_by_key(|(_, place)| (&place.sandbox, !place.default_route, &place.ifname));
    let routing = PolicyRouting::new(local, &sites);
    let (mut networks, mut stations) = (BTreeMap::new(), Stations::new());
    let mut physical = BTreeMap::new();
    for site in &sites {
        let vni = site.network.body.vni;
        if site.network.body.is_physical() {
            let placed = physical::network(state, local, site, &routing, &mut left_out);
            physical.extend(placed.map(|intent| (vni, intent)));
            continue;
        }
        let placed =
            placement::network(state, peers, unreachable, local, site, &routing, &mut left_out);
        if let Some((mut intent, elsewhere)) = placed.filter(|_| !networks.contains_key(&vni)) {
            intent.policies = policies::of(state, &selection, site.network, &intent);
            if intent.encrypted {
                stations.insert(vni, elsewhere);
            }
            networks.insert(vni, intent);
        }
    }
    let ports = published_on(state, &selection, local.id, local.kept.endpoints.keys());
    let published = Published::new(&ports, local);
    let balanced =
        services::balanced(state, local, unreachable, &rings, &selection, &sites, &published);
    let own = own::balanced(state, &sites, &published);
    let others = state.nodes.keys().filter(|node| **node != local.id);
    let mut rules = tables::sandboxes(state, peers, &selection, local, &here, &balanced, &routing);
    rules.extend(tables::mesh(state, local, &sites, &networks, &balanced, &own));
    let tunnels = tunnels::tunnels(state, peers, local, &stations);
    let in_kernel = tunnels.as_ref().filter(|_| local.wireguard_in_kernel);
    let in_kernel = in_kernel.map(|tunnels| tunnels::in_kernel(tunnels, local));
    let zones = zones::zones(state, local, unreachable, &here, &sites, &balanced);
    let intent = Intent {
        sandboxes: zones.sandboxes.keys().cloned().collect(),
        underlay: overlay::Underlay {
            address: local.source(),
            gossip: local.gossip,
            ports: overlay::Ports {
                vxlan: state.genesis.vxlan_port,
                wireguard: state.genesis.wireguard_port,
                encrypted: state.genesis.encrypted_port,
            },
        },
        members: others.filter_map(|node| peers.get(node)).cloned().collect(),
        tunnels: in_kernel,
        networks,
        physical,
        tagged: physical::tagged(state, &sites, local),
        rules,
    };
    let reserved = published.reserved(state);
    Desired {
        intent,
        zones: Arc::new(zones),
        ports: published.ports,
        reserved,
        tunnels: tunnels.filter(|_| !local.wireguard_in_kernel),
        lives: Arc::new(lives(&here, local)),
        left_out,
    }
}

/// The names of every network, as this host answers its own programs.
pub fn names(state: &ClusterState, unreachable: &Unreachable, local: &LocalNode) -> Zones {
    let rings = Rings::new(state);
    let site = |network| Site::new(state, &rings, network, Need::default(), false);
    let sites: Vec<_> = state.networks.values().map(site).collect();
    let (selection, published) = (Selection::new(state), Published::default());
    let balanced =
        services::balanced(state, local, unreachable, &rings, &selection, &sites, &published);
    zones::named(state, local, unreachable, &sites, &balanced)
}

/// An endpoint ends with its process, or when the namespace is gone from where an engine or a person has it.
fn lives(here: &[Placed<'_>], local: &LocalNode) -> BTreeMap<EndpointId, Life> {
    let life = |(endpoint, place): &Placed<'_>| {
        let id = endpoint.body.id;
        let engine =
            local.kept.engines.get(&id).map(|engine| &engine.key).filter(|key| !key.is_empty());
        let namespace = local.kept.given.get(&id).or(engine).map(PathBuf::from);
        (id, Life { process: place.process, namespace })
    };
    here.iter().map(life).collect()
}

/// Bytes of MTU inside a network on this host: its own setting, or what the underlay link leaves after VXLAN, and WireGuard if it is encrypted.
pub fn mtu(network: &Network, local: &LocalNode) -> u32 {
    let ip = if local.underlay.is_ipv4() { 20 } else { 40 };
    let computed = match network.body.encrypted {
        true => tunnels::mtu(local).saturating_sub(40 + VXLAN),
        false => local.underlay_mtu.saturating_sub(ip + VXLAN),
    };
    match network.settings.mtu.map(u32::from) {
        // what does not fit into a datagram is not sealed
        Some(mtu) if network.body.encrypted => mtu.min(computed),
        mtu => mtu.unwrap_or(computed),
    }
}

/// The way between a network and the host, in the families of the network: the `slot`th /31 of 169.254.240.0/20 and /127 of
/// subnet `ffff` of the cluster's /48. On a host without IPv6 there is none of that.
pub fn uplink(state: &ClusterState, network: &Network, local: &LocalNode, slot: u16) -> Uplink {
    let (even, odd) = (u32::from(slot) * 2, u32::from(slot) * 2 + 1);
    let v4 = |offset: u32| {
        let address = Ipv4Addr::from(u32::from(UPLINKS_V4) + offset);
        IpNet::from(Ipv4Net::new_assert(address, 31))
    };
    let v6 = |offset: u32| {
        let first = u128::from(state.genesis.ula.network()) | UPLINK_SUBNET;
        let address = Ipv6Addr::from(first + u128::from(offset));
        IpNet::from(Ipv6Net::new_assert(address, 127))
    };
    let ends = |offset| {
        let v4 = network.body.subnet4.map(|_| v4(offset));
        let v6 = network.body.subnet6.filter(|_| local.ipv6).map(|_| v6(offset));
        v4.into_iter().chain(v6).collect()
    };
    Uplink { host: ends(even), inner: ends(odd) }
}

/// An endpoint of this host, and where it is.
type Placed<'a> = (&'a gossip::Endpoint, &'a LocalEndpoint);

/// Each sandbox with its endpoints, of those in order of their sandboxes.
fn by_sandbox<'a>(here: &'a [Placed<'a>]) -> impl Iterator<Item = (&'a String, &'a [Placed<'a>])> {
    here.chunk_by(|(_, a), (_, b)| a.sandbox == b.sandbox).map(|its| (&its[0].1.sandbox, its))
}

/// A network that this host takes part in, and how its endpoints stand.
struct Site<'a> {
    network: &'a Network,
    /// Why this host takes part.
    need: Need,
    /// Some node publishes a port of a service through it, or this one any.
    meshed: bool,
    claims: BTreeMap<EndpointId, ClaimState>,
    /// Those that count, in order of their claims: of two that collide the first holds.
    endpoints: Vec<&'a gossip::Endpoint>,
}

impl<'a> Site<'a> {
    fn new(
        state: &'a ClusterState,
        rings: &Rings<'_>,
        network: &'a Network,
        need: Need,
        meshed: bool,
    ) -> Self {
        let claims = claim_states_on(state, rings, network);
        let counts = |id| claims.get(id).is_some_and(ClaimState::counts);
        let on_it = state.endpoints.on(network.id);
        let mut endpoints: Vec<_> = on_it.filter(|e| counts(&e.body.id)).collect();
        endpoints.sort_by_cached_key(|endpoint| (endpoint.claimed, endpoint.body.id));
        Self { network, need, meshed, claims, endpoints }
    }
}

/// The networks that this host takes part in, in order of their claims.
fn local_networks<'a>(
    state: &'a ClusterState,
    rings: &Rings<'_>,
    selection: &Selection<'a>,
    local: &'a LocalNode,
) -> Vec<Site<'a>> {
    let wanted =
        participation::wanted_networks(state, selection, local.id, local.kept.endpoints.keys());
    let meshed = participation::meshed(state);
    let site = |(id, need): (&NetworkId, &Need)| {
        let meshed = need.port || meshed.contains(id);
        Some(Site::new(state, rings, state.networks.get(id)?, *need, meshed))
    };
    let mut sites: Vec<_> = wanted.iter().filter_map(site).collect();
    sites.sort_by_key(|site| (site.network.claimed, site.network.id));
    sites
}

/// Bytes that VXLAN takes after the IP header: UDP 8, VXLAN 8, inner Ethernet 14 (RFC 7348, section 5).
const VXLAN: u32 = 30;
/// Where the addresses of all uplinks are.
pub fn uplinks(state: &ClusterState) -> Vec<IpNet> {
    let v6 = Ipv6Addr::from(u128::from(state.genesis.ula.network()) | UPLINK_SUBNET);
    vec![Ipv4Net::new_assert(UPLINKS_V4, 20).into(), Ipv6Net::new_assert(v6, 64).into()]
}

/// First of the addresses of IPv4 uplinks, a /20.
const UPLINKS_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 240, 0);
/// The subnet number ffff, in place within an address.
const UPLINK_SUBNET: u128 = 0xffff << 64;

#[cfg(test)]
mod tests;
