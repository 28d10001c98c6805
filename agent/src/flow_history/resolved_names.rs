//! The DNS names that sandboxes resolved to external addresses, those of their other lookups, and
//! those that `allow_to` denied. The keeper records them all.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use api::error::Chain;
use desired::allow_to::AllowLists;
use desired::local::Places;
use dns::server::DeniedName;
use gossip::{ClusterState, Tag};
use tracing::debug;

use super::directory::contains;

/// The name that `sandbox` most recently resolved to each address. Addresses without one are
/// omitted, and the result is empty if the keeper of `run_dir` is down. A keeper that
/// hangs delays the result by 5 s.
///
/// Each call opens a connection and the keeper accepts only 16, so look up one sandbox at a time.
pub(super) async fn lookup(
    run_dir: &Path,
    sandbox: &str,
    addresses: &[IpAddr],
) -> BTreeMap<IpAddr, String> {
    if addresses.is_empty() {
        return BTreeMap::new();
    }
    keeper::client::resolved_names(run_dir, sandbox, addresses).await.unwrap_or_else(|error| {
        debug!(sandbox, error = %Chain(&error), "cannot get resolved names from the keeper");
        BTreeMap::new()
    })
}

/// The names that local clients on a network resolved to external servers, by client and server.
pub(crate) async fn of_servers(
    run_dir: &Path,
    state: &ClusterState,
    places: &Places,
    vni: u32,
    pairs: BTreeSet<(IpAddr, IpAddr)>,
) -> BTreeMap<(IpAddr, IpAddr), String> {
    let mut by_client = BTreeMap::<_, Vec<_>>::new();
    let mut names = BTreeMap::new();
    let Some(network) = state.vni_holders().find(|network| network.body.vni == vni) else {
        return names;
    };
    for (client, server) in pairs {
        if !contains(network, server) {
            by_client.entry(client).or_default().push(server);
        }
    }
    for (client, servers) in by_client {
        let place = state
            .endpoints
            .with(Tag::Address(network.id, client))
            .find_map(|endpoint| places.get(&endpoint.body.id));
        let Some(place) = place else { continue };
        let found = lookup(run_dir, &place.sandbox, &servers).await;
        names.extend(found.into_iter().map(|(server, name)| ((client, server), name)));
    }
    names
}

/// The local sandboxes that `allow_to` restricts.
pub(crate) fn restricted<'a>(state: &ClusterState, places: &'a Places) -> BTreeSet<&'a str> {
    let lists = AllowLists::new(state);
    if lists.is_empty() {
        return BTreeSet::new();
    }
    let is_restricted = |sandbox: &&str| {
        let endpoints = places.inside(sandbox).filter_map(|(id, _)| state.endpoints.get(id));
        lists.restriction(&Vec::from_iter(endpoints)).is_some()
    };
    places.values().map(|place| place.sandbox.as_str()).filter(is_restricted).collect()
}

/// The names that `sandbox` was denied. The result is empty if the keeper is down.
pub(crate) async fn denied(run_dir: &Path, sandbox: &str) -> Vec<DeniedName> {
    keeper::client::denied_names(run_dir, sandbox).await.unwrap_or_else(|error| {
        debug!(sandbox, error = %Chain(&error), "cannot get denied names from the keeper");
        Vec::new()
    })
}

/// The names of the SRV, TXT and similar records that `sandbox` has looked up. The result is empty
/// if the keeper is down.
pub(super) async fn looked_up(run_dir: &Path, sandbox: &str) -> Vec<String> {
    keeper::client::looked_up_names(run_dir, sandbox).await.unwrap_or_else(|error| {
        debug!(sandbox, error = %Chain(&error), "cannot get looked-up names from the keeper");
        Vec::new()
    })
}

/// The local sandboxes on the networks that `policy learn` records.
pub(super) fn recorded<'a>(state: &ClusterState, places: &'a Places) -> BTreeSet<&'a str> {
    let networks = state.networks.values().filter(|network| network.settings.watched);
    let networks: BTreeSet<_> = networks.map(|network| network.id).collect();
    if networks.is_empty() {
        return BTreeSet::new();
    }
    let recorded = places.iter().filter(|(id, _)| {
        state.endpoints.get(id).is_some_and(|endpoint| networks.contains(&endpoint.body.network))
    });
    recorded.map(|(_, place)| place.sandbox.as_str()).collect()
}
