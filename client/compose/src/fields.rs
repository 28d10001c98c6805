//! Reads typed values from YAML nodes, and reports a diagnostic for each value of the wrong type or
//! range.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use super::diagnostic::{Findings, Place};
use super::duration;
use super::limits::{Limit, MAX_LABEL_BYTES};
use super::node::{Kind, Map, Node, Value};

/// The value of `key`, unless it is null or empty. `${VARIABLE:-}` gives an empty value if the
/// variable is unset.
pub(super) fn given<'a>(map: &'a Map, key: &str) -> Option<&'a Node> {
    map.get(key).filter(|node| !node.is_null() && node.scalar() != Some(""))
}

/// A string. An unquoted number or boolean is rejected.
pub(super) fn text(what: &str, node: &Node, findings: &mut Findings) -> Option<String> {
    match node.kind() {
        Kind::Text => node.scalar().map(str::to_owned),
        kind => {
            let error = findings
                .error(&node.place, format!("{what} must be a string, not {}", kind.name()));
            if let (Kind::Number | Kind::Boolean, Some(scalar)) = (kind, node.scalar()) {
                error.hint(format!("quote it: \"{scalar}\""));
            }
            None
        }
    }
}

/// A non-empty string.
pub(super) fn word(what: &str, node: &Node, findings: &mut Findings) -> Option<String> {
    let text = text(what, node, findings)?;
    if text.is_empty() {
        findings.error(&node.place, format!("{what} must not be empty"));
        return None;
    }
    Some(text)
}

/// Reports a name that DNS cannot serve.
pub(super) fn not_resolvable(what: &str, place: &Place, findings: &mut Findings) {
    findings
        .notice(place, format!("{what} is not a valid DNS name, so it gets no DNS record"))
        .hint("use dot-separated labels of at most 63 letters, digits, `-` and `_`");
}

/// Text or number, as text.
pub(super) fn scalar(what: &str, node: &Node, findings: &mut Findings) -> Option<String> {
    match node.kind() {
        Kind::Text | Kind::Number => node.scalar().map(str::to_owned),
        kind => {
            findings.error(
                &node.place,
                format!("{what} must be a string or a number, not {}", kind.name()),
            );
            None
        }
    }
}

/// A boolean in any of Compose's spellings. It may be quoted, because it may come from a variable.
pub(super) fn boolean(what: &str, node: &Node, findings: &mut Findings) -> Option<bool> {
    match node.scalar().map(str::to_ascii_lowercase).as_deref() {
        Some("true" | "yes" | "on" | "y" | "1") => Some(true),
        Some("false" | "no" | "off" | "n" | "0") => Some(false),
        _ => {
            let shown = shown(node);
            findings.error(&node.place, format!("{what} must be true or false, not {shown}"));
            None
        }
    }
}

/// As [`boolean`], without a report.
pub(super) fn flag(node: &Node) -> Option<bool> {
    boolean("", node, &mut Findings::default())
}

/// An integer within `range`. It may be quoted, because it may come from a variable.
pub(super) fn integer(
    what: &str,
    range: RangeInclusive<u32>,
    node: &Node,
    findings: &mut Findings,
) -> Option<u32> {
    let number = node.scalar().and_then(|text| text.parse::<u32>().ok());
    let found = number.filter(|number| range.contains(number));
    if found.is_none() {
        let first = range.start();
        let last = range.end();
        let shown = shown(node);
        findings.error(
            &node.place,
            format!("{what} must be an integer from {first} to {last}, not {shown}"),
        );
    }
    found
}

/// A duration in Compose's form.
pub(super) fn duration(what: &str, node: &Node, findings: &mut Findings) -> Option<Duration> {
    let found = node.scalar().filter(|text| !text.is_empty()).and_then(duration::parse);
    if found.is_none() {
        let error =
            findings.error(&node.place, format!("{what} must be a duration, not {}", shown(node)));
        match node.kind() {
            Kind::Number => {
                error.hint(format!("add a unit: \"{}s\"", node.scalar().unwrap_or_default()))
            }
            _ => error.hint("for example 500ms, 10s or 1m30s"),
        };
    }
    found
}

