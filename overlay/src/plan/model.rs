//! A model of each step's effect on a state. The diff uses it to know what the kernel deletes along
//! with an object.

use std::sync::Arc;

use nft::add_element;

use super::step::{End, LinkChange, Step, sysctl_device};
use crate::state::{Link, LinkKind, Namespace, NetnsKey, NodeState, Port};

/// Applies one step to a state.
pub(crate) fn apply(state: &mut NodeState, step: &Step) {
    match step {
        Step::DelNamespace { ns } => {
            let names: Vec<String> = state
                .namespaces
                .get(ns)
                .map(|n| n.links.keys().cloned().collect())
                .unwrap_or_default();
            for name in names {
                remove_link(state, ns, &name);
            }
            state.namespaces.remove(ns);
        }
        Step::DelLink { ns, name } => remove_link(state, ns, name),
        Step::AddPair { near, far } => {
            for End { ns, name, link } in [&**near, &**far] {
                let link = fresh(link);
                entry(state, ns).links.insert(name.clone(), link);
            }
        }
        Step::AddNamespace { ns } => _ = entry(state, ns),
        _ => apply_inside(entry(state, step.ns()), step),
    }
}

/// The namespace of that name; a new one has a loopback device, which is down.
pub(crate) fn entry<'s>(state: &'s mut NodeState, ns: &NetnsKey) -> &'s mut Namespace {
    let made = state.namespaces.entry(ns.clone()).or_insert_with(|| {
        let mut new = Namespace::default();
        if *ns != NetnsKey::Host {
            new.links.insert("lo".into(), Link { up: false, ..Link::loopback() });
        }
        Arc::new(new)
    });
    Arc::make_mut(made)
}

fn apply_inside(ns: &mut Namespace, step: &Step) {
    match step {
        Step::SetSysctl { path, value, .. } => {
            ns.sysctls.insert(path.clone(), value.clone());
        }
        Step::WriteTable { family, table, .. } => {
            ns.tables.insert(*family, (**table).clone());
        }
        Step::ChangeElements { family, change, .. } => {
            let Some(table) = ns.tables.get_mut(family) else { return };
            for (set, elements) in &change.remove {
                let present = table.elements.entry(set.clone()).or_default();
                elements.iter().for_each(|e| _ = present.remove(e));
            }
            for (set, elements) in &change.add {
                elements.iter().for_each(|e| add_element(&mut table.elements, set, e.clone()));
            }
            table.elements.retain(|_, elements| !elements.is_empty());
        }
        Step::DelTable { family, .. } => {
            ns.tables.remove(family);
        }
        Step::AddLink { name, link, .. } => {
            ns.links.insert(name.clone(), fresh(link));
        }
        Step::SetLink { name, change, .. } => {
            if let Some(link) = ns.links.get_mut(name) {
                let leaves = change.master.is_some();
                set_link(link, change);
                if leaves {
                    forget_port(ns, name);
                }
            }
        }
        Step::SetPort { name, port, .. } => {
            if let Some(link) = ns.links.get_mut(name) {
                link.port = Some(*port);
            }
        }
        Step::AddAddress { device, address, .. } => {
            ns.addresses.insert((device.clone(), *address));
        }
        Step::DelAddress { device, address, .. } => {
            ns.addresses.remove(&(device.clone(), *address));
        }
        Step::AddRoute { key, hop, .. } => {
            ns.routes.insert(*key, hop.clone());
        }
        Step::DelRoute { key, .. } => {
            ns.routes.remove(key);
        }
        Step::AddRule { rule, .. } => {
            ns.rules.insert(*rule);
        }
        Step::DelRule { rule, .. } => {
            ns.rules.remove(rule);
        }
        Step::SetFdb { device, mac, entry, .. } => {
            // A bridge maps each MAC to one port.
            ns.fdb.retain(|(other, known), entry| {
                let is_moved = known == mac && other != device;
                entry.bridge &= !is_moved;
                !is_moved || entry.vtep.is_some()
            });
            ns.fdb.insert((device.clone(), *mac), *entry);
        }
        Step::DelFdb { device, mac, .. } => {
            ns.fdb.remove(&(device.clone(), *mac));
        }
        Step::AddFlood { device, vtep, .. } => {
            ns.floods.insert((device.clone(), *vtep));
        }
        Step::DelFlood { device, vtep, .. } => {
            ns.floods.remove(&(device.clone(), *vtep));
        }
        Step::SetNeighbour { device, address, mac, .. } => {
            ns.neighbours.insert((device.clone(), *address), *mac);
        }
        Step::DelNeighbour { device, address, .. } => {
            ns.neighbours.remove(&(device.clone(), *address));
        }
        Step::AddNamespace { .. }
        | Step::Announce { .. }
        | Step::DelNamespace { .. }
        | Step::DelLink { .. }
        | Step::AddPair { .. } => {}
    }
}

