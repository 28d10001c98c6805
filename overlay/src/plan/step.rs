//! The steps of a plan, their dependencies, and their one-line text form.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use nft::{Elements, Family, Table, elements_diff};
use types::MacAddr;

use crate::state::{
    FdbEntry, Hop, Link, LinkKind, NetnsKey, PolicyRule, Port, PublicKey, RouteKey, Secret, Vxlan,
    Wireguard, WireguardPeer,
};

/// One request to the kernel. Prints as one line. A plan can have five steps per remote endpoint,
/// so large fields are boxed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields say what the variants' names do")]
pub enum Step {
    /// Create a network's namespace or the WireGuard namespace, and mount it.
    AddNamespace { ns: NetnsKey },
    /// Unmount a network's namespace or the WireGuard namespace.
    DelNamespace { ns: NetnsKey },
    /// Write a file below `/proc/sys`.
    SetSysctl { ns: NetnsKey, path: String, value: String },
    /// Replace a table whole, in one transaction.
    WriteTable { ns: NetnsKey, family: Family, table: Box<Table> },
    /// Delete elements of sets and maps and add others. Sandboxes that have the same table share
    /// the change.
    ChangeElements { ns: NetnsKey, family: Family, change: Arc<ElementsChange> },
    /// Remove a table.
    DelTable { ns: NetnsKey, family: Family },
    /// Create a link that is not a veth.
    AddLink { ns: NetnsKey, name: String, link: Box<Link> },
    /// Create a veth pair.
    AddPair { near: Box<End>, far: Box<End> },
    /// Change a link's attributes.
    SetLink { ns: NetnsKey, name: String, change: Box<LinkChange> },
    /// Set the flags of a bridge port.
    SetPort { ns: NetnsKey, name: String, port: Port },
    /// Remove a link, and the other end of a veth pair with it.
    DelLink { ns: NetnsKey, name: String },
    /// Add an address to a link.
    AddAddress { ns: NetnsKey, device: String, address: IpNet },
    /// Remove an address from a link.
    DelAddress { ns: NetnsKey, device: String, address: IpNet },
    /// Add a route.
    AddRoute { ns: NetnsKey, key: RouteKey, hop: Hop },
    /// Remove a route.
    DelRoute { ns: NetnsKey, key: RouteKey, hop: Hop },
    /// Add a policy routing rule.
    AddRule { ns: NetnsKey, rule: PolicyRule },
    /// Remove a policy routing rule.
    DelRule { ns: NetnsKey, rule: PolicyRule },
    /// Add or replace an FDB entry.
    SetFdb { ns: NetnsKey, device: String, mac: MacAddr, entry: FdbEntry },
    /// Remove an FDB entry.
    DelFdb { ns: NetnsKey, device: String, mac: MacAddr, entry: FdbEntry },
    /// Add a VTEP to the flood list for multicast and broadcast.
    AddFlood { ns: NetnsKey, device: String, vtep: IpAddr },
    /// Remove a VTEP from the flood list.
    DelFlood { ns: NetnsKey, device: String, vtep: IpAddr },
    /// Add or replace a permanent neighbour entry.
    SetNeighbour { ns: NetnsKey, device: String, address: IpAddr, mac: MacAddr },
    /// Remove a permanent neighbour entry.
    DelNeighbour { ns: NetnsKey, device: String, address: IpAddr },
    /// Send a gratuitous ARP or an unsolicited neighbour advertisement, if a local sandbox may have
    /// cached another MAC.
    Announce { ns: NetnsKey, device: String, address: IpAddr, mac: MacAddr },
}

/// One end of a veth pair that is to be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct End {
    /// The namespace to create it in.
    pub ns: NetnsKey,
    /// Its name.
    pub name: String,
    /// Its attributes.
    pub link: Link,
}

/// Elements to add and to remove. A key that is in both gets a new value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ElementsChange {
    /// The elements to add.
    pub add: Elements,
    /// The elements to remove.
    pub remove: Elements,
}

impl ElementsChange {
    /// The change that turns `current` into `want`.
    pub fn between(current: &Elements, want: &Elements) -> Self {
        Self { add: elements_diff(want, current), remove: elements_diff(current, want) }
    }

    /// The number of elements added or removed.
    pub fn count(&self) -> usize {
        self.add.values().chain(self.remove.values()).map(BTreeSet::len).sum()
    }
}

/// New attributes for a link. `None` leaves an attribute unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the same as in `Link` and `Vxlan`")]
pub struct LinkChange {
    pub mac: Option<MacAddr>,
    pub mtu: Option<u32>,
    /// `Some(None)` takes the link out of its bridge.
    pub master: Option<Option<String>>,
    pub alias: Option<String>,
    pub local: Option<IpAddr>,
    pub wireguard: Option<WireguardChange>,
    pub up: Option<bool>,
}

