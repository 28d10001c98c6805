//! Finds the networks that Compose would not create, because no active service uses them. overlayd
//! creates them too, unless that would make the file fail.

use std::collections::BTreeSet;

use super::address_space::section;
use super::diagnostic::Findings;
use super::keys;
use super::mounts::word;
use super::node::{Map, Node};
use super::profiles::is_active;

/// The hint for the errors of a skipped network.
pub(super) const SKIPPED: &str = "no service uses this network, so it is skipped, as by Compose";

/// The keys of the unused networks that may be skipped. A network is never skipped if it has
/// `x-overlayd`, or if the file has no containers, because it was then written for overlayd.
pub(super) fn networks<'a>(root: &'a Map, profiles: &[String]) -> BTreeSet<&'a str> {
    let mut unused = section(root, "networks");
    let mut has_containers = false;
    let services = section(root, "services").into_values().filter_map(|entry| entry.node.map());
    for service in services.filter(|service| is_active(service, profiles)) {
        has_containers |= service.get("image").or(service.get("build")).is_some();
        let listed = service.get("networks").and_then(Node::map);
        let listed = listed.map(|map| map.entries.as_slice()).unwrap_or_default();
        if listed.is_empty() && word(service, "network_mode").is_none() {
            unused.remove("default");
        }
        for network in listed {
            unused.remove(network.key.as_str());
        }
    }
    unused.retain(|_, entry| has_containers && is_plain_compose(&entry.node));
    unused.into_keys().collect()
}

/// Whether a network has neither `x-overlayd` nor a misspelt key, which Compose refuses too.
fn is_plain_compose(network: &Node) -> bool {
    let mut findings = Findings::default();
    let map = keys::NETWORK.check("a network", network, &mut findings);
    !findings.has_errors() && map.is_some_and(|map| map.get("x-overlayd").is_none())
}
