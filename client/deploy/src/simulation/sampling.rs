//! Chooses the fault points and histories of the default tier. The full tier runs all of them.

use super::faults::Fault;
use super::outcome::Outcome;

pub(super) fn is_full_tier() -> bool {
    std::env::var_os("OVERLAYD_TEST_FULL").is_some()
}

/// Returns `count` evenly spaced items in the default tier, and all of them in the full tier.
pub(super) fn sample<T>(items: impl IntoIterator<Item = T>, count: usize) -> Vec<T> {
    let items = Vec::from_iter(items);
    let total = items.len();
    if is_full_tier() || total <= count {
        return items;
    }
    let middles = Vec::from_iter((0..count).map(|part| (2 * part + 1) * total / (2 * count)));
    let chosen = items.into_iter().enumerate().filter(|(index, _)| middles.contains(index));
    chosen.map(|(_, item)| item).collect()
}

impl Outcome {
    /// The numbers of the steps that each of the `faults` can strike. The points of one fault are
    /// adjacent, so a [`sample`] has each fault in proportion.
    pub(super) fn fault_points(&self, faults: &[Fault]) -> Vec<(usize, Fault)> {
        let mut points = Vec::new();
        for fault in faults {
            let steps = self.steps.iter().enumerate();
            let exposed = steps.filter(|(_, (_, possible))| possible.contains(fault));
            points.extend(exposed.map(|(number, _)| (number, *fault)));
        }
        points
    }
}
