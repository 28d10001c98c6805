//! Decides which endpoints may use the fast path. Pure, and incremental: an update costs in
//! proportion to the change.

#[cfg(test)]
mod samples;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use overlay::{Intent, LocalEndpoint, MacAddr, NetworkIntent, RemoteEndpoint};

/// The route to another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The index of the underlay device, in the host's namespace.
    pub device: u32,
    /// This host's address on that route.
    pub source: IpAddr,
}

/// The hosts that the fast path may exchange packets with, by VTEP.
pub type Peers = BTreeMap<IpAddr, Peer>;

/// An endpoint's VNI and MAC.
pub(crate) type Key = (u32, MacAddr);

/// The part of an intent that the fast path depends on. It shares the intent's large maps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Input {
    networks: BTreeMap<u32, NetworkInput>,
    peers: Peers,
}

#[derive(Clone, Debug, Default)]
struct NetworkInput {
    settings: Settings,
    locals: OrdMap<String, LocalEndpoint>,
    remotes: OrdMap<MacAddr, RemoteEndpoint>,
    isolated: OrdMap<MacAddr, u32>,
}

/// The settings of a network. A change to any of them may recreate the network's links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) mtu: u32,
    pub(crate) udp_port: u16,
    /// The source address of the VXLAN device.
    underlay: Option<IpAddr>,
}

impl Input {
    pub(crate) fn new(intent: &Intent, peers: &Peers) -> Self {
        let input = |network: &NetworkIntent| NetworkInput {
            settings: Settings {
                mtu: network.mtu,
                udp_port: intent.underlay.ports.vxlan,
                underlay: Some(intent.underlay.address),
            },
            locals: network.endpoints.clone(),
            // The fast path does not enforce a path limit, so a network with one gets no remote
            // entries.
            remotes: match network.path_limit {
                None => network.remotes.clone(),
                Some(_) => OrdMap::new(),
            },
            isolated: network.policies.as_ref().map(|p| p.isolated.clone()).unwrap_or_default(),
        };
        let eligible = intent.networks.iter().filter(|(_, network)| {
            let watched = network.policies.as_ref().is_some_and(|p| p.record_connections);
            network.fast_path && !network.encrypted && !watched
        });
        let networks = eligible.map(|(vni, network)| (*vni, input(network))).collect();
        Self { networks, peers: peers.clone() }
    }
}

/// An endpoint that may use the fast path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry<'a> {
    /// Holds the whole endpoint and its key, because any change to them may recreate its port.
    Local(&'a str, &'a LocalEndpoint),
    Remote(&'a RemoteEndpoint, Peer),
}

/// What an update added, changed or removed. If a network's settings changed, all its previous
/// entries count as changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    pub(crate) networks: BTreeSet<u32>,
    pub(crate) entries: BTreeSet<Key>,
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
        let (mut changes, mut touched) = (Changes::default(), BTreeSet::new());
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
            touched.extend(differences(&before.isolated, &after.isolated).map(|d| (vni, *d.0)));
            if !changed_peers.is_empty() {
                let affected =
                    after.remotes.iter().filter(|(_, r)| changed_peers.contains(&r.vtep));
                touched.extend(affected.map(|(mac, _)| (vni, *mac)));
            }
        }
        changes
            .entries
            .extend(touched.into_iter().filter(|it| previous.entry(*it) != self.entry(*it)));
        changes
    }

    pub(crate) fn entry(&self, key @ (vni, mac): Key) -> Option<Entry<'_>> {
        let network = self.input.networks.get(&vni).filter(|n| !n.isolated.contains_key(&mac))?;
        match (self.local_keys.get(&key), network.remotes.get(&mac)) {
            (Some(names), None) if names.len() == 1 => {
                let name = names.first()?;
                Some(Entry::Local(name, network.locals.get(name)?))
            }
            (None, Some(remote)) => {
                let peer = self.input.peers.get(&remote.vtep)?;
                let same_family = peer.source.is_ipv4() == remote.vtep.is_ipv4();
                same_family.then_some(Entry::Remote(remote, *peer))
            }
            // A MAC that two endpoints claim gets no entry, so the bridge forwards its frames.
            _ => None,
        }
    }

    pub(crate) fn keys(&self, vni: u32) -> impl Iterator<Item = Key> {
        let locals = self.local_keys.range(keys_of(vni)).map(|(key, _)| *key);
        let remotes = self.input.networks.get(&vni).into_iter().flat_map(|it| it.remotes.keys());
        locals.chain(remotes.map(move |mac| (vni, *mac))).filter(|key| self.entry(*key).is_some())
    }

    pub(crate) fn vnis(&self) -> impl Iterator<Item = u32> {
        self.input.networks.keys().copied()
    }

    /// `None` if the network does not use the fast path.
    pub(crate) fn settings(&self, vni: u32) -> Option<Settings> {
        self.input.networks.get(&vni).map(|network| network.settings)
    }

    /// This host's underlay address, if any network uses the fast path.
    pub(crate) fn underlay(&self) -> Option<IpAddr> {
        self.input.networks.values().next()?.settings.underlay
    }

    /// The underlay devices that need a filter.
    pub(crate) fn devices(&self) -> BTreeSet<u32> {
        let peers = self.input.peers.values().filter(|_| !self.input.networks.is_empty());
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
