//! Narrows two intents to the part that a reconcile pass must handle.
//!
//! The part that two intents have in common produces the same objects in both states, so it adds no
//! step to the plan. That part is removed before either state is built, so a new endpoint is
//! planned as if it were the only one. `plan::laws` checks the result against the plan between the
//! full states.
//!
//! A namespace that is only partly in scope must not be read, because everything omitted would look
//! like leftovers. Its tables must not be rewritten either.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::ordset::DiffItem;
use imbl::{OrdMap, OrdSet};
use nft::{Rules, Tables};
use types::{Diff, MacAddr, side_by_side};

use crate::intent::{AllowRule, Intent, LocalEndpoint, NetworkIntent, PhysicalIntent, Policies};
use crate::state::NetnsKey;

/// The namespaces, endpoints and addresses that a reconcile pass handles.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// Namespaces that are entirely in scope.
    whole: BTreeSet<NetnsKey>,
    /// Sandboxes, each with all its endpoints.
    sandboxes: BTreeSet<String>,
    /// Sandboxes whose set elements change. That happens in every sandbox of a network when a
    /// service gains a backend.
    clients: BTreeSet<String>,
    /// Local and remote endpoints and routers, by MAC.
    macs: BTreeSet<MacAddr>,
    /// Underlay addresses of members.
    members: BTreeSet<IpAddr>,
    /// Source addresses, with all their allow rules.
    sources: BTreeSet<IpAddr>,
    /// Networks by VNI, even if none of their endpoints is in scope.
    networks: BTreeSet<u32>,
}

impl Scope {
    /// The scope that covers every difference between two intents.
    pub fn between(before: &Intent, current: &Intent) -> Self {
        let mut scope = Self::default();
        if std::ptr::eq(before, current) {
            return scope;
        }
        // Destructured, so that a new field causes a compile error here.
        let Intent {
            underlay,
            members,
            tunnels,
            hub,
            networks,
            physical,
            vlans: tagged,
            forwarding,
            routing,
            sandboxes,
            rules,
        } = current;
        let inside = |intent: &Intent| intent.tunnels.as_ref().map(|tunnels| tunnels.address);
        if *underlay != before.underlay || inside(current) != inside(before) {
            scope.whole.extend([NetnsKey::Host, NetnsKey::Tunnels]);
            scope.whole.extend(networks.keys().copied().map(NetnsKey::Network));
        }
        if (tagged, forwarding, routing) != (&before.vlans, &before.forwarding, &before.routing) {
            scope.add(NetnsKey::Host);
        }
        if *hub != before.hub {
            scope.add(NetnsKey::Host);
        }
        scope.add_members(before.members.changed(members), [before, current]);
        if *tunnels != before.tunnels {
            scope.add(NetnsKey::Tunnels);
        }
        for (vni, both) in before.networks.changed(networks) {
            scope.add_endpoints(both.map(|of| Some(&of?.endpoints)));
            match both {
                [Some(before), Some(current)] if frame(before) == frame(current) => {
                    scope.add_changes(*vni, before, current);
                }
                _ => scope.whole.extend([NetnsKey::Host, NetnsKey::Network(*vni)]),
            }
        }
        for (_, both) in before.physical.changed(physical) {
            scope.add_endpoints(both.map(|of| Some(&of?.endpoints)));
            if both[0].map(physical_frame) != both[1].map(physical_frame) {
                scope.add(NetnsKey::Host);
            }
        }
        for DiffItem::Add(name) | DiffItem::Remove(name) in before.sandboxes.diff(sandboxes) {
            scope.add(NetnsKey::Sandbox(name.clone()));
        }
        let mut compared = BTreeMap::new();
        let mut tables: Vec<_> = before.rules.changed(rules).take(FEW).collect();
        if tables.len() == FEW {
            tables = side_by_side(&before.rules, rules).collect();
        }
        for (ns, both) in tables {
            let compare = || (both[0] == both[1], is_same_shape(both));
            let (is_same, stays) = *compared.entry(pointer_key(both)).or_insert_with(compare);
            match ns {
                _ if is_same => {}
                NetnsKey::Host if stays => {}
                NetnsKey::Network(vni) if stays => _ = scope.networks.insert(*vni),
                NetnsKey::Sandbox(name) if stays && sandboxes.contains(name) => {
                    scope.clients.insert(name.clone());
                }
                _ => scope.add(ns.clone()),
            }
        }
        scope
    }

    /// Adds a whole namespace.
    pub fn add(&mut self, ns: NetnsKey) {
        if let NetnsKey::Sandbox(name) = &ns {
            self.sandboxes.insert(name.clone());
        }
        self.whole.insert(ns);
    }

    /// Adds a network's own objects, and the endpoints with these MACs.
    pub fn add_macs(&mut self, vni: u32, macs: impl IntoIterator<Item = MacAddr>) {
        self.networks.insert(vni);
        self.macs.extend(macs);
    }

