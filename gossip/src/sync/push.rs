//! Chooses the *partners*: the few peers that this node pushes new records to, and runs
//! anti-entropy with.
//!
//! Two partners are this node's neighbours on the ring of node ids, and get every new record. That
//! makes a push reach all nodes. The other partners are random, and make it spread fast (RingCast:
//! Voulgaris and van Steen, 2007). Each node ranks its peers by a seeded hash and takes the first
//! ones, so a member's chance does not depend on when it joined. The random partners change slowly,
//! so that connections are reused.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use types::NodeId;

/// This node's partners: at most 14 of the eligible peers.
pub(crate) struct Partners {
    own: NodeId,
    /// The next eligible id above this node's, and the next below.
    ring: Option<[NodeId; 2]>,
    /// The random partners with their ranks, in order of rank.
    random: Vec<(u64, NodeId)>,
    /// The seed of the hash that ranks the peers. Ranks count from the hash value `start`.
    order: u64,
    start: u64,
    rotate_at: Instant,
    /// Whether a partner was lost, so that all peers have to be looked at.
    is_stale: bool,
}

impl Partners {
    pub(crate) fn new(own: NodeId, now: Instant, rng: &mut StdRng) -> Self {
        let order = rng.random();
        let rotate_at = now + ROTATE_EVERY.mul_f64(rng.random());
        Self { own, ring: None, random: Vec::new(), order, start: 0, rotate_at, is_stale: true }
    }

    /// Notes whether `node` is now eligible to be a partner.
    pub(crate) fn update(&mut self, node: NodeId, is_eligible: bool) {
        if is_eligible {
            self.offer(node);
        } else {
            self.is_stale |= self.contains(node);
        }
    }

    /// Replaces lost partners, and rotates out the first random partner when that is due. Reads
    /// `eligible` only if a partner is replaced.
    pub(crate) fn refresh(&mut self, now: Instant, eligible: impl Iterator<Item = NodeId>) {
        if let Some((second, _)) = self.random.get(1).filter(|_| self.rotate_at <= now) {
            self.start = self.start.wrapping_add(*second);
            self.rotate_at = now + ROTATE_EVERY;
            self.is_stale = true;
        }
        if std::mem::take(&mut self.is_stale) {
            self.ring = None;
            self.random = Vec::new();
            eligible.for_each(|node| self.offer(node));
        }
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.ring.is_some_and(|ring| ring.contains(&node))
            || self.random.iter().any(|(_, partner)| *partner == node)
    }

    /// All partners, without duplicates.
    pub(crate) fn all(&self) -> Vec<NodeId> {
        let mut all = self.neighbours();
        all.extend(self.others());
        all
    }

    /// Draws the peers that a record from `from` is pushed to; `None` if there is no partner.
    pub(crate) fn draw(&self, from: Option<NodeId>, rng: &mut StdRng) -> Option<Vec<NodeId>> {
        self.ring?;
        let mut drawn = self.neighbours();
        drawn.retain(|node| Some(*node) != from);
        let others = self.others().filter(|node| Some(*node) != from);
        drawn.extend(others.sample(rng, FANOUT - drawn.len()));
        Some(drawn)
    }

    fn neighbours(&self) -> Vec<NodeId> {
        let mut neighbours = self.ring.map(Vec::from).unwrap_or_default();
        neighbours.dedup();
        neighbours
    }

    fn others(&self) -> impl Iterator<Item = NodeId> {
        let random = self.random.iter().map(|(_, node)| *node);
        random.filter(|node| self.ring.is_none_or(|ring| !ring.contains(node)))
    }

    fn offer(&mut self, node: NodeId) {
        let number = |node: NodeId| u128::from_be_bytes(*node.as_bytes());
        let distance = |node| number(node).wrapping_sub(number(self.own));
        let [above, below] = self.ring.unwrap_or([node; 2]);
        self.ring = Some([
            if distance(node) < distance(above) { node } else { above },
            if distance(node) > distance(below) { node } else { below },
        ]);
        let place = BuildHasherDefault::<DefaultHasher>::new().hash_one((self.order, node));
        let ranked = (place.wrapping_sub(self.start), node);
        if let Err(at @ ..RANDOM) = self.random.binary_search(&ranked) {
            self.random.insert(at, ranked);
            self.random.truncate(RANDOM);
        }
    }
}

