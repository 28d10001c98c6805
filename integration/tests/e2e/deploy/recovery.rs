//! Updates and rollbacks that start from a bad state.

use integration::Scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    Vec::new()
}
