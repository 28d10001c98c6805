//! Elements of sets and maps.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use crate::value::Value;

/// Elements by set or map.
pub type Elements = BTreeMap<String, BTreeSet<Element>>;

/// A set key, or a map key with its value. It is cheap to clone, because all sandboxes on a network
/// share their elements. Prints in `nft` syntax.
#[derive(Clone)]
pub struct Element {
    parts: Arc<[Value]>,
    /// The number of parts that form the key. It is the same for all elements of a set.
    key: usize,
}

/// Builds an [`Element`] from expressions that convert to [`Value`]s:
/// `element![protocol, port => address, port]`.
#[macro_export]
macro_rules! element {
    ($($key:expr),+ $(=> $($value:expr),+)?) => {
        $crate::Element::new(&[$($key.into()),+], &[$($($value.into()),+)?])
    };
}

impl Element {
    /// Creates a map element, or a set element if `value` is empty.
    pub fn new(key: &[Value], value: &[Value]) -> Self {
        Self { parts: key.iter().chain(value).cloned().collect(), key: key.len() }
    }

    /// The lookup key.
    pub fn key(&self) -> &[Value] {
        &self.parts[..self.key]
    }

    /// The mapped value; empty for a set element.
    pub fn value(&self) -> &[Value] {
        &self.parts[self.key..]
    }

    /// Whether the element is safe to include in an `nft` script.
    pub fn is_plain(&self) -> bool {
        self.parts.iter().all(Value::is_plain)
    }

    /// The element of `set` that has the same key.
    pub fn rival_in<'a>(&self, set: &'a BTreeSet<Self>) -> Option<&'a Self> {
        let mut from = set.range::<[Value], _>((Bound::Included(self.key()), Bound::Unbounded));
        from.next().filter(|next| next.key() == self.key())
    }
}

impl Borrow<[Value]> for Element {
    fn borrow(&self) -> &[Value] {
        &self.parts
    }
}

impl Ord for Element {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts.cmp(&other.parts)
    }
}

impl PartialOrd for Element {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Element {
    fn eq(&self, other: &Self) -> bool {
        self.parts == other.parts
    }
}

impl Eq for Element {}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts.iter().enumerate().try_for_each(|(n, part)| match n {
            0 => write!(f, "{part}"),
            _ if n == self.key => write!(f, " : {part}"),
            _ => write!(f, " . {part}"),
        })
    }
}

impl fmt::Debug for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Adds an element, unless its key already has a value. The kernel would reject a transaction with
/// two values for one key.
pub fn add_element(elements: &mut Elements, set: impl Into<String>, element: Element) {
    let set = elements.entry(set.into()).or_default();
    if element.value().is_empty() || element.rival_in(set).is_none() {
        set.insert(element);
    }
}

/// The elements of `desired` that are not in `current`.
pub fn elements_diff(desired: &Elements, current: &Elements) -> Elements {
    let none = BTreeSet::new();
    let missing = desired.iter().map(|(set, of)| (set, of - current.get(set).unwrap_or(&none)));
    missing.filter(|(_, of)| !of.is_empty()).map(|(set, of)| (set.clone(), of)).collect()
}

/// The elements in `nft` syntax, sorted alphabetically.
pub fn texts<'a>(elements: impl IntoIterator<Item = &'a Element>) -> Vec<String> {
    let mut texts: Vec<_> = elements.into_iter().map(ToString::to_string).collect();
    texts.sort();
    texts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_one_value() {
        let mut elements = Elements::new();
        for (port, to) in [(80_u16, 2_u32), (80, 1), (81, 1), (80, 3), (8, 1)] {
            add_element(&mut elements, "m", element!["eth0", port => to]);
        }
        assert_eq!(texts(&elements["m"]), ["eth0 . 8 : 1", "eth0 . 80 : 2", "eth0 . 81 : 1"]);
    }
}
