//! The life of a flow in the two [tiers](Tier).
//!
//! ```text
//!           an ACK from each side
//! transient ---------------------> established
//!           <---------------------
//!           a reset, both FINs, or expiry
//! ```
//!
//! A connection that has been open is never deleted, and only the LRU map evicts it. After a forged
//! reset it continues, unless it stays idle until it is evicted. No sequence numbers are tracked.
//!
//! An established flow hides an outdated transient copy. Deleting the copy would let another CPU miss
//! the flow in both maps.

use zerocopy::transmute;

use super::headers::{Headers, Kind};
use super::maps::{Expiry, Flow, Maps, Owner, OwnerKey, Tier, Totals};
use crate::flow::FlowKey;
use crate::tables::Flag;
use crate::wire::{ACK, Address, Be16, End, FIN, ICMP, ICMPV6, RST, TCP, UDP, UDP_LITE};

/// The protocol in the key of a fragmented packet's entry, whose ports hold the packet's ID.
pub const FRAGMENTS: u32 = 0x100;

/// A flow's key, and the side of a packet's sender in it.
pub(super) struct OrientedKey {
    pub(super) key: FlowKey,
    /// 0 or 1. The verifier forgets the bounds of a narrower type on the stack.
    sender: usize,
}

impl OrientedKey {
    pub(super) fn for_flow(vni: u32, headers: &Headers) -> Self {
        let [source, destination] = headers.addresses;
        let [source_port, destination_port] = headers.ports;
        let rank = |address: Address, port: Be16| {
            let [high, low]: [u64; 2] = transmute!(address);
            (low, high, port.0)
        };
        let is_from_side_1 = rank(source, source_port) > rank(destination, destination_port);
        let (addresses, ports) = if is_from_side_1 {
            ([destination, source], [destination_port, source_port])
        } else {
            (headers.addresses, headers.ports)
        };
        let key = FlowKey { vni, addresses, ports, protocol: headers.protocol.into() };
        Self { key, sender: is_from_side_1.into() }
    }

    /// The key of a fragmented packet. Its sender is on side 0.
    pub(super) fn for_fragments(vni: u32, headers: &Headers) -> Self {
        let ports = transmute!(headers.fragment_id);
        let key = FlowKey { vni, addresses: headers.addresses, ports, protocol: FRAGMENTS };
        Self { key, sender: 0 }
    }

    fn side(&self, end: End) -> usize {
        (self.sender ^ end as usize) & 1
    }

    /// A flag for each side, which is set only for `end`.
    fn only(&self, end: End, is_set: bool) -> [Flag; 2] {
        [0, 1].map(|side| Flag::new(is_set && side == self.side(end)))
    }

    fn owner_key(&self, owner: Owner) -> OwnerKey {
        OwnerKey { vni: self.key.vni, owner }
    }
}

/// Which end of a packet has opened its flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    /// Its source.
    Request,
    /// Its destination.
    Reply,
    Unknown,
}

impl Direction {
    pub(super) const fn reversed(self) -> Self {
        match self {
            Self::Request => Self::Reply,
            Self::Reply => Self::Request,
            Self::Unknown => Self::Unknown,
        }
    }
}

impl Flow {
    pub(super) fn new(
        oriented: &OrientedKey,
        direction: Direction,
        owner: Owner,
        now: u32,
    ) -> Self {
        let client = if direction == Direction::Reply { End::Destination } else { End::Source };
        let is_client = oriented.only(client, direction != Direction::Unknown);
        Self { last_seen: now, owner, is_client, ..Self::default() }
    }

    /// The ticks since its latest packet. Another CPU can have read a later clock.
    pub fn idle_ticks(&self, now: u32) -> u32 {
        now.wrapping_sub(self.last_seen).cast_signed().max(0).cast_unsigned()
    }

