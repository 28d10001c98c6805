//! Decides which endpoints may use the fast path. Pure, and incremental: an update costs in
//! proportion to the change.

#[cfg(test)]
pub(crate) mod samples;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use overlay::policies::AllowRule;
use overlay::{LocalEndpoint, MacAddr, RemoteEndpoint};

use crate::input::{Input, NetworkInput, Peer, Settings};

/// An endpoint's or a router's VNI and MAC.
pub(crate) type Key = (u32, MacAddr);

/// An endpoint that may use the fast path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry<'a> {
    /// Holds the whole endpoint and its key, because any change to them may recreate its port.
    /// The flag says whether its outbound traffic is restricted.
    Local(&'a str, &'a LocalEndpoint, bool),
    Remote(&'a RemoteEndpoint, Peer),
    /// The router of the host with this VTEP.
    Router(IpAddr, Peer),
}

/// What an update added, changed or removed. If a network's settings changed, all its previous
/// entries count as changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    pub(crate) networks: BTreeSet<u32>,
    pub(crate) entries: BTreeSet<Key>,
    /// The networks whose allow rules changed.
    pub(crate) rules: BTreeSet<u32>,
    /// The endpoints that are no longer isolated, while others on their network are.
    pub(crate) opened: BTreeSet<Key>,
}

/// The entries for the latest input. They are derived on demand, because a copy would take more
/// memory than the input.
#[derive(Clone, Debug, Default)]
pub(crate) struct Desired {
    input: Input,
    /// The keys in `NetworkInput::locals`, by MAC.
    local_keys: OrdMap<Key, BTreeSet<String>>,
}

impl Desired {
    pub(crate) fn update(&mut self, input: Input) -> Changes {
        let input = std::mem::replace(&mut self.input, input);
        let previous = Self { input, local_keys: self.local_keys.clone() };
        let old = &previous.input;
        let mut changes = Changes::default();
        let mut touched = BTreeSet::new();
        let peers = old.peers.keys().chain(self.input.peers.keys());
        let changed_peers: BTreeSet<_> =
            peers.filter(|vtep| old.peers.get(vtep) != self.input.peers.get(vtep)).collect();
        let absent = NetworkInput::default();
        let vnis: BTreeSet<_> = old.networks.keys().chain(self.input.networks.keys()).collect();
        for &vni in vnis {
            let before = old.networks.get(&vni).unwrap_or(&absent);
            let after = self.input.networks.get(&vni).unwrap_or(&absent);
            if before.settings != after.settings {
                changes.networks.insert(vni);
                changes.entries.extend(previous.keys(vni));
            }
            for (name, was, is) in differences(&before.locals, &after.locals) {
                if let Some(key) = was.map(|endpoint| (vni, endpoint.mac)) {
                    let names = self.local_keys.entry(key).or_default();
                    names.remove(name);
                    if names.is_empty() {
                        self.local_keys.remove(&key);
                    }
                    touched.insert(key);
                }
                if let Some(key) = is.map(|endpoint| (vni, endpoint.mac)) {
                    self.local_keys.entry(key).or_default().insert(name.clone());
                    touched.insert(key);
                }
            }
            touched.extend(differences(&before.remotes, &after.remotes).map(|d| (vni, *d.0)));
            touched.extend(differences(&before.routers, &after.routers).map(|d| (vni, *d.0)));
            for (mac, _, group) in differences(&before.isolated, &after.isolated) {
                touched.insert((vni, *mac));
                let exists =
                    self.local_keys.contains_key(&(vni, *mac)) || after.remotes.contains_key(mac);
                if exists && group.is_none() && !after.isolated.is_empty() {
                    changes.opened.insert((vni, *mac));
                }
            }
            let restricted =
                before.restricted.clone().symmetric_difference(after.restricted.clone());
            touched.extend(restricted.into_iter().map(|mac| (vni, mac)));
            if before.allowed != after.allowed {
                changes.rules.insert(vni);
            }
            if !changed_peers.is_empty() {
                let remotes = after.remotes.iter().map(|(mac, remote)| (mac, remote.vtep));
                let routers = after.routers.iter().map(|(mac, router)| (mac, router.vtep));
                let affected =
                    remotes.chain(routers).filter(|(_, vtep)| changed_peers.contains(vtep));
                touched.extend(affected.map(|(mac, _)| (vni, *mac)));
            }
        }
        changes.entries.extend(touched.into_iter().filter(|key| {
            let entry = self.entry(*key);
            previous.entry(*key) != entry
                || (entry.is_some() && previous.group(*key) != self.group(*key))
        }));
        changes
    }

