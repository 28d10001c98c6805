//! Reduces events to one per change, for display.

use std::collections::BTreeMap;

use crate::text::some_of;
use crate::types::Event;

/// Merges the events of one change. They must be sorted by time. In the result, `node` lists all
/// hosts that made an observation.
pub fn one_per_change(events: Vec<Event>) -> Vec<Event> {
    merge_observers(apply_names(events))
}

/// Whether the event creates an object that a later event may name.
pub fn awaits_name(event: &Event) -> bool {
    event.provisional_name.as_ref() == Some(&event.name)
}

/// Replaces the event that creates an unnamed object with the one that names it, and renames the
/// events in between.
fn apply_names(events: Vec<Event>) -> Vec<Event> {
    let mut merged: Vec<Event> = Vec::new();
    // The positions of each unnamed object's events. The reporter is in the key, so that a worker
    // cannot replace what a manager has logged.
    let mut unnamed: BTreeMap<(String, Option<String>), Vec<usize>> = BTreeMap::new();
    for mut event in events {
        let name = event.provisional_name.as_ref().unwrap_or(&event.name);
        let key = (name.clone(), event.node.clone());
        if awaits_name(&event) {
            unnamed.insert(key, vec![merged.len()]);
        } else if event.provisional_name.is_none() {
            unnamed.entry(key).and_modify(|positions| positions.push(merged.len()));
        } else if let Some(positions) = unnamed.remove(&key) {
            for at in &positions {
                merged[*at].name.clone_from(&event.name);
                merged[*at].replica.clone_from(&event.replica);
            }
            let created = &mut merged[positions[0]];
            if event.action == "updated" {
                // The detail of an update lists the changed fields first.
                event.detail =
                    event.detail.and_then(|detail| Some(detail.split_once("; ")?.1.to_owned()));
                event.action.clone_from(&created.action);
            }
            *created = Event { at_unix_ms: created.at_unix_ms, ..event };
            continue;
        }
        merged.push(event);
    }
    merged
}

/// Merges equal observations of several hosts into the first. Each host's observations of an object
/// keep their order.
fn merge_observers(events: Vec<Event>) -> Vec<Event> {
    let mut merged: Vec<(Event, Vec<String>)> = Vec::new();
    let mut last_equal = BTreeMap::<_, usize>::new();
    let mut last_of_host = BTreeMap::new();
    for event in events {
        let Some(host) = event.node.clone() else {
            merged.push((event, Vec::new()));
            continue;
        };
        // The detail of a problem starts with its object, such as `service/web`.
        let about = event.detail.as_deref().and_then(|detail| detail.split(": ").next());
        let about = about
            .filter(|subject| subject.contains('/') && !subject.contains(' '))
            .map(str::to_owned);
        let object = (event.subject.clone(), event.display_name(), about);
        let observation = (object.clone(), event.action.clone(), event.detail.clone());
        let previous = last_of_host.entry((host.clone(), object)).or_insert(None);
        let equal = last_equal.get(&observation).copied().filter(|at| {
            Some(*at) > *previous
                && event.at_unix_ms.abs_diff(merged[*at].0.at_unix_ms) <= SAME_CHANGE_MS
        });
        let at = equal.unwrap_or_else(|| {
            merged.push((event, Vec::new()));
            merged.len() - 1
        });
        merged[at].1.push(host);
        last_equal.insert(observation, at);
        *previous = Some(at);
    }
    let with_hosts = |(event, mut hosts): (Event, Vec<String>)| {
        hosts.sort();
        Event { node: (!hosts.is_empty()).then(|| some_of(&hosts)), ..event }
    };
    merged.into_iter().map(with_hosts).collect()
}

/// How far apart hosts may notice one change. Each checks for problems every 30 s.
const SAME_CHANGE_MS: u64 = 45_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observations_are_merged_across_hosts_but_not_across_recurrences() {
        let seen = |(second, action, host): (u64, &str, &str)| Event {
            at_unix_ms: second * 1000,
            action: action.into(),
            node: Some(host.into()),
            ..Event::default()
        };
        let first = [(1, "down", "h2"), (2, "alive", "h2"), (3, "down", "h1"), (4, "alive", "h1")];
        let later = [(5, "down", "h1"), (99, "down", "h2")];
        let merged = [(1, "down", "h1, h2"), (2, "alive", "h1, h2")];
        assert_eq!(
            one_per_change(first.into_iter().chain(later).map(seen).collect()),
            Vec::from_iter(merged.into_iter().chain(later).map(seen))
        );
    }

    #[test]
    fn replicas_with_one_container_name_are_not_merged() {
        let crash = |(replica, host): (&str, &str)| Event {
            name: "shop-db-1".into(),
            replica: Some(replica.into()),
            node: Some(host.into()),
            ..Event::default()
        };
        let crashes = [("shop_db.1", "h1"), ("shop_db.2", "h2")].map(crash);
        assert_eq!(one_per_change(crashes.to_vec()), crashes);
    }

    #[test]
    fn a_container_is_attached_under_its_name() {
        let event = |(name, action, detail): (&str, &str, &str)| Event {
            name: name.into(),
            action: action.into(),
            detail: Some(detail.into()),
            provisional_name: (action != "healthy").then(|| "x7".into()),
            ..Event::default()
        };
        let logged = [
            ("x7", "attached", "on h1"),
            ("x7", "healthy", "on h1"),
            ("web", "updated", "name changed; on h1, service web"),
        ];
        let shown = [("web", "attached", "on h1, service web"), ("web", "healthy", "on h1")];
        assert_eq!(one_per_change(logged.map(event).into()), shown.map(event));
    }
}
