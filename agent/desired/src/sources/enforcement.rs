//! Lowers the source lists of this host's published ports to rules in the host's table.

use std::collections::BTreeMap;
use std::sync::Arc;

use keeper_types::HostPort;
use loadbalancer::sources::{self, Clients, RestrictedPorts};
use overlay::{Elements, Family, NetnsKey, uplink_name};

use super::SourceLists;
use crate::Inputs;
use crate::nftables::Tables;
use crate::ports::{NodePort, Publisher};
use crate::publishing::{LocalPorts, host_ports};
use crate::zones::is_unidentified;

/// The restricted ports of the previous computation, with their set elements.
#[derive(Debug, Default)]
pub(crate) struct SourceRules {
    restricted: RestrictedPorts,
    elements: Arc<Elements>,
}

impl SourceRules {
    /// Adds the rules to `tables`, if this host has a restricted port.
    pub(crate) fn add(
        &mut self,
        tables: &mut Tables,
        inputs: &Inputs,
        ports: &[NodePort<'_>],
        published: &LocalPorts,
    ) {
        let restricted = restricted_ports(inputs, ports, published);
        if restricted != self.restricted {
            *self = Self { elements: Arc::new(sources::elements(&restricted)), restricted };
        }
        if !self.restricted.is_empty() {
            let host = Arc::make_mut(tables.entry(NetnsKey::Host).or_default());
            let table = host.entry(Family::Inet).or_default();
            sources::declare(table);
            table.shared.push(self.elements.clone());
        }
    }
}

fn restricted_ports(
    Inputs { state, local, .. }: &Inputs,
    ports: &[NodePort<'_>],
    published: &LocalPorts,
) -> RestrictedPorts {
    let all = SourceLists::new(state);
    let mut restricted = RestrictedPorts::new();
    if all.services.is_empty() && all.policies.is_empty() {
        return restricted;
    }
    let reserved = published.reserved(state);
    for on in ports {
        let own = all.of_publisher(on.publisher, &local.persisted.endpoints);
        if !own.networks.iter().any(|network| all.exist_on(network)) {
            continue;
        }
        // Any list may turn out to apply, so the port has only the clients that are already known.
        let awaits_identity = matches!(on.publisher, Publisher::Endpoint(id)
            if state.endpoints.get(&id).is_some_and(|endpoint| is_unidentified(local, endpoint)));
        // A port that another program has bound is not filtered. Otherwise a service could block
        // any server on the host.
        let is_ours = |at: &HostPort| {
            published.ports.get(at) == Some(&on.publisher)
                && (local.persisted.held.contains(at) || reserved.contains(at))
        };
        // The ports of a range mostly share their lists, which are then merged only once.
        let mut ports_by_lists: BTreeMap<Vec<_>, (_, Vec<_>)> = BTreeMap::new();
        for at in
            host_ports(on.port, Some(on.network), &local.interfaces).into_iter().filter(is_ours)
        {
            let lists = own.of_port(on, at.port);
            if lists.is_empty() && !awaits_identity {
                continue;
            }
            // An engine may also forward its port in an IP family that the network lacks.
            let address = if reserved.contains(&at) { on.port.host_ip } else { at.address };
            let key = lists.values().map(|list| std::ptr::from_ref(*list)).collect();
            ports_by_lists.entry(key).or_insert((lists, Vec::new())).1.push((
                at.protocol,
                at.port,
                address,
            ));
        }
        for (lists, ports) in ports_by_lists.into_values() {
            let networks = own.networks.iter().filter_map(|id| state.networks.get(id));
            let clients = Clients {
                ranges: lists.values().flat_map(|list| list.ranges()).copied().collect(),
                uplinks: networks.map(|network| uplink_name(network.body.vni)).collect(),
            };
            restricted.entry(clients).or_default().extend(ports);
        }
    }
    restricted
}
