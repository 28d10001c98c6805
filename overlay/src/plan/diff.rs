//! Computes the plan between two states.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use nft::{Elements, Family, elements_diff};

use super::Plan;
use super::model::{apply, entry};
use super::step::{
    ElementsChange, End, LinkChange, Step, WireguardChange, is_conntrack, sysctl_device,
};
use crate::names::BRIDGE;
use crate::state::{LinkKind, Namespace, NetnsKey, NodeState, Vxlan};

/// The steps that turn `observed` into `desired`. Pure and total; empty if nothing differs.
pub fn diff(desired: &NodeState, observed: &NodeState) -> Plan {
    let mut pass = Pass { desired, observed, current: observed.clone(), steps: Vec::new() };
    if observed.namespaces.len() == desired.namespaces.len() && pass.changed_namespaces().is_empty()
    {
        return Plan::default();
    }
    pass.namespaces();
    pass.sysctls(SysctlPhase::First);
    pass.tables();
    pass.sysctls(SysctlPhase::AfterTables);
    pass.elements_of_sandboxes();
    pass.replaced_links();
    pass.new_links();
    pass.changed_links();
    pass.sysctls(SysctlPhase::AfterLinks);
    pass.addresses();
    pass.stale_fdb();
    pass.fdb_and_neighbours();
    pass.links_up();
    pass.routes();
    pass.rules();
    pass.announcements();
    pass.removals();
    Plan { steps: pass.steps }
}

/// The point in a plan at which a sysctl is set.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SysctlPhase {
    /// Namespace-wide settings, from which new links and conntrack entries take their defaults.
    First,
    /// The host's forwarding, after the rules that restrict it.
    AfterTables,
    /// A link's own settings, and those of conntrack if the tables must load its module first.
    AfterLinks,
}

impl SysctlPhase {
    fn for_setting(ns: &NetnsKey, path: &str, exists: bool) -> Self {
        if sysctl_device(path).is_some() || (is_conntrack(path) && !exists) {
            Self::AfterLinks
        } else if *ns == NetnsKey::Host && crate::forwarding::is_global_sysctl(path) {
            Self::AfterTables
        } else {
            Self::First
        }
    }
}

/// Builds a plan. It tracks the state after the steps so far, to see what each step deletes
/// implicitly.
struct Pass<'a> {
    desired: &'a NodeState,
    observed: &'a NodeState,
    current: NodeState,
    steps: Vec<Step>,
}

impl<'a> Pass<'a> {
    fn push(&mut self, step: Step) {
        apply(&mut self.current, &step);
        self.steps.push(step);
    }

    fn push_all(&mut self, steps: Vec<Step>) {
        steps.into_iter().for_each(|step| self.push(step));
    }

    /// The desired namespaces that may need changes. Those that both states share by pointer are
    /// skipped.
    fn changed_namespaces(&self) -> Vec<(&'a NetnsKey, &'a Namespace)> {
        let differing = differing(&self.desired.namespaces, &self.current.namespaces, Arc::ptr_eq);
        differing.map(|(ns, want)| (ns, &**want)).collect()
    }

    fn current_namespace(&self, ns: &NetnsKey) -> Option<&Namespace> {
        self.current.namespaces.get(ns).map(|ns| &**ns)
    }

    /// The entries of one map of a desired namespace that are currently missing or different.
    fn lacking<K: Ord, V: PartialEq>(
        &self,
        ns: &NetnsKey,
        want: &'a Namespace,
        part: fn(&Namespace) -> &BTreeMap<K, V>,
    ) -> Vec<(&'a K, &'a V)> {
        let actual = self.current_namespace(ns).map(part);
        actual.map_or_else(
            || part(want).iter().collect(),
            |actual| differing(part(want), actual, PartialEq::eq).collect(),
        )
    }

    fn namespaces(&mut self) {
        for (ns, _) in self.changed_namespaces() {
            match ns {
                _ if self.current_namespace(ns).is_some() => {}
                NetnsKey::Network(_) | NetnsKey::Tunnels => {
                    self.push(Step::AddNamespace { ns: ns.clone() });
                }
                // A plan never creates a sandbox. If it is missing, its steps fail and report that.
                _ => _ = entry(&mut self.current, ns),
            }
        }
    }

