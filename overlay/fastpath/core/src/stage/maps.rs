//! The stage's maps: their keys and values, and the operations on them.
//!
//! The maps outlive the agent, and the next one adopts them by name. A released layout can
//! therefore change only together with its map's name.

use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::flow::FlowKey;
use crate::tables::{EndpointKey, Flag, Rule};
use crate::wire::{Address, Be16, Mac};

/// The number of slots for networks.
pub const MAX_NETWORKS: u32 = 4096;

/// The maps, in the kernel or in a test's memory.
///
/// Other CPUs use the kernel's maps meanwhile, and reuse a deleted entry at once. Every method
/// therefore ends the borrow of the previous entry.
pub trait Maps {
    /// The endpoint that has an address, or the default value.
    fn holder(&mut self, key: &AddressKey) -> Holder;
    /// The router of another host.
    fn router(&mut self, key: &EndpointKey) -> Option<&Router>;
    /// Whether an allow rule exists.
    fn has_rule(&mut self, rule: &Rule) -> bool;
    /// A flow.
    fn flow(&mut self, tier: Tier, key: &FlowKey) -> Option<&mut Flow>;
    /// Adds or replaces a transient flow, and evicts another if the map is full. Returns `false` if
    /// none could be evicted.
    fn set_transient(&mut self, key: &FlowKey, flow: &Flow) -> bool;
    /// Returns `false` if the flow exists, or the map is full.
    fn add_established(&mut self, key: &FlowKey, flow: &Flow) -> bool;
    /// Returns `false` if the flow is missing.
    fn remove_established(&mut self, key: &FlowKey) -> bool;
    /// The host's counters.
    fn totals(&mut self) -> Option<&Totals>;
    /// The number of an owner's established flows.
    fn usage(&mut self, owner: &OwnerKey) -> i64;
    /// Changes that number and the host's, atomically. Returns `false` and changes neither if the
    /// owner is new, and the map of owners is full.
    fn charge(&mut self, owner: &OwnerKey, flows: i64) -> bool;
    /// Counts a connection that found no room.
    fn count_overflow(&mut self, overflow: Overflow);
}

/// A network. The default value marks an unused slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Network {
    /// Its VXLAN identifier.
    pub vni: u32,
    /// The MAC of its router on this host.
    pub router: Mac,
    /// Zero.
    pub padding: u16,
}

/// The key of a [`Holder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct AddressKey {
    /// The network.
    pub vni: u32,
    /// One of the endpoint's addresses. A link-local one has no entry.
    pub address: Address,
}

/// The endpoint that has an address, on any host. The default value stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Holder {
    /// The index of its bridge port, [`Self::REMOTE`] or [`Self::NO_PORT`].
    pub port: u32,
    /// Its policy group, or 0 if it is not isolated.
    pub group: u32,
    /// Its MAC.
    pub mac: Mac,
    /// Zero.
    pub padding: u16,
}

impl Holder {
    /// The port of an endpoint on another host.
    pub const REMOTE: u32 = u32::MAX;
    /// The port of a local endpoint whose link does not exist yet.
    pub const NO_PORT: u32 = u32::MAX - 1;

    pub(super) const fn exists(&self) -> bool {
        self.port != 0
    }

    pub(super) const fn is_isolated(&self) -> bool {
        self.group != 0
    }
}

/// The router of another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Router {
    /// Whether outbound connections leave through its host.
    pub is_egress: Flag,
}

/// The two maps of flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// Open TCP connections. Nothing evicts them, and each is charged to an [`Owner`].
    Established,
    /// All other flows. A new one evicts the least recently used.
    Transient,
}

/// A flow. Its key has the lower address on side 0, so that both directions find it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Flow {
    /// The [tick](crate::flow::tick) of its latest packet.
    pub last_seen: u32,
    /// Whose quota it uses while it is established.
    pub owner: Owner,
    /// By side: whether it has opened the flow. Neither is set if that is unknown.
    pub is_client: [Flag; 2],
    /// By side: whether it has sent a packet. For TCP, that is an ACK since the last reset.
    /// Two CPUs can follow the two directions, so the sides share no byte.
    pub has_sent: [Flag; 2],
    /// By side: whether it has sent a FIN.
    pub has_finished: [Flag; 2],
    /// Whether the TCP connection has ever been open.
    pub was_open: Flag,
    /// Whether the stage has missed the connection's start. Such a flow stays transient, because
    /// it may be one that its owner had no room for.
    pub is_picked_up: Flag,
}

/// What has a quota of established flows, within one network.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable,
)]
#[repr(C)]
pub struct Owner {
    /// The endpoint.
    pub mac: Mac,
    /// Which of its flows.
    pub account: Account,
}

/// An endpoint has two quotas, so that external clients cannot use up the one for its own connections.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable,
)]
#[repr(transparent)]
pub struct Account(u16);

impl Account {
    /// The connections that the endpoint has opened.
    pub const OPENED: Self = Self(0);
    /// Those that it has accepted from outside the network.
    pub const ACCEPTED: Self = Self(1);
}

/// The key of an owner's number of established flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct OwnerKey {
    /// The network.
    pub vni: u32,
    /// The owner.
    pub owner: Owner,
}

/// The counters of one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Totals {
    /// The capacity of [`Tier::Established`]. It is written once, before a program runs.
    pub capacity: i64,
    /// The number of established flows.
    pub established: i64,
    /// By [`Overflow`]: the number of SYNs that found no room.
    pub overflows: [i64; 2],
}

/// What happens to a connection that finds no room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overflow {
    /// It is refused, because one end is isolated.
    Refused,
    /// It passes, and is later picked up without its direction.
    Untracked,
}

/// The input of the program `expire`, as the payload of an Ethernet frame.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Expiry {
    /// An established flow.
    pub key: FlowKey,
    /// It expires only if this is still the tick of its latest packet.
    pub last_seen: u32,
}

/// The "port" of the rules that allow ICMP echo requests, which is their type and code.
pub const PING_PORT: Be16 = Be16::new(8 << 8);
/// The same for ICMPv6.
pub const PING_PORT_V6: Be16 = Be16::new(128 << 8);
