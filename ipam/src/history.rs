//! Tracks freed indices, so that they are quarantined and preferably return to the name that used
//! them.

use std::collections::BTreeMap;

/// The freed indices of one ring, as one holder remembers them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    quarantine_ms: u64,
    freed: BTreeMap<u128, FreedIndex>,
}

/// One freed index.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FreedIndex {
    at_ms: u64,
    name: Option<String>,
}

impl History {
    /// Creates an empty history. For `quarantine_ms`, a freed index is reallocated automatically
    /// only to the name that last used it.
    pub fn new(quarantine_ms: u64) -> Self {
        Self { quarantine_ms, freed: BTreeMap::new() }
    }

    /// Records that `index`, last used by `name`, was freed at `now_ms`.
    pub fn freed(&mut self, index: u128, name: Option<&str>, now_ms: u64) {
        self.freed.insert(index, FreedIndex { at_ms: now_ms, name: name.map(str::to_owned) });
        if self.freed.len() > MAX_REMEMBERED
            && let Some((oldest, freed)) = self.freed.iter().min_by_key(|(_, f)| f.at_ms)
            && freed.at_ms.saturating_add(self.quarantine_ms) <= now_ms
        {
            let oldest = *oldest;
            self.freed.remove(&oldest);
        }
    }

    /// Notes that `index` is in use.
    pub fn taken(&mut self, index: u128) {
        self.freed.remove(&index);
    }

    /// Whether `index` was freed less than `quarantine_ms` ago.
    pub fn is_quarantined(&self, index: u128, now_ms: u64) -> bool {
        self.freed.get(&index).is_some_and(|freed| self.ends_ms(freed) > now_ms)
    }

    /// The quarantined indices, each with the end of its quarantine.
    pub(crate) fn quarantined(&self, now_ms: u64) -> impl Iterator<Item = (u128, u64)> {
        let ends = self.freed.iter().map(|(index, freed)| (*index, self.ends_ms(freed)));
        ends.filter(move |(_, ends)| *ends > now_ms)
    }

    /// The remembered indices, least recently freed first.
    pub(crate) fn by_age(&self) -> impl Iterator<Item = u128> {
        let mut all: Vec<_> = self.freed.iter().map(|(index, f)| (f.at_ms, *index)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, index)| index)
    }

    /// The freed indices that `name` last used, most recently freed first.
    pub(crate) fn last_of(&self, name: &str) -> impl Iterator<Item = u128> {
        let named = self.freed.iter().filter(|(_, f)| f.name.as_deref() == Some(name));
        let mut named: Vec<_> = named.map(|(index, f)| (f.at_ms, *index)).collect();
        named.sort_unstable();
        named.into_iter().rev().map(|(_, index)| index)
    }

    pub(crate) fn indices(&self) -> impl Iterator<Item = u128> {
        self.freed.keys().copied()
    }

    fn ends_ms(&self, freed: &FreedIndex) -> u64 {
        freed.at_ms.saturating_add(self.quarantine_ms)
    }
}

/// Beyond this many entries, the oldest that is out of quarantine is dropped and treated as never
/// used.
const MAX_REMEMBERED: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_index_is_quarantined_until_the_deadline() {
        let mut history = History::new(1_000);
        history.freed(7, None, 5_000);
        assert!(history.is_quarantined(7, 5_999));
        assert!(!history.is_quarantined(7, 6_000));
        history.taken(7);
        assert!(!history.is_quarantined(7, 5_000));
    }

    #[test]
    fn quarantined_index_is_never_evicted() {
        let mut history = History::new(1_000);
        for index in 0..=MAX_REMEMBERED as u128 {
            history.freed(index, None, 5_000);
        }
        assert_eq!(history.quarantined(5_999).count(), MAX_REMEMBERED + 1);
        history.freed(u128::MAX, None, 6_000);
        assert_eq!(history.indices().count(), MAX_REMEMBERED + 1);
    }
}
