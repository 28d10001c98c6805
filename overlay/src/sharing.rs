//! How sandboxes attach to a host interface on a physical network: bridge, macvlan or ipvlan,
//! optionally on a VLAN.

use std::fmt;

/// The name of the driver whose parent is an existing bridge on the host.
pub const BRIDGE: &str = "bridge";

/// A host interface that other links are stacked on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parent {
    /// Its ifindex, which changes if the interface is recreated.
    pub index: u32,
    /// The ifindex that the kernel reports as the parent of stacked links. If this interface is
    /// itself a macvlan or ipvlan, it is the ifindex of the interface below.
    pub lowest_index: u32,
    /// Its name, for messages.
    pub name: String,
}

/// An 802.1Q VLAN on a host interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vlan {
    /// The interface that the tagged frames use.
    pub parent: Parent,
    /// The VLAN ID, 1 to 4094.
    pub id: u16,
}

impl Vlan {
    /// Splits a conventional name such as `eth0.10` into the parent's name and the VLAN ID.
    pub fn named(name: &str) -> Option<(&str, u16)> {
        let (parent, id) = name.rsplit_once('.')?;
        let id = id.parse().ok().filter(|id| (1..=4094).contains(id))?;
        (!parent.is_empty()).then_some((parent, id))
    }
}

/// The driver and mode that attach a sandbox to the parent interface, as in `ip-link(8)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// The parent is a bridge with one port per endpoint. The host can reach the endpoints.
    Bridged,
    /// Each endpoint has its own MAC, and endpoints on one parent can reach each other.
    MacvlanBridge,
    /// Endpoints on one parent cannot reach each other.
    MacvlanPrivate,
    /// Endpoints on one parent reach each other through a switch with hairpin mode.
    MacvlanVepa,
    /// One endpoint has exclusive use of the parent.
    MacvlanPassthru,
    /// Endpoints share the parent's MAC, and frames are demultiplexed by IP address.
    IpvlanL2,
    /// The parent routes, and endpoints receive no broadcast.
    IpvlanL3,
    /// As [`IpvlanL3`](Self::IpvlanL3), and the host's rules apply.
    IpvlanL3s,
}

impl Sharing {
    /// Every variant with its driver and mode. A driver's first entry is its default.
    pub const ALL: [(Self, &str, &str); 8] = [
        (Self::Bridged, BRIDGE, ""),
        (Self::MacvlanBridge, "macvlan", "bridge"),
        (Self::MacvlanPrivate, "macvlan", "private"),
        (Self::MacvlanVepa, "macvlan", "vepa"),
        (Self::MacvlanPassthru, "macvlan", "passthru"),
        (Self::IpvlanL2, "ipvlan", "l2"),
        (Self::IpvlanL3, "ipvlan", "l3"),
        (Self::IpvlanL3s, "ipvlan", "l3s"),
    ];

    /// Looks up a driver and mode. An empty mode selects the driver's default.
    pub fn named(driver: &str, mode: &str) -> Option<Self> {
        let all = Self::ALL.into_iter().filter(|(_, kind, _)| *kind == driver);
        let mut fitting = all.filter(|(_, _, name)| mode.is_empty() || *name == mode);
        fitting.next().map(|(sharing, ..)| sharing)
    }

    /// The driver's name.
    pub fn driver(self) -> &'static str {
        let named = Self::ALL.iter().find(|(sharing, ..)| *sharing == self);
        named.map_or("", |(_, driver, _)| driver)
    }

    /// Whether each link has a MAC of its own.
    pub fn has_own_mac(self) -> bool {
        !matches!(self, Self::IpvlanL2 | Self::IpvlanL3 | Self::IpvlanL3s)
    }

    /// Whether the parent routes, so that there are no neighbours.
    pub(crate) fn is_routed(self) -> bool {
        matches!(self, Self::IpvlanL3 | Self::IpvlanL3s)
    }
}

impl fmt::Display for Sharing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = Self::ALL.iter().find(|(sharing, ..)| sharing == self);
        named.map_or(Ok(()), |(_, driver, mode)| f.write_str(format!("{driver} {mode}").trim_end()))
    }
}
