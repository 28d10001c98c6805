//! Tags, pulls and both image stores.

use integration::Scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    Vec::new()
}
