//! Selects a network's egress host, separately for each address family.
//!
//! Hosts may disagree about the selection. That cannot form a loop, because a host never passes on
//! another host's traffic.

use std::net::IpAddr;

use gossip::{ClusterState, Family, Network, NodeId};
use overlay::EgressRouters;

use crate::{Unreachable, macs};

/// Why an egress host cannot be used. The milder reason sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// The egress host reports that it has no usable default route.
    NoUplink,
    /// The egress host is unreachable from this host, or is no longer a member.
    Unreachable,
}

/// The network's egress hosts in order of preference, each with its outage in one family, if any.
pub fn hosts<'a>(
    state: &'a ClusterState,
    unreachable: &'a Unreachable,
    network: &'a Network,
    family: Family,
) -> impl Iterator<Item = (NodeId, Option<Outage>)> {
    network.settings.egress.iter().map(move |id| {
        let outage = match state.nodes.get(id).filter(|_| !unreachable.has_node(*id, network.id)) {
            None => Some(Outage::Unreachable),
            Some(node) => {
                let is_lost = node.reports.lost_uplinks.0.contains(&(network.id, family));
                is_lost.then_some(Outage::NoUplink)
            }
        };
        (*id, outage)
    })
}

/// The first usable egress host. Without one, it is the first reachable host, which may still have
/// routes to some destinations, or else the first of the list. `None` if the network has no egress
/// hosts.
pub fn selected(
    state: &ClusterState,
    unreachable: &Unreachable,
    network: &Network,
    family: Family,
) -> Option<(NodeId, Option<Outage>)> {
    hosts(state, unreachable, network, family).min_by_key(|(_, outage)| *outage)
}

/// The routers that host `own` sends the network's outbound traffic to. `None` if all of it leaves
/// through `own`.
pub(crate) fn routers(
    state: &ClusterState,
    unreachable: &Unreachable,
    network: &Network,
    own: NodeId,
) -> Option<EgressRouters> {
    let router = |family| {
        let (node, _) = selected(state, unreachable, network, family)?;
        (node != own).then(|| macs::router(node, network.id))
    };
    let ipv4 = network.body.subnet4.and_then(|_| router(Family::V4));
    let ipv6 = network.body.subnet6.and_then(|_| router(Family::V6));
    ipv4.or(ipv6).map(|_| EgressRouters { ipv4, ipv6 })
}

/// The family of an address.
pub fn family(address: IpAddr) -> Family {
    if address.is_ipv4() { Family::V4 } else { Family::V6 }
}
