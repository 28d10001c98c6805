//! Encrypts SWIM datagrams individually under a [pairwise key](pair). They share the UDP port with
//! QUIC.
//!
//! ```text
//!  0      1         2             18              34          42
//!  +------+---------+-------------+---------------+-----------+------------------------------------+
//!  | 0x20 | version | sender      | salt of its   | datagrams | the encrypted inner part,          |
//!  | u8   | u8 = 2  | NodeId, 16  | process, 16   | so far, 8 | 16 bytes of tag                    |
//!  +------+---------+-------------+---------------+-----------+------------------------------------+
//!
//!  inner, SWIM  | 0 | session 8 | token 8 | counter u64 | packet …
//!  inner, hello | 1 | session 8 | session it answers 8 | counter it answers u64 | token 8
//! ```
//!
//! Integers are little endian. A *session* is a random value for each process. A *token* is issued
//! by the receiver to one session at one source address, and a counter never repeats for a session
//! and token. So a replayed or relayed datagram is dropped, without clocks or persistent state:
//!
//! ```text
//!  A ── SWIM {session a, token 0, counter 7, packet} ──────────────▶ B    B knows no such token
//!  A ◀───────────── hello {session b, a, counter 7, token t} ─────── B    never longer than the request
//!  A ── SWIM {session a, token t, counter 8, packet} ──────────────▶ B    the packet reaches B's SWIM
//! ```
//!
//! An attacker with a node's X25519 key can forge SWIM packets from and to that node, but not
//! between other nodes.

pub(crate) mod budget;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod pair;
mod window;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use types::{ClusterId, Hash, NodeId};
use zeroize::Zeroizing;

use self::budget::TokenBucket;
use self::pair::{Direction, Pair, ProcessSalt};
use self::window::Window;
use crate::keys::{SealKey, SealPublicKey};

/// Encrypts and decrypts this node's SWIM datagrams.
pub struct Sealer {
    cluster: ClusterId,
    node: NodeId,
    key: SealKey,
    agree: KeyAgreement,
    session: SealSession,
    secret: Zeroizing<[u8; 32]>,
    salt: ProcessSalt,
    /// The number of datagrams encrypted so far, for all peers.
    sealed: u64,
    peers: HashMap<NodeId, Box<Peer>>,
    /// The last packets and their receivers. A packet is repeated if its receiver replies with a
    /// hello.
    recent: VecDeque<(NodeId, Vec<u8>)>,
    new_address_opens: TokenBucket,
}

/// Computes the shared secret of two nodes. An agent uses [`SealKey::agree`]. A simulation
/// substitutes a cheaper function, because real key agreement would take half of the simulation's
/// run time.
pub type KeyAgreement = fn(&SealKey, &SealPublicKey) -> Zeroizing<[u8; 32]>;

/// The result of decrypting a datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenOutcome {
    /// A SWIM packet. Its sender has just proved that it receives traffic at the source address.
    Swim {
        /// The authenticated sender.
        from: NodeId,
        /// The packet.
        payload: Vec<u8>,
    },
    /// Datagrams to send back to the address this came from.
    Reply(Vec<Vec<u8>>),
    /// The datagram is dropped: forged, replayed, for another node, or over the rate limit.
    Nothing,
}

/// A random value that distinguishes the processes of one node.
pub type SealSession = [u8; 8];

/// A value that a receiver issues to one session at one address. Datagrams without it are not
/// delivered.
pub type SealToken = [u8; 8];

struct Peer {
    key: SealPublicKey,
    /// The pairwise keys, derived on first use.
    pair: Option<Pair>,
    sending: Sending,
    receiving: Option<Receiving>,
    /// The number of accepted sessions of this peer. Tokens depend on it, so that an earlier
    /// session cannot be replayed.
    accepted: u64,
    address: Option<SocketAddr>,
    opens: TokenBucket,
    hellos: TokenBucket,
}

#[derive(Default)]
struct Sending {
    token: SealToken,
    counter: u64,
    /// Hellos that answer a counter below this one are replays.
    unanswered: u64,
    /// The lowest counter whose packet may be repeated. Earlier packets were sent before the last
    /// hello, or in response to it.
    repeatable: u64,
}

struct Receiving {
    session: SealSession,
    accepted: u64,
    window: Window,
}

impl Sealer {
    /// A sealer for one process: `random` must be fresh from the system's generator, and must never
    /// be used again.
    pub fn new(cluster: ClusterId, node: NodeId, key: SealKey, random: [u8; 32]) -> Self {
        let derive = |purpose: &[u8]| *Hash::of(&[purpose, &random]).as_bytes();
        let mut session = [0; 8];
        session.copy_from_slice(&derive(b"ovl-session1")[..8]);
        let secret = Zeroizing::new(derive(b"ovl-tokens1"));
        let new_address_opens =
            TokenBucket::new(NEW_ADDRESS_OPENS_PER_SEC, NEW_ADDRESS_OPENS_BURST);
        let mut salt = ProcessSalt::default();
        salt.copy_from_slice(&derive(b"ovl-salt1")[..16]);
        let agree = SealKey::agree;
        let (sealed, peers, recent) = Default::default();
        Self {
            cluster,
            node,
            key,
            agree,
            session,
            secret,
            salt,
            sealed,
            peers,
            recent,
            new_address_opens,
        }
    }

