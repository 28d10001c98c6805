//! The cache of flows that may skip the network's router.
//!
//! Invariant: the router can continue every cached flow, so an entry may disappear at any time.
//!
//! - A *tracked* flow has a conntrack entry in the router. A program proposes the flow when it
//!   declines a packet, and `from_router` caches it if the router forwards and confirms that packet.
//!   SYN, FIN, RST and one datagram per second still take the router, which keeps the conntrack
//!   entry current.
//! - An *untracked* flow is cached at its SYN. It is a TCP connection that the router would pick up
//!   in mid-stream.
//!
//! A flow has two *sides*, 0 and 1, so that both directions have one key. Times are in ticks of
//! 1.07 s.

use zerocopy::{FromBytes, Immutable, IntoBytes, transmute_ref};

use crate::frame::Frame;
use crate::tables::{Endpoint, Flag};
use crate::wire::{ACK, Address, Be16, Be32, End, FIN, Mac, RST, SYN, TCP, UDP};

/// The capacity of the map of provisional connections.
pub const MAX_PROVISIONAL: u32 = 4096;
/// The value of [`Flow::fins`] or [`Flow::acks`] once both sides have sent one.
pub const BOTH_SIDES: u8 = 3;
/// The router confirms a connection only if its conntrack entry lasts twice as long.
const TCP_LIFETIME_TICKS: u32 = 80_000;
/// Less than conntrack's shortest timeout for UDP, 30 s.
const UDP_LIFETIME_TICKS: u32 = 10;

/// The tick of a monotonic time.
pub const fn tick(time_ns: u64) -> u32 {
    (time_ns >> 30) as u32
}

/// The path that a flow takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(transparent)]
pub struct Kind(u8);

impl Kind {
    /// Between two endpoints. Side 0 has the lower serial number.
    pub const ISOLATED: Self = Self(0);
    /// From another host's router. Side 0 is the local endpoint.
    pub const MESH: Self = Self(1);
    /// Through the uplink. Side 0 is the local endpoint.
    pub const OUTBOUND: Self = Self(2);
    /// From a published port of this host, after the router's DNAT. Side 0 is the backend.
    pub const PUBLISHED: Self = Self(3);
}

/// The key of a [`Flow`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct FlowKey {
    /// The network.
    pub vni: u32,
    /// By side.
    pub addresses: [Address; 2],
    /// By side.
    pub ports: [Be16; 2],
    /// The IP protocol's number.
    pub protocol: u32,
}

impl FlowKey {
    /// The key of a frame whose source is on side 1 if `is_from_side_1`.
    pub fn new(vni: u32, frame: &Frame, is_from_side_1: bool) -> Self {
        let mut key = Self { vni, protocol: frame.protocol.into(), ..Self::default() };
        if is_from_side_1 {
            key.set_side(0, frame, End::Destination);
            key.set_side(1, frame, End::Source);
        } else {
            key.set_side(0, frame, End::Source);
            key.set_side(1, frame, End::Destination);
        }
        key
    }

    /// Gives a side the address and the port of one end of a frame.
    pub fn set_side(&mut self, side: usize, frame: &Frame, end: End) {
        self.addresses[side] = frame.address(end);
        self.ports[side] = frame.port(end);
    }
}

impl PartialEq for FlowKey {
    /// Has no branches, each of which would add to the paths that the verifier follows.
    fn eq(&self, other: &Self) -> bool {
        type Words = [u32; size_of::<FlowKey>() / 4];
        let own: &Words = transmute_ref!(self);
        let other: &Words = transmute_ref!(other);
        own.iter().zip(other).fold(0, |difference, (own, other)| difference | own ^ other) == 0
    }
}

/// A cached flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Flow {
    /// Its path.
    pub kind: Kind,
    /// Whether the router has no conntrack entry for it.
    pub is_untracked: Flag,
    /// Whether side 1 has sent the SYN or the confirmed packet.
    pub is_client_side_1: Flag,
    /// Untracked: a bit for each side that has sent a FIN.
    pub fins: u8,
    /// Untracked: the number that acknowledges the latest FIN.
    pub last_ack: u32,
    /// The serial numbers of its endpoints' entries, or 0. While one of those was missing, the
    /// programs missed packets.
    pub serials: [u32; 2],
    /// Tracked TCP: when the latest segment passed, if it had data. The agent finds dead connections
    /// by it.
    pub data_tick: u32,
    /// Tracked: when the router last forwarded a packet of the client.
    pub request_tick: u32,
    /// Tracked UDP: the tick in which replies may skip the router.
    pub reply_tick: u32,
    /// The other router's MAC for [`Kind::MESH`]. The endpoint's for [`Kind::OUTBOUND`] and
    /// [`Kind::PUBLISHED`].
    pub mac: Mac,
    /// Provisional: a bit for each side that has sent an ACK.
    pub acks: u8,
    /// [`Kind::PUBLISHED`]: whether a cached reply has continued where the confirmed ACK ended.
    pub is_in_step: Flag,
    /// Zero.
    pub padding: u16,
    /// [`Kind::PUBLISHED`]: the destination port before the DNAT.
    pub uplink_port: Be16,
    /// TCP: the next sequence number of the server and of the client.
    pub sent: [u32; 2],
    /// TCP: how much of that the other side has acknowledged.
    pub acked: [u32; 2],
}

