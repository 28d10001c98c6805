//! Counts allocations under random faults. An address that is held twice ends the run.

use super::{Line, Options};
use crate::chaos::Chaos;
use crate::invariants::Violation;

pub(super) fn allocations(options: &Options) -> Result<Vec<Line>, Violation> {
    let nodes = options.allocators.into();
    let (mut allocations, mut grants, mut faults, mut runs) = (0, 0, 0, 0);
    while allocations < options.allocations.into() {
        let seed = options.seed.wrapping_add(runs);
        let report =
            Chaos { seed, nodes, rounds: 6, recovery_rounds: 0, burst: 32, bug: options.bug }
                .run()?;
        allocations += report.allocations;
        grants += report.grants;
        faults += report.faults.values().sum::<usize>();
        runs += 1;
    }
    let sample = format!(
        "{allocations} allocations, {grants} range grants and {faults} faults in {runs} runs with {nodes} nodes"
    );
    Ok(vec![Line::new("An address held twice", "never".to_owned(), sample)])
}
