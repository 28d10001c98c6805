//! Evaluates placement constraints and `x-overlayd.nodes`.

use std::collections::BTreeSet;

use compose::{Attribute, Constraint, Deploy};

use crate::model::{Node, World};

/// The nodes that may run a service, including those that are down or drained.
pub(super) fn nodes<'a>(deploy: &Deploy, world: &'a World) -> BTreeSet<&'a str> {
    // A name such as `db` can also be the start of another node's ID.
    let is_named = |node: &Node, word: &str| match world.nodes.contains_key(word) {
        true => node.name == word,
        false => node.id.starts_with(word),
    };
    let all = world.nodes.values();
    all.filter(|node| deploy.nodes.is_empty() || deploy.nodes.iter().any(|it| is_named(node, it)))
        .filter(|node| deploy.constraints.iter().all(|constraint| meets(node, constraint, world)))
        .map(|node| node.name.as_str())
        .collect()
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
        Attribute::Label(key) => node.labels.get(key).is_some_and(|value| is(value)),
        Attribute::Os => is("linux"),
        Attribute::Architecture => match host.map(|host| host.architecture.as_str()) {
            Some("x86_64") => is("x86_64") || is("amd64"),
            Some("aarch64") => is("aarch64") || is("arm64"),
            Some(other) => is(other),
            // The architecture of a node that is down is unknown.
            None => return true,
        },
    };
    matches == constraint.equal
}
