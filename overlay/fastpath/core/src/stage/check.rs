//! Decides about one packet.

use zerocopy::IntoBytes as _;

use super::Verdict;
use super::headers::{Headers, Kind, Source};
use super::maps::{Account, AddressKey, Flow, Holder, Maps, Network, Overflow, Owner};
use super::table::{self, Direction, OrientedKey};
use crate::tables::{EndpointKey, Rule};
use crate::wire::{ACK, Address, End, Ethernet, FIN, Family, RST, SYN};

/// Where a packet enters the network's bridge. It is not an enum, because the verifier refuses to
/// copy undefined fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin(u32);

impl Origin {
    /// From the uplink, or from the router itself.
    pub const HOST: Self = Self(0);
    /// From another host. This host's rules have verified that the source MAC belongs to it.
    pub const TUNNEL: Self = Self(Holder::REMOTE);

    /// From the endpoint behind the bridge port with this index.
    pub const fn port(index: u32) -> Self {
        Self(index)
    }
}

/// The kind of sender, which decides how far a packet's source address is trusted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    /// The endpoint that has the address has sent it.
    Endpoint,
    /// This host, whose own rules decide what reaches its endpoints.
    Host,
    /// Another host's router. The address is not verified.
    Router,
    /// The same, for a router through which outbound connections leave.
    EgressRouter,
    Unknown,
}

/// Decides about a frame at the [tick](crate::flow::tick) `now`, and updates its flow.
pub fn check(
    maps: &mut impl Maps,
    network: &Network,
    origin: Origin,
    source: &impl Source,
    now: u32,
) -> Verdict {
    let mut ethernet = Ethernet::default();
    if !source.load(0, ethernet.as_mut_bytes()) {
        return Verdict::Unchecked;
    }
    let family =
        if ethernet.ether_type == Family::V4.ether_type() { Family::V4 } else { Family::V6 };
    let mut headers = Headers::default();
    if ethernet.ether_type != family.ether_type() || !headers.parse(source, family, Ethernet::LEN) {
        return Verdict::Unchecked;
    }
    let vni = network.vni;
    let from = maps.holder(&AddressKey { vni, address: *headers.address(End::Source) });
    let to = maps.holder(&AddressKey { vni, address: *headers.address(End::Destination) });
    let sender = identify(maps, vni, origin, &ethernet, &from);
    let packet = Packet { vni, headers: &headers, sender, from, to, now };
    if sender == Sender::Host {
        // The router's resets have an endpoint's address. They must not change that endpoint's flow.
        if from.exists() || !to.exists() {
            return packet.pass(Direction::Request);
        }
    } else if !packet.is_verified(&ethernet, network) {
        return Verdict::Unchecked;
    }
    let verdict = match headers.kind {
        Kind::LaterFragment => return packet.check_later_fragment(maps),
        Kind::Error => packet.check_error(maps, source, family),
        _ => packet.check_flow(maps),
    };
    if headers.is_fragment && verdict.passes() && packet.is_isolated() {
        packet.expect_fragments(maps, verdict);
    }
    verdict
}

fn identify(
    maps: &mut impl Maps,
    vni: u32,
    origin: Origin,
    ethernet: &Ethernet,
    from: &Holder,
) -> Sender {
    if origin == Origin::HOST {
        return Sender::Host;
    }
    if from.exists() {
        let is_own = from.port == origin.0 && from.mac == ethernet.source;
        return if is_own { Sender::Endpoint } else { Sender::Unknown };
    }
    if origin != Origin::TUNNEL {
        return Sender::Unknown;
    }
    match maps.router(&EndpointKey::new(vni, ethernet.source)) {
        Some(router) if router.is_egress.get() => Sender::EgressRouter,
        Some(_) => Sender::Router,
        None => Sender::Unknown,
    }
}

/// A packet, with the endpoints that have its addresses.
struct Packet<'a> {
    vni: u32,
    headers: &'a Headers,
    sender: Sender,
    from: Holder,
    to: Holder,
    now: u32,
}

