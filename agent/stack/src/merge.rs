//! Merges Compose files and resolves `extends`. Mappings are merged, lists are concatenated, and other values are replaced.

use super::node::{Entry, Map, Mark, Node, Value};

/// Merges `over` into `base`. `path` holds the keys from the root to both.
pub(super) fn lay(base: &mut Node, over: Node, path: &mut Vec<String>) {
    if over.mark == Mark::None {
        match (&mut base.value, over.value) {
            (Value::Map(base), Value::Map(over)) => lay_map(base, over, path),
            (Value::List(base), Value::List(over)) if !is_replaced(path) => {
                for item in over {
                    if !base.iter().any(|known| known.same(&item)) {
                        base.push(item);
                    }
                }
            }
            (Value::Map(_) | Value::List(_), Value::Scalar(scalar))
                if scalar.plain && scalar.text.is_empty() => {}
            (_, value) => *base = Node { value, ..over },
        }
    } else {
        *base = over;
    }
}

fn lay_map(base: &mut Map, over: Map, path: &mut Vec<String>) {
    for entry in over.entries {
        if entry.node.mark == Mark::Reset {
            base.entries.retain(|known| known.key != entry.key);
        } else if let Some(known) = base.get_mut(&entry.key) {
            path.push(entry.key);
            lay(known, entry.node, path);
            path.pop();
        } else {
            base.entries.push(entry);
        }
    }
}

/// Takes out what is marked `!reset` where there was nothing to reset.
pub(super) fn settle(node: &mut Node) {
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

/// Follows `extends` of services in the same files; `file:` was named in a notice before.
///
/// Returns the `extends` entries that refer to an unknown service or form a cycle.
pub(super) fn extend(services: &mut Map) -> Vec<(Node, Failure)> {
    let mut failures = Vec::new();
    for at in 0..services.entries.len() {
        let mut chain = vec![services.entries[at].key.clone()];
        let mut bases: Vec<Node> = Vec::new();
        let mut current = services.entries[at].node.clone();
        while let Some((target, node)) = extended(&current) {
            let next = services.get(&target);
            if chain.contains(&target) {
                failures.push((node, Failure::Circle(target)));
                break;
            }
            let Some(next) = next else {
                failures.push((node, Failure::Unknown(target)));
                break;
            };
            current = next.clone();
            bases.push(current.clone());
            chain.push(target);
        }
        if let Some(mut built) = bases.pop() {
            for over in bases.into_iter().rev() {
                lay(&mut built, over, &mut vec!["services".into(), String::new()]);
            }
            let own = services.entries[at].node.clone();
            lay(&mut built, own, &mut vec!["services".into(), String::new()]);
            // The others are built from what the files say, so the key stays until all are done.
            services.entries[at].node = built;
        }
    }
    failures
}

/// Why an `extends` cannot be followed.
pub(super) enum Failure {
    /// No such service.
    Unknown(String),
    /// The chain forms a cycle through this service.
    Circle(String),
}

fn extended(service: &Node) -> Option<(String, Node)> {
    let node = service.map()?.get("extends")?;
    let target = match &node.value {
        Value::Scalar(scalar) => Some(scalar.text.clone()),
        Value::Map(map) if map.get("file").is_none() => {
            map.get("service").and_then(Node::scalar).map(str::to_owned)
        }
        _ => None,
    };
    target.map(|target| (target, node.clone()))
}

/// Whether a later file replaces this list instead of extending it.
fn is_replaced(path: &[String]) -> bool {
    path.first().is_some_and(|first| first == "services")
        && path.len() == 4
        && path[2] == "healthcheck"
        && path[3] == "test"
}

/// The list form of labels and of a service's networks, as the mapping it stands for, so that both merge.
pub(super) fn list_to_map(
    node: &mut Node,
    what: &str,
    findings: &mut super::diagnostic::Findings,
    split: fn(&str) -> (&str, Option<&str>),
) {
    let Value::List(items) = &node.value else { return };
    let mut map = Map::default();
    for item in items.iter().filter(|item| item.mark != Mark::Reset) {
        let Some(text) = super::fields::text(what, item, findings) else { continue };
        let (key, value) = split(&text);
        if let Some(first) = map.entry(key) {
            findings
                .error(&item.place, format!("duplicate entry `{key}`"))
                .related(&first.place, "first defined here");
            continue;
        }
        let node = value.map_or_else(
            || Node::null(item.place.clone()),
            |value| Node::text(item.place.clone(), value.to_owned()),
        );
        map.entries.push(Entry { key: key.to_owned(), place: item.place.clone(), node });
    }
    node.value = Value::Map(map);
}
