//! What a container gets from the files.

use integration::Scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    Vec::new()
}
