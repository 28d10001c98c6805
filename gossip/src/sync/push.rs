//! Chooses the peers that a new record is pushed to.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use words::NodeId;

/// A few peers that change slowly, so that connections are used again.
///
/// They are the next ones on a ring, on which each node puts the others in an order of its own. So a member is as likely to be among them
/// whenever it came: nothing would be pushed to a newcomer if it had to wait for a free place.
pub(crate) struct Neighbours {
    order: u64,
    /// Where on the ring they begin.
    start: u64,
    change_at: Instant,
}

impl Neighbours {
    pub(crate) fn new(now: Instant, rng: &mut StdRng) -> Self {
        Self { order: rng.random(), start: 0, change_at: now + CHANGE_EVERY }
    }

    /// Draws the peers that a record is pushed to: not back to `from`. `candidates` are worth talking to.
    pub(crate) fn draw(
        &mut self,
        now: Instant,
        candidates: &[NodeId],
        from: Option<NodeId>,
        rng: &mut StdRng,
    ) -> Vec<NodeId> {
        let place = |node| BuildHasherDefault::<DefaultHasher>::new().hash_one((self.order, node));
        let mut ring: Vec<_> =
            candidates.iter().map(|node| (place(node).wrapping_sub(self.start), *node)).collect();
        ring.sort_unstable();
        if let Some((second, _)) = ring.get(1).filter(|_| self.change_at <= now) {
            (self.start, self.change_at) = (self.start.wrapping_add(*second), now + CHANGE_EVERY);
        }
        let chosen = ring.into_iter().take(COUNT).map(|(_, node)| node);
        chosen.filter(|node| Some(*node) != from).sample(rng, EAGER)
    }
}

const COUNT: usize = 12;
const EAGER: usize = 4;
const CHANGE_EVERY: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn nodes(count: u8) -> Vec<NodeId> {
        (0..count).map(|n| NodeId::from_bytes([n; 16])).collect()
    }

    #[test]
    fn pushes_go_to_four_of_twelve_that_stay_for_a_while() {
        let (now, mut rng, all) = (Instant::now(), StdRng::seed_from_u64(1), nodes(100));
        let mut neighbours = Neighbours::new(now, &mut rng);
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..200 {
            let drawn = neighbours.draw(now, &all, None, &mut rng);
            assert_eq!(drawn.len(), EAGER);
            seen.extend(drawn);
        }
        assert_eq!(seen.len(), COUNT);
        for minute in 1..100 {
            seen.extend(neighbours.draw(now + CHANGE_EVERY * minute, &all, None, &mut rng));
        }
        assert!(seen.len() > 3 * COUNT, "they do change");
    }

    #[test]
    fn late_joiners_get_an_equal_share_of_pushes() {
        let (now, mut rng, all) = (Instant::now(), StdRng::seed_from_u64(1), nodes(100));
        let mut drawn = Vec::new();
        for _ in 0..100 {
            let mut neighbours = Neighbours::new(now, &mut rng);
            neighbours.draw(now, &all[..50], None, &mut rng);
            drawn.extend(neighbours.draw(now, &all, None, &mut rng));
        }
        let late = drawn.iter().filter(|node| all[50..].contains(node)).count();
        assert!((160..240).contains(&late), "{late} of {}", drawn.len());
    }

    #[test]
    fn pushes_skip_the_sender_and_departed_nodes() {
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
        let mut neighbours = Neighbours::new(now, &mut rng);
        let all = nodes(3);
        for _ in 0..20 {
            assert!(!neighbours.draw(now, &all, Some(all[0]), &mut rng).contains(&all[0]));
            assert_eq!(neighbours.draw(now, &all[..1], None, &mut rng), [all[0]]);
        }
    }
}
