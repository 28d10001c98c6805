//! Parses `x-overlayd.select` and `x-overlayd.weight`: a service's backends and their weights.

use std::collections::BTreeSet;

use api::names::check_name;
use api::types::{Selector, Weight};

use super::diagnostic::Findings;
use super::fields;
use super::keys;
use super::merge;
use super::node::{Map, Node};

/// Parses `select`, which matches by one or more names, or by labels.
pub(super) fn read(node: &Node, findings: &mut Findings) -> Option<Vec<Selector>> {
    let map = keys::X_SELECT.check("`select`", node, findings)?;
    match (map.get("name"), map.get("labels")) {
        (Some(names), None) => by_names(names, findings),
        (None, Some(labels)) => by_labels(labels, findings),
        (Some(_), Some(labels)) => {
            findings.error(&labels.place, "`select` cannot have both `name` and `labels`");
            None
        }
        (None, None) => nothing(node, map, findings),
    }
}

fn by_names(node: &Node, findings: &mut Findings) -> Option<Vec<Selector>> {
    let items = fields::one_or_list("`name`", node, findings);
    let mut names = BTreeSet::new();
    for item in items {
        let name = fields::word("a name", item, findings)?;
        // Use the stricter rules for endpoint names, because any other name would select nothing.
        if let Err(refusal) = check_name("an endpoint", &name) {
            findings.error(&item.place, refusal.to_string()).maybe_hint(refusal.hint);
            return None;
        }
        names.insert(name);
    }
    if names.is_empty() {
        selects_nothing(node, findings);
        return None;
    }
    Some(names.into_iter().map(named).collect())
}

fn by_labels(node: &Node, findings: &mut Findings) -> Option<Vec<Selector>> {
    let mut node = node.clone();
    merge::list_to_map(&mut node, "a label", findings, merge::split_label);
    let labels = fields::labels("`select`", &node, findings);
    if labels.is_empty() {
        selects_nothing(&node, findings);
        return None;
    }
    Some(vec![Selector { labels, ..Selector::default() }])
}

fn nothing(node: &Node, map: &Map, findings: &mut Findings) -> Option<Vec<Selector>> {
    // Report only an empty mapping. Any other has an invalid key, which was already reported.
    if map.entries.is_empty() {
        selects_nothing(node, findings);
    }
    None
}

fn selects_nothing(node: &Node, findings: &mut Findings) {
    findings
        .error(&node.place, "`select` must not be empty")
        .hint("for example `select: {name: web-1}` or `select: {labels: {role: web}}`");
}

/// Parses `weight`: one value for all backends, or a mapping by name.
pub(super) fn weights(node: &Node, findings: &mut Findings) -> Vec<Weight> {
    let mut weight = |backends, node| {
        let weight = fields::integer("`weight`", 0..=256, node, findings)?;
        Some(Weight { backends, weight: u16::try_from(weight).ok()? })
    };
    match node.map() {
        None => weight(Selector::default(), node).into_iter().collect(),
        Some(map) => {
            let each = map.entries.iter();
            each.filter_map(|entry| weight(named(entry.key.clone()), &entry.node)).collect()
        }
    }
}

fn named(name: String) -> Selector {
    Selector { name: Some(name), ..Selector::default() }
}
