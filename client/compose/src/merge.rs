//! Merges YAML trees by Compose's rules: mappings by key, lists by appending, and other values by
//! replacing.
//!
//! All layers are merged in one pass. Merging them pairwise would index the growing result once per
//! layer, in quadratic time.

use std::collections::hash_map::Entry as Slot;
use std::collections::{HashMap, HashSet};
use std::mem::discriminant;

use super::diagnostic::Findings;
use super::fields;
use super::node::{Entry, Map, Mark, Node, Value};

/// Merges `layers`, of which later ones win. `path` holds the keys from the root of the file to
/// them.
///
/// The result keeps `!reset` and `!override`, so that they also apply to layers below these.
/// [`settle`] removes them.
pub(super) fn merge(layers: Vec<Node>, path: &[&str]) -> Option<Node> {
    let (mut layers, mark) = effective(layers, is_replaced(path));
    if layers.len() < 2 {
        return layers.pop().map(|node| Node { mark, ..node });
    }
    let place = layers[0].place.clone();
    let mut maps = Vec::new();
    let mut lists = Vec::new();
    for layer in layers {
        match layer.value {
            Value::Map(map) => maps.push(map),
            Value::List(items) => lists.push(items),
            Value::Scalar(_) => {}
        }
    }
    let value = if maps.is_empty() {
        Value::List(merge_lists(lists, path))
    } else {
        Value::Map(merge_maps(maps, path))
    };
    Some(Node { place, value, mark })
}

/// Merges `over` into `base`, as `include` and `extends` do. As in Compose, a `!reset` or
/// `!override` tag on `over` itself does not discard `base`.
pub(super) fn inherit(base: Node, mut over: Node, path: &[&str]) -> Node {
    let mark = match std::mem::replace(&mut over.mark, Mark::None) {
        Mark::None => Mark::None,
        Mark::Override => Mark::Override,
        Mark::Reset => {
            over = Node::null(over.place);
            Mark::Override
        }
    };
    Node { mark, ..merge(vec![base, over], path).expect("there is a layer") }
}

/// Removes the values that are marked `!reset`, and all marks.
pub(super) fn settle(node: &mut Node) {
    node.mark = Mark::None;
    match &mut node.value {
        Value::Map(map) => {
            map.entries.retain(|entry| entry.node.mark != Mark::Reset);
            map.entries.iter_mut().for_each(|entry| settle(&mut entry.node));
        }
        Value::List(items) => {
            items.retain(|item| item.mark != Mark::Reset);
            items.iter_mut().for_each(settle);
        }
        Value::Scalar(_) => {}
    }
}

/// Prepares a document for merging. Lists of labels, networks and dependencies become mappings, and
/// repeated entries are removed.
pub(super) fn normalise(root: &mut Node, findings: &mut Findings) {
    let labels = |owner: &mut Node, findings: &mut Findings| {
        if let Some(labels) = child(owner, "labels") {
            list_to_map(labels, "a label", findings, split_label);
        }
    };
    for network in values(child(root, "networks")) {
        labels(network, findings);
    }
    for service in values(child(root, "services")) {
        labels(service, findings);
        if let Some(deploy) = child(service, "deploy") {
            labels(deploy, findings);
        }
        if let Some(networks) = child(service, "networks") {
            list_to_map(networks, "a network", findings, |name| (name, None));
        }
        if let Some(others) = child(service, "depends_on") {
            // Compose reports invalid entries.
            list_to_map(others, "a service", &mut Findings::default(), |name| (name, None));
        }
        for network in values(child(service, "networks")) {
            remove_repeats(child(network, "aliases"), fingerprint);
        }
        for key in ["expose", "links", "profiles"] {
            remove_repeats(child(service, key), fingerprint);
        }
        remove_repeats(child(service, "volumes"), mount_target);
    }
}

/// The value of `key`, if `node` is a mapping.
pub(super) fn child<'a>(node: &'a mut Node, key: &str) -> Option<&'a mut Node> {
    node.map_mut()?.get_mut(key)
}