/// A newly created link: down, and without a bridge.
fn fresh(link: &Link) -> Link {
    Link { up: false, master: None, port: None, alias: String::new(), ..link.clone() }
}

fn set_link(link: &mut Link, change: &LinkChange) {
    if change.mac.is_some() {
        link.mac = change.mac;
    }
    if change.mtu.is_some() {
        link.mtu = change.mtu;
    }
    if let Some(master) = &change.master {
        link.master.clone_from(master);
        link.port = master.as_ref().map(|_| Port::FRESH);
    }
    if let Some(alias) = &change.alias {
        link.alias.clone_from(alias);
    }
    if let (Some(local), LinkKind::Vxlan(vxlan)) = (change.local, &mut link.kind) {
        vxlan.local = Some(local);
    }
    if let (Some(change), LinkKind::Wireguard(wireguard)) = (&change.wireguard, &mut link.kind) {
        if let Some(secret) = &change.secret {
            wireguard.secret.clone_from(secret);
        }
        wireguard.port = change.port.unwrap_or(wireguard.port);
        for (key, peer) in &change.peers {
            match peer {
                Some(peer) => _ = wireguard.peers.insert(*key, peer.clone()),
                None => _ = wireguard.peers.remove(key),
            }
        }
    }
    if let Some(up) = change.up {
        link.up = up;
    }
}

/// Removes the bridge's FDB entries for a port that leaves the bridge.
pub(crate) fn forget_port(ns: &mut Namespace, name: &str) {
    for ((device, _), entry) in &mut ns.fdb {
        if device == name {
            entry.bridge = false;
        }
    }
    ns.fdb.retain(|_, entry| entry.bridge || entry.vtep.is_some());
}

fn remove_link(state: &mut NodeState, ns: &NetnsKey, name: &str) {
    let peer = state.link(ns, name).and_then(|link| match &link.kind {
        LinkKind::Veth { peer } => peer.clone(),
        _ => None,
    });
    for (ns, name) in peer.into_iter().chain([(ns.clone(), name.to_string())]) {
        if let Some(ns) = state.namespaces.get_mut(&ns) {
            remove_here(Arc::make_mut(ns), &name);
        }
    }
}

fn remove_here(ns: &mut Namespace, name: &str) {
    if ns.links.remove(name).is_none() {
        return;
    }
    ns.addresses.retain(|(device, _)| device != name);
    ns.routes.retain(|_, hop| hop.device != name);
    ns.fdb.retain(|(device, _), _| device != name);
    ns.floods.retain(|(device, _)| device != name);
    ns.neighbours.retain(|(device, _), _| device != name);
    ns.sysctls.retain(|path, _| sysctl_device(path) != Some(name));
    let ports: Vec<String> = ns
        .links
        .iter()
        .filter(|(_, link)| link.master.as_deref() == Some(name))
        .map(|(port, _)| port.clone())
        .collect();
    for port in ports {
        if let Some(link) = ns.links.get_mut(&port) {
            link.master = None;
            link.port = None;
        }
        forget_port(ns, &port);
    }
}
