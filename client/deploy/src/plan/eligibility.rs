//! Evaluates placement constraints and `x-overlayd.nodes`.

use std::collections::BTreeSet;

use compose::{Attribute, Constraint, Deploy};

use crate::model::{Node, World};

/// The shortest start of an ID that names a node.
const MIN_ID_CHARS: usize = 8;

/// The nodes that may run a service, including those that are down or drained.
pub(crate) fn nodes<'a>(deploy: &Deploy, world: &'a World) -> BTreeSet<&'a str> {
    // A name such as `db` can also be the start of another node's ID.
    let is_named = |node: &Node, word: &str| {
        if world.nodes.contains_key(word) { node.name == word } else { node.id.starts_with(word) }
    };
    let all = world.nodes.values().filter(|node| !node.lacks_docker);
    all.filter(|node| {
        deploy.nodes.is_empty() || deploy.nodes.iter().any(|name| is_named(node, name))
    })
    .filter(|node| deploy.constraints.iter().all(|constraint| meets(node, constraint, world)))
    .map(|node| node.name.as_str())
    .collect()
}

/// Whether a node that joins later is likely to meet a constraint.
pub(super) fn admits_new_nodes(constraint: &Constraint) -> bool {
    match constraint.key {
        Attribute::Os | Attribute::Architecture => true,
        Attribute::Role => false,
        _ => !constraint.equal,
    }
}

/// The value of a label of the node or its engine, or "" if there is none.
pub(super) fn label<'a>(node: &'a Node, key: &Attribute) -> &'a str {
    let value = match key {
        Attribute::Label(key) => node.labels.get(key),
        Attribute::EngineLabel(key) => node.capacity.engine_labels.get(key),
        _ => None,
    };
    value.map_or("", String::as_str)
}

fn meets(node: &Node, constraint: &Constraint, world: &World) -> bool {
    let is = |actual: &str| actual.eq_ignore_ascii_case(&constraint.value);
    let host = node.inventory.as_ref();
    let matches = match &constraint.key {
        // A worker chooses its hostname, and must not get the secrets meant for a named node.
        Attribute::Hostname if constraint.equal && world.nodes.keys().any(|name| is(name)) => {
            is(&node.name)
        }
        Attribute::Hostname => is(&node.name) || host.is_some_and(|host| is(&host.hostname)),
        Attribute::Role => is(if node.manager { "manager" } else { "worker" }),
        Attribute::Id => node.id.get(..constraint.value.len().max(MIN_ID_CHARS)).is_some_and(is),
        Attribute::EngineLabel(_) if host.is_none() => return true,
        key @ (Attribute::Label(_) | Attribute::EngineLabel(_)) => is(label(node, key)),
        Attribute::Os => is("linux"),
        Attribute::Architecture => match node.architecture() {
            Some("x86_64") => is("x86_64") || is("amd64"),
            Some("aarch64") => is("aarch64") || is("arm64"),
            Some(other) => is(other),
            // The architecture of a node that is down is unknown.
            None => return true,
        },
    };
    matches == constraint.equal
}