/// The values of `node`, if it is a mapping.
pub(super) fn values(node: Option<&mut Node>) -> impl Iterator<Item = &mut Node> {
    let entries = node.and_then(Node::map_mut).into_iter().flat_map(|map| &mut map.entries);
    entries.map(|entry| &mut entry.node)
}

/// Removes `key` from `node`, and returns its value unless that is marked `!reset`.
pub(super) fn take(node: &mut Node, key: &str) -> Option<Node> {
    let entries = &mut node.map_mut()?.entries;
    let at = entries.iter().position(|entry| entry.key == key)?;
    Some(entries.remove(at).node).filter(|node| node.mark != Mark::Reset)
}

/// Groups the entries of `maps` by key, in the order of their first appearance.
pub(super) fn group(maps: Vec<Map>) -> Vec<Vec<Entry>> {
    grouped(maps.into_iter().flat_map(|map| map.entries), |entry| entry.key.clone())
}

fn grouped<T>(items: impl IntoIterator<Item = T>, key: impl Fn(&T) -> String) -> Vec<Vec<T>> {
    let mut groups: Vec<Vec<T>> = Vec::new();
    let mut index: HashMap<String, usize> = HashMap::new();
    for item in items {
        match index.entry(key(&item)) {
            Slot::Occupied(at) => groups[*at.get()].push(item),
            Slot::Vacant(slot) => {
                slot.insert(groups.len());
                groups.push(vec![item]);
            }
        }
    }
    groups
}

/// The layers that no later one replaces, and the mark of their result. If several layers remain,
/// they are all mappings or all lists.
fn effective(layers: Vec<Node>, is_replaced: bool) -> (Vec<Node>, Mark) {
    let mut kept: Vec<Node> = Vec::new();
    let mut mark = Mark::None;
    for layer in layers {
        if layer.mark != Mark::None || mark == Mark::Reset {
            mark = if layer.mark == Mark::Reset { Mark::Reset } else { Mark::Override };
            kept.clear();
        } else if let Some(last) = kept.last() {
            if layer.is_null() && !is_replaced {
                continue;
            }
            let is_same_type = discriminant(&last.value) == discriminant(&layer.value);
            if is_replaced || !is_same_type || layer.scalar().is_some() {
                kept.clear();
            }
        }
        kept.push(layer);
    }
    (kept, mark)
}

/// Whether a later value replaces this one, even if it is a list or null.
fn is_replaced(path: &[&str]) -> bool {
    matches!(
        path,
        ["services", _, "command" | "entrypoint"]
            | ["services", _, "healthcheck", "test"]
            | ["services" | "networks", _, "labels", _]
            | ["services", _, "deploy", "labels", _]
            // Appending would keep a later file from narrowing a restriction.
            | ["services" | "networks", _, "x-overlayd", "allow_to" | "sources"]
    )
}

fn merge_maps(maps: Vec<Map>, path: &[&str]) -> Map {
    let entries = group(maps).into_iter().filter_map(|group| {
        let key = group[0].key.clone();
        let place = group[0].place.clone();
        let layers = group.into_iter().map(|entry| entry.node).collect();
        let node = merge(layers, &[path, &[key.as_str()]].concat())?;
        Some(Entry { key, place, node })
    });
    Map { entries: entries.collect() }
}

fn merge_lists(mut lists: Vec<Vec<Node>>, path: &[&str]) -> Vec<Node> {
    lists.iter_mut().for_each(|items| items.retain(|item| item.mark != Mark::Reset));
    let has_mapping = lists.iter().flatten().any(|item| item.map().is_some());
    match path {
        ["networks", _, "ipam", "config"] => merge_subnets(lists),
        ["services", _, "volumes"] => last_of_each(lists.into_iter().flatten(), mount_target),
        // Keep duplicates here. One port has many spellings, so the service parser removes them.
        ["services", _, "ports"] if has_mapping => lists.into_iter().flatten().collect(),
        _ => {
            let mut lists = lists.into_iter();
            let mut items = lists.next().unwrap_or_default();
            let mut seen: HashSet<String> = items.iter().map(fingerprint).collect();
            items.extend(lists.flatten().filter(|item| seen.insert(fingerprint(item))));
            items
        }
    }
}

