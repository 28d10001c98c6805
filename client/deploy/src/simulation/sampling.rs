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

/// As [`sample`], from an offset that the name of the running test decides. Tests with similar
/// items therefore get different ones.
pub(super) fn staggered_sample<T>(mut items: Vec<T>, count: usize) -> Vec<T> {
    let thread = std::thread::current();
    let name = thread.name().expect("a test's thread has its name");
    let total = items.len().max(1);
    let offset = name.bytes().fold(0, |hash, byte| (hash * 31 + usize::from(byte)) % total);
    items.rotate_left(offset);
    sample(items, count)
}

impl Outcome {
    /// The numbers of the steps that each of the `faults` can strike. The points of one fault are
    /// adjacent, so a [`sample`] spreads over the faults. It can skip one that has fewer points than
    /// its spacing.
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
