//! Chooses the reply interface in sandboxes that are on several networks, or only on internal ones.
//!
//! A connection through a published port has a source address outside the network. Its replies must leave through the interface
//! that it arrived on, even if the sandbox's default route points elsewhere or does not exist.

use std::collections::{BTreeMap, BTreeSet};

use gossip::{Endpoint, EndpointId};
use ipnet::IpNet;
use loadbalancer::Interface;
use overlay::Fwmark;

use super::Site;
use crate::addresses::with_prefix;
use crate::local::{EngineInterface, LocalEndpoint, LocalNode};

/// How the endpoints of this host take answers out of their sandboxes.
#[derive(Debug, Default)]
pub(super) struct PolicyRouting {
    marks: BTreeMap<EndpointId, Fwmark>,
    sandboxes: BTreeMap<String, Vec<Interface>>,
}

impl PolicyRouting {
    /// Looks at the sandboxes of these endpoints.
    pub(super) fn new(local: &LocalNode, sites: &[(&Site<'_>, Vec<&Endpoint>)]) -> Self {
        let mut sandboxes: BTreeMap<&str, Vec<SandboxEndpoint<'_>>> = BTreeMap::new();
        for (site, endpoints) in sites {
            for endpoint in endpoints {
                let Some(place) = local.place(endpoint) else { continue };
                // An engine names the interface, and that is not seen yet.
                if place.ifname.is_empty() {
                    continue;
                }
                let addresses = with_prefix(endpoint, site.network);
                let (id, vni) = (endpoint.body.id, site.network.body.vni);
                let engine = local.kept.engines.get(&id);
                let elsewhere = engine.and_then(|engine| engine.elsewhere.as_ref());
                let at =
                    SandboxEndpoint { id, vni, place, addresses, meshed: site.meshed, elsewhere };
                sandboxes.entry(&place.sandbox).or_default().push(at);
            }
        }
        let mut routing = Self::default();
        for (sandbox, mut on) in sandboxes {
            // in the order in which their networks' routes are taken where nothing else leads outside
            on.sort_by_key(|at| at.vni);
            routing.add(sandbox, &on);
        }
        routing
    }

    /// What marks the answers that leave by an endpoint's interface, where the default routes do not take them there.
    pub(super) fn mark(&self, id: EndpointId) -> Option<Fwmark> {
        self.marks.get(&id).copied()
    }

    /// The interfaces of a sandbox, if answers need help there.
    pub(super) fn of(&self, sandbox: &str) -> &[Interface] {
        self.sandboxes.get(sandbox).map_or(&[], Vec::as_slice)
    }

    fn add(&mut self, sandbox: &str, on: &[SandboxEndpoint<'_>]) {
        if !on.iter().any(|at| at.meshed && !at.place.default_route) {
            return;
        }
        let elsewhere = on.iter().find_map(|at| at.elsewhere);
        let ours = on.iter().map(|at| at.place.ifname.as_str());
        let indices = indices(ours.chain(elsewhere.map(|link| link.ifname.as_str())).collect());
        let interface = |at: &SandboxEndpoint<'_>| Interface {
            ifname: at.place.ifname.clone(),
            index: indices[at.place.ifname.as_str()],
            default: at.place.default_route,
            addresses: at.addresses.clone(),
        };
        let elsewhere = elsewhere.map(|link| Interface {
            ifname: link.ifname.clone(),
            index: indices[link.ifname.as_str()],
            default: true,
            addresses: link.addresses.clone(),
        });
        let interfaces: Vec<_> = on.iter().map(interface).chain(elsewhere).collect();
        let marked = on.iter().zip(&interfaces).filter(|(_, interface)| !interface.default);
        let marks: Vec<_> = marked
            .map(|(at, interface)| {
                (at.id, Fwmark { mark: interface.mark(), mask: Interface::MASK })
            })
            .collect();
        self.marks.extend(marks);
        self.sandboxes.insert(sandbox.to_owned(), interfaces);
    }
}

/// An endpoint of a sandbox.
struct SandboxEndpoint<'a> {
    id: EndpointId,
    vni: u32,
    place: &'a LocalEndpoint,
    addresses: Vec<IpNet>,
    meshed: bool,
    /// Where the default routes go, if not by an endpoint.
    elsewhere: Option<&'a EngineInterface>,
}

/// A number from 1 to 255 for each interface of a sandbox, from its name alone but for collisions: connections keep theirs while others come
/// and go. A sandbox of more interfaces has the rest without.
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