    /// Whether a transient flow with this key has timed out. The timeouts are close to conntrack's.
    pub fn has_timed_out(&self, key: &FlowKey, now: u32) -> bool {
        let timeout_ticks = match u8::try_from(key.protocol) {
            Ok(TCP) if self.was_open.get() => return false,
            Ok(TCP) => 120,
            Ok(UDP | UDP_LITE) if are_both(self.has_sent) => 120,
            Ok(UDP | UDP_LITE | ICMP | ICMPV6) | Err(_) => 30,
            Ok(_) => 600,
        };
        self.idle_ticks(now) > timeout_ticks
    }

    /// Whether both sides are sending.
    pub fn is_open(&self) -> bool {
        are_both(self.has_sent) && !are_both(self.has_finished)
    }

    fn direction(&self, oriented: &OrientedKey) -> Direction {
        if self.is_client[oriented.side(End::Source)].get() {
            Direction::Request
        } else if self.is_client[oriented.side(End::Destination)].get() {
            Direction::Reply
        } else {
            Direction::Unknown
        }
    }

    /// An ordinary packet writes nothing within one tick, so that two CPUs can share the cache line.
    fn follow(&mut self, oriented: &OrientedKey, headers: &Headers, now: u32) {
        let Headers { kind, tcp_flags, .. } = *headers;
        let side = oriented.side(End::Source);
        // An end that has closed may be gone, and its peer must not keep the flow from expiring.
        if self.last_seen != now && !self.has_finished[oriented.side(End::Destination)].get() {
            self.last_seen = now;
        }
        if tcp_flags & RST != 0 {
            self.has_sent = Default::default();
            return;
        }
        if (kind != Kind::Segment || tcp_flags & ACK != 0) && !self.has_sent[side].get() {
            self.has_sent[side] = Flag::new(true);
        }
        if tcp_flags & FIN != 0 {
            self.has_finished[side] = Flag::new(true);
        }
    }
}

fn are_both(flags: [Flag; 2]) -> bool {
    flags[0].get() & flags[1].get()
}

impl Totals {
    /// The most established flows of one owner.
    pub const fn quota(&self) -> i64 {
        self.capacity >> 2
    }

    /// The last quarter of the table is only for the owners below this number.
    pub const fn reserve(&self) -> i64 {
        self.capacity >> 10
    }

    /// Whether an owner with this many established flows may have another.
    pub const fn has_room(&self, usage: i64) -> bool {
        let kept_free = if usage < self.reserve() { 0 } else { self.quota() };
        usage < self.quota() && self.established < self.capacity - kept_free
    }

    /// Whether the long-idle flows of such an owner should expire: above half of its quota, or
    /// above its reserve in a table that is half full.
    pub const fn is_under_pressure(&self, usage: i64) -> bool {
        usage * 2 > self.quota() || usage > self.reserve() && self.established * 2 > self.capacity
    }
}

/// What a lookup has found.
#[derive(Clone, Copy)]
pub(super) struct Lookup {
    pub(super) exists: bool,
    pub(super) direction: Direction,
    pub(super) is_picked_up: bool,
    tier: Tier,
}

/// Finds a flow, and passes it to `update`.
pub(super) fn find(
    maps: &mut impl Maps,
    oriented: &OrientedKey,
    now: u32,
    update: impl FnOnce(&mut Flow),
) -> Lookup {
    let missing = Lookup {
        exists: false,
        direction: Direction::Unknown,
        is_picked_up: false,
        tier: Tier::Transient,
    };
    let describe = |flow: &Flow, tier| Lookup {
        exists: true,
        direction: flow.direction(oriented),
        is_picked_up: flow.is_picked_up.get(),
        tier,
    };
    if oriented.key.protocol == TCP.into()
        && let Some(flow) = maps.flow(Tier::Established, &oriented.key)
    {
        update(flow);
        return describe(flow, Tier::Established);
    }
    match maps.flow(Tier::Transient, &oriented.key) {
        Some(flow) if !flow.has_timed_out(&oriented.key, now) => {
            update(flow);
            describe(flow, Tier::Transient)
        }
        _ => missing,
    }
}