    /// Whether the whole namespace is in scope.
    pub fn is_whole(&self, ns: &NetnsKey) -> bool {
        self.whole.contains(ns)
    }

    /// Reduces both intents to the scope. The scope first grows to include both ends of each veth,
    /// and each endpoint's network.
    pub fn narrow(&mut self, intents: [&Intent; 2]) -> [Intent; 2] {
        intents.iter().for_each(|intent| self.add_sandboxes(intent));
        intents.iter().for_each(|intent| self.add_networks(intent));
        let mut parts = intents.map(|intent| self.intent(intent));
        if !self.is_whole(&NetnsKey::Host) {
            let networks = parts.iter().flat_map(|part| part.networks.values());
            let vteps = networks.flat_map(NetworkIntent::vteps).map(|(_, vtep)| vtep);
            let addresses = vteps.chain(self.members.iter().copied()).collect();
            parts.iter_mut().for_each(|part| part.members = part.members.only(&addresses));
        }
        let clients = self.clients.iter().cloned().map(NetnsKey::Sandbox);
        let mut compared = BTreeMap::new();
        // Tables are large. If a table's shape is unchanged, keep only the elements that differ.
        for ns in clients.chain(self.networks.iter().copied().map(NetnsKey::Network)) {
            let both = intents.map(|intent| intent.rules.get(&ns));
            let ([Some(a), Some(b)], false) = (both, self.is_whole(&ns)) else { continue };
            let differ = || differences(a, b);
            for (part, tables) in
                parts.iter_mut().zip(compared.entry(pointer_key(both)).or_insert_with(differ))
            {
                if let NetnsKey::Sandbox(name) = &ns {
                    part.sandboxes.insert(name.clone());
                }
                part.rules.insert(ns.clone(), tables.clone());
            }
        }
        parts
    }

    /// Adds members, and the remote MACs on their hosts. A MAC's anti-spoofing element contains its
    /// host's ID, so the element can change when the member does.
    fn add_members(&mut self, addresses: BTreeSet<IpAddr>, intents: [&Intent; 2]) {
        if addresses.is_empty() {
            return;
        }
        for (vni, network) in intents.into_iter().flat_map(|intent| &intent.networks) {
            let there = network.vteps().filter(|(_, vtep)| addresses.contains(vtep));
            self.add_macs(*vni, there.map(|(mac, _)| mac));
        }
        self.members.extend(addresses);
    }

    fn add_changes(&mut self, vni: u32, before: &NetworkIntent, current: &NetworkIntent) {
        self.add_macs(vni, before.remotes.changed(&current.remotes).map(|(mac, _)| *mac));
        self.macs.extend(before.routers.changed(&current.routers).map(|(mac, _)| *mac));
        if let Some((before, current)) = before.policies.as_ref().zip(current.policies.as_ref()) {
            self.macs.extend(before.isolated.changed(&current.isolated).map(|(mac, _)| *mac));
            let allowed = before.allowed.symmetric_difference(&current.allowed);
            self.sources.extend(allowed.filter_map(source));
        }
    }

    fn add_endpoints(&mut self, both: [Option<&Endpoints>; 2]) {
        let none = Endpoints::new();
        let [before, current] = both.map(|of| of.unwrap_or(&none));
        for endpoint in before.changed(current).flat_map(|(_, both)| both).flatten() {
            self.add(NetnsKey::Sandbox(endpoint.sandbox.clone()));
            self.macs.insert(endpoint.mac);
        }
    }

    fn add_sandboxes(&mut self, intent: &Intent) {
        let hidden =
            intent.networks.iter().map(|(vni, of)| (NetnsKey::Network(*vni), &of.endpoints));
        let physical = intent.physical.values().map(|of| (NetnsKey::Host, &of.endpoints));
        for (ns, endpoints) in hidden.chain(physical) {
            let is_whole = self.whole.contains(&ns);
            let kept = endpoints.values().filter(|e| is_whole || self.macs.contains(&e.mac));
            self.sandboxes.extend(kept.map(|endpoint| endpoint.sandbox.clone()));
        }
    }

    fn add_networks(&mut self, intent: &Intent) {
        for (vni, network) in &intent.networks {
            let is_kept = self.networks.contains(vni)
                || self.keeps_all_remotes(*vni)
                || self.macs.iter().any(|mac| network.remotes.contains_key(mac))
                || network.endpoints.values().any(|e| self.sandboxes.contains(&e.sandbox));
            if is_kept {
                self.networks.insert(*vni);
            }
        }
    }