    fn sysctls(&mut self, phase: SysctlPhase) {
        for (ns, want) in self.changed_namespaces() {
            for (path, value) in &want.sysctls {
                let current =
                    self.current_namespace(ns).and_then(|namespace| namespace.sysctls.get(path));
                let is_due = SysctlPhase::for_setting(ns, path, current.is_some()) == phase;
                if is_due && current != Some(value) {
                    let path = path.clone();
                    let value = value.clone();
                    self.push(Step::SetSysctl { ns: ns.clone(), path, value });
                }
            }
        }
    }

    /// Writes tables, and adds elements outside sandboxes. Stale elements stay until the links that
    /// they filter are removed.
    ///
    /// Changed values in the host's table come last. They may redirect a published port to another
    /// network, whose table must have the port's backends by then.
    fn tables(&mut self) {
        let mut redirections = Vec::new();
        for (ns, want) in self.changed_namespaces() {
            for (family, table) in &want.tables {
                let ns = ns.clone();
                let family = *family;
                let step = match self.current_namespace(&ns).and_then(|n| n.tables.get(&family)) {
                    Some(actual) if actual.shape == table.shape => {
                        if matches!(ns, NetnsKey::Sandbox(_)) {
                            continue;
                        }
                        let add = elements_diff(&table.elements, &actual.elements);
                        if add.is_empty() {
                            continue;
                        }
                        let remove = table.displaced(&add, &actual.elements);
                        let redirects = ns == NetnsKey::Host && !remove.is_empty();
                        let change = Arc::new(ElementsChange { add, remove });
                        let step = Step::ChangeElements { ns, family, change };
                        if redirects {
                            redirections.push(step);
                            continue;
                        }
                        step
                    }
                    _ => Step::WriteTable { ns, family, table: Box::new(table.clone()) },
                };
                self.push(step);
            }
        }
        self.push_all(redirections);
    }

    /// Updates the elements in sandboxes. None of these elements protects a link, so additions and
    /// removals happen together, and a backend is withdrawn before its link is deleted. Sandboxes
    /// that share their current and desired states are compared only once.
    fn elements_of_sandboxes(&mut self) {
        let mut shared_changes = BTreeMap::new();
        for (ns, want) in self.changed_namespaces() {
            let (NetnsKey::Sandbox(_), Some(actual)) = (ns, self.current.namespaces.get_mut(ns))
            else {
                continue;
            };
            // Keep the old `Arc` alive, because its address is part of the key.
            let (_previous, changes, then) =
                shared_changes.entry([Arc::as_ptr(actual), want]).or_insert_with(|| {
                    let (changes, then) = with_elements(actual, &self.desired.namespaces[ns]);
                    (actual.clone(), changes, then)
                });
            *actual = then.clone();
            let step = |(family, change)| Step::ChangeElements { ns: ns.clone(), family, change };
            self.steps.extend(changes.iter().cloned().map(step));
        }
    }

