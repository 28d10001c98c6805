//! Parses `links` and `external_links`: DNS names that only the linking service's containers
//! resolve.

use std::collections::{BTreeMap, BTreeSet};

use api::names::{resolvable, resolvable_alias};
use api::types::ServiceRequest;

use super::diagnostic::{Findings, Place, Suggestions};
use super::fields;
use super::node::Map;

/// The links of all services, in file order.
#[derive(Debug, Default)]
pub(super) struct Links(Vec<Link>);

#[derive(Debug)]
struct Link {
    /// The linking service's key.
    from: String,
    /// A service's key, or a container's name if the link is external.
    to: String,
    is_external: bool,
    alias: Option<String>,
    place: Place,
}

impl Links {
    /// Reads the links of the service `key`.
    pub(super) fn read(&mut self, key: &str, service: &Map, findings: &mut Findings) {
        for (field, is_external) in [("links", false), ("external_links", true)] {
            let Some(node) = service.get(field) else { continue };
            for item in fields::list(&format!("`{field}`"), node, findings) {
                let Some(text) = fields::text("a link", item, findings) else { continue };
                let (to, written) = text.split_once(':').unwrap_or((&text, ""));
                let alias = resolvable_alias(written);
                if alias.is_none() && !written.is_empty() {
                    fields::not_resolvable("a link's alias", &item.place, findings);
                }
                if !to.is_empty() {
                    let from = key.to_owned();
                    let to = to.to_owned();
                    let place = item.place.clone();
                    self.0.push(Link { from, to, is_external, alias, place });
                }
            }
        }
    }

    /// Checks the links and adds them to their services. `known` are the keys of all services,
    /// including those not in `services`.
    pub(super) fn resolve(
        self,
        known: &[&str],
        services: &mut BTreeMap<String, ServiceRequest>,
        findings: &mut Findings,
    ) {
        let known: BTreeSet<&str> = known.iter().copied().collect();
        let mut suggestions = Suggestions::default();
        let mut connected = Connected::new();
        for link in &self.0 {
            if !link.is_external && !known.contains(link.to.as_str()) {
                findings
                    .error(&link.place, format!("`links` refers to unknown service `{}`", link.to))
                    .maybe_hint(suggestions.nearest(&link.to, known.iter().copied()));
                continue;
            }
            let target = link.target(services, &mut connected, findings);
            if let (Some(alias), Some(target), Some(from)) =
                (link.alias.clone(), target, services.get_mut(&link.from))
                && alias != target
            {
                from.links.insert(alias, target);
            }
        }
    }
}

/// Caches whether two services share a network, by their keys, so that the cost does not grow with
/// links times networks.
type Connected<'a> = BTreeMap<(&'a str, &'a str), bool>;

impl Link {
    /// The DNS name of the target. `None` if overlayd has no record of it on the linking service's
    /// networks.
    fn target<'a>(
        &'a self,
        services: &BTreeMap<String, ServiceRequest>,
        connected: &mut Connected<'a>,
        findings: &mut Findings,
    ) -> Option<String> {
        if self.is_external {
            return resolvable(&self.to);
        }
        let from = services.get(&self.from)?;
        let to = services.get(&self.to)?;
        let share_network = || {
            let mut both = [&from.networks, &to.networks];
            both.sort_by_key(|networks| networks.len());
            both[0].keys().any(|network| both[1].contains_key(network))
        };
        if *connected.entry((&self.from, &self.to)).or_insert_with(share_network) {
            return Some(to.name.clone());
        }
        let message = format!("services `{}` and `{}` share no network", self.from, self.to);
        findings
            .notice(&self.place, message)
            .hint("the link has no effect; attach both services to one network");
        None
    }
}