    /// Whether the scope needs all remote MACs of the network, because a namespace that lists them
    /// is entirely in scope.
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
        let namespaces = namespaces.chain(self.whole.iter().cloned());
        Intent {
            underlay: intent.underlay.clone(),
            members: intent.members.clone(),
            tunnels: intent.tunnels.clone(),
            hub: intent.hub.clone(),
            networks: self.networks.iter().filter_map(network).collect(),
            physical: intent.physical.iter().map(physical).collect(),
            vlans: intent.vlans.clone(),
            forwarding: intent.forwarding.clone(),
            routing: intent.routing.clone(),
            sandboxes: self.sandboxes.iter().filter(|s| intent.sandboxes.contains(*s)).collect(),
            rules: only(&intent.rules, namespaces),
        }
    }

    fn network(&self, vni: u32, network: &NetworkIntent) -> NetworkIntent {
        if self.whole.contains(&NetnsKey::Network(vni)) {
            return network.clone();
        }
        let macs = || self.macs.iter().copied();
        let is_kept =
            |one: &&AllowRule| source(one).is_none_or(|from| self.sources.contains(&from));
        NetworkIntent {
            endpoints: self.endpoints(&network.endpoints),
            remotes: if self.keeps_all_remotes(vni) {
                network.remotes.clone()
            } else {
                only(&network.remotes, macs())
            },
            // A multicast network keeps all routers, because its flood list has their VTEPs and two
            // routers may share a VTEP.
            routers: if network.multicast || self.keeps_all_remotes(vni) {
                network.routers.clone()
            } else {
                only(&network.routers, macs())
            },
            policies: network.policies.as_ref().map(|policies| Policies {
                isolated: only(&policies.isolated, macs()),
                allowed: policies.allowed.iter().filter(is_kept).copied().collect(),
                record_connections: policies.record_connections,
            }),
            ..frame(network)
        }
    }

    fn endpoints(&self, all: &Endpoints) -> Endpoints {
        let kept = all.iter().filter(|(_, endpoint)| self.sandboxes.contains(&endpoint.sandbox));
        kept.map(|(key, endpoint)| (key.clone(), endpoint.clone())).collect()
    }
}

/// If this many namespaces have changed tables, probably all have the same change. The scope then
/// walks all namespaces instead of diffing the maps, so that each distinct pair of tables is
/// compared only once.
const FEW: usize = 4;

type Endpoints = OrdMap<String, LocalEndpoint>;

/// A network's settings without its endpoints. A change here may affect every endpoint.
fn frame(network: &NetworkIntent) -> NetworkIntent {
    let watched = |of: &Policies| Policies {
        record_connections: of.record_connections,
        ..Policies::default()
    };
    NetworkIntent {
        name: network.name.clone(),
        gateways: network.gateways.clone(),
        uplink: network.uplink.clone(),
        routes: network.routes.clone(),
        floating: network.floating.clone(),
        policies: network.policies.as_ref().map(watched),
        restricted: network.restricted.as_ref().map(|_| OrdSet::new()),
        endpoints: OrdMap::new(),
        remotes: OrdMap::new(),
        routers: OrdMap::new(),
        ..*network
    }
}

fn physical_frame(network: &PhysicalIntent) -> PhysicalIntent {
    PhysicalIntent {
        name: network.name.clone(),
        parent: network.parent.clone(),
        floating: network.floating.clone(),
        gateways: network.gateways.clone(),
        endpoints: OrdMap::new(),
        ..*network
    }
}

/// Identifies a pair of tables by pointer. Most sandboxes share the same pair, which is compared
/// once.
fn pointer_key(both: [Option<&Tables>; 2]) -> impl Ord + use<> {
    both.map(|tables| tables.map(Arc::as_ptr))
}

/// For each of two tables with the same shape, the elements that the other lacks.
fn differences(a: &Tables, b: &Tables) -> [Tables; 2] {
    let both = a.iter().zip(b.values()).map(|((family, a), b)| {
        let [a, b] = Rules::differences([a, b]);
        ((*family, a), (*family, b))
    });
    <[_; 2]>::from(both.unzip()).map(Arc::new)
}

/// Whether the tables differ at most in their elements.
fn is_same_shape(both: [Option<&Tables>; 2]) -> bool {
    let [Some(a), Some(b)] = both else { return false };
    a.keys().eq(b.keys()) && a.values().zip(b.values()).all(|(a, b)| a.ruleset == b.ruleset)
}

fn source(allowed: &AllowRule) -> Option<IpAddr> {
    match allowed {
        AllowRule::Host(_, from) | AllowRule::Port(_, from, _) => Some(*from),
        AllowRule::AnySource(..) | AllowRule::Mesh(..) => None,
    }
}

fn only<K: Ord + Clone, V: Clone>(
    all: &OrdMap<K, V>,
    keys: impl Iterator<Item = K>,
) -> OrdMap<K, V> {
    keys.filter_map(|key| all.get(&key).map(|value| (key, value.clone()))).collect()
}