/// What a cached flow decides about a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The packet skips the router.
    Pass,
    /// It skips the router, and closes the connection. The entry is deleted.
    PassLast,
    /// It takes the router, and the entry stays.
    Decline,
    /// It takes the router, and the entry is deleted.
    Forget,
}

impl Flow {
    /// Follows a packet. `path` is the entry that the flow would get if the packet's sender were its
    /// client.
    pub fn follow(&mut self, path: &Self, frame: &Frame, now: u32) -> Verdict {
        let is_request = self.is_request(path);
        // The entry is outdated, or the same addresses and ports arrive on a second path.
        if !self.has_path(path) {
            return Verdict::Forget;
        }
        if frame.protocol == UDP {
            self.follow_datagram(is_request, now)
        } else if self.is_untracked.get() {
            self.follow_untracked(path, frame)
        } else {
            self.data_tick = if frame.payload_len == 0 { 0 } else { now };
            self.advance_numbers(is_request, frame);
            let is_current = now.wrapping_sub(self.request_tick) < TCP_LIFETIME_TICKS;
            if frame.control_flags() == ACK && is_current { Verdict::Pass } else { Verdict::Forget }
        }
    }

    fn follow_datagram(&self, is_request: bool, now: u32) -> Verdict {
        let age = now.wrapping_sub(self.request_tick);
        let is_current =
            if is_request { age == 0 } else { age < UDP_LIFETIME_TICKS && now == self.reply_tick };
        if is_current { Verdict::Pass } else { Verdict::Decline }
    }

    fn follow_untracked(&mut self, path: &Self, frame: &Frame) -> Verdict {
        let is_request = self.is_request(path);
        let flags = frame.control_flags();
        // The numbers are kept, because the agent may make this a tracked flow.
        if flags == (SYN | ACK) && !is_request {
            self.start_numbers(frame.sequence.get().wrapping_add(1), frame.acknowledgement.get());
        } else if flags == ACK || flags == (FIN | ACK) || (flags & !ACK) == RST {
            self.advance_numbers(is_request, frame);
        } else {
            return Verdict::Forget;
        }
        if flags & FIN != 0 {
            self.fins |= path.client_bit();
            self.last_ack = frame.sequence.get().wrapping_add(frame.payload_len).wrapping_add(1);
        }
        let is_closed = self.fins == BOTH_SIDES && frame.acknowledgement.get() == self.last_ack;
        if is_closed || frame.is_reset() { Verdict::PassLast } else { Verdict::Pass }
    }

    /// Follows the handshake of a provisional connection. Returns `false` once that has closed.
    pub fn follow_provisional(&mut self, path: &Self, frame: &Frame) -> bool {
        if frame.is_reset() || self.fins == BOTH_SIDES {
            return false;
        }
        if frame.tcp_flags & ACK != 0 {
            self.acks |= path.client_bit();
        }
        true
    }

    /// Checks that the packet of a published port has missed no reply.
    ///
    /// A reply can be on its way to the router while another CPU caches the flow. It shortens the
    /// conntrack timeout, so the router must see its ACK.
    pub fn stays_in_step(&mut self, is_request: bool, frame: &Frame) -> bool {
        if frame.protocol != TCP {
            return true;
        }
        let of_server = if is_request { frame.acknowledgement } else { frame.sequence };
        if !self.is_in_step.get() && of_server.get() != self.sent[0] {
            return false;
        }
        if !is_request {
            self.is_in_step = Flag::new(true);
        }
        true
    }

    /// Prepares the entry for a client's packet that the router has confirmed. Returns `false` if
    /// that packet must not start the caching.
    ///
    /// A connection changes its path after a bare ACK, when data is least likely to be overtaken.
    pub fn confirm(&mut self, frame: &Frame, now: u32) -> bool {
        let is_bare_ack = frame.control_flags() == ACK && frame.payload_len == 0;
        if frame.protocol != UDP && !is_bare_ack {
            return false;
        }
        self.request_tick = now;
        self.start_numbers(frame.acknowledgement.get(), frame.sequence.get());
        true
    }

