//! Derives events from two consecutive cluster states.
//!
//! Endpoints are a persistent map, so their diff costs only what changed. The other maps are
//! compared in one pass that allocates nothing for an unchanged entry.

mod fields;
mod standbys;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use gossip::service::{EndpointHealth, Health, Service};
use gossip::{ClusterState, Endpoint, Hlc, Kind, Network, Node, NodeId, Role};
use requests::names::{full_name, replica_name};
use types::Diff as _;

use super::entry::{Entry, Origin, Witness};
use super::requests::Requests;

/// Two consecutive states of one host.
pub(crate) struct Transition<'a> {
    pub(crate) before: &'a ClusterState,
    pub(crate) after: &'a ClusterState,
    pub(crate) own: NodeId,
    pub(crate) requests: &'a Requests,
    /// Whether the host is still fetching the records that it missed while its agent was down.
    pub(crate) catching_up: bool,
}

/// What is known about the origin of a change.
#[derive(Clone, Copy, Default)]
struct Cause {
    /// The requester, if this host wrote the record.
    noted: Option<NodeId>,
    /// The requester, if the records name it.
    stated: Option<NodeId>,
    /// The time in the record.
    at_unix_ms: Option<u64>,
}

impl Cause {
    fn by(self, stated: impl Into<Option<NodeId>>) -> Self {
        Self { stated: stated.into(), ..self }
    }

    fn at(self, at: Hlc) -> Self {
        Self { at_unix_ms: Some(at.unix_ms()).filter(|at| *at > 0), ..self }
    }
}

type Changes = Vec<(Entry, Cause)>;

