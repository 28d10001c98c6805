//! Derives the events of `overlayd events` from changes of the cluster state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::types::Event;
use gossip::{ClusterState, MemberState, Members, NodeId};
use tokio::sync::broadcast;

use crate::cluster::joined::Joined;
use gossip::net::unix_ms;

/// The broadcast channel behind `overlayd events`.
#[derive(Clone, Debug)]
pub(crate) struct Events(broadcast::Sender<Event>);

impl Events {
    pub(crate) fn new() -> Self {
        Self(broadcast::Sender::new(BEHIND))
    }

    /// Subscribes to future events.
    pub(crate) fn listen(&self) -> broadcast::Receiver<Event> {
        self.0.subscribe()
    }

    /// Sends an event to all subscribers.
    pub(crate) fn announce(
        &self,
        subject: &str,
        name: impl Into<String>,
        action: &str,
        detail: Option<String>,
    ) {
        let event = Event {
            at_unix_ms: unix_ms(),
            subject: subject.into(),
            name: name.into(),
            action: action.into(),
            detail,
        };
        // Having no subscribers is not an error.
        let _ = self.0.send(event);
    }

    /// Follows one membership and announces what changes in it.
    pub(crate) async fn follow(self, joined: Arc<Joined>) -> anyhow::Result<()> {
        let mut states = joined.gossip.state();
        let mut members = joined.gossip.members();
        let mut before = (states.borrow_and_update().clone(), members.borrow_and_update().clone());
        loop {
            // every arm is a watch: nothing is lost when another wins
            tokio::select! {
                changed = states.changed() => changed?,
                changed = members.changed() => changed?,
            }
            let after = (states.borrow_and_update().clone(), members.borrow_and_update().clone());
            // The diff is expensive in a large cluster, and usually there is no subscriber.
            if self.0.receiver_count() > 0 {
                let [before, after] =
                    [&before, &after].map(|(state, members)| EventSnapshot::of(state, members));
                for (subject, name, action) in before.changes(&after) {
                    self.announce(subject, name, action, None);
                }
            }
            before = after;
        }
    }
}

/// How many events a slow subscriber may lag behind.
const BEHIND: usize = 256;

