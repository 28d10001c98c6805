//! Keeps VIPs clear of the static addresses of containers, and warns when a network is too small
//! for a project.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::types::{ApplyRequest, EndpointMode};
use desired::addresses::{Rings, stated_vips};
use gossip::{ClusterState, RingId};

use super::{NetworkRef, Planner};

/// The static addresses of `request`, and those that managers recorded for other projects.
pub(super) fn reserved(state: &ClusterState, request: &ApplyRequest) -> BTreeSet<IpAddr> {
    let others = state.services.values().filter(|service| {
        service.by_manager && service.body.spec.project.as_ref() != Some(&request.project)
    });
    let others = others.flat_map(|service| &service.body.spec.static_addresses);
    request.services.iter().flat_map(|s| &s.static_addresses).chain(others).copied().collect()
}

impl Planner<'_> {
    /// Adds notices about containers of `request` that will get no address.
    pub(super) fn check_addresses(&mut self, request: &ApplyRequest) {
        let state = self.state;
        let own: BTreeSet<_> = request.services.iter().flat_map(|s| &s.static_addresses).collect();
        let requested: BTreeSet<_> = request.services.iter().map(|s| &s.name).collect();
        let mut needed: BTreeMap<&str, u128> = BTreeMap::new();
        for service in &request.services {
            for network in service.networks.keys() {
                *needed.entry(network).or_default() +=
                    1 + u128::from(service.mode == EndpointMode::Vip);
            }
        }
        for network in needed.keys().filter(|_| !own.is_empty()) {
            let is_defined =
                request.networks.iter().any(|defined| defined.name.eq_ignore_ascii_case(network));
            let found =
                if is_defined { state.network_named(network) } else { state.find_network(network) };
            let Some(network) = found else { continue };
            for (holder, vip) in stated_vips(state, network.id).filter(|(_, vip)| own.contains(vip))
            {
                let project = holder.body.spec.project.as_deref().unwrap_or_default();
                let is_replaced = request.prune || requested.contains(&holder.body.spec.name);
                // Warn if the VIP's service is not updated or removed by this request. The request
                // cannot move that VIP, because the service's own Compose file may pin it.
                if project != self.project || !is_replaced {
                    self.plan.notices.push(format!(
                        "the static address {vip} is the VIP of service {}, so its container cannot start; deploy or apply project {project} again to move the VIP, or choose another address",
                        holder.name()
                    ));
                }
            }
        }
        let attachments = self.plan.services.iter().flat_map(|service| &service.networks);
        let growing: BTreeSet<_> =
            attachments.filter(|(_, on)| on.lacks_vip).map(|(network, _)| network).collect();
        // The Compose parser checks the subnets that a file states.
        let stated =
            request.networks.iter().filter(|n| n.subnets.iter().any(|s| s.addr().is_ipv4()));
        let stated: BTreeSet<_> = stated.map(|network| &network.name).collect();
        for network in growing {
            let (name, capacity) = match network {
                NetworkRef::Known(id) => {
                    let rings = self.rings.get_or_insert_with(|| Rings::new(state));
                    let space = rings.space(RingId::Addresses4(*id));
                    (&state.networks[id].settings.name, space.map(|space| space.capacity()))
                }
                NetworkRef::New(name) => {
                    let has_ipv4 =
                        request.networks.iter().any(|n| n.name == *name && n.ipv4 != Some(false));
                    // The network, gateway and broadcast addresses are reserved.
                    let size = 1u128 << 32u8.saturating_sub(state.pool().prefix);
                    (name, has_ipv4.then(|| size.saturating_sub(3)))
                }
            };
            let needed = needed.get(name.as_str()).copied().unwrap_or_default();
            if let Some(capacity) = capacity.filter(|has| *has < needed && !stated.contains(name)) {
                self.plan.notices.push(format!(
                    "network {name} has {capacity} IPv4 addresses, but the VIPs and one container per service need {needed}; \
                     give it a larger subnet, or set `deploy: {{endpoint_mode: dnsrr}}` on some services"
                ));
            }
        }
    }
}
