//! One type for what should stand in the kernel and for what does stand there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use nft::{Family, Table};
use serde::{Deserialize, Serialize};
use words::MacAddr;

use crate::sharing::{Parent, Sharing, Tagged};

/// A network namespace that this crate works in.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NetnsKey {
    /// The one that the agent runs in.
    Host,
    /// The hidden one of the WireGuard device: what VXLAN sends from there has no other way.
    Tunnels,
    /// The hidden one of a network, by VNI.
    Network(u32),
    /// A sandbox, by name.
    Sandbox(String),
}

impl fmt::Display for NetnsKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host => f.write_str("host"),
            Self::Tunnels => f.write_str("tunnels"),
            Self::Network(vni) => write!(f, "net-{vni}"),
            Self::Sandbox(name) => write!(f, "sb-{name}"),
        }
    }
}

/// All that is ours in the kernel of one host, desired or observed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeState {
    /// By namespace. A network's namespace is ours to make and remove; a sandbox's is not. Shared between states: what is the same in two
    /// of them costs nothing to compare.
    pub namespaces: BTreeMap<NetnsKey, Arc<Namespace>>,
}

impl NodeState {
    /// The link of that name in a namespace.
    pub fn link(&self, ns: &NetnsKey, name: &str) -> Option<&Link> {
        self.namespaces.get(ns)?.links.get(name)
    }

    /// The same state, with what is equal in `other` shared with that: to compare the two costs little then.
    #[must_use]
    pub fn sharing(mut self, other: &Self) -> Self {
        for (key, namespace) in &mut self.namespaces {
            match other.namespaces.get(key) {
                Some(before) if before == namespace => *namespace = before.clone(),
                _ => {}
            }
        }
        self
    }

    /// A namespace to be changed; it is empty if there was none.
    pub fn namespace_mut(&mut self, ns: NetnsKey) -> &mut Namespace {
        Arc::make_mut(self.namespaces.entry(ns).or_default())
    }
}

/// All that is ours in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Namespace {
    /// By name.
    pub links: BTreeMap<String, Link>,
    /// By device, with prefix length. Link-local addresses that the kernel makes are not listed.
    pub addresses: BTreeSet<(String, IpNet)>,
    /// Routes of our protocol number.
    pub routes: BTreeMap<RouteKey, Hop>,
    /// Policy rules of our protocol number.
    pub rules: BTreeSet<PolicyRule>,
    /// Forwarding entries, by device and MAC.
    pub fdb: BTreeMap<(String, MacAddr), FdbEntry>,
    /// Where frames for a group go beside the local ports: by device, the underlay addresses that each is sent to.
    pub floods: BTreeSet<(String, IpAddr)>,
    /// Permanent neighbours, by device and address.
    pub neighbours: BTreeMap<(String, IpAddr), MacAddr>,
    /// By path below `/proc/sys`. Those nobody asked for are not observed.
    pub sysctls: BTreeMap<String, String>,
    /// The tables named `overlayd`, by family.
    pub tables: BTreeMap<Family, Table>,
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// What it is.
    pub kind: LinkKind,
    /// Its MAC; `None` in a desired link leaves the choice to the kernel.
    pub mac: Option<MacAddr>,
    /// Bytes of MTU; `None` in a desired link leaves the choice to the kernel.
    pub mtu: Option<u32>,
    /// Whether it is up.
    pub up: bool,
    /// The bridge it is a port of.
    pub master: Option<String>,
    /// How it behaves as a port.
    pub port: Option<Port>,
    /// Its alias: says whose it is to people.
    pub alias: String,
}

impl Link {
    /// The interface of a VLAN.
    pub(crate) fn tagged(tagged: &Tagged) -> Self {
        let alias = "overlayd".into();
        Self { kind: LinkKind::Tagged(tagged.clone()), alias, ..Self::loopback() }
    }

    /// Namespace and name of the other end of a veth, if that is known.
    pub fn far_end(&self) -> Option<&(NetnsKey, String)> {
        match &self.kind {
            LinkKind::Veth { peer } => peer.as_ref(),
            _ => None,
        }
    }

    /// The loopback device, up.
    pub(crate) fn loopback() -> Self {
        Self {
            kind: LinkKind::Loopback,
            mac: None,
            mtu: None,
            up: true,
            master: None,
            port: None,
            alias: String::new(),
        }
    }
}

/// What a link is. A link of another kind is replaced, not changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// A bridge.
    Bridge,
    /// A VXLAN device (RFC 7348).
    Vxlan(Vxlan),
    /// A TAP: another process has its other end, or none.
    Tap,
    /// A WireGuard device.
    Wireguard(Wireguard),
    /// One end of a veth pair.
    Veth {
        /// Namespace and name of the other end; `None` if it is not where we look.
        peer: Option<(NetnsKey, String)>,
    },
    /// One that shares an interface of the host's: macvlan or ipvlan.
    Shared {
        /// That interface.
        parent: Parent,
        /// How.
        sharing: Sharing,
    },
    /// One whose frames travel on another one, with a tag (IEEE 802.1Q).
    Tagged(Tagged),
    /// The loopback device, which every namespace has.
    Loopback,
    /// Anything else.
    Other(String),
}

