//! Updates that could lose requests.

use integration::Scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    Vec::new()
}