impl Packet<'_> {
    /// Whether the sender is known, and the frame will be delivered by its destination address. With
    /// another MAC, it could reach an endpoint whose policies were not checked.
    fn is_verified(&self, ethernet: &Ethernet, network: &Network) -> bool {
        let is_routed = ethernet.destination == network.router;
        let is_direct = self.to.exists() && ethernet.destination == self.to.mac;
        self.sender != Sender::Unknown
            && (is_routed || is_direct)
            && (self.from.exists() || self.to.exists())
    }

    fn is_isolated(&self) -> bool {
        self.from.is_isolated() || self.to.is_isolated()
    }

    fn check_flow(&self, maps: &mut impl Maps) -> Verdict {
        let Headers { kind, tcp_flags, .. } = *self.headers;
        let oriented = OrientedKey::for_flow(self.vni, self.headers);
        if kind == Kind::Query || tcp_flags & (SYN | ACK) == SYN {
            return self.check_opening(maps, &oriented);
        }
        // Such a router forwards no replies, and must not change the endpoint's own flows.
        if self.sender == Sender::Router && !self.may_connect(maps) {
            if table::find(maps, &oriented, self.now, |_| {}).direction == Direction::Request {
                table::demote(maps, &oriented.key);
            }
            return Verdict::Denied;
        }
        let found = table::follow(maps, &oriented, self.headers, self.now);
        if kind == Kind::QueryReply && found.direction != Direction::Reply {
            return self.stray();
        }
        let is_first = !found.exists && kind == Kind::Datagram;
        let direction = if is_first { Direction::Request } else { found.direction };
        // As in conntrack, only a plain ACK shows that an unknown connection is open.
        let is_picked_up = !found.exists && tcp_flags & (SYN | FIN | RST | ACK) == ACK;
        if self.is_allowed(maps, direction) {
            if is_first || is_picked_up {
                // An endpoint may connect to any external address, and needs a flow for the replies.
                let direction = if self.to.exists() { direction } else { Direction::Request };
                self.open(maps, &oriented, direction);
            }
            return self.pass(direction);
        }
        if !found.exists && !is_first && !is_picked_up {
            return Verdict::Stray;
        }
        // The rejection ends the connection without a packet that the stage would see.
        if kind == Kind::Segment {
            table::demote(maps, &oriented.key);
        }
        if direction == Direction::Request { Verdict::Denied } else { Verdict::Revoked }
    }

    /// Checks a SYN or a query. It is a request, whatever the table holds.
    fn check_opening(&self, maps: &mut impl Maps, oriented: &OrientedKey) -> Verdict {
        if !self.may_connect(maps) {
            return Verdict::Denied;
        }
        let verdict = self.pass(Direction::Request);
        if self.headers.kind == Kind::Segment {
            if table::reuse_established(maps, oriented, self.now) {
                return verdict;
            }
            if !table::has_room(maps, oriented, self.owner()) {
                let is_refused = self.is_isolated();
                maps.count_overflow(if is_refused {
                    Overflow::Refused
                } else {
                    Overflow::Untracked
                });
                return if is_refused { Verdict::Full } else { verdict };
            }
        }
        self.open(maps, oriented, Direction::Request);
        verdict
    }

    /// An error passes if it goes to the sender of the quoted packet, whose flow exists. It must come
    /// from the flow's other end, or from outside if that end is outside.
    fn check_error(&self, maps: &mut impl Maps, source: &impl Source, family: Family) -> Verdict {
        if self.sender == Sender::Host {
            return self.pass(Direction::Unknown);
        }
        let mut quote = Headers::default();
        if !quote.parse_quote(source, family, self.headers)
            || quote.address(End::Source) != self.headers.address(End::Destination)
        {
            return self.stray();
        }
        let peer = *quote.address(End::Destination);
        let is_from_peer = if self.sender == Sender::Endpoint {
            peer == *self.headers.address(End::Source)
        } else {
            !maps.holder(&AddressKey { vni: self.vni, address: peer }).exists()
        };
        let found = table::find(maps, &OrientedKey::for_flow(self.vni, &quote), self.now, |_| {});
        // The endpoint's own connections do not pass such a router. A picked-up one may be a client's.
        let is_off_path = self.sender == Sender::Router
            && found.direction == Direction::Request
            && !found.is_picked_up;
        if is_from_peer && found.exists && !is_off_path {
            self.pass(found.direction.reversed())
        } else {
            self.stray()
        }
    }

    /// Lets the remaining fragments of an allowed packet pass.
    fn expect_fragments(&self, maps: &mut impl Maps, verdict: Verdict) {
        let is_reply = matches!(verdict, Verdict::Reply | Verdict::OutboundReply);
        let direction = if is_reply { Direction::Reply } else { Direction::Request };
        let oriented = OrientedKey::for_fragments(self.vni, self.headers);
        maps.set_transient(
            &oriented.key,
            &Flow::new(&oriented, direction, Owner::default(), self.now),
        );
    }

    fn check_later_fragment(&self, maps: &mut impl Maps) -> Verdict {
        if self.sender == Sender::Host || !self.is_isolated() {
            return self.pass(Direction::Unknown);
        }
        let oriented = OrientedKey::for_fragments(self.vni, self.headers);
        let found = table::find(maps, &oriented, self.now, |_| {});
        if found.exists { self.pass(found.direction) } else { Verdict::Stray }
    }

    /// A packet of unknown direction must be allowed whichever end is the client. Its sender chooses
    /// its own port, so no port tells which one that is.
    fn is_allowed(&self, maps: &mut impl Maps, direction: Direction) -> bool {
        (direction == Direction::Reply || self.may_connect(maps))
            && (direction == Direction::Request || self.may_reply(maps))
    }

    /// Whether the packet's source may connect to its destination.
    fn may_connect(&self, maps: &mut impl Maps) -> bool {
        if !self.to.is_isolated() || self.sender == Sender::Host {
            return true;
        }
        let rule = self.rule(&self.to, End::Destination);
        if self.sender == Sender::Endpoint {
            return rule.is_allowed(|rule| maps.has_rule(rule));
        }
        self.headers.kind != Kind::Query
            && (maps.has_rule(&Rule { client: Address::UNSPECIFIED, ..rule })
                || maps.has_rule(&Rule { client: Rule::MESH, ..rule }))
    }

    /// Whether its destination may connect to its source. An external client is checked only by its
    /// requests, because the rules depend on the router that forwards them.
    fn may_reply(&self, maps: &mut impl Maps) -> bool {
        !self.from.is_isolated()
            || !self.to.exists()
            || self.rule(&self.from, End::Source).is_allowed(|rule| maps.has_rule(rule))
    }

    /// The exact rule for a connection to the server at this `end` of the packet.
    fn rule(&self, server: &Holder, end: End) -> Rule {
        Rule {
            vni: self.vni,
            group: server.group,
            client: *self.headers.address(end.other()),
            port: self.headers.port(end),
            protocol: self.headers.protocol.into(),
        }
    }

    fn open(&self, maps: &mut impl Maps, oriented: &OrientedKey, direction: Direction) {
        let flow = Flow::new(oriented, direction, self.owner(), self.now);
        table::open(maps, oriented, self.headers, flow);
    }

    /// The owner of a flow that this packet opens.
    fn owner(&self) -> Owner {
        if self.from.exists() {
            Owner { mac: self.from.mac, account: Account::OPENED }
        } else {
            Owner { mac: self.to.mac, account: Account::ACCEPTED }
        }
    }

    fn pass(&self, direction: Direction) -> Verdict {
        match (direction, self.to.exists()) {
            (Direction::Reply, true) => Verdict::Reply,
            (Direction::Reply, false) => Verdict::OutboundReply,
            (_, true) => Verdict::Request,
            (_, false) => Verdict::OutboundRequest,
        }
    }

    /// The verdict for a packet that belongs to no flow.
    fn stray(&self) -> Verdict {
        if self.is_isolated() && self.sender != Sender::Host {
            Verdict::Stray
        } else {
            self.pass(Direction::Unknown)
        }
    }
}
