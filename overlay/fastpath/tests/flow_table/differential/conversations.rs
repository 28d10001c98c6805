//! Generated conversations, during which the policies change.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use loadbalancer::Protocol;
use overlay::policies::AllowRule;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::{ISOLATED, OWN_ROUTER, REMOTE_ROUTER, Twins};
use crate::packets::{ACK, FIN, Packet, RST, SYN, mac_of};
use crate::wires::{FILLER, LOCALS, REMOTES, Wire, address};

const ENDPOINTS: [u8; 5] = [2, 3, 4, 7, 8];
/// Stands for a client outside the network, whose packets another host's router forwards.
const MESH: u8 = 200;
const SERVER_PORTS: [u16; 2] = [80, 50_000];
const CONVERSATIONS_PER_ROUND: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Tcp,
    Udp,
    UdpWithoutChecksum,
    Ping,
    /// A protocol without ports.
    Experimental,
}

#[derive(Clone, Copy, Debug)]
struct Shape {
    has_options: bool,
    is_fragmented: bool,
    /// The frame is not linear.
    is_large: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Data,
    /// This endpoint sends data, or a reset, with the address of one end.
    Forgery {
        forger: u8,
        is_reset: bool,
    },
    /// An ICMP error about the latest packet, from its recipient or from this endpoint.
    Error(Option<u8>),
}

#[derive(Clone, Copy, Debug)]
struct Step {
    /// 0 for the client, and 1 for the server.
    side: usize,
    action: Action,
    shape: Shape,
}

#[derive(Clone, Debug)]
struct Script {
    /// The client and the server.
    parties: [u8; 2],
    is_ipv6: bool,
    transport: Transport,
    server_port: u16,
    has_low_client_port: bool,
    /// Whether a local client sends to the router's MAC.
    uses_gateway: bool,
    opening: Shape,
    /// Before and after the change of the policies.
    steps: [Vec<Step>; 2],
    /// The side that closes a TCP connection, and its flag.
    closing: (usize, u8),
}

fn rules() -> impl Strategy<Value = Vec<AllowRule>> {
    let port = (select(&[Protocol::Tcp, Protocol::Udp][..]), select(&SERVER_PORTS[..]));
    let rule = (0..8, select(&ISOLATED[..]), select(&ENDPOINTS[..]), any::<bool>(), port);
    let rule = rule.prop_map(|(kind, server, client, is_ipv6, port)| {
        let (group, client) = (server.into(), address(client, is_ipv6));
        match kind {
            0 => AllowRule::AnySource(group, port),
            1 => AllowRule::Mesh(group, port),
            2 | 3 => AllowRule::Host(group, client),
            _ => AllowRule::Port(group, client, port),
        }
    });
    prop::collection::vec(rule, 10..40)
}

fn shapes() -> impl Strategy<Value = Shape> {
    [0.3; 3].map(prop::bool::weighted).prop_map(|[has_options, is_fragmented, is_large]| Shape {
        has_options,
        is_fragmented,
        is_large,
    })
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let action = prop_oneof![
        3 => Just(Action::Data),
        1 => (select(&ENDPOINTS[..]), any::<bool>())
            .prop_map(|(forger, is_reset)| Action::Forgery { forger, is_reset }),
        1 => prop::option::of(select(&ENDPOINTS[..])).prop_map(Action::Error),
    ];
    let step = (0..2_usize, action, shapes());
    prop::collection::vec(step.prop_map(|(side, action, shape)| Step { side, action, shape }), 1..6)
}

fn scripts() -> impl Strategy<Value = Script> {
    use Transport::*;
    let clients = ENDPOINTS.into_iter().chain([MESH]);
    let pairs = clients.flat_map(|client| ENDPOINTS.map(|server| [client, server]));
    let pairs: Vec<_> = pairs
        .filter(|[client, server]| client != server)
        .filter(|pair| pair.iter().any(|party| LOCALS.contains(party)))
        .collect();
    (
        (select(pairs), any::<[bool; 2]>(), prop::bool::weighted(0.2)),
        select(&[Tcp, Tcp, Tcp, Udp, Udp, UdpWithoutChecksum, Ping, Experimental][..]),
        select(&SERVER_PORTS[..]),
        (shapes(), [steps(), steps()], (0..2_usize, select(&[FIN, RST][..]))),
    )
        .prop_map(|(path, transport, server_port, (opening, steps, closing))| {
            let (parties, [is_ipv6, has_low_client_port], uses_gateway) = path;
            // The router would see only one direction between two endpoints that are not isolated.
            let uses_gateway = uses_gateway
                && LOCALS.contains(&parties[0])
                && parties.iter().any(|party| ISOLATED.contains(party));
            Script {
                parties,
                // IPv6 requires UDP's checksum.
                is_ipv6: is_ipv6 && transport != UdpWithoutChecksum,
                transport,
                server_port,
                has_low_client_port,
                uses_gateway,
                opening,
                steps,
                closing,
            }
        })
}