impl Transition<'_> {
    /// The events, with each object before those that depend on it.
    pub(crate) fn entries(&self) -> Vec<Entry> {
        let before = self.before;
        let after = self.after;
        let mut changes = Changes::new();
        self.cluster(&mut changes);
        self.tokens(&mut changes);
        for (id, nodes) in before.nodes.changed(&after.nodes) {
            self.node(*id, nodes, &mut changes);
            if let [Some(old), Some(new)] = nodes {
                let entries = standbys::entries(after, old, new);
                changes.extend(entries.map(|entry| (entry, Cause::default())));
            }
        }
        self.drains(&mut changes);
        self.node_labels(&mut changes);
        for (_, networks) in before.networks.changed(&after.networks) {
            self.network(networks, &mut changes);
        }
        for (_, services) in before.services.changed(&after.services) {
            self.service(services, &mut changes);
        }
        self.policies(&mut changes);
        self.retained(&mut changes);
        let endpoints = before.endpoints.changed(&after.endpoints);
        for id in endpoints.map(|endpoint| endpoint.body.id).collect::<BTreeSet<_>>() {
            self.endpoint([before.endpoints.get(&id), after.endpoints.get(&id)], &mut changes);
        }
        for (id, health) in before.health.changed(&after.health) {
            if let Some(endpoint) = after.endpoints.get(id) {
                self.backend(endpoint, health, &mut changes);
            }
        }
        changes.into_iter().map(|(entry, cause)| self.attribute(entry, cause)).collect()
    }

    fn attribute(&self, mut entry: Entry, cause: Cause) -> Entry {
        let requester = cause.noted.or(cause.stated);
        entry.event.requested_by = requester.map(|node| self.after.node_name(node));
        entry.witness = match cause.noted {
            Some(_) => Witness::Writer,
            None if self.catching_up && entry.origin != Origin::node(self.own) => Witness::CatchUp,
            None => Witness::Live,
        };
        // A worker can backdate its records, so use the time in a record only for changes by
        // managers, and for changes that this host missed while its agent was down.
        let is_missed = entry.witness == Witness::CatchUp;
        match cause.at_unix_ms.filter(|_| is_missed || entry.origin == Origin::Managers) {
            Some(at) => entry.event.at_unix_ms = entry.event.at_unix_ms.min(at),
            None => entry.event.delayed = is_missed,
        }
        entry
    }

    fn cause(&self, kind: Kind, key: &[u8]) -> Cause {
        Cause { noted: self.requests.take(kind, key), ..Cause::default() }
    }

    /// The origin of changes to an object that `owner` may change.
    fn origin(&self, owner: NodeId) -> Origin {
        if self.after.is_manager(owner) { Origin::Managers } else { Origin::node(owner) }
    }

    fn cluster(&self, changes: &mut Changes) {
        let before = self.before;
        let after = self.after;
        let entry =
            |action| Entry::new("cluster", &after.genesis.name, action).origin(Origin::Managers);
        if before.settings != after.settings {
            let detail = fields::settings(&before.settings, &after.settings);
            let updated = entry("updated").detail(detail).unique(after.settings.revision);
            changes.push((updated, self.cause(Kind::Settings, &[])));
        }
        if before.trust.ranges != after.trust.ranges {
            let detail = format!("trusted {} (was {})", after.trust.ranges, before.trust.ranges);
            let key = format!("trust {}", after.trust.revision);
            let updated = entry("updated").detail(detail).unique(key);
            changes.push((updated, self.cause(Kind::TrustSetting, &[])));
        }
        let level = after.level();
        if before.level() < level {
            let raised = entry("upgraded").detail(format!("protocol level {level}")).unique(level);
            changes.push((raised, self.cause(Kind::ClusterLevel, &[])));
        }
    }

    fn tokens(&self, changes: &mut Changes) {
        for (key, tokens) in self.before.tokens.changed(&self.after.tokens) {
            let entry = |action| {
                let entry = Entry::new("token", key.id().short(), action);
                entry.origin(Origin::Managers).unique(key.id())
            };
            changes.push(match tokens {
                [None, Some(new)] => (
                    entry("created").detail(format!("admits {}s", new.body.role.as_str())),
                    self.cause(Kind::Token, &key.0).by(new.minted_by),
                ),
                [Some(_), None] if self.after.revoked.contains(key) => {
                    (entry("revoked"), self.cause(Kind::TokenRevocation, &key.0))
                }
                [Some(_), None] => (entry("removed"), Cause::default()),
                _ => continue,
            });
        }
    }

    fn node(&self, id: NodeId, [old, new]: [Option<&Node>; 2], changes: &mut Changes) {
        // Build the entry lazily: a node's state changes with every record that it writes, and most
        // of these changes cause no event.
        let entry = |state: &ClusterState, action| {
            Entry::new("node", state.node_name(id), action).origin(Origin::Managers).unique(id)
        };
        let Some(new) = new else {
            let by = self.after.removed.get(&id).and_then(|removed| removed.by.first().copied());
            changes.push((entry(self.before, "removed"), Cause::default().by(by)));
            return;
        };
        match (old.and_then(|old| old.facts.as_ref()), &new.facts) {
            // A node has no name until it publishes its facts.
            (None, Some(_)) => {
                let issuer = new.admitted_by.map(|(issuer, _)| self.after.node_name(issuer));
                let issuer = issuer.map(|name| format!(", admitted by {name}")).unwrap_or_default();
                let detail = format!("{}{issuer}", new.role.as_str());
                let cause = Cause::default().by(id).at(new.admitted);
                let joined = entry(self.after, "joined").provisional_name(Some(id.short()));
                changes.push((joined.detail(detail), cause));
            }
            (None, None) if old.is_none() => {
                let cause = Cause::default().by(new.admitted_by.map(|(issuer, _)| issuer));
                let admitted = entry(self.after, "admitted").provisional_name(Some(id.short()));
                changes.push((admitted, cause.at(new.admitted)));
            }
            (Some(old), Some(new)) if old != new => {
                let detail = fields::node(old, new);
                if !detail.is_empty() {
                    let updated = entry(self.after, "updated").origin(Origin::node(id));
                    let updated = updated.recurring(format!("{id} {detail}")).detail(detail);
                    changes.push((updated, Cause::default()));
                }
            }
            _ => {}
        }
        if old.is_some_and(|old| old.role != new.role) {
            let (action, cause) = match new.role {
                Role::Manager => ("promoted", self.cause(Kind::Admission, id.as_bytes())),
                Role::Worker => ("demoted", Cause::default().by(new.demoted_by.first().copied())),
            };
            changes.push((entry(self.after, action).recurring(id), cause));
        }
    }

    fn drains(&self, changes: &mut Changes) {
        for (id, [_, revision]) in self.before.drain_revisions.changed(&self.after.drain_revisions)
        {
            let Some(revision) = revision else { continue };
            let action = if self.after.drained.contains(id) { "drained" } else { "undrained" };
            let entry = Entry::new("node", self.after.node_name(*id), action);
            let entry = entry.origin(self.origin(*id)).unique(format!("{id} {revision}"));
            changes.push((entry, self.cause(Kind::Drain, id.as_bytes())));
        }
    }

    fn node_labels(&self, changes: &mut Changes) {
        for (id, [_, new]) in self.before.node_labels.changed(&self.after.node_labels) {
            let Some(new) = new else { continue };
            let entry = Entry::new("node", self.after.node_name(*id), "updated");
            let entry = entry.origin(Origin::Managers).detail("labels changed");
            let entry = entry.unique(format!("{id} labels {}", new.revision));
            changes.push((entry, self.cause(Kind::NodeLabels, id.as_bytes())));
        }
    }

    fn network(&self, [old, new]: [Option<&Network>; 2], changes: &mut Changes) {
        let Some(Network { id, settings, body, claimed, .. }) = new.or(old) else { return };
        let entry = |action| {
            let entry = Entry::new("network", &settings.name, action);
            entry.origin(self.origin(settings.requested_by)).unique(id)
        };
        let written = || self.cause(Kind::NetworkSettings, id.as_bytes());
        let removal = || self.cause(Kind::NetworkRemoval, id.as_bytes());
        let (Some(old), Some(new)) = (old, new) else {
            changes.push(match new {
                Some(_) => (
                    entry("created").detail(fields::new_network(body, settings)),
                    written().by(settings.requested_by).at(claimed.0),
                ),
                None => (entry("removed"), removal()),
            });
            return;
        };
        if old.settings != new.settings {
            let cause = written();
            let key = format!("{id} {}", settings.revision);
            if old.settings.isolated != settings.isolated {
                let action = if settings.isolated { "isolated" } else { "unisolated" };
                changes.push((entry(action).unique(&key), cause));
            }
            let detail = fields::network(&old.settings, settings);
            if !detail.is_empty() {
                changes.push((entry("updated").detail(detail).unique(&key), cause));
            }
        }
        if !old.encrypted_later && new.encrypted_later {
            let cause = self.cause(Kind::NetworkEncryption, id.as_bytes());
            changes.push((
                entry("updated").detail("encrypted").unique(format!("{id} encrypted")),
                cause,
            ));
        }
        if !old.removing && new.removing {
            changes.push((entry("removing"), removal()));
        }
        if let Some(action) = conflict(old.conflict.is_some(), new.conflict.is_some()) {
            changes.push((entry(action).recurring(id), Cause::default()));
        }
    }

    fn service(&self, [old, new]: [Option<&Service>; 2], changes: &mut Changes) {
        let Some(service) = new.or(old) else { return };
        let id = service.id;
        let body = &service.body;
        let owner = service.body.requested_by;
        let entry = |action| {
            Entry::new("service", service.name(), action).origin(self.origin(owner)).unique(id)
        };
        let written = || self.cause(Kind::Service, id.as_bytes());
        let Some(new) = new else {
            changes.push((entry("removed"), self.cause(Kind::ServiceRemoval, id.as_bytes())));
            return;
        };
        match old {
            None => changes.push((
                entry("created").detail(fields::new_service(body)),
                written().by(owner).at(new.claimed.0),
            )),
            Some(old) if (old.body.revision, old.written_by) != (body.revision, new.written_by) => {
                let key = format!("{id} {} {}", body.revision, new.written_by);
                let records = new.records.iter().filter(|(_, by)| *by == new.written_by);
                let at = records.map(|(at, _)| *at).max().unwrap_or_default();
                // The record does not say whether a worker's service was updated by the worker or
                // by a manager.
                let cause = written().by(new.by_manager.then_some(new.written_by)).at(at);
                let detail = fields::service(&old.body, body);
                changes.push((entry("updated").detail(detail).unique(key), cause));
            }
            Some(_) => {}
        }
        let is_conflicted = |service: &Service| service.conflicts().next().is_some();
        if let Some(action) = conflict(old.is_some_and(is_conflicted), is_conflicted(new)) {
            changes.push((entry(action).recurring(id), Cause::default()));
        }
        let pinned_node = |service: &Service| service.pin.as_ref().and_then(|pin| pin.node);
        if let Some(pin) = new.pin.as_ref().filter(|pin| pin.node != old.and_then(pinned_node)) {
            let (action, detail) = match pin.node {
                Some(node) => ("pinned", format!("to {}", self.after.node_name(node))),
                None => ("unpinned", String::new()),
            };
            let key = format!("{id} {} {detail}", pin.revision);
            let cause = self.cause(Kind::PinnedNode, pin.service.as_bytes());
            changes.push((entry(action).detail(detail).unique(key), cause));
        }
    }

    fn policies(&self, changes: &mut Changes) {
        for (id, [old, new]) in self.before.policies.changed(&self.after.policies) {
            let holds = new.is_some_and(|policy| policy.holds);
            let Some(policy) = new.or(old) else { continue };
            if holds == old.is_some_and(|policy| policy.holds) {
                continue;
            }
            let (state, action) =
                if holds { (self.after, "created") } else { (self.before, "removed") };
            let network = state.networks.get(&policy.network);
            let network = network.map_or("", |network| network.settings.name.as_str());
            let entry = Entry::new("policy", format!("{network}: {policy}"), action);
            let entry = entry.origin(Origin::Managers).unique(format!("{id} {}", policy.revision));
            changes.push((entry, self.cause(Kind::Policy, id.as_bytes())));
        }
    }

    /// Retained restrictions, if they begin or end while their containers run.
    fn retained(&self, changes: &mut Changes) {
        for (id, both) in self.before.retained.changed(&self.after.retained) {
            let (retained, action, kind) = match both {
                [None, Some(new)] => (new, "created", Kind::Service),
                [Some(old), None] => (old, "removed", Kind::ServiceRemoval),
                _ => continue,
            };
            if !self.after.retained_endpoints(retained).is_empty() {
                let name = format!("retained restrictions of service {}", retained.name());
                let entry = Entry::new("policy", name, action).origin(Origin::Managers);
                changes.push((entry.unique(id.to_string()), self.cause(kind, id.as_bytes())));
            }
        }
    }

    fn endpoint(&self, [old, new]: [Option<&Endpoint>; 2], changes: &mut Changes) {
        let Some(endpoint) = new.or(old) else { return };
        let id = endpoint.body.id;
        let node = endpoint.node;
        let state = if new.is_some() { self.after } else { self.before };
        let entry = |action| {
            let entry = Entry::new("endpoint", full_name(endpoint, state), action);
            let entry = entry.replica(replica_name(endpoint, state));
            // Mark the change as recurring. A node chooses its own endpoint ids, and could
            // otherwise hide an event as a duplicate by reusing an id.
            entry.origin(Origin::node(node)).recurring(id)
        };
        let place = || fields::place(endpoint, state);
        let unnamed =
            |endpoint: &Endpoint| endpoint.body.name.is_none().then(|| full_name(endpoint, state));
        let cause = Cause::default().by(node);
        let (Some(old), Some(new)) = (old, new) else {
            changes.push(match new {
                Some(_) => (
                    entry("attached").detail(place()).provisional_name(unnamed(endpoint)),
                    cause.at(endpoint.claimed.0),
                ),
                // The endpoints of a removed node disappear without a request from it.
                None => {
                    let requester = self.after.nodes.contains_key(&node).then_some(node);
                    (entry("detached").detail(place()), cause.by(requester))
                }
            });
            return;
        };
        let detail = fields::endpoint(&old.body, &new.body);
        if !detail.is_empty() {
            let updated = entry("updated").recurring(format!("{id} {detail}"));
            let updated = updated.provisional_name(new.body.name.as_ref().and(unnamed(old)));
            changes.push((updated.detail(format!("{detail}; {}", place())), cause));
        }
        let old_rival = self.before.name_rival(old);
        let new_rival = self.after.name_rival(new);
        if let Some(action) = conflict(old_rival.is_some(), new_rival.is_some()) {
            changes.push((entry(action).detail(place()), Cause::default()));
        }
    }

    /// Derives the health and drain events of a backend. They omit the health probe's output,
    /// because it can quote the check's command.
    fn backend(
        &self,
        endpoint: &Endpoint,
        [old, new]: [Option<&EndpointHealth>; 2],
        changes: &mut Changes,
    ) {
        let id = endpoint.body.id;
        let entry = |action| {
            let entry = Entry::new("backend", full_name(endpoint, self.after), action);
            let entry = entry.replica(replica_name(endpoint, self.after));
            entry.origin(Origin::node(endpoint.node)).detail(fields::place(endpoint, self.after))
        };
        if let Some(new) = new.filter(|new| old.is_none_or(|old| old.health != new.health)) {
            let action = match new.health {
                // Draining a backend without a health check creates a healthy record, which is not
                // a change of health.
                Health::Healthy if old.is_none() && new.draining => None,
                Health::Healthy => Some("healthy"),
                Health::Unhealthy => Some("unhealthy"),
                Health::Starting => None,
            };
            let cause = Cause { at_unix_ms: Some(new.since_unix_ms), ..Cause::default() };
            let key = format!("{id} {}", new.since_unix_ms);
            changes.extend(action.map(|action| (entry(action).unique(key), cause)));
        }
        let [was_draining, is_draining] =
            [old, new].map(|version| version.is_some_and(|endpoint| endpoint.draining));
        if was_draining != is_draining {
            let entry = entry(if is_draining { "drained" } else { "undrained" }).recurring(id);
            changes.push((entry, self.cause(Kind::EndpointHealth, id.as_bytes())));
        }
    }
}

fn conflict(was_conflicted: bool, is_conflicted: bool) -> Option<&'static str> {
    (was_conflicted != is_conflicted).then_some(if is_conflicted {
        "conflicted"
    } else {
        "settled"
    })
}
