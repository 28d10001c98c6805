//! [`NodeState`], the one type for both desired and observed kernel state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use nft::{Family, Table};
use serde::{Deserialize, Serialize};
use types::MacAddr;

use crate::sharing::{Parent, Sharing, Vlan};

/// A network namespace that this crate works in.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NetnsKey {
    /// The namespace that the agent runs in.
    Host,
    /// The hidden namespace of the WireGuard device. VXLAN sent from there has no other route.
    Tunnels,
    /// The hidden namespace of a network, by VNI.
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

/// All kernel objects that overlayd manages on one host, desired or observed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeState {
    /// The objects by namespace. A plan creates and removes the namespaces of networks and of
    /// WireGuard, but not those of sandboxes. States share equal namespaces, so comparing them is
    /// cheap.
    pub namespaces: BTreeMap<NetnsKey, Arc<Namespace>>,
}

impl NodeState {
    /// The link of that name in a namespace.
    pub fn link(&self, ns: &NetnsKey, name: &str) -> Option<&Link> {
        self.namespaces.get(ns)?.links.get(name)
    }

    /// Shares every namespace that is equal in `other`, which makes later comparisons cheap.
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

    /// Returns a namespace for modification, and inserts an empty one if it is missing.
    pub fn namespace_mut(&mut self, ns: NetnsKey) -> &mut Namespace {
        Arc::make_mut(self.namespaces.entry(ns).or_default())
    }
}

/// All kernel objects that overlayd manages in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Namespace {
    /// Links, by name.
    pub links: BTreeMap<String, Link>,
    /// Addresses with their prefix length, by device. The kernel's automatic link-local addresses
    /// are not listed.
    pub addresses: BTreeSet<(String, IpNet)>,
    /// Addresses that are neither added nor removed, by device. Only a desired state has any.
    pub tolerated: BTreeSet<(String, IpAddr)>,
    /// Routes of our protocol number.
    pub routes: BTreeMap<RouteKey, Hop>,
    /// Policy rules of our protocol number.
    pub rules: BTreeSet<PolicyRule>,
    /// Forwarding entries, by device and MAC.
    pub fdb: BTreeMap<(String, MacAddr), FdbEntry>,
    /// The VTEPs that multicast and broadcast are copied to, by device.
    pub floods: BTreeSet<(String, IpAddr)>,
    /// Permanent neighbours, by device and address.
    pub neighbours: BTreeMap<(String, IpAddr), MacAddr>,
    /// Sysctls, by path below `/proc/sys`. Only the desired ones are observed.
    pub sysctls: BTreeMap<String, String>,
    /// The tables named `overlayd`, by family.
    pub tables: BTreeMap<Family, Table>,
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// The link type and its parameters.
    pub kind: LinkKind,
    /// Its MAC; `None` in a desired link leaves the choice to the kernel.
    pub mac: Option<MacAddr>,
    /// The MTU in bytes; `None` in a desired link leaves the choice to the kernel.
    pub mtu: Option<u32>,
    /// Whether it is up.
    pub up: bool,
    /// The bridge it is a port of.
    pub master: Option<String>,
    /// Its bridge port flags.
    pub port: Option<Port>,
    /// Its alias, which shows operators what it belongs to.
    pub alias: String,
}

impl Link {
    /// The interface of a VLAN.
    pub(crate) fn tagged(tagged: &Vlan) -> Self {
        let alias = "overlayd".into();
        Self { kind: LinkKind::Vlan(tagged.clone()), alias, ..Self::loopback() }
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

/// The type of a link. A link of the wrong type is replaced, not changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// A bridge.
    Bridge,
    /// A VXLAN device (RFC 7348).
    Vxlan(Vxlan),
    /// A TAP device, which another process may have open.
    Tap,
    /// A TUN device, which another process may have open.
    Tun,
    /// A WireGuard device.
    Wireguard(Wireguard),
    /// One end of a veth pair.
    Veth {
        /// The namespace and name of the other end; `None` if that is outside the observed
        /// namespaces.
        peer: Option<(NetnsKey, String)>,
    },
    /// A macvlan or ipvlan link.
    Shared {
        /// The host interface that it is stacked on.
        parent: Parent,
        /// The driver and mode.
        sharing: Sharing,
    },
    /// An IEEE 802.1Q VLAN interface.
    Vlan(Vlan),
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
    /// The source address, if set. It can be changed in place within its address family.
    pub local: Option<IpAddr>,
    /// The UDP port, both local and remote.
    pub port: u16,
    /// Whether MAC learning is on. overlayd always turns it off.
    pub learning: bool,
    /// Whether its socket is in the namespace of the WireGuard device, and not in the host's.
    pub encrypted: bool,
}

/// The configuration of a WireGuard device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wireguard {
    /// This host's key, [clamped](Secret::clamped).
    pub secret: Secret,
    /// UDP port where it listens, on every address of the host.
    pub port: u16,
    /// The peers, by public key.
    pub peers: BTreeMap<PublicKey, WireguardPeer>,
}