    fn replaced_links(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            for (name, link) in self.lacking(ns, want, |ns| &ns.links) {
                let unfit = self
                    .current
                    .link(ns, name)
                    .is_some_and(|actual| !changeable(&actual.kind, &link.kind));
                if unfit {
                    self.push(Step::DelLink { ns: ns.clone(), name: name.clone() });
                }
            }
        }
    }

    fn new_links(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            // The bridge is created before its ports, because its name sorts first.
            for (name, link) in self.lacking(ns, want, |ns| &ns.links) {
                if self.current.link(ns, name).is_some() {
                    continue;
                }
                let end = End { ns: ns.clone(), name: name.clone(), link: link.clone() };
                match &link.kind {
                    LinkKind::Veth { peer: Some((far_ns, far_name)) } => {
                        // If one end is in a network's namespace, create the pair from there. The
                        // loop skips the second end, because it exists by then.
                        let far = self.desired.link(far_ns, far_name);
                        let Some(far) = far.map(|link| End {
                            ns: far_ns.clone(),
                            name: far_name.clone(),
                            link: link.clone(),
                        }) else {
                            continue;
                        };
                        let (near, far) = if matches!(far_ns, NetnsKey::Network(_)) {
                            (far, end)
                        } else {
                            (end, far)
                        };
                        self.push(Step::AddPair { near: Box::new(near), far: Box::new(far) });
                    }
                    LinkKind::Loopback | LinkKind::Veth { peer: None } | LinkKind::Other(_) => {}
                    // A macvlan or ipvlan link on the host is created only when a container engine
                    // requests it.
                    LinkKind::Shared { .. } if *ns == NetnsKey::Host => {}
                    LinkKind::Shared { .. }
                    | LinkKind::Vlan(_)
                    | LinkKind::Bridge
                    | LinkKind::Vxlan(_)
                    | LinkKind::Tap
                    | LinkKind::Tun
                    | LinkKind::Wireguard(_) => {
                        let End { ns, name, link } = end;
                        self.push(Step::AddLink { ns, name, link: Box::new(link) });
                    }
                }
            }
        }
    }

    fn changed_links(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            for (name, link) in self.lacking(ns, want, |ns| &ns.links) {
                let Some(actual) = self.current.link(ns, name) else { continue };
                let change = LinkChange {
                    mac: link.mac.filter(|_| link.mac != actual.mac),
                    mtu: link.mtu.filter(|_| link.mtu != actual.mtu),
                    master: (link.master != actual.master).then(|| link.master.clone()),
                    alias: (link.alias != actual.alias).then(|| link.alias.clone()),
                    local: changed_local(&link.kind, &actual.kind),
                    wireguard: changed_wireguard(&link.kind, &actual.kind),
                    up: (actual.up && !link.up).then_some(false),
                };
                if change != LinkChange::default() {
                    let change = Box::new(change);
                    self.push(Step::SetLink { ns: ns.clone(), name: name.clone(), change });
                }
                let actual = self.current.link(ns, name).and_then(|link| link.port);
                if let Some(port) = link.port.filter(|_| link.port != actual) {
                    self.push(Step::SetPort { ns: ns.clone(), name: name.clone(), port });
                }
            }
        }
    }

    fn addresses(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            for key in &want.addresses {
                if !self.current_namespace(ns).is_some_and(|n| n.addresses.contains(key)) {
                    let (device, address) = key.clone();
                    self.push(Step::AddAddress { ns: ns.clone(), device, address });
                }
            }
        }
    }

    /// Removes stale FDB entries early. A bridge has one entry per MAC, so an old entry must not be
    /// deleted after its MAC has moved.
    fn stale_fdb(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            let Some(actual) = self.current_namespace(ns) else { continue };
            let stale = without(&actual.fdb, &want.fdb);
            let steps = stale.map(|((device, mac), entry)| {
                let device = device.clone();
                let mac = *mac;
                let entry = *entry;
                Step::DelFdb { ns: ns.clone(), device, mac, entry }
            });
            self.push_all(steps.collect());
        }
    }

    fn fdb_and_neighbours(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            for (key, entry) in self.lacking(ns, want, |ns| &ns.fdb) {
                if !self.is_awaited(ns, &key.0) {
                    let (device, mac) = key.clone();
                    // Add the step without applying it to the model. No later decision reads the
                    // FDB, and the model would search the whole FDB for each entry.
                    self.steps.push(Step::SetFdb { ns: ns.clone(), device, mac, entry: *entry });
                }
            }
            for flood in &want.floods {
                if !self.current_namespace(ns).is_some_and(|n| n.floods.contains(flood)) {
                    let (device, vtep) = flood.clone();
                    self.push(Step::AddFlood { ns: ns.clone(), device, vtep });
                }
            }
            for (key, mac) in self.lacking(ns, want, |ns| &ns.neighbours) {
                let (device, address) = key.clone();
                self.push(Step::SetNeighbour { ns: ns.clone(), device, address, mac: *mac });
            }
        }
    }

    /// Whether a desired link is created on a container engine's request, and does not exist yet.
    fn is_awaited(&self, ns: &NetnsKey, name: &str) -> bool {
        let wanted = self.desired.link(ns, name).map(|link| &link.kind);
        matches!(wanted, Some(LinkKind::Veth { peer: None }))
            && self.current.link(ns, name).is_none()
    }

    fn links_up(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            for (name, link) in self.lacking(ns, want, |ns| &ns.links) {
                if link.up && self.current.link(ns, name).is_some_and(|actual| !actual.up) {
                    let change = Box::new(LinkChange { up: Some(true), ..LinkChange::default() });
                    self.push(Step::SetLink { ns: ns.clone(), name: name.clone(), change });
                }
            }
        }
    }

    fn routes(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            // Add on-link routes first, because the kernel accepts a gateway only if an on-link
            // route covers it.
            let (on_link, others): (Vec<_>, Vec<_>) =
                want.routes.iter().partition(|(_, hop)| hop.gateway.is_none());
            for (key, hop) in on_link.into_iter().chain(others) {
                let ns = ns.clone();
                let key = *key;
                let actual = self.current_namespace(&ns).and_then(|n| n.routes.get(&key)).cloned();
                if actual.as_ref() == Some(hop) {
                    continue;
                }
                if let Some(hop) = actual {
                    self.push(Step::DelRoute { ns: ns.clone(), key, hop });
                }
                self.push(Step::AddRoute { ns, key, hop: hop.clone() });
            }
        }
    }

    /// Adds policy rules, after the routes in the tables that they select.
    fn rules(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            for rule in &want.rules {
                if !self.current_namespace(ns).is_some_and(|n| n.rules.contains(rule)) {
                    self.push(Step::AddRule { ns: ns.clone(), rule: *rule });
                }
            }
        }
    }

    /// Announces new neighbours, because existing sandboxes may cache an old MAC for tens of
    /// seconds.
    fn announcements(&mut self) {
        for (ns, want) in self.changed_namespaces() {
            let Some(before) = self.observed.namespaces.get(ns) else { continue };
            if !before.links.contains_key(BRIDGE) {
                continue;
            }
            let new = differing(&want.neighbours, &before.neighbours, PartialEq::eq);
            for ((device, address), mac) in new {
                // Skip link-local addresses, which never change their MAC. Each is derived from its
                // MAC, or belongs to the mesh's placeholder neighbour.
                let is_fixed = matches!(address, IpAddr::V6(a) if a.is_unicast_link_local());
                if !is_fixed {
                    self.push(Step::Announce {
                        ns: ns.clone(),
                        device: device.clone(),
                        address: *address,
                        mac: *mac,
                    });
                }
            }
        }
    }

    fn removals(&mut self) {
        let nothing = Namespace::default();
        let differing = differing(&self.current.namespaces, &self.desired.namespaces, Arc::ptr_eq);
        let keys: Vec<NetnsKey> = differing.map(|(ns, _)| ns.clone()).collect();
        // The host's link to the hub must outlive the flood entries that are routed through it.
        for ns in &keys {
            self.stale_floods(ns);
        }
        for ns in keys {
            let wanted = self.desired.namespaces.get(&ns);
            let want = wanted.map_or(&nothing, |want| &**want);
            self.stale_leaves(&ns, want);
            self.stale_links(&ns, want);
            self.stale_tables(&ns, want);
            if wanted.is_none() && matches!(ns, NetnsKey::Network(_) | NetnsKey::Tunnels) {
                self.push(Step::DelNamespace { ns });
            }
        }
    }

    fn stale_floods(&mut self, ns: &NetnsKey) {
        let (Some(actual), Some(want)) =
            (self.current_namespace(ns), self.desired.namespaces.get(ns))
        else {
            return;
        };
        let stale = actual.floods.difference(&want.floods);
        let stale = stale.filter(|(device, _)| want.links.contains_key(device)).cloned();
        let steps = stale.map(|(device, vtep)| Step::DelFlood { ns: ns.clone(), device, vtep });
        self.push_all(steps.collect());
    }

    fn stale_leaves(&mut self, ns: &NetnsKey, want: &Namespace) {
        let Some(actual) = self.current_namespace(ns) else { return };
        let stays = |device: &String| want.links.contains_key(device);
        let mut steps = Vec::new();
        // Remove policy rules before the routes in the tables that they select.
        for rule in actual.rules.difference(&want.rules) {
            steps.push(Step::DelRule { ns: ns.clone(), rule: *rule });
        }
        for (key, hop) in without(&actual.routes, &want.routes) {
            steps.push(Step::DelRoute { ns: ns.clone(), key: *key, hop: hop.clone() });
        }
        let neighbours = without(&actual.neighbours, &want.neighbours).map(|(key, _)| key);
        for (device, address) in neighbours.filter(|(device, _)| stays(device)).cloned() {
            steps.push(Step::DelNeighbour { ns: ns.clone(), device, address });
        }
        let addresses = actual.addresses.difference(&want.addresses);
        let addresses = addresses
            .filter(|(device, net)| !want.tolerated.contains(&(device.clone(), net.addr())));
        for (device, address) in addresses.filter(|(device, _)| stays(device)).cloned() {
            steps.push(Step::DelAddress { ns: ns.clone(), device, address });
        }
        self.push_all(steps);
    }

    /// Removes unwanted links. The kernel deletes their addresses, routes and entries with them.
    fn stale_links(&mut self, ns: &NetnsKey, want: &Namespace) {
        let Some(actual) = self.current_namespace(ns) else { return };
        let stale = without(&actual.links, &want.links);
        let stale = stale.filter(|(_, link)| link.kind != LinkKind::Loopback);
        let mut stale: Vec<String> = stale.map(|(name, _)| name.clone()).collect();
        // Remove ports before their bridge.
        stale.sort_by_key(|name| name == BRIDGE);
        for name in stale {
            // The link may already have been deleted with its veth peer.
            if self.current.link(ns, &name).is_some() {
                self.push(Step::DelLink { ns: ns.clone(), name });
            }
        }
    }

    fn stale_tables(&mut self, ns: &NetnsKey, want: &Namespace) {
        let Some(actual) = self.current_namespace(ns) else { return };
        let stale = actual.tables.iter().filter_map(|(family, table)| {
            let ns = ns.clone();
            let family = *family;
            let Some(wanted) = want.tables.get(&family) else {
                return Some(Step::DelTable { ns, family });
            };
            let remove = elements_diff(&table.elements, &wanted.elements);
            let change = Arc::new(ElementsChange { add: Elements::new(), remove });
            (change.count() > 0).then_some(Step::ChangeElements { ns, family, change })
        });
        self.push_all(stale.collect());
    }
}