    pub(crate) fn entry(&self, key @ (vni, mac): Key) -> Option<Entry<'_>> {
        let network = self.input.networks.get(&vni)?;
        let peer = |vtep: IpAddr| {
            self.input
                .peers
                .get(&vtep)
                .filter(|peer| peer.source.is_ipv4() == vtep.is_ipv4())
                .copied()
        };
        match (self.local_keys.get(&key), network.remotes.get(&mac), network.routers.get(&mac)) {
            (Some(names), None, None) if names.len() == 1 => {
                let name = names.first()?;
                Some(Entry::Local(
                    name,
                    network.locals.get(name)?,
                    network.restricted.contains(&mac),
                ))
            }
            (None, Some(remote), None) => Some(Entry::Remote(remote, peer(remote.vtep)?)),
            (None, None, Some(router)) => Some(Entry::Router(router.vtep, peer(router.vtep)?)),
            // A MAC that two endpoints claim gets no entry, so the bridge forwards its frames.
            _ => None,
        }
    }

    pub(crate) fn keys(&self, vni: u32) -> impl Iterator<Item = Key> {
        let locals = self.local_keys.range(keys_of(vni)).map(|(key, _)| *key);
        let remotes = self
            .input
            .networks
            .get(&vni)
            .into_iter()
            .flat_map(|network| network.remotes.keys().chain(network.routers.keys()));
        locals.chain(remotes.map(move |mac| (vni, *mac))).filter(|key| self.entry(*key).is_some())
    }

    /// The endpoint's policy group; 0 if it is not isolated.
    pub(crate) fn group(&self, (vni, mac): Key) -> u32 {
        self.input
            .networks
            .get(&vni)
            .and_then(|network| network.isolated.get(&mac))
            .map_or(0, |group| *group)
    }

    pub(crate) fn rules(&self, vni: u32) -> impl Iterator<Item = AllowRule> {
        self.input
            .networks
            .get(&vni)
            .into_iter()
            .flat_map(|network| network.allowed.iter().copied())
    }

    /// The addresses of a network's endpoints whose MACs are selected.
    pub(crate) fn addresses(
        &self,
        vni: u32,
        selects: impl Fn(MacAddr) -> bool,
    ) -> BTreeSet<IpAddr> {
        let Some(network) = self.input.networks.get(&vni) else { return BTreeSet::new() };
        let locals = network.locals.values().filter(|local| selects(local.mac));
        let locals = locals.flat_map(|local| local.addresses.iter().map(|net| net.addr()));
        let remotes = network.remotes.iter().filter(|(mac, _)| selects(**mac));
        locals.chain(remotes.flat_map(|(_, remote)| remote.addresses.iter().copied())).collect()
    }

    pub(crate) fn vnis(&self) -> impl Iterator<Item = u32> {
        self.input.networks.keys().copied()
    }

    /// `None` if the network does not use the fast path.
    pub(crate) fn settings(&self, vni: u32) -> Option<Settings> {
        self.input.networks.get(&vni).map(|network| network.settings)
    }

    /// This host's underlay address, if an unencrypted network uses the fast path.
    pub(crate) fn underlay(&self) -> Option<IpAddr> {
        self.input.networks.values().find_map(|network| network.settings.underlay)
    }

    /// The underlay devices that need a filter.
    pub(crate) fn devices(&self) -> BTreeSet<u32> {
        let peers = self.underlay().into_iter().flat_map(|_| self.input.peers.values());
        peers.map(|peer| peer.device).collect()
    }
}

/// The range of all keys in one network.
pub(crate) fn keys_of(vni: u32) -> std::ops::RangeInclusive<Key> {
    (vni, MacAddr([0; 6]))..=(vni, MacAddr([0xff; 6]))
}

/// The keys that differ, each with its old and its new value.
fn differences<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(key, value) => (key, None, Some(value)),
        DiffItem::Update { old, new } => (old.0, Some(old.1), Some(new.1)),
        DiffItem::Remove(key, value) => (key, Some(value), None),
    })
}
