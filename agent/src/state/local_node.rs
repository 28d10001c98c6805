//! Collects this host's inputs to the desired state: its configuration, local state and interfaces.

use std::collections::{BTreeMap, BTreeSet};

use desired::local::LocalNode;
use gossip::{ClusterState, NodeId};
use overlay::kernel::{HostLink, host_links};
use overlay::{Secret, Vlan};

use super::Agent;
use crate::cluster::joined::Joined;

impl Agent {
    /// The host-local inputs of the desired state. Call it only on a thread in the host's network
    /// namespace.
    pub(crate) fn local_node(&self, joined: &Joined, state: &ClusterState) -> LocalNode {
        let underlay = joined.underlay.for_tunnels(state);
        LocalNode {
            id: joined.id,
            underlay: underlay.address,
            by_route: underlay.by_route,
            vpn_peers: joined.vpn_peers.borrow().clone(),
            trusted_peers: joined.trusted_peers.borrow().clone(),
            listening: self.dataplane.listening.borrow().clone(),
            gossip: self.config.listen_address(joined.advertise.ip()).port(),
            tunnel: Secret(*joined.tunnel_key.borrow().as_bytes()),
            hub_key: Secret(*joined.hub_key.borrow().as_bytes()),
            wireguard_in_kernel: self.dataplane.wireguard_in_kernel,
            underlay_mtu: underlay.mtu,
            paths: joined.path_mtus.borrow().clone(),
            persisted: self.local.state(),
            parents: parents(state, joined.id),
            interfaces: self.dataplane.interfaces.interfaces(self.dataplane.kernel.host_changes()),
            ipv6: self.dataplane.interfaces.has_ipv6(),
            // Reread the forwarding modes. The last pass may have enabled forwarding, and a stale
            // "off" would remove the rules that restrict it.
            forwarding: self
                .dataplane
                .interfaces
                .with_current_modes(self.dataplane.forwarding.borrow().clone()),
            routing: self.dataplane.routing.get(self.dataplane.kernel.host_changes()),
            dns_ttl: self.config.dns.ttl,
            dns_upstreams: self.config.dns.upstreams.clone(),
            dns_listen: self.config.dns.listen,
            counts_flows: self.config.flows.enabled,
            fast_path: self.dataplane.fast_path.is_loaded(),
        }
    }
}

/// The parent interfaces of the physical networks on this host.
fn parents(state: &ClusterState, own: NodeId) -> BTreeMap<String, HostLink> {
    let mut physical =
        state.networks.values().filter(|network| network.body.is_physical()).peekable();
    if physical.peek().is_none() {
        return BTreeMap::new();
    }
    let name = state.node_name(own);
    let is_member = |id: &NodeId| state.nodes.contains_key(id);
    let parents: Vec<_> =
        physical.filter_map(|n| n.settings.parents.interface_for(own, &name, is_member)).collect();
    if parents.is_empty() {
        return BTreeMap::new();
    }
    let carrying = parents.iter().filter_map(|parent| Some(Vlan::named(parent)?.0));
    host_links(parents.iter().copied().chain(carrying).collect::<BTreeSet<_>>())
}
