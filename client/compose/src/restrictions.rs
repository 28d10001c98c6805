//! The keys of `x-overlayd` that restrict something. A file that states one where it would have no
//! effect is invalid.

use super::diagnostic::Findings;
use super::fields;
use super::node::{Entry, Map, Mark, Node};

/// The keys that restrict traffic, unless they are `false`.
pub(super) const TRAFFIC_KEYS: [&str; 9] = [
    "allow_from",
    "allow_to",
    "egress",
    "encrypted",
    "ingress",
    "interface",
    "isolated",
    "nodes",
    "sources",
];

/// Whether an entry of `x-overlayd` restricts something. A variable is assumed to.
fn restricts(entry: &Entry) -> bool {
    let flag = fields::flag(&entry.node);
    match entry.key.as_str() {
        "discovery" | "failover" => entry.node.scalar().is_some() && flag != Some(true),
        "docker_socket" => entry.node.scalar() != Some("host"),
        key => TRAFFIC_KEYS.contains(&key) && flag != Some(false),
    }
}

/// Refuses the restrictions that `owner` does not inherit, because YAML's `<<` merges only one
/// level. `hidden` are the `x-overlayd` values that its own replaces.
pub(super) fn refuse_hidden(owner: &Map, hidden: &[Node], findings: &mut Findings) {
    let Some(own) = owner.entry("x-overlayd").filter(|own| own.node.mark == Mark::None) else {
        return;
    };
    let inherited = hidden.iter().flat_map(Node::entries);
    for lost in inherited.filter(|entry| restricts(entry) && own.node.get(&entry.key).is_none()) {
        let key = &lost.key;
        let hint = findings.advice().hidden_restriction;
        let message =
            format!("`{key}` does not apply, because this `x-overlayd` replaces the one from `<<`");
        findings
            .strict_error(&own.place, message)
            .related(&lost.place, "it is set here")
            .hint(hint);
    }
}

/// The entries that restrict where a service's ports are published.
pub(super) fn of_ports(service: &Map) -> Vec<&Entry> {
    let Some(ports) = service.get("ports") else { return Vec::new() };
    let mut entries = Vec::new();
    if let Some(own) = service.get("x-overlayd").and_then(Node::map) {
        entries.extend(["ingress", "interface"].into_iter().filter_map(|key| own.entry(key)));
    }
    for own in ports.items().iter().filter_map(|port| port.get("x-overlayd")?.map()) {
        entries.extend(["interface", "nodes"].into_iter().filter_map(|key| own.entry(key)));
    }
    entries
}

/// Refuses an entry, because it cannot restrict `what`.
pub(super) fn refuse(entry: &Entry, what: &str, hint: &str, findings: &mut Findings) {
    findings
        .strict_error(&entry.place, format!("`{}` cannot restrict {what}", entry.key))
        .hint(hint);
}