/// Reports a duration that is shorter than `least_ms` milliseconds or longer than a day.
pub(super) fn within(
    what: &str,
    value: Duration,
    least_ms: u64,
    node: &Node,
    findings: &mut Findings,
) {
    let least = Duration::from_millis(least_ms);
    let most = Duration::from_secs(86_400);
    if !(least..=most).contains(&value) {
        let least = duration::shown(least);
        let value = duration::shown(value);
        findings.error(&node.place, format!("{what} must be from {least} to 24h, not {value}"));
    }
}

/// A value of any `FromStr` type. `a` describes the expected value, such as "an IP address".
pub(super) fn parsed<T: std::str::FromStr>(
    what: &str,
    a: &str,
    node: &Node,
    findings: &mut Findings,
) -> Option<T> {
    let found = node.scalar().and_then(|text| text.parse().ok());
    if found.is_none() {
        findings.error(&node.place, format!("{what} must be {a}, not {}", shown(node)));
    }
    found
}

/// One of a few words, in any letter case.
pub(super) fn choice<T: Copy>(
    what: &str,
    choices: &[(&str, T)],
    node: &Node,
    findings: &mut Findings,
) -> Option<T> {
    let text = node.scalar();
    let is_it = |word: &str| text.is_some_and(|text| text.eq_ignore_ascii_case(word));
    let found = choices.iter().find(|(word, _)| is_it(word)).map(|(_, choice)| *choice);
    if found.is_none() {
        let words: Vec<_> = choices.iter().map(|(word, _)| format!("`{word}`")).collect();
        let nearest = text.and_then(|text| {
            super::diagnostic::suggest(text, choices.iter().map(|(word, _)| *word))
        });
        findings
            .error(
                &node.place,
                format!("{what} must be {}, not {}", words.join(" or "), shown(node)),
            )
            .maybe_hint(nearest);
    }
    found
}

/// The items of a list. Null is an empty list.
pub(super) fn list<'a>(what: &str, node: &'a Node, findings: &mut Findings) -> &'a [Node] {
    match &node.value {
        Value::List(items) => items,
        _ if node.is_null() => &[],
        _ => {
            findings
                .error(&node.place, format!("{what} must be a list, not {}", node.kind().name()));
            &[]
        }
    }
}

/// A list. A single value is treated as a list of one.
pub(super) fn one_or_list<'a>(what: &str, node: &'a Node, findings: &mut Findings) -> &'a [Node] {
    match node.kind() {
        Kind::List | Kind::Null | Kind::Map => list(what, node, findings),
        _ => std::slice::from_ref(node),
    }
}

/// A node name, or a list of them.
pub(super) fn nodes(what: &str, node: &Node, findings: &mut Findings) -> BTreeSet<String> {
    let items = one_or_list(what, node, findings);
    items.iter().filter_map(|item| word("a node", item, findings)).collect()
}

/// Reads labels from a mapping of scalars. The list form has already been converted to a mapping.
pub(super) fn labels(what: &str, node: &Node, findings: &mut Findings) -> BTreeMap<String, String> {
    let Some(map) = node.map() else {
        if !node.is_null() {
            findings.error(
                &node.place,
                format!("{what} must be a mapping, not {}", node.kind().name()),
            );
        }
        return BTreeMap::new();
    };
    let mut labels = BTreeMap::new();
    for entry in &map.entries {
        let value = match entry.node.kind() {
            _ if entry.node.scalar().is_some_and(|text| text.len() > MAX_LABEL_BYTES) => {
                let message = format!("entry `{}` in {what}: {}", entry.key, Limit::LabelBytes);
                findings.error(&entry.node.place, message);
                None
            }
            Kind::Null => Some(String::new()),
            Kind::Boolean | Kind::Number | Kind::Text => entry.node.scalar().map(str::to_owned),
            kind => {
                let message = format!(
                    "entry `{}` in {what} must be a string, not {}",
                    entry.key,
                    kind.name()
                );
                findings.error(&entry.node.place, message);
                None
            }
        };
        labels.extend(value.map(|value| (entry.key.clone(), value)));
    }
    labels
}

/// Formats a value for a diagnostic.
pub(super) fn shown(node: &Node) -> String {
    match node.kind() {
        Kind::Boolean | Kind::Number | Kind::Text => {
            format!("`{}`", node.scalar().unwrap_or_default())
        }
        kind => kind.name().to_owned(),
    }
}