/// Parameters of a VXLAN device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vxlan {
    /// Network identifier.
    pub vni: u32,
    /// Source of what it sends; `None` if not set. Can be changed in place within its family.
    pub local: Option<IpAddr>,
    /// UDP port, ours and theirs.
    pub port: u16,
    /// Whether it learns from what it receives: never, for ours.
    pub learning: bool,
    /// Whether its socket is in the namespace of the WireGuard device, and not in the host's.
    pub sealed: bool,
}

/// What a WireGuard device has been told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wireguard {
    /// This host's key, [clamped](Secret::clamped).
    pub secret: Secret,
    /// UDP port where it listens, on every address of the host.
    pub port: u16,
    /// The others, by their public keys.
    pub peers: BTreeMap<PublicKey, WireguardPeer>,
}

/// An X25519 public key.
pub type PublicKey = [u8; 32];

/// An X25519 private key. Printed as `[redacted]`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 32]);

impl Secret {
    /// The same key as the kernel keeps it: without the bits that say nothing (RFC 7748, section 5).
    #[must_use]
    pub fn clamped(&self) -> Self {
        let mut bytes = self.0;
        bytes[0] &= 0xf8;
        bytes[31] = bytes[31] & 0x7f | 0x40;
        Self(bytes)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret([redacted])")
    }
}

/// Another host, as a WireGuard device knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireguardPeer {
    /// Where it listens. The device goes by where it was heard from last, which is not observed.
    pub endpoint: Option<SocketAddr>,
    /// What it may send from, and what is sent to it.
    pub addresses: BTreeSet<Ipv6Addr>,
}

/// Flags of a bridge port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Port {
    /// ARP and ND requests for known neighbours are answered here and not sent out of it.
    pub neigh_suppress: bool,
    /// The bridge learns MACs from it.
    pub learning: bool,
    /// Unicast to MACs that the bridge does not know leaves by it.
    pub unicast_flood: bool,
    /// Broadcast leaves by it.
    pub broadcast_flood: bool,
    /// Multicast leaves by it.
    pub multicast_flood: bool,
}

impl Port {
    /// What the kernel gives a new port.
    pub const FRESH: Self = Self {
        neigh_suppress: false,
        learning: true,
        unicast_flood: true,
        broadcast_flood: true,
        multicast_flood: true,
    };
    /// The tunnel's: nothing goes out but what is known to be there.
    pub const TUNNEL: Self = Self {
        neigh_suppress: true,
        learning: false,
        unicast_flood: false,
        broadcast_flood: false,
        multicast_flood: false,
    };
    /// The tunnel's where frames for a group go to all hosts. What is asked of neighbours is answered here all the same.
    pub const MULTICAST_TUNNEL: Self =
        Self { broadcast_flood: true, multicast_flood: true, ..Self::TUNNEL };
    /// A sandbox's: it hears its neighbours on this host ask.
    pub const SANDBOX: Self = Self { learning: false, unicast_flood: false, ..Self::FRESH };
}

/// Which route: a table has one of ours for a destination and a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey {
    /// The table's number.
    pub table: u32,
    /// Where packets are bound for.
    pub destination: IpNet,
    /// Of several routes the one with the least is taken.
    pub metric: u32,
}

impl RouteKey {
    /// The table of all that no rule says otherwise about (`linux/rtnetlink.h` RT_TABLE_MAIN).
    pub const MAIN: u32 = 254;
    /// The table of what is for this namespace itself (RT_TABLE_LOCAL).
    pub const LOCAL: u32 = 255;

    /// With the metric that the kernel gives a route that names none: 0, or 1024 for IPv6 (`linux/ipv6_route.h` IP6_RT_PRIO_USER).
    pub fn new(table: u32, destination: IpNet) -> Self {
        let metric = if destination.addr().is_ipv4() { 0 } else { 1024 };
        Self { table, destination, metric }
    }

    /// A route of the main table.
    pub fn main(destination: IpNet) -> Self {
        Self::new(Self::MAIN, destination)
    }
}

/// Where a route goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hop {
    /// By this device.
    pub device: String,
    /// To this neighbour, if not straight to the destination. An IPv4 route may have an IPv6 neighbour (RFC 5549).
    pub gateway: Option<IpAddr>,
    /// Nowhere: it is for this namespace itself.
    pub local: bool,
}

impl Hop {
    /// By a neighbour on a device.
    pub(crate) fn via(device: impl Into<String>, gateway: IpAddr) -> Self {
        Self { device: device.into(), gateway: Some(gateway), local: false }
    }
}

/// Leads packets with a mark to a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyRule {
    /// Whether it is for IPv6; it is for one protocol.
    pub ipv6: bool,
    /// Rules are gone through by it, the least first.
    pub priority: u32,
    /// The mark.
    pub mark: u32,
    /// Its bits that count.
    pub mask: u32,
    /// The table's number.
    pub table: u32,
}

impl PolicyRule {
    /// Priority of our rules: after the local table's (0), before the main table's (32766).
    pub const PRIORITY: u32 = 1110;
}

/// What is known of a MAC on a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FdbEntry {
    /// In the device's own table: the underlay address that frames are sent to.
    pub vtep: Option<IpAddr>,
    /// In the bridge's table: frames leave by this port.
    pub bridge: bool,
}
