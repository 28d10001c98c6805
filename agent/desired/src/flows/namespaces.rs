//! The rules of all namespaces of this host. Those of a sandbox are those of its networks, and are put together when they are asked for.

use std::collections::BTreeMap;

use gossip::Endpoints;
use overlay::NetnsKey;
use words::Diff;

use super::rules::{Due, DueCache, Rules};
use crate::local::Places;

/// What ends in each namespace that translates.
#[derive(Debug)]
pub struct Namespaces {
    /// In the host's, and in those of networks.
    pub(super) own: BTreeMap<NetnsKey, Rules>,
    /// In a sandbox that would be on all networks.
    pub(super) inside: Rules,
    pub(super) endpoints: Endpoints,
    pub(super) places: Places,
}

impl Namespaces {
    /// What ends in one; `None` if nothing is translated there.
    pub fn get(&self, ns: &NetnsKey) -> Option<Rules> {
        let NetnsKey::Sandbox(sandbox) = ns else { return self.own.get(ns).cloned() };
        let on = self.places.inside(sandbox).filter_map(|(id, _)| {
            let network = self.endpoints.get(id)?.body.network;
            Some((network, self.inside.networks.get(&network)?.clone()))
        });
        Some(Rules { networks: on.collect(), ..Rules::default() })
            .filter(|rules| !rules.networks.is_empty())
    }

    /// Those where something is to end that was not `before`. At the start that is any; one that is new later has no old flows.
    pub fn due(&self, before: Option<&Self>) -> BTreeMap<NetnsKey, Due> {
        let mut compared = DueCache::default();
        let places: Vec<_> = match before {
            Some(before) if compared.due(&self.inside, &before.inside).is_none() => {
                // they may be on one more network
                let records = before.endpoints.changed(&self.endpoints).map(|e| &e.body.id);
                let placed = before.places.changed(&self.places).map(|(id, _)| id);
                records.chain(placed).filter_map(|id| self.places.get(id)).collect()
            }
            _ => self.places.values().collect(),
        };
        let due = |ns: NetnsKey| {
            let due = match (self.get(&ns)?, before) {
                (now, Some(before)) => compared.due(&now, &before.get(&ns)?)?,
                (_, None) => Due::Any,
            };
            Some((ns, due))
        };
        let sandboxes = places.iter().map(|place| NetnsKey::Sandbox(place.sandbox.clone()));
        self.own.keys().cloned().chain(sandboxes).filter_map(due).collect()
    }
}
