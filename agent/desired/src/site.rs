//! The networks that this host participates in (called sites here), and its endpoints grouped by sandbox.

use gossip::{ClusterState, Endpoint, Network, NetworkId};

use crate::local::{LocalEndpoint, LocalNode};
use crate::participation::{self, Need};

/// A network that this host takes part in.
pub(super) struct Site<'a> {
    pub(super) network: &'a Network,
    /// Why it does; for no reason where only names are asked for.
    pub(super) need: Need,
    /// Some node publishes a port of a service through it, or this one any.
    pub(super) meshed: bool,
}

impl<'a> Site<'a> {
    /// All, in order of their claims.
    pub(super) fn all(state: &'a ClusterState, local: &LocalNode) -> Vec<Self> {
        let wanted = participation::wanted_networks(state, local.id, |id| {
            local.kept.endpoints.contains_key(id)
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

/// An endpoint of this host, and where it is.
pub(super) type PlacedEndpoint<'a> = (&'a Endpoint, &'a LocalEndpoint);

/// Each sandbox with its endpoints, of those in order of their sandboxes.
pub(super) fn by_sandbox<'a>(
    here: &'a [PlacedEndpoint<'a>],
) -> impl Iterator<Item = (&'a String, &'a [PlacedEndpoint<'a>])> {
    here.chunk_by(|(_, a), (_, b)| a.sandbox == b.sandbox).map(|its| (&its[0].1.sandbox, its))
}
