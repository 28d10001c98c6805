//! Decides the policy routing of sandboxes that have several interfaces, or no default route.
//!
//! A connection from outside a network, such as through a published port, must get its replies
//! through the interface that it arrived on. The sandbox's routes may point elsewhere: to the
//! default network, or to another network that the client is on.

use std::collections::{BTreeMap, BTreeSet};

use gossip::{Endpoint, EndpointId, Network};
use ipnet::IpNet;
use loadbalancer::Interface;
use overlay::Fwmark;

use super::Site;
use crate::addresses::with_prefix;
use crate::conflicts::has_egress;
use crate::local::{EngineInterface, LocalEndpoint, LocalNode};

/// The policy routing of this host's sandboxes.
#[derive(Debug, Default)]
pub(super) struct PolicyRouting {
    marks: BTreeMap<EndpointId, Fwmark>,
    overriding: BTreeSet<EndpointId>,
    sandboxes: BTreeMap<String, Vec<Interface>>,
}

impl PolicyRouting {
    /// Computes the policy routing for the sandboxes of these endpoints.
    pub(super) fn new(local: &LocalNode, sites: &[(&Site<'_>, Vec<&Endpoint>)]) -> Self {
        let mut sandboxes: BTreeMap<&str, Vec<SandboxEndpoint<'_>>> = BTreeMap::new();
        for (site, endpoints) in sites {
            for endpoint in endpoints {
                let Some(place) = local.place(endpoint) else { continue };
                // Skip an endpoint whose interface name the engine has not reported yet.
                if place.ifname.is_empty() {
                    continue;
                }
                let id = endpoint.body.id;
                let engine = local.persisted.engines.get(&id);
                let serves =
                    !endpoint.body.ports.is_empty() || endpoint.body.own_service().is_some();
                sandboxes.entry(&place.sandbox).or_default().push(SandboxEndpoint {
                    endpoint,
                    network: site.network,
                    place,
                    meshed: site.meshed,
                    foreign: engine.and_then(|engine| engine.elsewhere.as_ref()),
                    serves_beside_unknown: serves && local.persisted.given.contains_key(&id),
                });
            }
        }
        let mut routing = Self::default();
        for (sandbox, mut on) in sandboxes {
            // Sort the endpoints in the order of their fallback default routes.
            on.sort_by_key(|at| (!at.has_outside(), at.network.body.internal, at.network.body.vni));
            routing.add(sandbox, &on);
        }
        routing
    }

    /// The mark of packets that must leave through an endpoint's interface, if its sandbox needs
    /// policy routing.
    pub(super) fn mark(&self, id: EndpointId) -> Option<Fwmark> {
        self.marks.get(&id).copied()
    }

    /// Whether an endpoint carries its sandbox's outbound traffic although another has the default
    /// route.
    pub(super) fn overrides_default(&self, id: EndpointId) -> bool {
        self.overriding.contains(&id)
    }

    /// The interfaces of a sandbox, if it needs policy routing.
    pub(super) fn sandbox_interfaces(&self, sandbox: &str) -> &[Interface] {
        self.sandboxes.get(sandbox).map_or(&[], Vec::as_slice)
    }

    fn add(&mut self, sandbox: &str, on: &[SandboxEndpoint<'_>]) {
        let foreign = on.iter().find_map(|at| at.foreign);
        let is_needed = |at: &SandboxEndpoint<'_>| {
            if at.place.default_route {
                at.meshed && (on.len() > 1 || foreign.is_some() || at.serves_beside_unknown)
            } else {
                at.has_outside()
            }
        };
        if !on.iter().any(is_needed) {
            return;
        }
        let default = on.iter().find(|at| at.place.default_route);
        // Send outbound traffic through a network with egress hosts, if there is one. A default
        // route that is not overlayd's is never overridden, because replies on its interface depend
        // on it.
        let egress = on.iter().find(|at| has_egress(at.network));
        let egress = egress.filter(|_| default.is_some_and(|at| !has_egress(at.network)));
        self.overriding.extend(egress.map(|at| at.endpoint.body.id));
        let outbound = egress.or(default).map(|at| at.endpoint.body.id);

        let ours = on.iter().map(|at| at.place.ifname.as_str());
        let indices = indices(ours.chain(foreign.map(|link| link.ifname.as_str())).collect());
        let mut interfaces = Vec::new();
        for at in on {
            let id = at.endpoint.body.id;
            let interface = Interface {
                ifname: at.place.ifname.clone(),
                index: indices[at.place.ifname.as_str()],
                default: outbound == Some(id),
                marked: at.has_outside(),
                addresses: with_prefix(at.endpoint, at.network),
                routes: at.routes(),
            };
            let mark = Fwmark { mark: interface.mark(), mask: Interface::MASK };
            if interface.marked {
                self.marks.insert(id, mark);
            }
            interfaces.push(interface);
        }
        interfaces.extend(foreign.map(|link| Interface {
            ifname: link.ifname.clone(),
            index: indices[link.ifname.as_str()],
            default: outbound.is_none(),
            marked: false,
            addresses: link.addresses.clone(),
            routes: Vec::new(),
        }));
        self.sandboxes.insert(sandbox.to_owned(), interfaces);
    }
}

/// An endpoint of a sandbox.
struct SandboxEndpoint<'a> {
    endpoint: &'a Endpoint,
    network: &'a Network,
    place: &'a LocalEndpoint,
    meshed: bool,
    /// An interface that Docker has added to the sandbox.
    foreign: Option<&'a EngineInterface>,
    /// Whether the endpoint is a server in a namespace to which other software, such as another CNI
    /// plugin, may add interfaces.
    serves_beside_unknown: bool,
}

impl SandboxEndpoint<'_> {
    /// Whether connections from outside the network can arrive on its interface.
    fn has_outside(&self) -> bool {
        self.meshed || !self.network.body.internal
    }