    /// Whether a packet with this `path` comes from the flow's client.
    pub fn is_request(&self, path: &Self) -> bool {
        self.is_client_side_1 == path.is_client_side_1
    }

    /// Whether the entries of the flow's endpoints are those of `path`.
    pub fn has_path(&self, path: &Self) -> bool {
        self.serials[0] == path.serials[0] && self.serials[1] == path.serials[1]
    }

    /// Whether a reset closes the connection. The receiver ignores one with any other number
    /// (RFC 5961).
    pub fn is_exact_reset(&self, is_request: bool, frame: &Frame) -> bool {
        let sender = usize::from(is_request);
        let sequence = frame.sequence.get();
        sequence == self.sent[sender] || sequence == self.acked[sender]
    }

    /// Sets the path of a published port's flow. No other kind has the same serial number twice.
    pub fn set_backend(&mut self, backend: &Endpoint) {
        self.serials = [backend.serial; 2];
    }

    fn client_bit(&self) -> u8 {
        if self.is_client_side_1.get() { 2 } else { 1 }
    }

    fn start_numbers(&mut self, of_server: u32, of_client: u32) {
        self.sent = [of_server, of_client];
        self.acked = [of_server, of_client];
    }

    fn advance_numbers(&mut self, is_request: bool, frame: &Frame) {
        let end = frame.sequence.get().wrapping_add(frame.payload_len);
        advance(&mut self.sent[usize::from(is_request)], end);
        advance(&mut self.acked[usize::from(!is_request)], frame.acknowledgement.get());
    }
}

/// Moves a sequence number forward, modulo 2^32.
fn advance(number: &mut u32, to: u32) {
    if to.wrapping_sub(*number).cast_signed() > 0 {
        *number = to;
    }
}

/// A packet's flow, and the entry that it gets if the packet's sender is its client.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Candidate {
    /// The flow's key.
    pub key: FlowKey,
    /// Its entry.
    pub flow: Flow,
}

impl Candidate {
    /// A packet from the endpoint on side 0, which is not on a path yet.
    pub fn sent(kind: Kind, vni: u32, frame: &Frame) -> Self {
        Self::new(kind, vni, frame, false)
    }

    /// A packet to the endpoint on side 0, which is not on a path yet.
    pub fn received(kind: Kind, vni: u32, frame: &Frame) -> Self {
        Self::new(kind, vni, frame, true)
    }

    /// A packet between two endpoints, of which at least one is isolated.
    pub fn isolated(vni: u32, from: &Endpoint, to: &Endpoint, frame: &Frame) -> Self {
        let mut candidate = Self::new(Kind::ISOLATED, vni, frame, from.serial > to.serial);
        candidate.flow.serials = [from.serial.min(to.serial), from.serial.max(to.serial)];
        candidate
    }

    /// A packet that another host's router has forwarded to a local endpoint.
    pub fn via_mesh(vni: u32, router: &Endpoint, to: &Endpoint, frame: &Frame) -> Self {
        let mut candidate = Self::received(Kind::MESH, vni, frame);
        candidate.flow.serials = [to.serial, router.serial];
        candidate
    }

    fn new(kind: Kind, vni: u32, frame: &Frame, is_from_side_1: bool) -> Self {
        Self {
            key: FlowKey::new(vni, frame, is_from_side_1),
            flow: Flow { kind, is_client_side_1: Flag::new(is_from_side_1), ..Flow::default() },
        }
    }

    /// The key of a published port's request before the DNAT.
    pub fn request_key(&self) -> RequestKey {
        let seed = self.key.vni << 8 | self.key.protocol;
        let mix =
            |hash: u32, word: &u32| hash.wrapping_mul(0x9e37_79b1).wrapping_add(Be32(*word).get());
        RequestKey {
            client: self.key.addresses[1].0.iter().fold(seed, mix),
            ports: [self.key.ports[1], self.flow.uplink_port],
        }
    }
}

/// The key of a [`Pick`].
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct RequestKey {
    /// A hash of the client's address, the VNI and the protocol.
    client: u32,
    ports: [Be16; 2],
}

/// The backend that the router has picked for a request. It completes the request's [`FlowKey`].
/// That entry decides, so a pick may be outdated or belong to another client.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Pick {
    /// The backend's MAC.
    pub mac: Mac,
    /// Its own port.
    pub port: Be16,
}