/// The element changes for tables whose shape is unchanged, and the resulting namespace. That
/// namespace is `want` itself if nothing else differs.
fn with_elements(
    actual: &Namespace,
    want: &Arc<Namespace>,
) -> (Vec<(Family, Arc<ElementsChange>)>, Arc<Namespace>) {
    let mut changes = Vec::new();
    let mut then = actual.clone();
    for (family, table) in &mut then.tables {
        let wanted = want
            .tables
            .get(family)
            .filter(|wanted| wanted.shape == table.shape && *wanted != table);
        if let Some(wanted) = wanted {
            let change = ElementsChange::between(&table.elements, &wanted.elements);
            if change.count() > 0 {
                changes.push((*family, Arc::new(change)));
            }
            table.elements.clone_from(&wanted.elements);
        }
    }
    (changes, if then == **want { want.clone() } else { Arc::new(then) })
}

/// The entries of `of` that are missing or different in `other`. The maps can be large, so it walks
/// both in order instead of doing lookups.
fn differing<'a, K: Ord, V>(
    of: &'a BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
    is_same: fn(&V, &V) -> bool,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    let mut other = other.iter().peekable();
    of.iter().filter(move |(key, value)| {
        while other.next_if(|(before, _)| before < key).is_some() {}
        !other.next_if(|(same, _)| same == key).is_some_and(|(_, also)| is_same(value, also))
    })
}