/// How many peers a node pushes each new record to.
pub(crate) const FANOUT: usize = 4;
const RANDOM: usize = 12;
/// The interval at which one random partner is replaced. It is long, because each rotation costs a
/// handshake.
const ROTATE_EVERY: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, VecDeque};

    use rand::SeedableRng;

    use super::*;

    fn nodes(count: usize, rng: &mut StdRng) -> Vec<NodeId> {
        (0..count).map(|_| NodeId::from_bytes(rng.random())).collect()
    }

    fn partners(own: NodeId, all: &[NodeId], now: Instant, rng: &mut StdRng) -> Partners {
        let mut partners = Partners::new(own, now, rng);
        partners.refresh(now, all.iter().copied().filter(|node| *node != own));
        partners
    }

    #[test]
    fn pushes_go_to_four_of_a_few_partners_that_rotate_slowly() {
        let (now, rng) = (Instant::now(), &mut StdRng::seed_from_u64(1));
        let all = nodes(100, rng);
        let mut partners = partners(all[0], &all, now, rng);
        let mut seen = BTreeSet::new();
        for _ in 0..200 {
            partners.refresh(now, std::iter::from_fn(|| panic!("no peer has changed")));
            let drawn = partners.draw(None, rng).unwrap();
            assert_eq!(drawn.iter().collect::<BTreeSet<_>>().len(), FANOUT);
            seen.extend(drawn);
        }
        assert_eq!(seen, partners.all().into_iter().collect());
        assert!((RANDOM..=RANDOM + 2).contains(&seen.len()));
        for turn in 1..50 {
            partners.refresh(now + ROTATE_EVERY * turn, all[1..].iter().copied());
            seen.extend(partners.all());
        }
        assert!(seen.len() > 3 * RANDOM, "they do change");
    }

    /// The ring neighbours are needed: with only four random targets, one node in fifty would miss
    /// each record.
    #[test]
    fn a_push_reaches_every_node() {
        let (now, rng) = (Instant::now(), &mut StdRng::seed_from_u64(1));
        let all = nodes(200, rng);
        let of: BTreeMap<_, _> = all.iter().map(|n| (*n, partners(*n, &all, now, rng))).collect();
        for origin in &all[..10] {
            let mut reached = BTreeSet::new();
            let mut queue = VecDeque::from([(None, *origin, 0)]);
            while let Some((from, node, hops)) = queue.pop_front() {
                if reached.insert(node) {
                    assert!(hops <= 10);
                    let drawn = of[&node].draw(from, rng).unwrap();
                    queue.extend(drawn.into_iter().map(|to| (Some(node), to, hops + 1)));
                }
            }
            assert_eq!(reached.len(), all.len());
        }
    }

    #[test]
    fn partners_do_not_depend_on_the_order_of_joins_and_failures() {
        let (now, rng) = (Instant::now(), &mut StdRng::seed_from_u64(1));
        let all = nodes(60, rng);
        let mut eligible = BTreeSet::new();
        let mut followed = partners(all[0], &[], now, &mut StdRng::seed_from_u64(2));
        for _ in 0..300 {
            let node = all[rng.random_range(1..all.len())];
            let is_eligible = !eligible.remove(&node) && eligible.insert(node);
            followed.update(node, is_eligible);
            followed.refresh(now, eligible.iter().copied());
            let listed: Vec<_> = eligible.iter().copied().collect();
            let fresh = partners(all[0], &listed, now, &mut StdRng::seed_from_u64(2));
            assert_eq!(followed.all(), fresh.all());
        }
    }

    #[test]
    fn pushes_skip_the_sender() {
        let (now, rng) = (Instant::now(), &mut StdRng::seed_from_u64(1));
        let all = nodes(5, rng);
        let partners = partners(all[0], &all, now, rng);
        for from in &all[1..] {
            let drawn = partners.draw(Some(*from), rng).unwrap();
            assert!(drawn.len() == 3 && !drawn.contains(from));
        }
    }
}
