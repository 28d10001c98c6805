//! The networks that this host participates in (called sites here), and its endpoints grouped by
//! sandbox.

use gossip::{ClusterState, Endpoint, Network, NetworkId};

use crate::local::{LocalEndpoint, LocalNode};
use crate::participation::{self, Need};

/// A network that this host takes part in.
pub(super) struct Site<'a> {
    pub(super) network: &'a Network,
    /// Why the host participates; all false if only DNS records are computed.
    pub(super) need: Need,
    /// Whether the network uses the routing mesh, for a service on any node or for this node's own
    /// needs.
    pub(super) meshed: bool,
}

impl<'a> Site<'a> {
    /// All sites of this host, oldest network first.
    pub(super) fn all(state: &'a ClusterState, local: &LocalNode) -> Vec<Self> {
        let wanted = participation::wanted_networks(state, local.id, |id| {
            local.persisted.endpoints.contains_key(id)
        });
        let meshed = participation::meshed(state);
        let site = |(id, need): (NetworkId, Need)| {
            let meshed = need.port || meshed.contains(&id);
            Some(Self { network: state.networks.get(&id)?, need, meshed })
        };
        let mut sites: Vec<_> = wanted.into_iter().filter_map(site).collect();
        sites.sort_by_key(|site| (site.network.claimed, site.network.id));
        sites
    }
}

/// A local endpoint with its sandbox and interface.
pub(super) type PlacedEndpoint<'a> = (&'a Endpoint, &'a LocalEndpoint);

/// Groups endpoints by sandbox. They must already be sorted by sandbox.
pub(super) fn by_sandbox<'a>(
    here: &'a [PlacedEndpoint<'a>],
) -> impl Iterator<Item = (&'a String, &'a [PlacedEndpoint<'a>])> {
    here.chunk_by(|(_, a), (_, b)| a.sandbox == b.sandbox).map(|its| (&its[0].1.sandbox, its))
}