/// New settings for a WireGuard device. `None` leaves a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the same as in `Wireguard`")]
pub struct WireguardChange {
    pub secret: Option<Secret>,
    pub port: Option<u16>,
    /// `None` removes a peer.
    pub peers: BTreeMap<PublicKey, Option<WireguardPeer>>,
}

impl WireguardChange {
    /// The change that turns `current` into `want`.
    pub fn between(current: &Wireguard, want: &Wireguard) -> Self {
        let gone = current.peers.keys().filter(|key| !want.peers.contains_key(*key));
        let new = want.peers.iter().filter(|(key, peer)| current.peers.get(*key) != Some(peer));
        Self {
            secret: (current.secret != want.secret).then(|| want.secret.clone()),
            port: (current.port != want.port).then_some(want.port),
            peers: gone
                .map(|key| (*key, None))
                .chain(new.map(|(key, peer)| (*key, Some(peer.clone()))))
                .collect(),
        }
    }
}

/// A kernel object that one step creates and later steps depend on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "named by their variants")]
pub enum Object {
    Namespace(NetnsKey),
    Link(NetnsKey, String),
    Table(NetnsKey, Family),
}

impl Step {
    /// The objects that later steps cannot rely on if this step fails.
    pub fn makes(&self) -> Vec<Object> {
        match self {
            Self::AddNamespace { ns } => vec![Object::Namespace(ns.clone())],
            Self::WriteTable { ns, family, .. } | Self::ChangeElements { ns, family, .. } => {
                vec![Object::Table(ns.clone(), *family)]
            }
            Self::AddLink { ns, name, .. } | Self::DelLink { ns, name } => {
                vec![Object::Link(ns.clone(), name.clone())]
            }
            Self::AddPair { near, far } => vec![
                Object::Link(near.ns.clone(), near.name.clone()),
                Object::Link(far.ns.clone(), far.name.clone()),
            ],
            _ => Vec::new(),
        }
    }

    /// The objects that this step depends on. A link that receives frames depends on its
    /// anti-spoofing rules.
    pub fn needs(&self) -> Vec<Object> {
        if matches!(self, Self::AddNamespace { .. }) {
            return Vec::new();
        }
        let mut needs = vec![Object::Namespace(self.ns().clone())];
        let link = |ns: &NetnsKey, name: &str| Object::Link(ns.clone(), name.to_string());
        match self {
            Self::AddLink { ns, link, .. } => match &link.kind {
                LinkKind::Vxlan(Vxlan { encrypted: true, .. }) => {
                    needs.push(Object::Table(NetnsKey::Tunnels, Family::Inet));
                    needs.push(Object::Table(ns.clone(), Family::Bridge));
                }
                LinkKind::Vxlan(_) | LinkKind::Tap => {
                    needs.push(Object::Table(NetnsKey::Host, Family::Inet));
                    needs.push(Object::Table(ns.clone(), Family::Bridge));
                }
                LinkKind::Wireguard(_) | LinkKind::Tun => {
                    needs.push(Object::Table(ns.clone(), Family::Inet))
                }
                _ => {}
            },
            Self::AddPair { near, far } => {
                needs.push(Object::Namespace(far.ns.clone()));
                needs.push(Object::Table(NetnsKey::Host, Family::Inet));
                if matches!(near.ns, NetnsKey::Network(_)) {
                    needs.push(Object::Table(near.ns.clone(), Family::Inet));
                    needs.push(Object::Table(near.ns.clone(), Family::Bridge));
                }
            }
            Self::SetLink { ns, name, change } => {
                needs.push(link(ns, name));
                // No step creates a host bridge. If it is missing, this step fails and the port
                // stays detached.
                if let Some(Some(master)) = &change.master
                    && *ns != NetnsKey::Host
                {
                    needs.push(link(ns, master));
                }
            }
            Self::SetPort { ns, name, .. } => needs.push(link(ns, name)),
            Self::AddAddress { ns, device, .. }
            | Self::SetFdb { ns, device, .. }
            | Self::AddFlood { ns, device, .. }
            | Self::SetNeighbour { ns, device, .. }
            | Self::Announce { ns, device, .. } => needs.push(link(ns, device)),
            Self::AddRoute { ns, hop, .. } => needs.push(link(ns, &hop.device)),
            Self::SetSysctl { ns, path, .. } => {
                needs.extend(sysctl_device(path).map(|device| link(ns, device)));
                if *ns == NetnsKey::Host && crate::forwarding::is_global_sysctl(path) {
                    needs.push(Object::Table(NetnsKey::Host, Family::Inet));
                }
            }
            _ => {}
        }
        needs
    }

