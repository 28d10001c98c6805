//! The part of an intent that a pass has to do with.
//!
//! What two intents have in common adds the same to both of their states, and so nothing to the plan between them. It can be left out of both
//! before either state is built: an endpoint that comes is then planned as if it were the only one. `plan::laws` holds that plan against the
//! one between the whole states.
//!
//! A namespace of which something is left out must not be read, since all the rest there would look like strays; nor may a table be written
//! anew in it.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::net::IpAddr;

use nft::Tables;
use words::MacAddr;

use crate::intent::{Allowed, Intent, LocalEndpoint, NetworkIntent, PhysicalIntent, Policies};
use crate::state::NetnsKey;

/// What is kept of intents.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// Namespaces of which nothing is left out, but for sandboxes.
    whole: BTreeSet<NetnsKey>,
    /// Sandboxes, each with all its endpoints.
    sandboxes: BTreeSet<String>,
    /// Endpoints by MAC, here or elsewhere.
    stations: BTreeSet<MacAddr>,
    /// Addresses, with all that policies allow them.
    sources: BTreeSet<IpAddr>,
    /// Networks by VNI, also if none of their endpoints is kept.
    networks: BTreeSet<u32>,
}

impl Scope {
    /// All in which two intents differ.
    pub fn between(before: &Intent, now: &Intent) -> Self {
        let mut scope = Self::default();
        if std::ptr::eq(before, now) {
            return scope;
        }
        // by name, so that no new field is forgotten
        let Intent { underlay, members, tunnels, networks, physical, tagged, sandboxes, rules } =
            now;
        let inside = |intent: &Intent| intent.tunnels.as_ref().map(|tunnels| tunnels.address);
        if *underlay != before.underlay || inside(now) != inside(before) {
            scope.whole.extend([NetnsKey::Host, NetnsKey::Tunnels]);
            scope.whole.extend(networks.keys().copied().map(NetnsKey::Network));
        }
        if (members, tagged) != (&before.members, &before.tagged) {
            scope.add(NetnsKey::Host);
        }
        if *tunnels != before.tunnels {
            scope.add(NetnsKey::Tunnels);
        }
        for (vni, both) in changed(&before.networks, networks) {
            match both {
                [Some(before), Some(now)] if frame(before) == frame(now) => {
                    scope.add_changes(*vni, before, now);
                }
                _ => scope.whole.extend([NetnsKey::Host, NetnsKey::Network(*vni)]),
            }
        }
        for (_, both) in changed(&before.physical, physical) {
            match both {
                [Some(before), Some(now)] if physical_frame(before) == physical_frame(now) => {
                    scope.add_endpoints(&before.endpoints, &now.endpoints);
                }
                _ => scope.add(NetnsKey::Host),
            }
        }
        scope.sandboxes.extend(sandboxes.symmetric_difference(&before.sandboxes).cloned());
        for (ns, both) in changed(&before.rules, rules) {
            match (ns, both) {
                (NetnsKey::Host, [Some(before), Some(now)]) if is_same_shape(before, now) => {}
                (NetnsKey::Network(vni), [Some(before), Some(now)])
                    if is_same_shape(before, now) =>
                {
                    scope.networks.insert(*vni);
                }
                _ => scope.add(ns.clone()),
            }
        }
        scope
    }

    /// Keeps all of a namespace.
    pub fn add(&mut self, ns: NetnsKey) {
        match ns {
            NetnsKey::Sandbox(name) => self.sandboxes.insert(name),
            ns => self.whole.insert(ns),
        };
    }

    /// Keeps what a network has whatever its endpoints, and the endpoints with these MACs.
    pub fn add_stations(&mut self, vni: u32, macs: impl IntoIterator<Item = MacAddr>) {
        self.networks.insert(vni);
        self.stations.extend(macs);
    }

    /// Whether nothing of a namespace is left out.
    pub fn is_whole(&self, ns: &NetnsKey) -> bool {
        match ns {
            NetnsKey::Sandbox(name) => self.sandboxes.contains(name),
            ns => self.whole.contains(ns),
        }
    }

    /// The intents with what is kept alone. The scope grows by what belongs to that: both ends of a veth, and the networks of endpoints.
    pub fn narrow<const N: usize>(&mut self, intents: [&Intent; N]) -> [Intent; N] {
        intents.iter().for_each(|intent| self.add_sandboxes(intent));
        intents.iter().for_each(|intent| self.add_networks(intent));
        intents.map(|intent| self.intent(intent))
    }

    fn add_changes(&mut self, vni: u32, before: &NetworkIntent, now: &NetworkIntent) {
        self.add_endpoints(&before.endpoints, &now.endpoints);
        self.add_stations(vni, changed(&before.remotes, &now.remotes).map(|(mac, _)| *mac));
        if let Some((before, now)) = before.policies.as_ref().zip(now.policies.as_ref()) {
            self.stations.extend(changed(&before.closed, &now.closed).map(|(mac, _)| *mac));
            let allowed = before.allowed.symmetric_difference(&now.allowed);
            self.sources.extend(allowed.filter_map(source));
        }
    }

    fn add_endpoints(&mut self, before: &Endpoints, now: &Endpoints) {
        for endpoint in changed(before, now).flat_map(|(_, both)| both).flatten() {
            self.sandboxes.insert(endpoint.sandbox.clone());
            self.stations.insert(endpoint.mac);
        }
    }

    fn add_sandboxes(&mut self, intent: &Intent) {
        let hidden =
            intent.networks.iter().map(|(vni, of)| (NetnsKey::Network(*vni), &of.endpoints));
        let physical = intent.physical.values().map(|of| (NetnsKey::Host, &of.endpoints));
        for (ns, endpoints) in hidden.chain(physical) {
            let is_whole = self.whole.contains(&ns);
            let kept = endpoints.values().filter(|e| is_whole || self.stations.contains(&e.mac));
            self.sandboxes.extend(kept.map(|endpoint| endpoint.sandbox.clone()));
        }
    }

