//! The parts of the desired state that list other hosts: the members, and each network's routers
//! and path limit.
//!
//! They cost time in proportion to the number of hosts, so they are reused until a host that they
//! list changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::{MacAddr, Network, NetworkId, Node, NodeId};
use imbl::OrdMap;
use loadbalancer::{PLACEHOLDER_MAC, SECOND_PLACEHOLDER};
use overlay::{Members, PathLimit, RemoteRouter};
use types::Diff;

use crate::local::LocalNode;
use crate::peer_paths::has_encrypted_port;
use crate::site::Site;
use crate::{Inputs, macs, path_mtu, tunnels};

/// Caches the previous inputs and the host lists computed from them.
#[derive(Debug, Default)]
pub(super) struct HostsCache {
    inputs: Option<Inputs>,
    hosts: Hosts,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Hosts {
    pub(super) members: Members,
    /// The hosts of each overlay network that this host participates in.
    pub(super) networks: BTreeMap<NetworkId, NetworkHosts>,
}

/// The other hosts that participate in one network.
#[derive(Debug, PartialEq)]
pub(super) struct NetworkHosts {
    pub(super) routers: OrdMap<MacAddr, RemoteRouter>,
    /// The node of each router, if the network has an encrypted port.
    pub(super) nodes: OrdMap<MacAddr, NodeId>,
    pub(super) path_limit: Option<PathLimit>,
}

impl HostsCache {
    pub(super) fn follow(&mut self, current: &Inputs, sites: &[Site<'_>]) -> &Hosts {
        let before = self.inputs.replace(current.clone());
        match before.filter(|before| has_same_settings(before, current)) {
            Some(before) => {
                self.hosts.update(&before, current, sites);
                debug_assert_eq!(self.hosts, Hosts::new(current, sites));
            }
            None => self.hosts = Hosts::new(current, sites),
        }
        &self.hosts
    }
}

fn has_same_settings(before: &Inputs, current: &Inputs) -> bool {
    before.state.genesis == current.state.genesis
        && before.state.hub.is_some() == current.state.hub.is_some()
        && before.state.trusted_ranges() == current.state.trusted_ranges()
        && before.state.has_untrusted_paths == current.state.has_untrusted_paths
        && current.local
            == LocalNode { persisted: current.local.persisted.clone(), ..before.local.clone() }
}

impl Hosts {
    fn new(inputs: &Inputs, sites: &[Site<'_>]) -> Self {
        let networks =
            overlays(sites).map(|network| (network.id, NetworkHosts::new(inputs, network)));
        Self { members: members(inputs), networks: networks.collect() }
    }

    fn update(&mut self, before: &Inputs, current: &Inputs, sites: &[Site<'_>]) {
        let mut moved: BTreeSet<_> =
            before.peers.changed(&current.peers).map(|(id, _)| id).collect();
        moved.extend(before.plain.changed(&current.plain, &current.state));
        let mut stale: BTreeSet<&NetworkId> = BTreeSet::new();
        for (id, both) in before.state.nodes.changed(&current.state.nodes) {
            match both {
                [Some(old), Some(new)] if old.admitted == new.admitted => {
                    stale.extend(old.participations.symmetric_difference(&new.participations));
                }
                _ => _ = moved.insert(id),
            }
        }
        for Inputs { state, .. } in [before, current] {
            let nodes = moved.iter().filter_map(|id| state.nodes.get(*id));
            stale.extend(nodes.flat_map(|node| &node.participations));
        }
        if !moved.is_empty() {
            self.members = members(current);
        }
        let mut cached = std::mem::take(&mut self.networks);
        for network in overlays(sites) {
            let id = network.id;
            let is_same = !stale.contains(&id) && before.state.networks.get(&id) == Some(network);
            let hosts = cached.remove(&id).filter(|_| is_same);
            self.networks.insert(id, hosts.unwrap_or_else(|| NetworkHosts::new(current, network)));
        }
    }
}

impl NetworkHosts {
    fn new(inputs: &Inputs, network: &Network) -> Self {
        let Inputs { state, local, .. } = inputs;
        let participates =
            |node: &&Node| node.id != local.id && node.participations.contains(&network.id);
        let others = macs::by_seniority(state.nodes.values().filter(participates));
        let mut taken = BTreeSet::from([
            macs::router(local.id, network.id),
            PLACEHOLDER_MAC,
            SECOND_PLACEHOLDER.1,
        ]);
        let mut routers = OrdMap::new();
        let mut nodes = OrdMap::new();
        for node in &others {
            let Some(vtep) = vtep(inputs, network, node.id) else { continue };
            let mac = macs::router(node.id, network.id);
            if taken.insert(mac) {
                routers.insert(mac, RemoteRouter { vtep });
                if has_encrypted_port(state, network) {
                    nodes.insert(mac, node.id);
                }
            }
        }
        Self { routers, nodes, path_limit: path_mtu::limit(inputs, network) }
    }
}

/// The address at which a node receives a network's VXLAN packets, if it is known.
pub(super) fn vtep(inputs: &Inputs, network: &Network, node: NodeId) -> Option<IpAddr> {
    if network.is_encrypted() {
        return Some(tunnels::address(&inputs.state, node).into());
    }
    unencrypted_network_vtep(inputs, node)
}

/// As [`vtep`], for any network that allows plain paths.
fn unencrypted_network_vtep(inputs: &Inputs, node: NodeId) -> Option<IpAddr> {
    let Inputs { state, peers, plain, .. } = inputs;
    if !plain.contains(node) {
        // The tunnel's key authenticates the node, so this address needs no verification.
        return Some(tunnels::address(state, node).into());
    }
    let address = *peers.get(&node)?.first()?;
    // The addresses can lag behind the state. Without a hub, frames to a relay address would follow
    // the default route.
    let is_unrouted = state.hub.is_none() && state.is_former_relay_address(node, address);
    (state.is_trusted(address) && !is_unrouted).then_some(address)
}

fn overlays<'a>(sites: &[Site<'a>]) -> impl Iterator<Item = &'a Network> {
    sites.iter().map(|site| site.network).filter(|network| !network.body.is_physical())
}

/// The trusted addresses of each member. One that gets WireGuard from this host may still send plain
/// VXLAN, because each end of a path chooses by itself.
fn members(inputs: &Inputs) -> Members {
    let Inputs { state, peers, local, .. } = inputs;
    let member = |node: &NodeId| {
        let mut sources = peers.get(node)?.clone();
        sources.retain(|address| state.is_trusted(*address));
        let vtep = unencrypted_network_vtep(inputs, *node)?;
        (!sources.is_empty()).then_some((vtep, sources))
    };
    Members::from_vteps(state.nodes.keys().filter(|node| **node != local.id).filter_map(member))
}