/// Merges `ipam.config` lists. The last list decides which subnets exist, and each subnet inherits
/// its settings from the previous list.
fn merge_subnets(lists: Vec<Vec<Node>>) -> Vec<Node> {
    let subnet = |item: &Node| item.map()?.get("subnet")?.scalar().map(str::to_owned);
    let mut merged: Vec<(Option<String>, Vec<Node>)> = Vec::new();
    for list in lists {
        let mut earlier: HashMap<_, _> = merged.drain(..).collect();
        for item in list {
            let subnet = subnet(&item);
            let mut layers = earlier.remove(&subnet).unwrap_or_default();
            layers.push(item);
            merged.push((subnet, layers));
        }
    }
    merged.into_iter().filter_map(|(_, layers)| merge(layers, &[])).collect()
}

pub(super) fn remove_repeats(list: Option<&mut Node>, key: fn(&Node) -> String) {
    if let Some(Node { value: Value::List(items), .. }) = list {
        *items = last_of_each(items.drain(..).filter(|item| item.mark != Mark::Reset), key);
    }
}

/// The last item of each key, at the position of the first.
fn last_of_each<T>(items: impl IntoIterator<Item = T>, key: impl Fn(&T) -> String) -> Vec<T> {
    grouped(items, key).into_iter().filter_map(|mut group| group.pop()).collect()
}

/// The path in the container of an entry of `volumes`.
fn mount_target(mount: &Node) -> String {
    let target = match mount.map() {
        Some(map) => map.get("target").and_then(Node::scalar),
        None => mount.scalar().map(|text| {
            let is_path = |part: &&str| part.starts_with('/');
            text.split(':').skip(1).find(is_path).unwrap_or(text)
        }),
    };
    target.map_or_else(|| fingerprint(mount), str::to_owned)
}

/// A string that is equal for values with equal content.
pub(super) fn fingerprint(node: &Node) -> String {
    match &node.value {
        Value::Scalar(scalar) => format!("{}:{}", scalar.text.len(), scalar.text),
        Value::List(items) => format!("[{}]", items.iter().map(fingerprint).collect::<String>()),
        Value::Map(map) => {
            let entry = |e: &Entry| format!("{}:{}{}", e.key.len(), e.key, fingerprint(&e.node));
            let mut entries: Vec<String> = map.entries.iter().map(entry).collect();
            entries.sort();
            format!("{{{}}}", entries.concat())
        }
    }
}

/// Converts a list of `KEY` or `KEY=VALUE` to a mapping. The last entry of a key wins.
pub(super) fn list_to_map(
    node: &mut Node,
    what: &str,
    findings: &mut Findings,
    split: fn(&str) -> (&str, Option<&str>),
) {
    let Value::List(items) = &node.value else { return };
    let entries = items.iter().filter(|item| item.mark != Mark::Reset).filter_map(|item| {
        let text = fields::text(what, item, findings)?;
        let (key, value) = split(&text);
        let node = value.map_or_else(
            || Node::null(item.place.clone()),
            |value| Node::text(item.place.clone(), value.to_owned()),
        );
        Some(Entry { key: key.to_owned(), place: item.place.clone(), node })
    });
    node.value = Value::Map(Map { entries: last_of_each(entries, |entry| entry.key.clone()) });
}

/// Splits a label that is written as `KEY=VALUE` or `KEY`.
pub(super) fn split_label(text: &str) -> (&str, Option<&str>) {
    text.split_once('=').map_or((text, None), |(key, value)| (key, Some(value)))
}
