#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod addresses;
pub mod allow_to;
pub mod conflicts;
pub mod discovery;
mod dns_family;
pub mod egress;
pub mod eviction;
pub mod external;
pub mod floating;
mod hosts;
pub mod hub;
mod inputs;
pub mod local;
pub mod macs;
mod moves;
mod nftables;
pub mod participation;
pub mod path_mtu;
pub mod peer_paths;
mod peer_zones;
mod physical;
mod placement;
mod policies;
mod policy_routing;
mod port_links;
pub mod ports;
mod publishing;
pub mod replica_names;
mod roster;
pub mod rules;
mod scopes;
pub mod services;
mod site;
pub mod source_ports;
pub mod sources;
mod srv;
pub mod test_networks;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tunnels;
mod unreachable;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use dns::{SandboxView, Upstreams, Zone, Zones};
use gossip::{ClusterState, EndpointId, Network, NetworkId};
use imbl::{OrdMap, OrdSet};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use keeper_types::{HostPort, Lifetime, Tunnels};
use overlay::{IPV6_MIN_MTU, Intent, Uplink};
use types::Diff;

use crate::hosts::HostsCache;
use crate::local::LocalNode;
use crate::participation::Need;
use crate::roster::RosterCache;
use crate::services::{ServiceCache, ServiceTable};
use crate::site::Site;

pub use inputs::{Inputs, Peers};
pub use nftables::initial_sandbox_table;
pub use nftables::sample::sample_tables;
pub use physical::{older_overlapping_network, parent, without_endpoints as physical};
use ports::{Publisher, published_on};
use publishing::LocalPorts;
pub use publishing::{forwarded_ports, host_ports, pairs};
pub use services::names_of;
use tunnels::EncryptedMacs;
pub use unreachable::{PROBE_BUDGET, Unreachable};

/// The state that this host should converge to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Desired {
    /// Links, routes and nftables rules.
    pub intent: Intent,
    /// The frontends and backends of services. The service rules in `intent` and records in `zones`
    /// are derived from it.
    pub services: ServiceTable,
    /// The DNS zones that this host serves.
    pub zones: Arc<Zones>,
    /// Published ports that this host should hold.
    pub ports: BTreeMap<HostPort, Publisher>,
    /// The subset of `ports` that container engines bind themselves.
    pub reserved: BTreeSet<HostPort>,
    /// The keeper's userspace WireGuard configuration. `None` without encrypted networks, or if the
    /// kernel's WireGuard is used.
    pub tunnels: Option<Tunnels>,
    /// The same for the link to the hub.
    pub hub: Option<Tunnels>,
    /// The process or namespace that each local endpoint's lifetime is tied to.
    pub lifetimes: OrdMap<EndpointId, Lifetime>,
    /// Endpoints on this host's networks that are not programmed, with the reason.
    pub left_out: OrdMap<EndpointId, String>,
    /// The sandboxes that an `allow_to` list restricts.
    pub restricted: BTreeSet<String>,
    /// The sandboxes whose outbound traffic is blocked until Docker has identified them.
    pub awaiting_identity: BTreeSet<String>,
}

/// Computes [`Desired`] incrementally. The cache never changes the result: it only saves work for
/// unaffected endpoints and services.
#[derive(Debug, Default)]
pub struct DesiredCache {
    roster: RosterCache,
    hosts: HostsCache,
    services: ServiceCache,
    nftables: nftables::Renderer,
    allow_to: allow_to::Enforcement,
    sources: sources::SourceRules,
    /// The sandboxes that get a DNS resolver, and the views that this set was derived from.
    served: (OrdSet<String>, OrdMap<String, Arc<SandboxView>>),
}

/// The DNS records of the endpoints on each of this host's networks, without those of services.
#[derive(Clone, Debug, Default)]
pub struct EndpointZones(BTreeMap<NetworkId, Zone>);

impl DesiredCache {
    /// The zones from the last call of [`compute`](Self::compute).
    pub fn endpoint_zones(&self) -> EndpointZones {
        self.roster.zones()
    }