/// A script in progress.
struct Conversation {
    script: Script,
    ends: [SocketAddr; 2],
    /// By side: TCP's next sequence number.
    sequence: [u32; 2],
    /// The latest packet that has arrived, and its sender's side.
    latest: Option<(usize, Packet)>,
    is_over: bool,
}

/// Compares outcomes, and counts them by kind.
struct Judge {
    twins: Twins,
    packets: u16,
    tally: BTreeMap<&'static str, usize>,
}

impl Judge {
    /// Returns whether the packet has arrived.
    fn send(&mut self, wire: Wire, packet: &Packet, is_fragmented: bool, script: &Script) -> bool {
        self.packets = self.packets.wrapping_add(1);
        let len = if packet.segment.len() > 4096 { 4096 } else { 32 };
        let frames =
            if is_fragmented { packet.fragments(self.packets, len) } else { vec![packet.frame()] };
        let [expected, mut found] = self.twins.send(wire, packet.addresses, &frames);
        // A listed difference: the stage drops a denied packet that is fragmented.
        found.is_rejected |= is_fragmented && expected.is_rejected;
        let headers = &frames[0][..frames[0].len().min(120)];
        assert_eq!(
            found,
            expected,
            "{} frames from {wire:?}: {headers:02x?}\n{script:?}",
            frames.len()
        );
        let has_arrived = !expected.delivered.is_empty();
        let kind = match (has_arrived, expected.is_rejected) {
            (true, _) => "delivered",
            (false, true) => "rejected",
            (false, false) => "dropped",
        };
        *self.tally.entry(kind).or_default() += 1;
        has_arrived
    }
}

impl Conversation {
    /// `number` gives it a client port, and an external address, of its own.
    fn new(script: Script, number: u16) -> Self {
        let client = match (script.parties[0], script.is_ipv6) {
            (MESH, false) => IpAddr::from([198, 18, (number >> 8) as u8, number as u8]),
            (MESH, true) => IpAddr::from([0x2001, 0xdb8, 9, 0, 0, 0, 0, number]),
            (endpoint, is_ipv6) => address(endpoint, is_ipv6),
        };
        let client_port = number + if script.has_low_client_port { 3000 } else { 33_000 };
        let server = address(script.parties[1], script.is_ipv6);
        let ends = [(client, client_port).into(), (server, script.server_port).into()];
        Self { script, ends, sequence: [1000, 5000], latest: None, is_over: false }
    }

    fn open(&mut self, judge: &mut Judge) {
        let shape = self.script.opening;
        if self.script.transport == Transport::Tcp {
            let handshake = [(0, SYN), (1, SYN | ACK), (0, ACK)];
            self.is_over =
                !handshake.into_iter().all(|(side, flags)| self.send(judge, side, flags, shape));
        } else {
            // Without a flow, the server's packets to an external client would leave by the uplink.
            self.is_over = !self.send(judge, 0, 0, shape) && self.script.parties[0] == MESH;
        }
    }

    fn run(&mut self, judge: &mut Judge, phase: usize) {
        if self.is_over {
            return;
        }
        for Step { side, action, shape } in self.script.steps[phase].clone() {
            match action {
                Action::Data if self.script.transport == Transport::Ping => {
                    // A listed difference: the reply to an earlier ping after a revocation.
                    if self.send(judge, 0, 0, shape) || self.latest.is_none() {
                        self.send(judge, 1, 0, shape);
                    }
                }
                Action::Data => _ = self.send(judge, side, ACK, shape),
                Action::Forgery { forger, is_reset } if !self.script.parties.contains(&forger) => {
                    let mut packet = self.packet(side, if is_reset { RST } else { ACK }, shape);
                    packet.macs = [mac_of(address(forger, false)), mac_of(packet.addresses[1])];
                    self.send_from(judge, forger, self.script.parties[1 - side], &packet, shape);
                }
                Action::Forgery { .. } => {}
                Action::Error(reporter) => self.report_error(judge, reporter),
            }
        }
    }

    fn close(&mut self, judge: &mut Judge) {
        if self.is_over || self.script.transport != Transport::Tcp {
            return;
        }
        let (side, flag) = self.script.closing;
        let shape = self.script.opening;
        if self.send(judge, side, flag | ACK, shape) && flag == FIN {
            self.send(judge, 1 - side, FIN | ACK, shape);
            self.send(judge, side, ACK, shape);
        }
    }