    pub(crate) fn with_key_agreement(self, agree: KeyAgreement) -> Self {
        Self { agree, ..self }
    }

    /// Sets the key of an admitted node, from its facts or its QUIC hello. Keeps the peer's session
    /// state if the key is unchanged.
    pub fn set_peer(&mut self, node: NodeId, key: SealPublicKey) {
        if self.peers.get(&node).is_none_or(|peer| peer.key != key) {
            self.peers.insert(node, Box::new(Peer::new(key)));
        }
    }

    /// Forgets a node that is no longer admitted.
    pub fn remove_peer(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Whether the key of `node` is known.
    pub fn has_peer(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// The sender that a datagram names. Only [`open`](Self::open) authenticates it.
    pub fn claimed_sender(datagram: &[u8]) -> Option<NodeId> {
        let sender = datagram.strip_prefix(&[FIRST_BYTE, VERSION])?.first_chunk()?;
        Some(NodeId::from_bytes(*sender))
    }

    /// This process's session, for the QUIC hello.
    pub fn session(&self) -> SealSession {
        self.session
    }

    /// Encrypts `payload` for `to`; `None` if its key is unknown or the payload is too long.
    pub fn seal(&mut self, to: NodeId, payload: &[u8]) -> Option<Vec<u8>> {
        if payload.len() > MAX_PAYLOAD {
            return None;
        }
        let sending = &mut self.peers.get_mut(&to)?.sending;
        let counter = sending.counter;
        sending.counter += 1;
        if self.recent.len() == RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back((to, payload.to_vec()));
        self.seal_swim(to, counter, payload)
    }

    /// Decrypts a datagram from the address `from`.
    pub fn open(&mut self, now: Instant, from: SocketAddr, datagram: &[u8]) -> OpenOutcome {
        self.try_open(now, from, datagram).unwrap_or(OpenOutcome::Nothing)
    }

    fn try_open(&mut self, now: Instant, from: SocketAddr, datagram: &[u8]) -> Option<OpenOutcome> {
        if datagram.len() > MAX_DATAGRAM || datagram.get(..2)? != [FIRST_BYTE, VERSION] {
            return None;
        }
        let (header, sealed) = datagram.split_at_checked(HEADER_LEN)?;
        let (sender, rest) = header[2..].split_first_chunk()?;
        let (salt, rest) = rest.split_first_chunk()?;
        let sender = NodeId::from_bytes(*sender);
        let counter = u64::from_le_bytes(rest.try_into().ok()?);
        let peer = self.peers.get_mut(&sender)?;
        let known = peer.address == Some(from);
        let budget = if known { &mut peer.opens } else { &mut self.new_address_opens };
        if !budget.take(now) {
            return None;
        }
        let way = Direction { cluster: &self.cluster, from: sender, to: self.node };
        let pair = peer.pair.get_or_insert_with(|| Pair::new((self.agree)(&self.key, &peer.key)));
        let inner = pair.open(&way, salt, counter, header, sealed)?;
        match inner.split_first()? {
            (&SWIM, rest) => self.open_swim(now, from, sender, rest, datagram.len()),
            (&HELLO, rest) => self.open_hello(sender, rest),
            _ => None,
        }
    }

    fn open_swim(
        &mut self,
        now: Instant,
        from: SocketAddr,
        sender: NodeId,
        inner: &[u8],
        len: usize,
    ) -> Option<OpenOutcome> {
        let (session, rest) = inner.split_first_chunk::<8>()?;
        let (token, rest) = rest.split_first_chunk::<8>()?;
        let (counter, payload) = rest.split_first_chunk::<8>()?;
        let counter = u64::from_le_bytes(*counter);
        let expected = self.token(sender, self.peers.get(&sender)?, *session, from);
        let peer = self.peers.get_mut(&sender)?;
        if *token != expected {
            if len < HELLO_LEN || !peer.hellos.take(now) {
                return None;
            }
            return Some(OpenOutcome::Reply(vec![
                self.hello(sender, *session, counter, expected)?,
            ]));
        }
        if peer.receiving.as_ref().is_none_or(|r| r.session != *session) {
            let accepted = peer.accepted;
            peer.receiving = Some(Receiving { session: *session, accepted, window: Window::new() });
            peer.accepted += 1;
        }
        let fresh = peer.receiving.as_mut()?.window.take(counter);
        peer.address = Some(from);
        fresh.then(|| OpenOutcome::Swim { from: sender, payload: payload.to_vec() })
    }

    fn open_hello(&mut self, sender: NodeId, inner: &[u8]) -> Option<OpenOutcome> {
        let (_their_session, rest) = inner.split_first_chunk::<8>()?;
        let (requester, rest) = rest.split_first_chunk::<8>()?;
        let (counter, rest) = rest.split_first_chunk::<8>()?;
        let (token, rest) = rest.split_first_chunk::<8>()?;
        let counter = u64::from_le_bytes(*counter);
        let sending = &mut self.peers.get_mut(&sender)?.sending;
        let answers_us = *requester == self.session && rest.is_empty();
        if !answers_us || counter < sending.unanswered || counter >= sending.counter {
            return None;
        }
        sending.unanswered = counter + 1;
        sending.token = *token;
        let count = (sending.counter - counter.max(sending.repeatable)).min(REPEATED);
        let again = self.recent.iter().rev().filter(|(to, _)| *to == sender).take(count as usize);
        let again: Vec<_> = again.map(|(_, payload)| payload.clone()).collect();
        let numbered = (sending.counter..).zip(again.iter().rev());
        sending.counter += again.len() as u64;
        sending.repeatable = sending.counter;
        let sealed = numbered.filter_map(|(n, payload)| self.seal_swim(sender, n, payload));
        Some(OpenOutcome::Reply(sealed.collect()))
    }

    /// The token for one session of a peer at one address. It is computed on demand, so a challenge
    /// costs no memory. It stays valid until another session of the peer is accepted.
    fn token(
        &self,
        node: NodeId,
        peer: &Peer,
        session: SealSession,
        address: SocketAddr,
    ) -> SealToken {
        let current = peer.receiving.as_ref().filter(|r| r.session == session);
        let accepted = current.map_or(peer.accepted, |r| r.accepted).to_le_bytes();
        let address = address.to_string();
        let hash =
            Hash::of(&[&*self.secret, node.as_bytes(), &session, &accepted, address.as_bytes()]);
        let mut token = [0; 8];
        token.copy_from_slice(&hash.as_bytes()[..8]);
        token
    }

    fn hello(
        &mut self,
        to: NodeId,
        requester: SealSession,
        counter: u64,
        token: SealToken,
    ) -> Option<Vec<u8>> {
        let counter = counter.to_le_bytes();
        let session = self.session;
        self.seal_inner(to, &[&[HELLO], &session, &requester, &counter, &token])
    }

    fn seal_swim(&mut self, to: NodeId, counter: u64, payload: &[u8]) -> Option<Vec<u8>> {
        let token = self.peers.get(&to)?.sending.token;
        let session = self.session;
        self.seal_inner(to, &[&[SWIM], &session, &token, &counter.to_le_bytes(), payload])
    }

    fn seal_inner(&mut self, to: NodeId, inner: &[&[u8]]) -> Option<Vec<u8>> {
        let counter = self.sealed;
        self.sealed += 1;
        let node = self.node.as_bytes().as_slice();
        let number = counter.to_le_bytes();
        let header = [&[FIRST_BYTE, VERSION], node, &self.salt, &number].concat();
        let way = Direction { cluster: &self.cluster, from: self.node, to };
        let peer = self.peers.get_mut(&to)?;
        let pair = peer.pair.get_or_insert_with(|| Pair::new((self.agree)(&self.key, &peer.key)));
        pair.seal(&way, &self.salt, counter, &header, inner.concat())
    }
}

impl Peer {
    fn new(key: SealPublicKey) -> Self {
        Self {
            key,
            pair: None,
            sending: Sending::default(),
            receiving: None,
            accepted: 0,
            address: None,
            opens: TokenBucket::new(PEER_OPENS_PER_SEC, PEER_OPENS_BURST),
            hellos: TokenBucket::new(HELLOS_PER_SEC, HELLOS_BURST),
        }
    }
}

/// Distinguishes an encrypted datagram from a QUIC packet, because QUIC's fixed bit is clear (RFC
/// 9443).
const FIRST_BYTE: u8 = 0x20;
const VERSION: u8 = 2;
const HEADER_LEN: usize = 2 + NodeId::LEN + 16 + 8;
const SWIM: u8 = 0;
const HELLO: u8 = 1;
const HELLO_LEN: usize = HEADER_LEN + 1 + 4 * 8 + pair::TAG;
const MAX_PAYLOAD: usize = crate::swim::MAX_PACKET;
const MAX_DATAGRAM: usize = HEADER_LEN + 1 + 3 * 8 + MAX_PAYLOAD + pair::TAG;
/// The most packets that are repeated after one hello.
const REPEATED: u64 = 4;
/// The number of sent packets that are kept for repeating, over all peers. Older packets are
/// treated as lost.
const RECENT: usize = 256;
/// The decryption rate limit per peer. A peer normally sends at most tens of packets a second.
const PEER_OPENS_PER_SEC: u32 = 200;
const PEER_OPENS_BURST: u32 = 200;
/// The shared rate limit for datagrams that do not come from their claimed sender's last address.
const NEW_ADDRESS_OPENS_PER_SEC: u32 = 400;
const NEW_ADDRESS_OPENS_BURST: u32 = 400;
const HELLOS_PER_SEC: u32 = 10;
const HELLOS_BURST: u32 = 10;

#[cfg(test)]
#[path = "sealed/tests.rs"]
mod tests;