    /// Computes the desired state. Unchanged parts share memory with the previous result, so
    /// comparing the two is cheap.
    pub fn compute(&mut self, inputs: &Inputs) -> Desired {
        let Inputs { state, local, .. } = inputs;
        let sites = Site::all(state, local);
        let (roster, spaces) = self.roster.follow(inputs, &sites);
        let hosts = self.hosts.follow(inputs, &sites);
        let is_valid = |id: &EndpointId| !roster.invalid_claims.contains_key(id);
        let mut networks = BTreeMap::new();
        let mut encrypted_macs = EncryptedMacs::new();
        let mut physical = BTreeMap::new();
        for site in &sites {
            let vni = site.network.body.vni;
            let (on_it, _) = &roster.networks[&site.network.id];
            if site.network.body.is_physical() {
                let placed = physical::network(state, local, site.network, on_it);
                physical.extend(placed.map(|intent| (vni, intent)));
                continue;
            }
            let hosts = &hosts.networks[&site.network.id];
            let placed = placement::network(inputs, site, on_it, hosts, is_valid);
            if let Some((mut intent, elsewhere)) = placed.filter(|_| !networks.contains_key(&vni)) {
                intent.policies = policies::for_network(state, site.network, &intent);
                if intent.encrypted_port().is_some() {
                    encrypted_macs.insert(vni, elsewhere);
                }
                networks.insert(vni, intent);
            }
        }
        let ports = published_on(state, local.id, |id| local.persisted.endpoints.contains_key(id));
        let published = LocalPorts::new(&ports, local);
        let services = self
            .services
            .follow(inputs, spaces, &sites, &published, &roster.invalid_claims)
            .clone();
        let mut rules =
            self.nftables.render(&services, inputs, &sites, &networks, &roster.attached);
        self.sources.add(&mut rules, inputs, &ports, &published);
        port_links::confine_to_interfaces(&mut rules, inputs, &ports, &published);
        let tunnels = tunnels::tunnels(inputs, &encrypted_macs, &networks);
        let (hub_link, hub) = hub::link(inputs).unzip();
        let in_kernel = tunnels.as_ref().filter(|_| local.wireguard_in_kernel);
        let in_kernel = in_kernel.map(|tunnels| tunnels::in_kernel(inputs, tunnels));
        let asked = sites.iter().filter(|site| site.need.endpoint).map(|site| site.network.id);
        let mut zones = Zones {
            sandboxes: roster.views.clone(),
            upstreams: Upstreams { servers: local.dns_upstreams.clone() },
            ..zones::with_services(inputs, asked.map(|id| (id, &roster.networks[&id].1)), &services)
        };
        scopes::add(inputs, &services, &mut zones);
        moves::prefer_active_networks(state, &mut zones);
        // Add the peer zones after the scopes, because they copy the scopes.
        peer_zones::add(inputs, &services, |id| Some(&roster.networks.get(&id)?.1), &mut zones);
        let (served, before) = &mut self.served;
        for (sandbox, [_, view]) in
            mem::replace(before, roster.views.clone()).changed(&roster.views)
        {
            match view {
                Some(_) => served.insert(sandbox.clone()),
                None => served.remove(sandbox),
            };
        }
        let intent = Intent {
            sandboxes: served.clone(),
            underlay: overlay::Underlay {
                address: local.source(),
                vpn_peers: local.vpn_peers.clone(),
                trusted: trusted_ranges(state, local),
                trusted_routes: overlay::TrustedRoutes {
                    peers: local.trusted_peers.clone(),
                    untrusted_links: peer_paths::untrusted_links(state, local),
                },
                privileged_ports: source_ports::privileged(
                    &local.listening,
                    published.ports.keys(),
                ),
                gossip_port: local.gossip,
                ports: overlay::Ports {
                    vxlan: state.genesis.vxlan_port,
                    wireguard: state.genesis.wireguard_port,
                    encrypted: state.genesis.encrypted_port,
                },
            },
            members: hosts.members.clone(),
            tunnels: in_kernel,
            hub: hub_link,
            networks,
            physical,
            forwarding: local.forwarding.clone(),
            routing: local.routing.clone(),
            vlans: physical::required_vlans(state, &sites, local),
            rules,
        };
        let reserved = published.reserved(state);
        let mut desired = Desired {
            intent,
            services,
            zones: Arc::new(zones),
            ports: published.ports,
            reserved,
            tunnels: tunnels.filter(|_| !local.wireguard_in_kernel),
            hub: hub.flatten(),
            lifetimes: roster.lifetimes.clone(),
            left_out: roster.left_out.clone(),
            restricted: BTreeSet::new(),
            awaiting_identity: BTreeSet::new(),
        };
        self.allow_to.apply(inputs, &mut desired);
        desired
    }
}

