//! The eviction rules of all local namespaces. A sandbox's rules are assembled on demand from those
//! of its networks.

use std::collections::BTreeMap;

use gossip::Endpoints;
use overlay::NetnsKey;
use types::Diff;

use super::rules::{DueCache, Rules, SweepScope};
use crate::local::Places;

/// The eviction rules of each namespace that does NAT.
#[derive(Debug)]
pub struct Namespaces {
    /// The rules of the host namespace and of each network's namespace.
    pub(super) own: BTreeMap<NetnsKey, Rules>,
    /// The rules of a hypothetical sandbox that is on all networks.
    pub(super) inside: Rules,
    pub(super) endpoints: Endpoints,
    pub(super) places: Places,
}

impl Namespaces {
    /// The rules of one namespace, or `None` if it does no NAT.
    pub fn get(&self, ns: &NetnsKey) -> Option<Rules> {
        let NetnsKey::Sandbox(sandbox) = ns else { return self.own.get(ns).cloned() };
        let on = self.places.inside(sandbox).filter_map(|(id, _)| {
            let network = self.endpoints.get(id)?.body.network;
            Some((network, self.inside.networks.get(&network)?.clone()))
        });
        Some(Rules { networks: on.collect(), ..Rules::default() })
            .filter(|rules| !rules.networks.is_empty())
    }

    /// The namespaces that need a conntrack sweep because their rules evict more than `before`. At
    /// startup, every namespace needs a sweep. A namespace created later has no stale flows.
    pub fn due(&self, before: Option<&Self>) -> BTreeMap<NetnsKey, SweepScope> {
        let mut compared = DueCache::default();
        let places: Vec<_> = match before {
            Some(before) if compared.due(&self.inside, &before.inside).is_none() => {
                // Only sandboxes with a changed endpoint need a check: they may have joined another
                // network.
                let records = before.endpoints.changed(&self.endpoints).map(|e| &e.body.id);
                let placed = before.places.changed(&self.places).map(|(id, _)| id);
                records.chain(placed).filter_map(|id| self.places.get(id)).collect()
            }
            _ => self.places.values().collect(),
        };
        let due = |ns: NetnsKey| {
            let due = match (self.get(&ns)?, before) {
                (current, Some(before)) => compared.due(&current, &before.get(&ns)?)?,
                (_, None) => SweepScope::Any,
            };
            Some((ns, due))
        };
        let sandboxes = places.iter().map(|place| NetnsKey::Sandbox(place.sandbox.clone()));
        self.own.keys().cloned().chain(sandboxes).filter_map(due).collect()
    }
}
