//! A map that only the agent writes, with a copy of its entries.

use std::collections::BTreeMap;

use aya::maps::{HashMap, MapData, MapError};
use aya::{Ebpf, Pod};

use crate::error::Error;
use crate::loader::{errno, take_map};

pub(super) struct Mirror<K, V> {
    name: &'static str,
    map: HashMap<MapData, K, V>,
    /// By VNI.
    copy: BTreeMap<u32, BTreeMap<K, V>>,
}

impl<K: Pod + Ord, V: Pod + PartialEq> Mirror<K, V> {
    /// Takes a map, and reads the entries of an earlier agent.
    pub(super) fn take(
        ebpf: &mut Ebpf,
        name: &'static str,
        vni: fn(&K) -> u32,
    ) -> Result<Self, Error> {
        let map: HashMap<_, K, V> = take_map(ebpf, name)?;
        let mut copy = BTreeMap::<u32, BTreeMap<K, V>>::new();
        for entry in map.iter() {
            let (key, value) = entry.map_err(|e| failure("read", name, &e))?;
            copy.entry(vni(&key)).or_default().insert(key, value);
        }
        Ok(Self { name, map, copy })
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&K, &V)> {
        self.copy.values().flatten()
    }

    pub(super) fn network(&self, vni: u32) -> impl Iterator<Item = (&K, &V)> {
        self.copy.get(&vni).into_iter().flatten()
    }

    /// Gives a network these entries. The new ones come first, unless the map is too full for that.
    pub(super) fn replace(&mut self, vni: u32, desired: &BTreeMap<K, V>) -> Result<(), Error> {
        let written = self.write(vni, desired);
        self.prune(vni, desired)?;
        written.or_else(|_| self.write(vni, desired))
    }

    /// Adds and replaces entries. A full map does not stop the replacements.
    pub(super) fn write(&mut self, vni: u32, desired: &BTreeMap<K, V>) -> Result<(), Error> {
        let copy = self.copy.entry(vni).or_default();
        let mut result = Ok(());
        for (key, value) in desired {
            if copy.get(key) == Some(value) || result.is_err() && !copy.contains_key(key) {
                continue;
            }
            match self.map.insert(key, value, 0) {
                Ok(()) => _ = copy.insert(*key, *value),
                Err(e) => result = Err(failure("write", self.name, &e)),
            }
        }
        result
    }

    /// Removes the network's other entries.
    pub(super) fn prune(&mut self, vni: u32, desired: &BTreeMap<K, V>) -> Result<(), Error> {
        let copy = self.copy.entry(vni).or_default();
        let mut result = Ok(());
        copy.retain(|key, _| {
            desired.contains_key(key)
                || match self.map.remove(key) {
                    Err(e) if errno(&e) != Some(libc::ENOENT) => {
                        result = Err(failure("write", self.name, &e));
                        true
                    }
                    _ => false,
                }
        });
        if copy.is_empty() {
            self.copy.remove(&vni);
        }
        result
    }
}

/// The error of an operation on a map.
pub(super) fn failure(action: &str, name: &str, error: &MapError) -> Error {
    if errno(error) == Some(libc::E2BIG) {
        return Error(format!(
            "the eBPF map of {name} is full; remove endpoints, or narrow the policies' ports"
        ));
    }
    Error::new(format!("cannot {action} the eBPF map of {name}"), error)
}