/// Incrementally computes the DNS zones of all networks, which this host serves to its own
/// programs.
#[derive(Debug, Default)]
pub struct HostZonesCache(RosterCache, ServiceCache);

impl HostZonesCache {
    /// Computes the zones. They share their memory with `known`, which must be empty or from the
    /// same `inputs`.
    pub fn compute(&mut self, inputs: &Inputs, known: &EndpointZones) -> Zones {
        // DNS records do not depend on local sandboxes or peer addresses.
        let local = LocalNode { persisted: Arc::default(), ..inputs.local.clone() };
        let inputs = &Inputs { local, peers: Peers::new(), ..inputs.clone() };
        let site = |network| Site { network, need: Need::default(), meshed: false };
        let sites: Vec<_> = inputs.state.networks.values().map(site).collect();
        self.0.follow(inputs, &sites);
        let (roster, spaces) = self.0.share_zones(known);
        let no_ports = LocalPorts::default();
        let services = self.1.follow(inputs, spaces, &sites, &no_ports, &roster.invalid_claims);
        zones::with_services(
            inputs,
            roster.networks.iter().map(|(id, (_, zone))| (*id, zone)),
            services,
        )
    }
}

/// The MTU of a network's interfaces on this host, in bytes: its own setting, or the underlay MTU
/// minus the tunnel overhead. The MTU is at least 1,280, and does not depend on the paths to other
/// hosts.
pub fn mtu(state: &ClusterState, network: &Network, local: &LocalNode) -> u32 {
    // A lower MTU for only the encrypted paths would turn the network's fast path off.
    let may_encrypt = peer_paths::has_encrypted_port(state, network);
    let ip = if local.underlay.is_ipv4() { 20 } else { 40 };
    let computed = if may_encrypt {
        tunnels::mtu(local) - tunnels::VXLAN_INSIDE
    } else {
        local.underlay_mtu.saturating_sub(ip + VXLAN).max(IPV6_MIN_MTU)
    };
    match network.settings.mtu.map(u32::from) {
        // A frame that exceeds the tunnel's MTU cannot be encrypted and sent.
        Some(mtu) if may_encrypt => mtu.min(computed),
        mtu => mtu.unwrap_or(computed),
    }
}

/// See [`overlay::Underlay::trusted`].
fn trusted_ranges(state: &ClusterState, local: &LocalNode) -> Option<Vec<IpNet>> {
    let mut ranges: Vec<_> = state.trusted_ranges()?.ranges().collect();
    // Behind 1:1 NAT the advertised address decides, but the host's packets have the local one.
    let advertised = peer_paths::advertised(state, local.id);
    let is_behind_nat = !advertised.contains(&local.underlay);
    if is_behind_nat && advertised.first().is_some_and(|address| state.is_trusted(*address)) {
        ranges.push(local.underlay.into());
    }
    Some(ranges)
}

/// The addresses of the link between a network and the host, in the network's families: the
/// `slot`th /31 of 169.254.240.0/20, and the `slot`th /127 of subnet `ffff` of the cluster's /48. A
/// host without IPv6 gets no IPv6 addresses.
pub fn uplink(state: &ClusterState, network: &Network, local: &LocalNode, slot: u16) -> Uplink {
    let even = u32::from(slot) * 2;
    let odd = u32::from(slot) * 2 + 1;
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

/// Bytes that VXLAN takes after the IP header: UDP 8, VXLAN 8, inner Ethernet 14 (RFC 7348, section
/// 5).
const VXLAN: u32 = 30;
/// The subnets that contain all uplink addresses.
pub fn uplinks(state: &ClusterState) -> Vec<IpNet> {
    let v6 = Ipv6Addr::from(u128::from(state.genesis.ula.network()) | UPLINK_SUBNET);
    vec![Ipv4Net::new_assert(UPLINKS_V4, 20).into(), Ipv6Net::new_assert(v6, 64).into()]
}

/// Whether an address is in one of the [`uplinks`].
pub fn is_uplink(state: &ClusterState, address: IpAddr) -> bool {
    uplinks(state).iter().any(|net| net.contains(&address))
}

/// First of the addresses of IPv4 uplinks, a /20.
const UPLINKS_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 240, 0);
/// The subnet number `ffff`, shifted to its position in an IPv6 address.
const UPLINK_SUBNET: u128 = 0xffff << 64;

#[cfg(test)]
mod tests;