/// The entries of `of` whose keys are not in `other`.
fn without<'a, K: Ord, V>(
    of: &'a BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    differing(of, other, |_, _| true)
}

/// Whether a link can be changed from one kind to the other in place.
fn changeable(actual: &LinkKind, want: &LinkKind) -> bool {
    match (actual, want) {
        (LinkKind::Vxlan(actual), LinkKind::Vxlan(want)) => {
            let family = |a: Option<IpAddr>| a.map(|a| a.is_ipv4());
            let made = |v: &Vxlan| (v.vni, v.port, v.learning, v.encrypted);
            made(actual) == made(want) && family(actual.local) == family(want.local)
        }
        (LinkKind::Wireguard(_), LinkKind::Wireguard(_)) => true,
        _ => actual == want,
    }
}

fn changed_wireguard(want: &LinkKind, actual: &LinkKind) -> Option<WireguardChange> {
    match (want, actual) {
        (LinkKind::Wireguard(want), LinkKind::Wireguard(actual)) if want != actual => {
            Some(WireguardChange::between(actual, want))
        }
        _ => None,
    }
}

fn changed_local(want: &LinkKind, actual: &LinkKind) -> Option<IpAddr> {
    match (want, actual) {
        (LinkKind::Vxlan(want), LinkKind::Vxlan(actual)) => {
            want.local.filter(|_| want.local != actual.local)
        }
        _ => None,
    }
}
