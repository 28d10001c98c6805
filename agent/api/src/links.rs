//! Converts links to aliases, for agents and clusters that predate [`ServiceRequest::links`].

use std::collections::BTreeMap;

use crate::types::ServiceRequest;

/// Turns each link into an alias of its target on the networks that both are on. Returns whether
/// there were any links.
pub fn links_to_aliases(services: &mut [ServiceRequest]) -> bool {
    let index: BTreeMap<_, _> = services.iter().map(|s| s.name.clone()).zip(0..).collect();
    let mut has_links = false;
    for from in 0..services.len() {
        let networks: Vec<_> = services[from].networks.keys().cloned().collect();
        for (alias, target) in std::mem::take(&mut services[from].links) {
            has_links = true;
            let Some(target) = index.get(&target).map(|at: &usize| &mut services[*at]) else {
                continue;
            };
            for network in &networks {
                if let Some(on) = target.networks.get_mut(network) {
                    on.aliases.insert(alias.clone());
                }
            }
        }
    }
    has_links
}
