//! Service names, and maps by them.
//!
//! A Compose key may have upper-case letters, but the cluster's records hold it in lower case.

use std::collections::{BTreeMap, btree_map};
use std::fmt;
use std::ops::{Deref, DerefMut, Index};

/// A service's name within its project, in lower case.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceName(String);

impl ServiceName {
    /// The name of the service with this Compose key, container label or record.
    pub(crate) fn new(key: &str) -> Self {
        Self(key.to_lowercase())
    }
}

impl Deref for ServiceName {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl AsRef<str> for ServiceName {
    fn as_ref(&self) -> &str {
        self
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<ServiceName> for String {
    fn from(name: ServiceName) -> Self {
        name.0
    }
}

/// Values by service. Its lookups take a key in any case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ByService<V>(BTreeMap<ServiceName, V>);

impl<V> ByService<V> {
    pub(crate) fn get(&self, key: &str) -> Option<&V> {
        self.0.get(&ServiceName::new(key))
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut V> {
        self.0.get_mut(&ServiceName::new(key))
    }

    pub(crate) fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn entry(&mut self, key: &str) -> btree_map::Entry<'_, ServiceName, V> {
        self.0.entry(ServiceName::new(key))
    }

    pub(crate) fn insert(&mut self, key: &str, value: V) -> Option<V> {
        self.0.insert(ServiceName::new(key), value)
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<V> {
        self.0.remove(&ServiceName::new(key))
    }
}

impl<V> Default for ByService<V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<V> Deref for ByService<V> {
    type Target = BTreeMap<ServiceName, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<V> DerefMut for ByService<V> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<V, K: Deref<Target = str>> Index<&K> for ByService<V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        &self.0[&ServiceName::new(key)]
    }
}

impl<V> Index<&str> for ByService<V> {
    type Output = V;

    fn index(&self, key: &str) -> &V {
        &self.0[&ServiceName::new(key)]
    }
}

impl<V> FromIterator<(ServiceName, V)> for ByService<V> {
    fn from_iter<I: IntoIterator<Item = (ServiceName, V)>>(entries: I) -> Self {
        Self(entries.into_iter().collect())
    }
}

impl<'a, V> IntoIterator for &'a ByService<V> {
    type Item = (&'a ServiceName, &'a V);
    type IntoIter = btree_map::Iter<'a, ServiceName, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compose_key_finds_the_value_of_its_record() {
        let mut pins = ByService::default();
        pins.insert("mydb", "h1");
        assert_eq!(pins.get("MyDB"), Some(&"h1"));
        pins.insert("MyDB", "h2");
        assert_eq!(*pins.entry("MYDB").or_default(), "h2");
        assert_eq!(pins.get_mut("MyDB"), Some(&mut "h2"));
        assert_eq!(pins["MyDB"], "h2");
        assert_eq!(pins.remove("MyDB"), Some("h2"));
        assert!(pins.is_empty());
    }
}