/// The parts of the cluster state that events are derived from.
#[derive(Default)]
struct EventSnapshot {
    things: BTreeMap<(&'static str, String), String>,
    /// The revision of each service, by id.
    revisions: BTreeMap<String, u64>,
    /// Services whose name or port is held by another service.
    conflicted: BTreeSet<String>,
    managers: BTreeSet<String>,
    liveness: BTreeMap<NodeId, (String, &'static str)>,
}

impl EventSnapshot {
    fn of(state: &ClusterState, members: &Members) -> Self {
        let mut seen = Self::default();
        for id in state.nodes.keys() {
            seen.things.insert(("node", id.to_string()), state.node_name(*id));
        }
        seen.managers = state.managers().map(|node| node.id.to_string()).collect();
        for network in state.networks.values() {
            let name = network.settings.name.clone();
            seen.things.insert(("network", network.id.to_string()), name);
        }
        for endpoint in state.endpoints.values() {
            let network = state.networks.get(&endpoint.body.network);
            let network = network.map_or_else(String::new, |n| format!("{}/", n.settings.name));
            let name = endpoint.body.name.clone().unwrap_or_else(|| endpoint.body.id.short());
            seen.things
                .insert(("endpoint", endpoint.body.id.to_string()), format!("{network}{name}"));
        }
        for service in state.services.values() {
            let id = service.id.to_string();
            seen.revisions.insert(id.clone(), service.body.revision);
            if service.conflicts().next().is_some() {
                seen.conflicted.insert(id.clone());
            }
            seen.things.insert(("service", id), service.name());
        }
        for (id, policy) in state.policies.iter().filter(|(_, policy)| policy.holds) {
            let network = state.networks.get(&policy.network);
            let network = network.map_or_else(String::new, |n| n.settings.name.clone());
            seen.things.insert(("policy", id.to_string()), format!("{network}: {policy}"));
        }
        for (id, member) in members.0.iter().filter(|(id, _)| state.nodes.contains_key(id)) {
            let word = match member.state {
                MemberState::Alive => "alive",
                MemberState::Suspect => "suspect",
                MemberState::Down => "down",
                MemberState::Unknown => continue,
            };
            seen.liveness.insert(*id, (state.node_name(*id), word));
        }
        seen
    }

    fn changes(&self, after: &Self) -> Vec<(&'static str, String, &'static str)> {
        let mut changes = Vec::new();
        for ((subject, id), name) in &after.things {
            if !self.things.contains_key(&(*subject, id.clone())) {
                let action = match *subject {
                    "node" => "joined",
                    "network" | "service" | "policy" => "created",
                    _ => "attached",
                };
                changes.push((*subject, name.clone(), action));
            }
        }
        for ((subject, id), name) in &self.things {
            if !after.things.contains_key(&(*subject, id.clone())) {
                let action = if *subject == "endpoint" { "detached" } else { "removed" };
                changes.push((*subject, name.clone(), action));
            }
        }
        for (id, revision) in &after.revisions {
            if self.revisions.get(id).is_some_and(|before| before != revision) {
                let name = after.things.get(&("service", id.clone())).cloned().unwrap_or_default();
                changes.push(("service", name, "updated"));
            }
        }
        for ((_, id), name) in after.things.iter().filter(|((subject, _), _)| *subject == "node") {
            let was_there = self.things.contains_key(&("node", id.clone()));
            match (self.managers.contains(id), after.managers.contains(id)) {
                (false, true) if was_there => changes.push(("node", name.clone(), "promoted")),
                (true, false) => changes.push(("node", name.clone(), "demoted")),
                _ => {}
            }
        }
        for (id, action) in self.turned(after) {
            if let Some(name) = after.things.get(&("service", id.clone())) {
                changes.push(("service", name.clone(), action));
            }
        }
        for (id, (name, word)) in &after.liveness {
            if self.liveness.get(id).map(|(_, word)| word) != Some(word) {
                changes.push(("node", name.clone(), word));
            }
        }
        changes
    }

    /// Services that got into a conflict, and those that came out of one.
    fn turned<'a>(&'a self, after: &'a Self) -> impl Iterator<Item = (&'a String, &'static str)> {
        let began = after.conflicted.difference(&self.conflicted).map(|id| (id, "conflicted"));
        let ended = self.conflicted.difference(&after.conflicted).map(|id| (id, "settled"));
        began.chain(ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(
        things: &[(&'static str, &str)],
        liveness: &[(u8, &str, &'static str)],
    ) -> EventSnapshot {
        let thing = |(subject, name): &(&'static str, &str)| {
            ((*subject, format!("id of {name}")), (*name).to_owned())
        };
        let live = |(id, name, word): &(u8, &str, &'static str)| {
            (NodeId::from_bytes([*id; 16]), ((*name).to_owned(), *word))
        };
        EventSnapshot {
            things: things.iter().map(thing).collect(),
            revisions: BTreeMap::new(),
            conflicted: BTreeSet::new(),
            managers: BTreeSet::new(),
            liveness: liveness.iter().map(live).collect(),
        }
    }

    #[test]
    fn what_comes_goes_or_changes_is_an_event_and_nothing_else() {
        let before = seen(&[("network", "app"), ("endpoint", "app/web")], &[(1, "h1", "alive")]);
        assert!(before.changes(&before).is_empty());
        let after = seen(&[("network", "app"), ("node", "h2")], &[(1, "h1", "down")]);
        assert_eq!(
            before.changes(&after),
            [
                ("node", "h2".to_owned(), "joined"),
                ("endpoint", "app/web".to_owned(), "detached"),
                ("node", "h1".to_owned(), "down"),
            ]
        );
    }

    #[test]
    fn a_service_with_another_revision_is_updated() {
        let at = |revision| {
            let mut seen = seen(&[("service", "shop_web")], &[]);
            seen.revisions.insert("id of shop_web".into(), revision);
            seen
        };
        let none = seen(&[], &[]);
        let said = |before: &EventSnapshot, after: &EventSnapshot| -> Vec<_> {
            before.changes(after).into_iter().map(|(_, _, action)| action).collect()
        };
        assert_eq!(said(&none, &at(1)), ["created"]);
        assert_eq!(said(&at(1), &at(2)), ["updated"]);
        assert_eq!(said(&at(2), &at(2)), [""; 0]);
        assert_eq!(said(&at(2), &none), ["removed"]);
    }

    #[test]
    fn a_service_says_when_it_is_in_conflict_and_when_that_is_settled() {
        let at = |conflicted: bool| {
            let mut seen = seen(&[("service", "shop_web")], &[]);
            seen.conflicted.extend(conflicted.then(|| "id of shop_web".into()));
            seen
        };
        let said = |before: &EventSnapshot, after: &EventSnapshot| before.changes(after);
        assert_eq!(said(&at(false), &at(true)), [("service", "shop_web".into(), "conflicted")]);
        assert_eq!(said(&at(true), &at(true)), []);
        assert_eq!(said(&at(true), &at(false)), [("service", "shop_web".into(), "settled")]);
        let removed = said(&at(true), &seen(&[], &[]));
        assert_eq!(removed, [("service", "shop_web".into(), "removed")]);
    }

    #[test]
    fn a_member_says_when_its_role_changes() {
        let at = |manager: bool| {
            let mut seen = seen(&[("node", "h2")], &[]);
            seen.managers.extend(manager.then(|| "id of h2".into()));
            seen
        };
        let said = |before: &EventSnapshot, after: &EventSnapshot| before.changes(after);
        assert_eq!(said(&at(false), &at(true)), [("node", "h2".into(), "promoted")]);
        assert_eq!(said(&at(true), &at(false)), [("node", "h2".into(), "demoted")]);
        assert_eq!(said(&seen(&[], &[]), &at(true)), [("node", "h2".into(), "joined")]);
        assert_eq!(said(&at(true), &seen(&[], &[])), [("node", "h2".into(), "removed")]);
    }

    #[test]
    fn nodes_of_one_name_do_not_hide_each_other() {
        let before = seen(&[], &[(1, "h", "alive"), (2, "h", "alive")]);
        let after = seen(&[], &[(1, "h", "down"), (2, "h", "alive")]);
        assert_eq!(before.changes(&after), [("node", "h".to_owned(), "down")]);
    }
}
