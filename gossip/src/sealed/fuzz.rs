//! Fuzz target: encrypted datagrams and the SWIM packets in them, sent by node 1 to node 2 in a
//! cluster of three.
//!
//! A message is a type (one byte) and its content. The target encrypts with node 1's keys, so
//! mutations reach the decoders behind the AEAD.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use types::{ClusterId, NodeId};

use super::{HELLO, OpenOutcome, SWIM, Sealer};
use crate::keys::SealKey;
use crate::swim::{MAX_PACKET, Swim};

/// The SWIM packets of a simulated cluster, and one datagram of each type.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let typed = |kind: u8, parts: &[&[u8]]| [&[kind][..], &parts.concat()].concat();
    let packets = swim_packets();
    let with_pause = |packet: &Vec<u8>| [typed(PACKET, &[packet]), vec![WAIT, 3]];
    let mut seeds: Vec<_> =
        packets.chunks(3).map(|some| some.iter().flat_map(with_pause).collect()).collect();
    let Link { mut sender, receiver, .. } = Link::new();
    let token = sender.peers[&node(RECEIVER)].sending.token;
    let session = sender.session;
    let counter = 7u64.to_le_bytes();
    let datagram = sender.seal(node(RECEIVER), GREETING).expect("the key is known");
    seeds.extend([
        vec![typed(DATAGRAM, &[&datagram])],
        vec![typed(PLAINTEXT, &[&[SWIM], &session, &token, &counter, &packets[0]])],
        vec![typed(PLAINTEXT, &[&[SWIM], &session, &[0; 8], &counter, &packets[0]])],
        vec![typed(PLAINTEXT, &[&[HELLO], &session, &receiver.session, &[0; 8], &token])],
    ]);
    seeds
}

/// Delivers the messages, and returns whether all datagrams passed authentication.
///
/// # Panics
/// A forged or replayed datagram reaches SWIM, a challenge is longer than the datagram that caused
/// it, or SWIM sends a packet that it must not.
pub fn run(messages: &[Vec<u8>]) -> bool {
    let mut link = Link::new();
    let mut swim = swim(RECEIVER, link.now);
    messages.iter().all(|message| {
        let is_valid = deliver(&mut link, &mut swim, message).is_some();
        let _ = (swim.take_changed(), swim.rejoins());
        while let Some((to, packet)) = swim.poll_transmit() {
            assert!(NODES.map(node).contains(&to), "a packet to the non-member {to}");
            assert!(packet.len() <= MAX_PACKET);
        }
        is_valid
    })
}

fn deliver(link: &mut Link, swim: &mut Swim, message: &[u8]) -> Option<()> {
    let (&kind, content) = message.split_first()?;
    let datagram = match kind {
        DATAGRAM => content.to_vec(),
        PLAINTEXT => link.sender.seal_inner(node(RECEIVER), &[content])?,
        PACKET => link.sender.seal(node(RECEIVER), content)?,
        WAIT => {
            for _ in 0..content.first()? % 64 {
                link.now += TICK;
                swim.handle_timeout(link.now);
            }
            return Some(());
        }
        _ => return None,
    };
    match link.receiver.open(link.now, ADDRESS, &datagram) {
        OpenOutcome::Swim { from, payload } => {
            assert_eq!(from, node(SENDER));
            match kind {
                DATAGRAM => assert_eq!(payload, GREETING, "a forged datagram"),
                PACKET => assert_eq!(payload, content),
                _ => assert!(content.ends_with(&payload)),
            }
            let replay = link.receiver.open(link.now, ADDRESS, &datagram);
            assert_eq!(replay, OpenOutcome::Nothing);
            swim.handle_data(link.now, from, &payload);
        }
        // A hello makes the receiver repeat its own packets. Every other reply is a challenge to an
        // unverified address.
        OpenOutcome::Reply(_) if kind == PLAINTEXT && content.first() == Some(&HELLO) => {}
        OpenOutcome::Reply(replies) => assert!(replies.concat().len() <= datagram.len()),
        OpenOutcome::Nothing => return None,
    }
    Some(())
}

/// Two nodes after the sender's address was verified. The receiver has one packet in flight, so
/// that it accepts a hello.
struct Link {
    sender: Sealer,
    receiver: Sealer,
    now: Instant,
}

impl Link {
    fn new() -> Self {
        let sealer = |own: u8, peer: u8| {
            let key = |n| SealKey::from_bytes([n; 32]);
            let mut sealer = Sealer::new(CLUSTER, node(own), key(own), [own; 32]);
            sealer.set_peer(node(peer), key(peer).public());
            sealer
        };
        let mut sender = sealer(SENDER, RECEIVER);
        let mut receiver = sealer(RECEIVER, SENDER);
        let now = Instant::now();
        let first = sender.seal(node(RECEIVER), GREETING).expect("the key is known");
        let OpenOutcome::Reply(hello) = receiver.open(now, ADDRESS, &first) else {
            panic!("no valid hello received")
        };
        sender.open(now, ADDRESS, &hello[0]);
        receiver.seal(node(SENDER), GREETING).expect("the key is known");
        Self { sender, receiver, now }
    }
}

/// What the sender sends to the receiver while node 3 responds, and then while it is unreachable:
/// probes, indirect probes and suspicions.
fn swim_packets() -> Vec<Vec<u8>> {
    let start = Instant::now();
    let mut swims = NODES.map(|n| swim(n, start));
    let mut packets = Vec::new();
    for tick in 0..50 {
        let now = start + TICK * tick;
        let running = if tick < 15 { 3 } else { 2 };
        swims[..running].iter_mut().for_each(|swim| swim.handle_timeout(now));
        while let Some((from, (to, packet))) =
            NODES.into_iter().zip(&mut swims).find_map(|(n, swim)| Some((n, swim.poll_transmit()?)))
        {
            if (from, to) == (SENDER, node(RECEIVER)) {
                packets.push(packet.to_vec());
            }
            if let Some(at) = NODES[..running].iter().position(|n| node(*n) == to) {
                swims[at].handle_data(now, node(from), &packet);
            }
        }
    }
    packets
}

fn swim(own: u8, now: Instant) -> Swim {
    let mut swim = Swim::new(node(own), GENERATION, now, StdRng::seed_from_u64(own.into()));
    swim.set_peers(now, NODES.map(node));
    swim
}

fn node(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

const SENDER: u8 = 1;
const RECEIVER: u8 = 2;
const NODES: [u8; 3] = [SENDER, RECEIVER, 3];
const CLUSTER: ClusterId = ClusterId::from_bytes([5; 32]);
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 7947);
const GENERATION: u64 = 1_700_000_000_000;
const GREETING: &[u8] = b"long enough to be answered with a hello";
const TICK: Duration = Duration::from_millis(100);

/// A datagram as it arrives.
const DATAGRAM: u8 = 0;
/// The plaintext of a datagram.
const PLAINTEXT: u8 = 1;
/// A SWIM packet.
const PACKET: u8 = 2;
/// A number of ticks that pass.
const WAIT: u8 = 3;