    /// The network's static routes, except those that this endpoint is the gateway of.
    fn routes(&self) -> Vec<IpNet> {
        let body = &self.endpoint.body;
        let is_own = |via: &String| body.name.as_ref() == Some(via) || body.aliases.contains(via);
        let routes = self.network.settings.routes.iter();
        routes.filter(|(_, via)| !is_own(via)).map(|(range, _)| *range).collect()
    }
}

/// Assigns each interface of a sandbox a number from 1 to 255. The number is a hash of the
/// interface's name, so connections keep their marks when other interfaces are added or removed.
/// After a collision, the next free number is used. If all numbers are taken, the remaining
/// interfaces share 255.
fn indices(ifnames: BTreeSet<&str>) -> BTreeMap<&str, u8> {
    let mut taken = BTreeSet::new();
    let mut indices = BTreeMap::new();
    for ifname in ifnames {
        let digest = ifname
            .bytes()
            .fold(0x811c_9dc5_u32, |h, b| (h ^ u32::from(b)).wrapping_mul(0x0100_0193));
        let first = (digest % 255) as u8;
        let free = (0..255).map(|n| 1 + ((u16::from(first) + n) % 255) as u8);
        let index = free.into_iter().find(|index| taken.insert(*index));
        indices.insert(ifname, index.unwrap_or(u8::MAX));
    }
    indices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_keep_their_numbers_while_others_come_and_go() {
        let names: Vec<String> = (0..12).map(|n| format!("eth{n}")).collect();
        let all = indices(names.iter().map(String::as_str).collect());
        assert_eq!(all.values().collect::<BTreeSet<_>>().len(), 12);
        assert!(all.values().all(|index| *index > 0));
        let some = indices(names.iter().map(String::as_str).step_by(2).collect());
        assert!(some.iter().all(|(name, index)| all[name] == *index));
    }
}
