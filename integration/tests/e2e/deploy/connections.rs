//! Lost connections, locks, and hosts that cannot be used.

use integration::Scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    Vec::new()
}