    /// The namespaces that the step touches.
    pub fn namespaces(&self) -> BTreeSet<NetnsKey> {
        let objects = self.makes().into_iter().chain(self.needs());
        let of = objects.map(|object| match object {
            Object::Namespace(ns) | Object::Link(ns, _) | Object::Table(ns, _) => ns,
        });
        of.chain([self.ns().clone()]).collect()
    }

    /// Whether the step is a removal, and so succeeds if its object is already gone.
    pub fn removes(&self) -> bool {
        matches!(
            self,
            Self::DelNamespace { .. }
                | Self::DelTable { .. }
                | Self::DelLink { .. }
                | Self::DelAddress { .. }
                | Self::DelRoute { .. }
                | Self::DelRule { .. }
                | Self::DelFdb { .. }
                | Self::DelFlood { .. }
                | Self::DelNeighbour { .. }
        )
    }

    /// The namespace that the request is made in.
    pub fn ns(&self) -> &NetnsKey {
        match self {
            Self::AddNamespace { ns }
            | Self::DelNamespace { ns }
            | Self::SetSysctl { ns, .. }
            | Self::WriteTable { ns, .. }
            | Self::ChangeElements { ns, .. }
            | Self::DelTable { ns, .. }
            | Self::AddLink { ns, .. }
            | Self::SetLink { ns, .. }
            | Self::SetPort { ns, .. }
            | Self::DelLink { ns, .. }
            | Self::AddAddress { ns, .. }
            | Self::DelAddress { ns, .. }
            | Self::AddRoute { ns, .. }
            | Self::DelRoute { ns, .. }
            | Self::AddRule { ns, .. }
            | Self::DelRule { ns, .. }
            | Self::SetFdb { ns, .. }
            | Self::DelFdb { ns, .. }
            | Self::AddFlood { ns, .. }
            | Self::DelFlood { ns, .. }
            | Self::SetNeighbour { ns, .. }
            | Self::DelNeighbour { ns, .. }
            | Self::Announce { ns, .. } => ns,
            Self::AddPair { near, .. } => &near.ns,
        }
    }
}

/// The device that a sysctl belongs to; `None` if it applies to the whole namespace.
pub(crate) fn sysctl_device(path: &str) -> Option<&str> {
    let rest =
        path.strip_prefix("net/ipv4/conf/").or_else(|| path.strip_prefix("net/ipv6/conf/"))?;
    let (device, _) = rest.rsplit_once('/')?;
    (device != "all" && device != "default").then_some(device)
}

/// Whether a sysctl belongs to conntrack.
pub(crate) fn is_conntrack(path: &str) -> bool {
    path.starts_with("net/netfilter/nf_conntrack_")
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.ns())?;
        match self {
            Self::AddNamespace { .. } => f.write_str("add namespace"),
            Self::DelNamespace { .. } => f.write_str("remove namespace"),
            Self::SetSysctl { path, value, .. } => write!(f, "set {path} to {value}"),
            Self::WriteTable { family, table, .. } => {
                let n: usize = table.elements.values().map(BTreeSet::len).sum();
                write!(f, "write table {} overlayd ({n} elements)", family.as_str())
            }
            Self::ChangeElements { family, change, .. } => {
                write!(f, "change table {} overlayd:", family.as_str())?;
                for (sign, sets) in [('+', &change.add), ('-', &change.remove)] {
                    for (set, elements) in sets {
                        write!(f, " {sign}{set} {{ {} }}", nft::texts(elements).join(", "))?;
                    }
                }
                Ok(())
            }
            Self::DelTable { family, .. } => write!(f, "remove table {} overlayd", family.as_str()),
            Self::AddLink { name, link, .. } => write!(f, "add link {name} {}", Properties(link)),
            Self::AddPair { near, far } => write!(
                f,
                "add link {} {} to {} in {} {}",
                near.name,
                Properties(&near.link),
                far.name,
                far.ns,
                Properties(&far.link)
            ),
            Self::SetLink { name, change, .. } => write!(f, "set link {name}{change}"),
            Self::SetPort { name, port, .. } => write!(
                f,
                "set port {name} neigh_suppress {} learning {} flood {} bcast_flood {} mcast_flood {}{}",
                on_off(port.neigh_suppress),
                on_off(port.learning),
                on_off(port.unicast_flood),
                on_off(port.broadcast_flood),
                on_off(port.multicast_flood),
                if port.isolated { " isolated on" } else { "" }
            ),
            Self::DelLink { name, .. } => write!(f, "remove link {name}"),
            Self::AddAddress { device, address, .. } => write!(f, "add {address} on {device}"),
            Self::DelAddress { device, address, .. } => write!(f, "remove {address} from {device}"),
            Self::AddRoute { key, hop, .. } => write!(f, "add route {}", RouteText(key, hop)),
            Self::DelRoute { key, hop, .. } => write!(f, "remove route {}", RouteText(key, hop)),
            Self::AddRule { rule, .. } => write!(f, "add {rule}"),
            Self::DelRule { rule, .. } => write!(f, "remove {rule}"),
            Self::SetFdb { device, mac, entry, .. } => {
                write!(f, "set fdb {mac} on {device}{}", FdbText(entry))
            }
            Self::DelFdb { device, mac, entry, .. } => {
                write!(f, "remove fdb {mac} from {device}{}", FdbText(entry))
            }
            Self::AddFlood { device, vtep, .. } => write!(f, "flood {device} to {vtep}"),
            Self::DelFlood { device, vtep, .. } => write!(f, "no longer flood {device} to {vtep}"),
            Self::SetNeighbour { device, address, mac, .. } => {
                write!(f, "set neighbour {address} {mac} on {device}")
            }
            Self::DelNeighbour { device, address, .. } => {
                write!(f, "remove neighbour {address} from {device}")
            }
            Self::Announce { device, address, mac, .. } => {
                write!(f, "announce {address} {mac} on {device}")
            }
        }
    }
}