    fn add_networks(&mut self, intent: &Intent) {
        for (vni, network) in &intent.networks {
            let is_kept = self.networks.contains(vni)
                || self.keeps_all_remotes(*vni)
                || self.stations.iter().any(|mac| network.remotes.contains_key(mac))
                || network.endpoints.values().any(|e| self.sandboxes.contains(&e.sandbox));
            self.networks.extend(is_kept.then_some(*vni));
        }
    }

    /// Where VXLAN comes in, every remote station is named.
    fn keeps_all_remotes(&self, vni: u32) -> bool {
        let naming = [NetnsKey::Host, NetnsKey::Tunnels, NetnsKey::Network(vni)];
        naming.iter().any(|ns| self.whole.contains(ns))
    }

    fn intent(&self, intent: &Intent) -> Intent {
        let network = |vni: &u32| Some((*vni, self.network(*vni, intent.networks.get(vni)?)));
        let physical = |(vni, of): (&u32, &PhysicalIntent)| {
            (
                *vni,
                PhysicalIntent { endpoints: self.endpoints(&of.endpoints), ..physical_frame(of) },
            )
        };
        let namespaces = [NetnsKey::Host, NetnsKey::Tunnels].into_iter();
        let namespaces = namespaces.chain(self.networks.iter().copied().map(NetnsKey::Network));
        let namespaces = namespaces.chain(self.sandboxes.iter().cloned().map(NetnsKey::Sandbox));
        Intent {
            underlay: intent.underlay.clone(),
            members: intent.members.clone(),
            tunnels: intent.tunnels.clone(),
            networks: self.networks.iter().filter_map(network).collect(),
            physical: intent.physical.iter().map(physical).collect(),
            tagged: intent.tagged.clone(),
            sandboxes: &intent.sandboxes & &self.sandboxes,
            rules: only(&intent.rules, namespaces),
        }
    }

    fn network(&self, vni: u32, network: &NetworkIntent) -> NetworkIntent {
        if self.whole.contains(&NetnsKey::Network(vni)) {
            return network.clone();
        }
        let stations = || self.stations.iter().copied();
        let is_kept = |one: &&Allowed| source(one).is_none_or(|from| self.sources.contains(&from));
        NetworkIntent {
            endpoints: self.endpoints(&network.endpoints),
            remotes: match self.keeps_all_remotes(vni) {
                true => network.remotes.clone(),
                false => only(&network.remotes, stations()),
            },
            routers: network.routers.clone(),
            policies: network.policies.as_ref().map(|policies| Policies {
                closed: only(&policies.closed, stations()),
                allowed: policies.allowed.iter().filter(is_kept).copied().collect(),
                watched: policies.watched,
            }),
            ..frame(network)
        }
    }

    fn endpoints(&self, all: &Endpoints) -> Endpoints {
        let kept = all.iter().filter(|(_, endpoint)| self.sandboxes.contains(&endpoint.sandbox));
        kept.map(|(key, endpoint)| (key.clone(), endpoint.clone())).collect()
    }
}

type Endpoints = BTreeMap<String, LocalEndpoint>;

/// A network without anybody on it: a change of this may concern everybody.
fn frame(network: &NetworkIntent) -> NetworkIntent {
    let watched = |of: &Policies| Policies { watched: of.watched, ..Policies::default() };
    NetworkIntent {
        name: network.name.clone(),
        gateways: network.gateways.clone(),
        uplink: network.uplink.clone(),
        routes: network.routes.clone(),
        policies: network.policies.as_ref().map(watched),
        endpoints: BTreeMap::new(),
        remotes: BTreeMap::new(),
        routers: BTreeMap::new(),
        ..*network
    }
}

fn physical_frame(network: &PhysicalIntent) -> PhysicalIntent {
    PhysicalIntent {
        name: network.name.clone(),
        parent: network.parent.clone(),
        gateways: network.gateways.clone(),
        endpoints: BTreeMap::new(),
        ..*network
    }
}

/// Whether elements are all in which they differ.
fn is_same_shape(a: &Tables, b: &Tables) -> bool {
    a.keys().eq(b.keys()) && a.values().zip(b.values()).all(|(a, b)| a.ruleset == b.ruleset)
}

fn source(allowed: &Allowed) -> Option<IpAddr> {
    match allowed {
        Allowed::Host(_, from) | Allowed::Port(_, from, _) => Some(*from),
        Allowed::Anybody(..) => None,
    }
}

fn only<K: Ord, V: Clone>(all: &BTreeMap<K, V>, keys: impl Iterator<Item = K>) -> BTreeMap<K, V> {
    keys.filter_map(|key| all.get(&key).map(|value| (key, value.clone()))).collect()
}

/// The keys at which two maps differ, with what each has there. They are walked side by side.
fn changed<'a, K: Ord, V: PartialEq>(
    left: &'a BTreeMap<K, V>,
    right: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, [Option<&'a V>; 2])> {
    let (mut left, mut right) = (left.iter().peekable(), right.iter().peekable());
    let all = iter::from_fn(move || {
        let both = left.peek().zip(right.peek());
        let order = both.map_or(Ordering::Equal, |((left, _), (right, _))| left.cmp(right));
        let next = [left.next_if(|_| order.is_le()), right.next_if(|_| order.is_ge())];
        let (key, _) = next[0].or(next[1])?;
        Some((key, next.map(|entry| entry.map(|(_, value)| value))))
    });
    all.filter(|(_, [left, right])| left != right)
}
