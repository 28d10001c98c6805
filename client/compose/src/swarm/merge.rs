//! Merges Swarm files by docker/cli's rules, with a notice where they lose a setting unexpectedly.
//! Losing a restriction is an error.
//!
//! Docker merges Go structs, in which `false`, 0 and an empty string mean "not set". `x-overlayd`
//! is merged as in Compose, so that a later file can narrow a restriction and never drops one.

use std::collections::{BTreeMap, BTreeSet};

use crate::diagnostic::Findings;
use crate::merge::{group, inherit, take};
use crate::node::{Entry, Kind, Map, Node, Value};
use crate::{driver_options, duration, fields};

/// Merges two expanded files.
pub(super) fn files(base: Node, over: Node, findings: &mut Findings) -> Node {
    merge(base, over, &[], findings)
}

fn merge(mut base: Node, mut over: Node, path: &[&str], findings: &mut Findings) -> Node {
    match path {
        [_, _, "x-overlayd"] => return inherit(base, over, path),
        ["networks" | "volumes" | "secrets" | "configs", _] => {
            return definition(base, over, path, findings);
        }
        _ if over.is_null() => return base,
        _ if base.is_null() => return over,
        ["services", _] => {
            // Docker also collapses the earlier lists if the later file does not have them.
            for key in ["ports", "secrets", "configs", "volumes"] {
                if base.get(key).is_some() && over.get(key).is_none() {
                    over.set(key, Node::new(over.place.clone(), Value::List(Vec::new())));
                }
            }
        }
        ["services", _, setting @ ..] => match setting {
            _ if is_unset(&over, setting) => {
                if !is_unset(&base, setting) {
                    findings
                        .notice(&over.place, "an empty value, 0 or false does not override an earlier file, as in Swarm")
                        .related(&base.place, "this value applies");
                }
                return base;
            }
            ["command" | "entrypoint"] | ["ulimits", _] => return over,
            ["ports"] => return by_field(base, &over, "published", findings),
            ["secrets" | "configs"] => return by_field(base, &over, "source", findings),
            ["volumes"] => return by_field(base, &over, "target", findings),
            ["logging"] => match base.word("driver").zip(over.word("driver")) {
                Some((earlier, later)) if earlier != later => return over,
                _ if base.get("options").is_none() => discard(&mut over, "options", findings),
                _ => {}
            },
            ["networks", _] => {
                take(&mut base, "aliases");
                discard(&mut over, "driver_opts", findings);
            }
            ["healthcheck", "test"] => {
                findings
                    .notice(
                        &over.place,
                        "`test` is appended to that of an earlier file, as in Swarm",
                    )
                    .hint("set it in only one file");
            }
            _ => {}
        },
        _ => {}
    }
    let value = match (base.value, over.value) {
        (Value::Map(earlier), Value::Map(later)) => {
            let entries = group(vec![earlier, later]).into_iter().filter_map(|entries| {
                entries.into_iter().reduce(|base, over| {
                    let path = [path, &[over.key.as_str()]].concat();
                    Entry { node: merge(base.node, over.node, &path, findings), ..base }
                })
            });
            let mut entries: Vec<_> = entries.collect();
            if let ["services", _, "environment"] = path {
                entries.sort_by(|first, second| first.key.cmp(&second.key));
            }
            Value::Map(Map { entries })
        }
        (Value::List(earlier), Value::List(later)) => Value::List([earlier, later].concat()),
        (_, value) => return Node::new(over.place, value),
    };
    Node::new(base.place, value)
}

