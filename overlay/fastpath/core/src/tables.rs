//! The keys and values of the maps, except for those of the [flow cache](crate::flow).

use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::wire::{Address, Be16, Be32, Family, Mac};

/// The capacity of the map `rules`.
pub const MAX_RULES: u32 = 131_072;

/// A truth value in a map, where any byte must be valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(transparent)]
pub struct Flag(u8);

impl Flag {
    /// The flag with this value.
    pub const fn new(is_set: bool) -> Self {
        Self(is_set as u8)
    }

    /// Its value.
    pub const fn get(self) -> bool {
        self.0 != 0
    }
}

/// The optional features that the kernel has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct KernelFeatures {
    /// `bpf_skb_adjust_room` can clear the tunnel state of a GSO packet.
    pub decapsulates_gso: Flag,
    /// `bpf_redirect_peer` updates the receive counters of a veth device.
    pub counts_peer_redirects: Flag,
}

/// A network's links and settings. The default value marks an unused slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Network {
    /// Its VXLAN identifier.
    pub vni: u32,
    /// The index of `fp0`, the network's end of the handoff link.
    pub handoff: u32,
    /// The index of `ov-x<vni>` in the host, or 0 if the network is encrypted.
    pub host_handoff: u32,
    /// The index of `vx0`, or 0 if the network is encrypted.
    pub tunnel: u32,
    /// The index of `br0`.
    pub bridge: u32,
    /// The index of `up0`, or 0 unless the router forwards all outbound traffic to it.
    pub uplink: u32,
    /// The MTU of its endpoints.
    pub mtu: u32,
    /// Whether the routers exchange the traffic of published ports.
    pub has_mesh: Flag,
    /// Zeros.
    pub padding: [u8; 3],
    /// The port of its VXLAN packets.
    pub udp_port: Be16,
    /// The router's MAC.
    pub router: Mac,
    /// Its IPv4 addresses.
    pub ipv4: Addressing,
    /// Its IPv6 addresses.
    pub ipv6: Addressing,
}

impl Network {
    /// The address of `up0`.
    pub fn uplink_address(&self, family: Family) -> &Address {
        match family {
            Family::V4 => &self.ipv4.uplink,
            Family::V6 => &self.ipv6.uplink,
        }
    }
}

/// A network's addresses of one family. With the default value, no address is external.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Addressing {
    /// The subnet's first address.
    pub subnet: Address,
    /// The subnet's mask.
    pub mask: Address,
    /// The address of `up0`.
    pub uplink: Address,
}

/// The key of an [`Endpoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct EndpointKey {
    /// Its network.
    pub vni: u32,
    /// Its MAC.
    pub mac: Mac,
    padding: u16,
}

impl EndpointKey {
    /// The key with these fields.
    pub const fn new(vni: u32, mac: Mac) -> Self {
        Self { vni, mac, padding: 0 }
    }
}

/// An endpoint that may use the fast path, or another host's router.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Endpoint {
    /// The index of a local endpoint's bridge port, or 0 for a remote one.
    pub port: u32,
    /// The index of the underlay device that routes to a remote endpoint's host.
    pub device: u32,
    /// Its network's key in the map `networks`.
    pub slot: u32,
    /// Its policy group, or 0 if it is not isolated.
    pub group: u32,
    /// Whether the entry is another host's router, which has no addresses here.
    pub is_router: Flag,
    /// Whether `device` receives through a bridge.
    pub is_bridged: Flag,
    /// Whether it has an `allow_to` list, so that the router must see its outbound traffic.
    pub is_restricted: Flag,
    /// Zero.
    pub padding: u8,
    /// Its IPv4 address, or zeros.
    pub ipv4: Be32,
    /// Its IPv6 address, or zeros.
    pub ipv6: Address,
    /// The underlay address of a remote endpoint's host.
    pub vtep: Address,
    /// The underlay address from which this host reaches `vtep`.
    pub source: Address,
    /// Increases with each entry that the agent writes.
    pub serial: u32,
    /// When a program last reported the use of a remote endpoint's host, in units of 16 jiffies.
    pub used_at: u32,
}

impl Endpoint {
    /// Whether the endpoint is on this host.
    pub const fn is_local(&self) -> bool {
        self.port != 0
    }

    /// Whether only allowed clients may connect to it.
    pub const fn is_isolated(&self) -> bool {
        self.group != 0
    }

    /// The IP version of the packets to a remote endpoint's host.
    pub const fn underlay_family(&self) -> Family {
        if self.vtep.is_ipv4() { Family::V4 } else { Family::V6 }
    }
}

/// An allow rule. Rules sort by their network first.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable,
)]
#[repr(C)]
pub struct Rule {
    /// The network.
    pub vni: u32,
    /// The servers' policy group.
    pub group: u32,
    /// The client's address, zeros for any client, or [`Self::MESH`].
    pub client: Address,
    /// The server's port, or 0 for any port.
    pub port: Be16,
    /// The IP protocol's number, or 0 for any port.
    pub protocol: u16,
}

/// The key of a backend's byte counters. A new agent copies the map of its predecessor, so a
/// different layout needs a map with a different name.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable,
)]
#[repr(C)]
pub struct BackendKey {
    /// The backend's address.
    pub address: Address,
    /// Its own port.
    pub port: Be16,
    /// The IP protocol's number.
    pub protocol: u8,
    /// Zero.
    pub padding: u8,
}

/// A backend's bytes, by the [`End`](crate::wire::End) that has its address.
pub type BackendBytes = [u64; 2];
