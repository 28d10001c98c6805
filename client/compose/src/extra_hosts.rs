//! Finds the names in `allow_to` that `extra_hosts` overrides. A container reads such a name from
//! `/etc/hosts` and sends no query, so its address is never admitted.

use std::net::IpAddr;

use types::spec::{Destination, HostPattern};

use super::diagnostic::{Findings, Place};
use super::node::{Node, Value};

/// Adds a notice for each mapping in `hosts` that `allowed` lists by name but not by address.
pub(super) fn report_conflicts(hosts: &Node, allowed: &[Destination], findings: &mut Findings) {
    for (name, target, place) in mappings(hosts) {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let address = target.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        // The list does not apply to these addresses, which also serve to block a name.
        if address.is_some_and(|address| address.is_loopback() || address.is_unspecified()) {
            continue;
        }
        let is_host = target == HOST_GATEWAY || HOST_NAMES.contains(&name.as_str());
        let synonyms = HOST_NAMES.into_iter().filter(|_| is_host).chain([name.as_str()]);
        let Some(entry) = allowed.iter().find(|entry| {
            synonyms.clone().any(|name| entry.host.matches_name(name))
                && !address.is_some_and(|address| is_in_a_range(address, entry, allowed))
        }) else {
            continue;
        };
        let message = format!(
            "`extra_hosts` overrides `{name}` with `{target}`, which `{entry}` in `allow_to` does not allow"
        );
        findings.notice(place, message).hint(match target {
            HOST_GATEWAY => "remove this mapping: overlayd resolves `host.docker.internal` itself",
            _ => "remove this mapping, or list its address in `allow_to`",
        });
    }
}

/// Whether ranges allow `address` on all ports of `entry`.
fn is_in_a_range(address: IpAddr, entry: &Destination, allowed: &[Destination]) -> bool {
    let ranges = allowed.iter().filter(
        |other| matches!(&other.host, HostPattern::Range(range) if range.contains(&address)),
    );
    let ranges = Vec::from_iter(ranges);
    entry.each_port().all(|port| {
        ranges.iter().any(|range| match port {
            Some((protocol, port)) => range.has_port(protocol, port),
            None => range.ports.is_none(),
        })
    })
}

/// The name, address and place of each mapping. Compose reports the malformed ones.
fn mappings(hosts: &Node) -> Vec<(&str, &str, &Place)> {
    let mut found = Vec::new();
    for item in items(hosts) {
        let pair = item.scalar().and_then(|text| text.split_once('=').or(text.split_once(':')));
        found.extend(pair.map(|(name, target)| (name, target, &item.place)));
    }
    for entry in hosts.map().into_iter().flat_map(|map| &map.entries) {
        let targets = items(&entry.node).iter().filter_map(Node::scalar);
        found.extend(targets.map(|target| (entry.key.as_str(), target, &entry.place)));
    }
    found
}

fn items(node: &Node) -> &[Node] {
    match &node.value {
        Value::List(items) => items,
        _ => std::slice::from_ref(node),
    }
}

/// Docker replaces this word by the address of its own bridge.
const HOST_GATEWAY: &str = "host-gateway";
/// The names that overlayd's resolver has for the host. An entry for one allows them all.
const HOST_NAMES: [&str; 3] =
    ["host.overlayd.internal", "host.docker.internal", "gateway.docker.internal"];
