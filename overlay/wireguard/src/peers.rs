//! The table of tunnels, indexed by the receiver index in incoming datagrams.
//!
//! Each peer has one tunnel, and gets another when its key or the local key changes. A session
//! outlives the static keys that created it, so the old tunnel forwards traffic until the new one
//! is up. The old tunnel is removed one session lifetime after it was replaced.

use std::collections::{HashMap, HashSet};
use std::net::Ipv6Addr;
use std::time::{Duration, Instant};

use boringtun::x25519::PublicKey;

use crate::command::{Id, Peer, Tunnel};
use crate::identity::Identity;
use crate::outbox::Outbox;
use crate::peer::PeerTunnel;
use crate::socket::Socket;

#[derive(Default)]
pub(crate) struct Peers {
    slots: Vec<Option<Slot>>,
    /// The configured peers.
    nodes: Vec<Peer>,
}

struct Slot {
    known: PeerTunnel,
    /// When another tunnel replaced this one.
    retired: Option<Instant>,
    /// The tunnel that this one replaces.
    before: Option<usize>,
}

impl Peers {
    /// Sets the peers. An existing peer keeps its tunnel if the keys are unchanged.
    pub(crate) fn set(
        &mut self,
        identity: &Identity,
        peers: Vec<Peer>,
        out: &mut Outbox,
        socket: &Socket,
    ) {
        self.nodes = peers;
        self.renew(identity, out, socket);
    }

    /// Ensures that every peer has a tunnel for the current local key.
    pub(crate) fn renew(&mut self, identity: &Identity, out: &mut Outbox, socket: &Socket) {
        let members: HashSet<_> = self.nodes.iter().map(|peer| peer.id).collect();
        let mut missing: HashMap<_, Peer> = HashMap::new();
        for peer in &self.nodes {
            let same = missing.entry(peer.key);
            same.and_modify(|same| same.endpoints.extend(&peer.endpoints))
                .or_insert_with(|| peer.clone());
        }
        let mut before = HashMap::new();
        for number in 0..self.slots.len() {
            let Some(slot) = &mut self.slots[number] else { continue };
            let Slot { known, retired, .. } = slot;
            let id = known.peer.id;
            if retired.is_none()
                && known.local_key == identity.public
                && let Some(peer) = missing.remove(&known.peer.key)
            {
                known.set(peer);
            } else if !members.contains(&id) {
                self.free(number);
            } else if retired.is_none() {
                *retired = Some(Instant::now());
                before.insert(id, number);
            }
        }
        for peer in missing.into_values() {
            let free = self.slots.iter().position(Option::is_none).unwrap_or(self.slots.len());
            let before = before.get(&peer.id).copied();
            // Start from the peer's last known endpoint.
            let endpoint = before.and_then(|before| self.known(before)?.endpoint);
            let mut known =
                PeerTunnel::new(peer, identity, u32::try_from(free).unwrap_or(u32::MAX));
            known.endpoint = endpoint.or(known.endpoint);
            known.begin(out, socket);
            let slot = Some(Slot { known, retired: None, before });
            match self.slots.get_mut(free) {
                Some(place) => *place = slot,
                None => self.slots.push(slot),
            }
        }
    }

    /// Each node's tunnel index, and its address inside the tunnel.
    pub(crate) fn places(&self) -> HashMap<Id, (usize, Ipv6Addr)> {
        let numbers: HashMap<_, _> =
            self.current().map(|(number, known)| (known.peer.key, number)).collect();
        let place = |peer: &Peer| Some((peer.id, (*numbers.get(&peer.key)?, peer.address)));
        self.nodes.iter().filter_map(place).collect()
    }

    pub(crate) fn known(&self, number: usize) -> Option<&PeerTunnel> {
        Some(&self.slots.get(number)?.as_ref()?.known)
    }

    pub(crate) fn known_mut(&mut self, number: usize) -> Option<&mut PeerTunnel> {
        Some(&mut self.slots.get_mut(number)?.as_mut()?.known)
    }

    /// The tunnels that are not retired.
    pub(crate) fn current(&self) -> impl Iterator<Item = (usize, &PeerTunnel)> {
        let slots = self
            .slots
            .iter()
            .enumerate()
            .filter_map(|(number, slot)| Some((number, slot.as_ref()?)));
        slots.filter(|(_, slot)| slot.retired.is_none()).map(|(number, slot)| (number, &slot.known))
    }

    /// The tunnel to send on: `number`, unless it is down and one of its predecessors is up.
    pub(crate) fn carrying(&self, number: usize) -> usize {
        let is_up = |at: &usize| self.known(*at).is_some_and(PeerTunnel::is_up);
        match self.slots.get(number) {
            Some(Some(Slot { before: Some(_), .. })) => {
                self.line(number).find(is_up).unwrap_or(number)
            }
            _ => number,
        }
    }

    /// Whether `other` is tunnel `number` or one of its predecessors.
    pub(crate) fn is_of(&self, number: usize, other: usize) -> bool {
        self.line(number).any(|at| at == other)
    }

    /// The status of each tunnel, by key.
    pub(crate) fn status(&self) -> HashMap<PublicKey, Tunnel> {
        let tunnel = |(number, known): (usize, &PeerTunnel)| {
            Some((known.peer.key, self.known(self.carrying(number))?.status()))
        };
        self.current().filter_map(tunnel).collect()
    }

    /// Runs the tunnels' timers. Call it several times a second.
    pub(crate) fn tick(&mut self, out: &mut Outbox, socket: &Socket) {
        for number in 0..self.slots.len() {
            let Some(slot) = &mut self.slots[number] else { continue };
            if slot.retired.is_some_and(|since| since.elapsed() > SESSION) {
                self.free(number);
            } else {
                let is_retired = slot.retired.is_some();
                slot.known.tick(is_retired, out, socket);
            }
        }
    }

    fn line(&self, from: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(from), |at| self.slots.get(*at)?.as_ref()?.before)
    }

    /// Removes a tunnel and the references to it, because its index may be reused.
    fn free(&mut self, number: usize) {
        self.slots[number] = None;
        for slot in self.slots.iter_mut().flatten() {
            slot.before = slot.before.filter(|before| *before != number);
        }
    }
}

/// The lifetime of a session (REJECT_AFTER_TIME in WireGuard's protocol paper, section 6.1).
const SESSION: Duration = Duration::from_secs(180);
