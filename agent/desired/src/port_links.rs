//! Confines the ports that are published on an interface to that link.

use std::sync::Arc;

use keeper_types::HostPort;
use loadbalancer::links::{self, PortLinks};
use overlay::{Family, NetnsKey, uplink_name};

use crate::Inputs;
use crate::nftables::Tables;
use crate::ports::NodePort;
use crate::publishing::{LocalPorts, host_ports};

/// Adds the rules that confine ports to their interfaces, if this host forwards such a port.
pub(super) fn confine_to_interfaces(
    tables: &mut Tables,
    Inputs { state, local, .. }: &Inputs,
    ports: &[NodePort<'_>],
    published: &LocalPorts,
) {
    let mut confined = PortLinks::new();
    for on in ports {
        let Some(interface) = &on.port.interface else { continue };
        let uplinks = on.own_networks(state).map(|network| uplink_name(network.body.vni));
        let allowed: Vec<_> = uplinks.chain([interface.clone()]).collect();
        // A port that another program has bound is not filtered.
        let is_ours = |at: &HostPort| {
            published.ports.get(at) == Some(&on.publisher) && local.persisted.held.contains(at)
        };
        let bound = host_ports(on.port, Some(on.network), &local.interfaces);
        for at in bound.into_iter().filter(is_ours) {
            let Some(address) = at.address else { continue };
            confined.entry((address, at.protocol, at.port)).or_default().extend(allowed.clone());
        }
    }
    if !confined.is_empty() {
        let host = Arc::make_mut(tables.entry(NetnsKey::Host).or_default());
        links::confine(host.entry(Family::Inet).or_default(), &confined);
    }
}
