//! Chooses the events to keep when there are too many: max-min fair between origins, so that a
//! flood evicts its own events first.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::entry::{Entry, Origin};

/// Reduces `entries` to at most `limit`, and keeps their order. An entry's age is its position, so
/// clock steps have no effect.
///
/// When entries must be evicted, half of the space is reserved for the newest changes by managers,
/// and no single object keeps more than [`MAX_PER_OBJECT`] entries.
pub(crate) fn trim(entries: &mut Vec<Arc<Entry>>, limit: usize) {
    if entries.len() <= limit {
        return;
    }
    let mut per_object = BTreeMap::new();
    let mut per_origin = BTreeMap::new();
    let mut ranked = Vec::with_capacity(entries.len());
    for (index, entry) in entries.iter().enumerate().rev() {
        let object = (&entry.origin, &entry.event.subject, &entry.event.name);
        if count(&mut per_object, object) > MAX_PER_OBJECT {
            continue;
        }
        let reserved = if entry.origin == Origin::Managers { limit / 2 } else { 0 };
        let rank = count(&mut per_origin, &entry.origin).saturating_sub(reserved);
        ranked.push((rank, Reverse(index)));
    }
    ranked.sort_unstable();
    ranked.truncate(limit);
    ranked.sort_unstable_by_key(|(_, Reverse(index))| *index);
    *entries = ranked.into_iter().map(|(_, Reverse(index))| entries[index].clone()).collect();
}

fn count<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) -> usize {
    let count = counts.entry(key).or_default();
    *count += 1;
    *count
}

const MAX_PER_OBJECT: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(origin: &Origin, name: impl Into<String>) -> Arc<Entry> {
        Arc::new(Entry::new("endpoint", name, "attached").origin(origin.clone()))
    }

    #[test]
    fn a_flood_from_one_node_evicts_its_own_oldest_events() {
        let (quiet, loud) = (Origin::Node("a".into()), Origin::Node("b".into()));
        let mut entries = vec![entry(&Origin::Managers, "change"), entry(&quiet, "web")];
        entries.extend((0..1_000).map(|n| entry(&loud, n.to_string())));
        trim(&mut entries, 4);
        let names: Vec<_> = entries.iter().map(|entry| entry.event.name.as_str()).collect();
        assert_eq!(names, ["change", "web", "998", "999"]);
    }

    #[test]
    fn a_flapping_object_does_not_evict_its_neighbours() {
        let node = Origin::Node("a".into());
        let mut entries = vec![entry(&node, "web")];
        entries.extend((0..1_000).map(|_| entry(&node, "flapping")));
        trim(&mut entries, 500);
        assert_eq!((entries[0].event.name.as_str(), entries.len()), ("web", 1 + MAX_PER_OBJECT));
    }

    #[test]
    fn managers_keep_half_of_the_log_against_many_busy_nodes() {
        let mut entries: Vec<_> =
            (0..80).map(|n| entry(&Origin::Managers, n.to_string())).collect();
        entries.extend((0..500).map(|n| entry(&Origin::Node(n.to_string()), "web")));
        trim(&mut entries, 100);
        assert_eq!(entries.iter().filter(|entry| entry.origin == Origin::Managers).count(), 50);
    }
}