struct Properties<'a>(&'a Link);

impl fmt::Display for Properties<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0.kind {
            LinkKind::Bridge => f.write_str("bridge")?,
            LinkKind::Vxlan(v) => {
                write!(f, "vxlan {} port {}", v.vni, v.port)?;
                if let Some(local) = v.local {
                    write!(f, " local {local}")?;
                }
            }
            LinkKind::Veth { .. } => f.write_str("veth")?,
            LinkKind::Tap => f.write_str("tap")?,
            LinkKind::Tun => f.write_str("tun")?,
            LinkKind::Wireguard(w) => {
                write!(f, "wireguard port {} ({} peers)", w.port, w.peers.len())?;
            }
            LinkKind::Shared { parent, sharing } => write!(f, "{sharing} on {}", parent.name)?,
            LinkKind::Vlan(vlan) => write!(f, "vlan {} on {}", vlan.id, vlan.parent.name)?,
            LinkKind::Loopback => f.write_str("loopback")?,
            LinkKind::Other(kind) => f.write_str(kind)?,
        }
        if let Some(mac) = self.0.mac {
            write!(f, " address {mac}")?;
        }
        if let Some(mtu) = self.0.mtu {
            write!(f, " mtu {mtu}")?;
        }
        Ok(())
    }
}

impl fmt::Display for LinkChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(mac) = self.mac {
            write!(f, " address {mac}")?;
        }
        if let Some(mtu) = self.mtu {
            write!(f, " mtu {mtu}")?;
        }
        match &self.master {
            Some(Some(master)) => write!(f, " master {master}")?,
            Some(None) => f.write_str(" nomaster")?,
            None => {}
        }
        if let Some(alias) = &self.alias {
            write!(f, " alias {alias:?}")?;
        }
        if let Some(local) = self.local {
            write!(f, " local {local}")?;
        }
        if let Some(WireguardChange { secret, port, peers }) = &self.wireguard {
            if secret.is_some() {
                f.write_str(" key")?;
            }
            if let Some(port) = port {
                write!(f, " port {port}")?;
            }
            for (key, peer) in peers {
                let start = u32::from_be_bytes([key[0], key[1], key[2], key[3]]);
                write!(f, " {}peer {start:08x}", if peer.is_some() { "" } else { "no " })?;
            }
        }
        match self.up {
            Some(true) => f.write_str(" up"),
            Some(false) => f.write_str(" down"),
            None => Ok(()),
        }
    }
}

struct RouteText<'a>(&'a RouteKey, &'a Hop);

impl fmt::Display for RouteText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(key, hop) = self;
        write!(f, "{}{}", if hop.local { "local " } else { "" }, key.destination)?;
        if let Some(gateway) = hop.gateway {
            write!(f, " via {gateway}")?;
        }
        write!(f, " by {}", hop.device)?;
        if let Some(mtu) = hop.mtu {
            write!(f, " mtu {mtu}")?;
        }
        match key.table {
            RouteKey::MAIN => {}
            RouteKey::LOCAL => f.write_str(" in table local")?,
            table => write!(f, " in table {table:#x}")?,
        }
        let usual = RouteKey::new(key.table, key.destination).metric;
        if key.metric == usual { Ok(()) } else { write!(f, " metric {}", key.metric) }
    }
}

impl fmt::Display for PolicyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ipv6, priority, mark, mask, table } = self;
        let version = if *ipv6 { "IPv6" } else { "IPv4" };
        write!(f, "rule {priority} {version} fwmark {mark:#x}/{mask:#x} to table {table:#x}")
    }
}

struct FdbText<'a>(&'a FdbEntry);

impl fmt::Display for FdbText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(vtep) = self.0.vtep {
            write!(f, " to {vtep}")?;
        }
        if self.0.bridge { f.write_str(" in the bridge") } else { Ok(()) }
    }
}

fn on_off(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}