/// Whether Docker cannot tell this value of a service's setting from its absence.
fn is_unset(node: &Node, setting: &[&str]) -> bool {
    let text = node.scalar();
    match setting {
        ["command" | "entrypoint"] => text.is_none() && node.items().is_empty(),
        ["environment", _] => text == Some(""),
        ["labels" | "sysctls" | "ulimits" | "logging", ..]
        | ["deploy", "labels", _]
        | [.., "replicas" | "parallelism" | "retries" | "max_attempts"] => false,
        ["stop_grace_period"]
        | ["healthcheck", "interval" | "timeout" | "start_period" | "start_interval"]
        | [.., "delay" | "monitor" | "window"] => {
            text.and_then(duration::parse).is_some_and(|time| time.is_zero())
        }
        [.., "memory"] => {
            text.is_some_and(|size| size.trim_end_matches(char::is_alphabetic) == "0")
        }
        _ => node.kind() != Kind::Text && matches!(text, Some("false" | "0")),
    }
}

/// Replaces a network, volume, secret or config as a whole.
fn definition(mut base: Node, mut over: Node, path: &[&str], findings: &mut Findings) -> Node {
    if let Some(earlier) = take(&mut base, "x-overlayd") {
        let later = take(&mut over, "x-overlayd").unwrap_or(Node::null(over.place.clone()));
        over.set("x-overlayd", inherit(earlier, later, &[path, &["x-overlayd"]].concat()));
    }
    let kept: BTreeSet<_> = settings(&over).map(|entry| &entry.key).collect();
    for lost in settings(&base).filter(|entry| !kept.contains(&entry.key)) {
        let Entry { key, place, node } = lost;
        let restricts = match key.as_str() {
            "internal" => fields::flag(node) == Some(true),
            "encrypted" => over.get("x-overlayd").and_then(|own| own.get(key)).is_none(),
            _ => path[0] == "networks" && driver_options::restricts(lost, over.is_true("internal")),
        };
        let diagnostic = if restricts {
            findings
                .strict_error(place, format!("a later file would drop the restriction `{key}`"))
                .hint("repeat it in that file, or remove it here")
        } else {
            findings.notice(place, format!("`{key}` no longer applies, as in Swarm"))
        };
        diagnostic.related(&over.place, "this replaces the whole definition");
    }
    over
}

/// The keys of a definition, and its driver's options.
fn settings(definition: &Node) -> impl Iterator<Item = &Entry> {
    let options = definition.get("driver_opts").into_iter().flat_map(Node::entries);
    definition.entries().iter().filter(|entry| !entry.key.starts_with("x-")).chain(options)
}

fn discard(over: &mut Node, key: &str, findings: &mut Findings) {
    if let Some(node) = take(over, key) {
        findings
            .notice(
                &node.place,
                format!("this `{key}` is not merged into an earlier file, as in Swarm"),
            )
            .hint("set it in that file");
    }
}

/// Keeps the last entry for each value of `field`.
fn by_field(base: Node, over: &Node, field: &str, findings: &mut Findings) -> Node {
    let mut kept = BTreeMap::new();
    for item in base.items().iter().chain(over.items()) {
        let identity = item.word(field).or(item.scalar()).unwrap_or("0");
        let Some(lost) = kept.insert(identity, item) else { continue };
        let repeated: BTreeSet<_> = restrictions(item).collect();
        let protocol = |port: &Node| port.word("protocol").unwrap_or("tcp").to_owned();
        if let Some(key) = restrictions(lost).find(|key| !repeated.contains(key)) {
            findings
                .error(&item.place, format!("this entry replaces a port that has `{key}`"))
                .related(&lost.place, "repeat the settings of this entry, or remove one of them");
        } else if lost.place.file == item.place.file || protocol(lost) != protocol(item) {
            let message = format!(
                "merging files keeps only the last entry with the same `{field}`, as in Swarm"
            );
            findings
                .notice(&lost.place, message)
                .hint("move these entries to the service's last file");
        }
    }
    let items = kept.into_values().cloned().collect();
    Node::new(base.place, Value::List(items))
}

/// The keys with which a port is restricted.
fn restrictions(port: &Node) -> impl Iterator<Item = &str> {
    let ours = port.get("x-overlayd").into_iter().flat_map(Node::entries);
    ours.map(|entry| entry.key.as_str()).chain(port.get("host_ip").map(|_| "host_ip"))
}
