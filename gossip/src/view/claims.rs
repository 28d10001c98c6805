//! Resolves competing claims to a name: the lowest claim wins.

use std::collections::BTreeMap;

/// The holder of each name: the claimant with the lowest claim.
pub(super) struct Claims<N, C, I>(BTreeMap<N, (C, I)>);

impl<N: Ord, C: Ord + Copy, I: Ord + Copy> Claims<N, C, I> {
    pub(super) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Records that `id` claims `name`. The order of calls does not matter.
    pub(super) fn claim(&mut self, name: N, claim: C, id: I) {
        let holder = self.0.entry(name).or_insert((claim, id));
        *holder = (*holder).min((claim, id));
    }

    /// The holder of `name`, unless it is `id`.
    pub(super) fn conflict(&self, name: &N, id: I) -> Option<I> {
        self.0.get(name).map(|(_, holder)| *holder).filter(|holder| *holder != id)
    }
}
