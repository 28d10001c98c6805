//! Parses `allow_to` and `sources`.

use std::collections::BTreeSet;
use std::fmt::Display;

use types::spec::{AllowList, Destination, SourceList, parse_range};

use super::diagnostic::Findings;
use super::fields;
use super::node::{Entry, Map, Node, Value};

/// The keys of the lists.
const KEYS: [&str; 2] = ["allow_to", "sources"];

/// The `allow_to` of a service or network.
pub(super) fn allow_to(owner: &Map, findings: &mut Findings) -> Option<BTreeSet<String>> {
    Some(read::<_, AllowList>(entry(owner, "allow_to")?, str::parse::<Destination>, findings))
}

/// The valid `allow_to` entries that apply to a service whose networks have the lists `shared`.
pub(super) fn applying<'a>(
    service: &Map,
    shared: impl Iterator<Item = &'a BTreeSet<String>>,
) -> Vec<Destination> {
    let mut texts = match allow_to(service, &mut Findings::default()) {
        Some(own) if own.is_empty() => return Vec::new(),
        own => own.unwrap_or_default(),
    };
    texts.extend(shared.flatten().cloned());
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// The `sources` of a service or port.
pub(super) fn sources(owner: &Map, findings: &mut Findings) -> Option<BTreeSet<String>> {
    Some(read::<_, SourceList>(entry(owner, "sources")?, parse_range, findings))
}

fn read<Item: Ord + Display, List: TryFrom<BTreeSet<Item>, Error = String>>(
    Entry { key, place, node }: &Entry,
    parse: fn(&str) -> Result<Item, String>,
    findings: &mut Findings,
) -> BTreeSet<String> {
    if node.is_null() {
        findings
            .error(place, format!("`{key}` has no value"))
            .hint("write `[]` to deny everything, or remove the key to allow everything");
    }
    let mut items = BTreeSet::new();
    for item in fields::one_or_list(&format!("`{key}`"), node, findings) {
        let text = fields::scalar(&format!("an entry of `{key}`"), item, findings);
        match text.as_deref().map(parse).transpose() {
            Ok(parsed) => items.extend(parsed),
            Err(why) => _ = findings.error(&item.place, format!("invalid `{key}`: {why}")),
        }
    }
    let texts = items.iter().map(ToString::to_string).collect();
    if let Err(why) = List::try_from(items) {
        findings.error(&node.place, format!("invalid `{key}`: {why}"));
    }
    texts
}

/// The lists of a network, or of a service and its ports.
pub(super) fn entries(owner: &Map) -> impl Iterator<Item = &Entry> {
    let ports = match owner.get("ports").map(|node| &node.value) {
        Some(Value::List(ports)) => ports.as_slice(),
        _ => &[],
    };
    let owners = [owner].into_iter().chain(ports.iter().filter_map(Node::map));
    owners.flat_map(|owner| KEYS.map(|key| entry(owner, key))).flatten()
}

fn entry<'a>(owner: &'a Map, key: &str) -> Option<&'a Entry> {
    owner.get("x-overlayd")?.map()?.entry(key)
}