    fn report_error(&self, judge: &mut Judge, reporter: Option<u8>) {
        let Some((side, latest)) = &self.latest else { return };
        let [sender, recipient] = [*side, 1 - side].map(|side| self.script.parties[side]);
        let shape = Shape { has_options: false, is_fragmented: false, is_large: false };
        match reporter.filter(|reporter| !self.script.parties.contains(reporter)) {
            Some(reporter) => {
                let error = latest.error_from(address(reporter, self.script.is_ipv6));
                self.send_from(judge, reporter, sender, &error, shape);
            }
            None => {
                let mut error = latest.error_from(latest.addresses[1]);
                error.macs = self.macs(1 - side);
                judge.send(Wire::for_endpoint(recipient), &error, false, &self.script);
            }
        }
    }

    /// Sends a third endpoint's packet, if this host would see it.
    fn send_from(&self, judge: &mut Judge, from: u8, to: u8, packet: &Packet, shape: Shape) {
        if LOCALS.contains(&to) || LOCALS.contains(&from) && REMOTES.contains(&to) {
            judge.send(Wire::for_endpoint(from), packet, shape.is_fragmented, &self.script);
        }
    }

    /// Sends one side's next packet, and returns whether it has arrived.
    fn send(&mut self, judge: &mut Judge, side: usize, flags: u8, shape: Shape) -> bool {
        let packet = self.packet(side, flags, shape);
        let wire = Wire::for_endpoint(self.script.parties[side]);
        let has_arrived = judge.send(wire, &packet, shape.is_fragmented, &self.script);
        if has_arrived {
            let len = packet.segment.len().saturating_sub(20) as u32;
            self.sequence[side] += len + u32::from(flags & (SYN | FIN) != 0);
            self.latest = Some((side, packet));
        }
        has_arrived
    }

    fn packet(&self, side: usize, flags: u8, shape: Shape) -> Packet {
        let ends = [self.ends[side], self.ends[1 - side]];
        let addresses = ends.map(|end| end.ip());
        let data = vec![FILLER; if shape.is_large { 5000 } else { 64 }];
        let id = self.ends[0].port();
        let mut packet = match self.script.transport {
            Transport::Tcp => {
                let acknowledged = if flags & ACK == 0 { 0 } else { self.sequence[1 - side] };
                let data = if flags == ACK { &data[..] } else { &[] };
                Packet::tcp(ends, flags, [self.sequence[side], acknowledged], data)
            }
            Transport::Udp | Transport::UdpWithoutChecksum => Packet::udp(ends, &data),
            Transport::Ping if side == 0 => Packet::ping(addresses, id, &data),
            Transport::Ping => Packet::ping_reply(addresses, id, &data),
            Transport::Experimental => Packet::new(addresses, 253, data),
        };
        if self.script.transport == Transport::UdpWithoutChecksum {
            packet.segment[6..8].fill(0);
        }
        Packet { macs: self.macs(side), has_options: shape.has_options, ..packet }
    }

    /// The source and the destination MAC of one side's packets.
    fn macs(&self, side: usize) -> [[u8; 6]; 2] {
        let [client, server] = self.ends.map(|end| mac_of(end.ip()));
        match (self.script.parties[0] == MESH, side) {
            (true, 0) => [REMOTE_ROUTER, server],
            (true, _) => [server, OWN_ROUTER],
            (false, 0) if self.script.uses_gateway => [client, OWN_ROUTER],
            (false, 0) => [client, server],
            (false, _) => [server, client],
        }
    }
}

fn sample<T>(runner: &mut TestRunner, strategy: impl Strategy<Value = T>) -> T {
    strategy.new_tree(runner).expect("a value").current()
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_stage_decides_as_the_routers_rules() {
    let mut judge = Judge { twins: Twins::start().await, packets: 0, tally: BTreeMap::new() };
    let mut runner = TestRunner::default();
    let mut numbers = 0..15_000;
    // Each conversation has its own client port, which limits their number.
    let rounds = (runner.config().cases / 8).clamp(1, 150);
    for _ in 0..rounds {
        let scripts =
            sample(&mut runner, prop::collection::vec(scripts(), CONVERSATIONS_PER_ROUND));
        let conversations = scripts.into_iter().zip(&mut numbers);
        let mut conversations: Vec<_> =
            conversations.map(|(script, number)| Conversation::new(script, number)).collect();
        judge.twins.allow(&sample(&mut runner, rules())).await;
        for conversation in &mut conversations {
            conversation.open(&mut judge);
            conversation.run(&mut judge, 0);
        }
        judge.twins.allow(&sample(&mut runner, rules())).await;
        for conversation in &mut conversations {
            conversation.run(&mut judge, 1);
            conversation.close(&mut judge);
        }
    }
    println!("{:?}", judge.tally);
    assert_eq!(judge.tally.len(), 3, "each outcome occurs: {:?}", judge.tally);
}
