//! Services that are moving to other networks.
//!
//! While `overlayd up` moves a service, the service is on the networks of both versions, and two of
//! its labels say which networks belong to which version. Published ports and DNS use the active
//! networks. The routing mesh is also programmed for the standby networks, so that swapping the
//! labels redirects new connections at once and leaves the open ones intact.

use dns::{Scope, ScopedName, Zones};
use gossip::{ClusterState, NetworkId};

use crate::ports::{ACTIVE_LABEL, listed};
use crate::services::names_of;

/// Makes a sandbox that is on networks of both versions resolve a moving service on an active one,
/// whatever its order of networks. `zones` must already have all other scopes, which take
/// precedence.
pub(crate) fn prefer_active_networks(state: &ClusterState, zones: &mut Zones) {
    // A scoped name shadows other networks' names, which a worker's service must not do.
    for service in state.services.values().filter(|service| service.by_manager) {
        let active = listed(state, service, ACTIVE_LABEL);
        if active.is_empty() {
            continue;
        }
        let own: Vec<_> = service.body.networks.keys().map(|id| (id.to_string(), *id)).collect();
        let is_active = |id: NetworkId| active.iter().any(|network| network.id == id);
        for (sandbox, view) in &zones.sandboxes {
            let mut shared =
                view.networks.iter().filter_map(|key| own.iter().find(|(own, _)| own == key));
            if shared.next().is_none_or(|(_, first)| is_active(*first)) {
                continue;
            }
            let Some((key, network)) = shared.find(|(_, id)| is_active(*id)) else { continue };
            let Some(zone) = zones.networks.get_mut(key) else { continue };
            let aliases = service.body.networks[network].aliases.iter();
            let mut names = names_of(service, *network);
            names.extend(aliases.map(|alias| alias.to_lowercase()));
            let tasks: Vec<_> = names.iter().map(|name| format!("tasks.{name}")).collect();
            let scope = zone.scopes.entry(sandbox.clone()).or_insert_with(Scope::default);
            for name in names.into_iter().chain(tasks) {
                scope.names.entry(name.clone()).or_insert(ScopedName::Link(name));
            }
        }
    }
}