/// An X25519 public key.
pub type PublicKey = [u8; 32];

/// An X25519 private key. Printed as `[redacted]`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 32]);

impl Secret {
    /// The key with X25519 clamping applied (RFC 7748, section 5), as the kernel stores it.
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

/// A peer of a WireGuard device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireguardPeer {
    /// The configured endpoint. The device follows a peer that roams, which is not reported as a
    /// difference.
    pub endpoint: Option<SocketAddr>,
    /// Its allowed IPs.
    pub addresses: BTreeSet<IpNet>,
}

/// Flags of a bridge port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Port {
    /// Whether the bridge answers ARP and ND requests for known neighbours, instead of sending them
    /// out of this port.
    pub neigh_suppress: bool,
    /// Whether the bridge learns MACs from this port.
    pub learning: bool,
    /// Whether unknown unicast is flooded to this port.
    pub unicast_flood: bool,
    /// Whether broadcast is flooded to this port.
    pub broadcast_flood: bool,
    /// Whether multicast is flooded to this port.
    pub multicast_flood: bool,
    /// Whether the bridge drops frames between this port and other isolated ports.
    pub isolated: bool,
}

impl Port {
    /// The kernel's defaults for a new port.
    pub const FRESH: Self = Self {
        neigh_suppress: false,
        learning: true,
        unicast_flood: true,
        broadcast_flood: true,
        multicast_flood: true,
        isolated: false,
    };
    /// For the tunnel port: no flooding and no learning.
    pub const TUNNEL: Self = Self {
        neigh_suppress: true,
        learning: false,
        unicast_flood: false,
        broadcast_flood: false,
        multicast_flood: false,
        isolated: false,
    };
    /// For the tunnel port of a multicast network. ARP and neighbour discovery are still answered
    /// locally.
    pub const MULTICAST_TUNNEL: Self =
        Self { broadcast_flood: true, multicast_flood: true, ..Self::TUNNEL };
    /// For a sandbox's port, which receives local broadcast and multicast.
    pub const SANDBOX: Self = Self { learning: false, unicast_flood: false, ..Self::FRESH };
}

/// Identifies a route. overlayd has at most one per table, destination and metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey {
    /// The table's number.
    pub table: u32,
    /// The destination prefix.
    pub destination: IpNet,
    /// The route with the lowest metric wins.
    pub metric: u32,
}

impl RouteKey {
    /// The main routing table (`linux/rtnetlink.h` RT_TABLE_MAIN).
    pub const MAIN: u32 = 254;
    /// The local routing table (RT_TABLE_LOCAL).
    pub const LOCAL: u32 = 255;

    /// A key with the kernel's default metric: 0, or 1024 for IPv6 (`linux/ipv6_route.h`
    /// IP6_RT_PRIO_USER).
    pub fn new(table: u32, destination: IpNet) -> Self {
        let metric = if destination.addr().is_ipv4() { 0 } else { 1024 };
        Self { table, destination, metric }
    }

    /// A route of the main table.
    pub fn main(destination: IpNet) -> Self {
        Self::new(Self::MAIN, destination)
    }
}

/// The next hop of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hop {
    /// The output device.
    pub device: String,
    /// The gateway, unless the destination is on-link. An IPv4 route may have an IPv6 gateway (RFC
    /// 5549).
    pub gateway: Option<IpAddr>,
    /// Whether this is a local route, which delivers to the namespace itself.
    pub local: bool,
    /// The route's MTU in bytes, if it is not the device's.
    pub mtu: Option<u32>,
}

impl Hop {
    /// Directly on a device, without a gateway.
    pub(crate) fn on_link(device: impl Into<String>) -> Self {
        Self { device: device.into(), gateway: None, local: false, mtu: None }
    }

    /// Through a gateway on a device.
    pub(crate) fn via(device: impl Into<String>, gateway: IpAddr) -> Self {
        Self { device: device.into(), gateway: Some(gateway), local: false, mtu: None }
    }
}

/// A policy routing rule that selects a table by firewall mark. With mask 0, it matches all
/// packets. A rule that selects the main table ignores that table's default routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyRule {
    /// Whether the rule is for IPv6 rather than IPv4.
    pub ipv6: bool,
    /// Rules are evaluated in ascending order of priority.
    pub priority: u32,
    /// The mark.
    pub mark: u32,
    /// The bits of the mark that are compared.
    pub mask: u32,
    /// The table's number.
    pub table: u32,
}

impl PolicyRule {
    /// Priority of our rules in networks and sandboxes: after the local table's (0), before the
    /// main table's (32766).
    pub const PRIORITY: u32 = 1110;
}

/// The forwarding database entries for one MAC on one device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FdbEntry {
    /// In the device's own table: the underlay address that frames are sent to.
    pub vtep: Option<IpAddr>,
    /// Whether the bridge's table has an entry that forwards the MAC's frames to this port.
    pub bridge: bool,
}
