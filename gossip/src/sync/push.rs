//! Whom a new record is pushed to.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use words::NodeId;

/// A few peers that change slowly, so that connections are used again.
pub(crate) struct Neighbours {
    chosen: Vec<NodeId>,
    change_at: Instant,
}

impl Neighbours {
    pub(crate) fn new(now: Instant) -> Self {
        Self { chosen: Vec::new(), change_at: now + CHANGE_EVERY }
    }

    /// Draws the peers that a record is pushed to: not back to `from`. `candidates` are worth talking to.
    pub(crate) fn draw(
        &mut self,
        now: Instant,
        candidates: &[NodeId],
        from: Option<NodeId>,
        rng: &mut StdRng,
    ) -> Vec<NodeId> {
        self.refresh(now, candidates, rng);
        let others = self.chosen.iter().copied().filter(|node| Some(*node) != from);
        others.sample(rng, EAGER)
    }

    fn refresh(&mut self, now: Instant, candidates: &[NodeId], rng: &mut StdRng) {
        self.chosen.retain(|node| candidates.contains(node));
        if self.change_at <= now {
            self.change_at = now + CHANGE_EVERY;
            if self.chosen.len() == COUNT {
                self.chosen.remove(0);
            }
        }
        let missing = COUNT.saturating_sub(self.chosen.len());
        if missing > 0 {
            let others = candidates.iter().copied().filter(|node| !self.chosen.contains(node));
            let new = others.sample(rng, missing);
            self.chosen.extend(new);
        }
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
        let mut neighbours = Neighbours::new(now);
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
    fn nothing_goes_back_to_where_it_came_from_nor_to_who_left() {
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
        let mut neighbours = Neighbours::new(now);
        let all = nodes(3);
        for _ in 0..20 {
            assert!(!neighbours.draw(now, &all, Some(all[0]), &mut rng).contains(&all[0]));
            assert_eq!(neighbours.draw(now, &all[..1], None, &mut rng), [all[0]]);
        }
    }
}