/// Follows a packet of an existing flow, and moves the flow to the tier of its new state.
///
/// The caller may yet refuse the packet. That keeps a denied flow from timing out and then
/// reopening in the opposite direction.
pub(super) fn follow(
    maps: &mut impl Maps,
    oriented: &OrientedKey,
    headers: &Headers,
    now: u32,
) -> Lookup {
    let mut is_open = false;
    let found = find(maps, oriented, now, |flow| {
        flow.follow(oriented, headers, now);
        is_open = flow.is_open();
    });
    if headers.kind == Kind::Segment {
        match found.tier {
            Tier::Transient if is_open => promote(maps, oriented),
            Tier::Established if !is_open => demote(maps, &oriented.key),
            _ => {}
        }
    }
    found
}

/// Adds a flow at its first packet, or replaces a transient one.
pub(super) fn open(
    maps: &mut impl Maps,
    oriented: &OrientedKey,
    headers: &Headers,
    mut flow: Flow,
) {
    let has_sent = headers.kind != Kind::Segment || headers.tcp_flags & ACK != 0;
    flow.has_sent = oriented.only(End::Source, has_sent);
    flow.is_picked_up = Flag::new(headers.tcp_flags & ACK != 0);
    maps.set_transient(&oriented.key, &flow);
}

/// Lets a SYN reuse the established flow of a connection whose end the stage has missed, if there
/// is one. Its direction stays, because the SYN may be forged.
pub(super) fn reuse_established(maps: &mut impl Maps, oriented: &OrientedKey, now: u32) -> bool {
    let Some(flow) = maps.flow(Tier::Established, &oriented.key) else { return false };
    if flow.direction(oriented) == Direction::Request {
        flow.last_seen = now;
        flow.has_finished = Default::default();
    }
    true
}

/// Whether an owner may have another established flow.
pub(super) fn has_room(maps: &mut impl Maps, oriented: &OrientedKey, owner: Owner) -> bool {
    let usage = maps.usage(&oriented.owner_key(owner));
    maps.totals().is_some_and(|totals| totals.has_room(usage))
}

/// Without room, the flow stays transient, and its next packet tries again.
fn promote(maps: &mut impl Maps, oriented: &OrientedKey) {
    let Some(entry) = maps.flow(Tier::Transient, &oriented.key) else { return };
    if !entry.was_open.get() {
        entry.was_open = Flag::new(true);
    }
    let flow = *entry;
    let owner = oriented.owner_key(flow.owner);
    // Another CPU can have closed the flow meanwhile.
    if flow.is_open()
        && !flow.is_picked_up.get()
        && has_room(maps, oriented, flow.owner)
        && maps.charge(&owner, 1)
        && !maps.add_established(&oriented.key, &flow)
    {
        maps.charge(&owner, -1);
    }
}

/// Moves an established flow to the transient tier. An ACK from each side moves it back, unless
/// both have sent a FIN.
pub(super) fn demote(maps: &mut impl Maps, key: &FlowKey) {
    let Some(entry) = maps.flow(Tier::Established, key) else { return };
    let flow = Flow { has_sent: Default::default(), ..*entry };
    if maps.set_transient(key, &flow) && maps.remove_established(key) {
        maps.charge(&OwnerKey { vni: key.vni, owner: flow.owner }, -1);
    }
}

/// Demotes an idle flow for the agent, which cannot change a counter atomically. Returns `false` if
/// the flow is gone, or has had a packet meanwhile.
pub fn expire(maps: &mut impl Maps, expiry: &Expiry) -> bool {
    let flow = maps.flow(Tier::Established, &expiry.key);
    let is_idle = flow.is_some_and(|flow| flow.last_seen == expiry.last_seen);
    if is_idle {
        demote(maps, &expiry.key);
    }
    is_idle
}
