//! Changes the networks' settings at the start of a run, and back at the start of its rollback.
//!
//! Both directions take the same steps, and all hosts have each step before the next:
//!
//! 1. The services get the lists that they need under the other settings.
//! 2. The networks change.
//! 3. Each service drops the extra lists when its containers of the other version are gone.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;

use api::error::Failure;
use api::text::some_of;
use api::types::{NetworkRequest, RemoveRequest, ServiceRequest};

use super::access::{Access, add_lists};
use super::networks::{NetworkChanges, Networks};
use super::{ByName, Definitions, Extra};
use crate::model::{Plan, Project, Scope, ServiceName, network_names};
use crate::output::wrap;

pub(in crate::run) type Names = BTreeSet<ServiceName>;

/// The progress of a run's networks.
#[derive(Default)]
pub(super) struct Switchover {
    /// Set before the first request that changes a network.
    changes: OnceCell<NetworkChanges>,
    settings: Cell<Settings>,
    /// The services whose containers have only the version that the networks have.
    finished: RefCell<Names>,
    /// The services that keep all restrictions of the other version's networks until then.
    confined: RefCell<Names>,
}

impl Switchover {
    pub(super) fn is_in_progress(&self) -> bool {
        self.settings.get() == Settings::Unknown
    }

    /// The names of a definition's networks in lower case, also of those that it names by ID.
    pub(super) fn resolved_networks(&self, definition: &ServiceRequest) -> BTreeSet<String> {
        let Some(changes) = self.changes.get() else { return network_names(definition) };
        definition.networks.keys().map(|key| changes.resolve(key).to_lowercase()).collect()
    }
}

/// Which settings the networks have.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Settings {
    #[default]
    Wanted,
    /// Either of the others, because a change has not been confirmed.
    Unknown,
    Saved,
}

/// One side of a run.
#[derive(Clone, Copy)]
struct Side<'a> {
    services: &'a ByName,
    networks: &'a Networks,
}

impl<'a> Side<'a> {
    fn access(self, name: &str) -> Option<Access<'a>> {
        Some(Access { service: self.services.get(name)?, networks: self.networks })
    }
}

impl Definitions<'_> {
    /// The services whose definitions the run applies.
    pub(in crate::run) fn selected(&self, scope: &Scope, plan: &Plan) -> Names {
        if scope.services.is_empty() {
            return self.wanted.keys().cloned().collect();
        }
        plan.waves.iter().flatten().map(|planned| ServiceName::new(&planned.key)).collect()
    }

    /// Applies the networks of the files.
    pub(in crate::run) async fn apply_networks(
        &self,
        project: &Project,
        scope: &Scope,
        plan: &Plan,
    ) -> Result<(), Failure> {
        let read = NetworkChanges::read(self.cluster, self.request).await?;
        let changes = self.switchover.changes.get_or_init(|| read);
        if changes.is_empty() {
            return Ok(());
        }
        self.has_changed.set(true);
        // Pruned services and those of inactive profiles get no list in place of their network's.
        let pruned = plan.orphans.iter().map(|orphan| &orphan.key);
        let known = pruned.chain(&project.defined).map(|key| ServiceName::new(key));
        let absent = known.filter(|name| !self.wanted.contains_key(name)).collect();
        self.switch(changes, &self.selected(scope, plan), &absent, &self.request.networks).await?;
        self.switchover.settings.set(Settings::Wanted);
        Ok(())
    }

    /// Restores the networks' settings. The `started` services have containers of the files'
    /// version, and the `resumed` ones had some before this run. It can be repeated.
    pub(in crate::run) async fn restore_networks(
        &self,
        started: &Names,
        resumed: &Names,
    ) -> Result<(), Failure> {
        let Switchover { changes, settings, confined, .. } = &self.switchover;
        let Some(changes) = changes.get() else { return Ok(()) };
        // The agent retains a lifted list only for the containers that this run has created.
        confined.replace(resumed.clone());
        if settings.get() != Settings::Saved && !changes.undo.is_empty() {
            let all = self.saved.keys().cloned().collect();
            for step in changes.undo_steps() {
                self.switch(changes, &all, started, &step).await.map_err(|cause| {
                    let networks = some_of(&changes.descriptions);
                    let message = format!("the new settings of network {networks} may stay");
                    wrap(message, cause, "deploy the previous files")
                })?;
            }
        }
        settings.set(Settings::Saved);
        if changes.lost_egress.is_empty() {
            return Ok(());
        }
        let networks = some_of(&changes.lost_egress);
        Err(Failure::new(format!("the new `egress` of network {networks} stays"))
            .because_of("its previous nodes have left the cluster"))
    }

    /// The names of the networks that this run has added.
    pub(in crate::run) fn created_networks(&self) -> BTreeSet<String> {
        self.switchover.changes.get().map(|changes| changes.created.clone()).unwrap_or_default()
    }

    pub(in crate::run) async fn remove_created_networks(&self) -> Result<(), Failure> {
        let networks = self.created_networks();
        if networks.is_empty() {
            return Ok(());
        }
        let project = self.request.project.clone();
        self.cluster.remove(&RemoveRequest { project, networks, ..RemoveRequest::default() }).await
    }

    /// Gives services the exact lists of the version that the run or its rollback ends on. They must
    /// have no container of the other version.
    pub(in crate::run) async fn finish_lists(&self, names: &Names) -> Result<(), Failure> {
        let target = if self.is_rolling_back.get() { &self.saved } else { &self.wanted };
        let mut live = self.live.lock().await;
        let mut next = live.clone();
        for name in names {
            self.switchover.finished.borrow_mut().insert(name.clone());
            if let (Some(definition), Some(target)) = (next.get_mut(name), target.get(name)) {
                definition.allow_to.clone_from(&target.allow_to);
                definition.allow_from.clone_from(&target.allow_from);
            }
        }
        if next == *live { Ok(()) } else { self.apply(&mut live, next, Extra::None).await }
    }

    /// The networks that accompany a change of the definitions. An omitted one stays as it is.
    pub(super) fn current_networks(&self) -> &[NetworkRequest] {
        if self.is_rolling_back.get() { &[] } else { &self.request.networks }
    }

    /// Adds to `next` the restrictions that the containers of the other version need.
    pub(super) fn keep_restrictions(&self, live: &ByName, next: &mut ByName) {
        let Switchover { changes, settings, finished, confined } = &self.switchover;
        let Some(changes) = changes.get() else { return };
        for (name, definition) in next.iter_mut() {
            if settings.get() == Settings::Unknown
                && is_affected(definition, changes)
                && let Some(live) = live.get(name)
            {
                add_lists(definition, live);
            }
            if !finished.borrow().contains(name) {
                self.cover(changes, definition, confined.borrow().contains(name));
            }
        }
    }

    /// Takes the first two steps. The `confined` services keep all restrictions of their networks.
    async fn switch(
        &self,
        changes: &NetworkChanges,
        selected: &Names,
        confined: &Names,
        networks: &[NetworkRequest],
    ) -> Result<(), Failure> {
        let [source, target] = self.sides(changes);
        self.switchover.settings.set(Settings::Unknown);
        let mut live = self.live.lock().await;
        let mut next = live.clone();
        for (name, definition) in next.iter_mut() {
            if let Some(access) = target.access(name).filter(|_| is_affected(definition, changes)) {
                if selected.contains(name) {
                    access.prepare(definition, source.networks);
                } else if definition.allow_from.is_none() {
                    // A new isolation would otherwise cut off the clients that the files allow.
                    definition.allow_from.clone_from(&access.service.allow_from);
                }
            }
            self.cover(changes, definition, confined.contains(name));
        }
        if next != *live {
            self.send(&mut live, next.clone(), &[], Extra::None).await?;
        }
        self.send(&mut live, next, networks, Extra::None).await?;
        self.cluster.settle().await
    }

    /// Keeps the restrictions that both versions have or, if `is_confined`, the outgoing one has.
    fn cover(&self, changes: &NetworkChanges, definition: &mut ServiceRequest, is_confined: bool) {
        let [source, target] = self.sides(changes);
        let Some(outgoing) = source.access(&definition.name) else { return };
        let incoming = target.access(&definition.name);
        if let Some(incoming) = incoming {
            outgoing.keep_shared(definition, incoming);
            if let Some(service) = self.moves.standby_side(&definition.name) {
                Access { service, networks: &changes.before }.keep_shared(definition, incoming);
            }
        }
        if is_confined {
            outgoing.keep_all(definition, target.networks);
        }
        if self.is_rolling_back.get() && !changes.undo.is_empty() {
            let none = ServiceRequest::default();
            outgoing.keep_binding(definition, incoming.map_or(&none, |saved| saved.service));
        }
    }

    /// The side that the run or its rollback leaves, and the one that it ends on.
    fn sides<'s>(&'s self, changes: &'s NetworkChanges) -> [Side<'s>; 2] {
        let saved = Side { services: &self.saved, networks: &changes.before };
        let wanted = Side { services: &self.wanted, networks: &changes.after };
        if self.is_rolling_back.get() { [wanted, saved] } else { [saved, wanted] }
    }
}

fn is_affected(definition: &ServiceRequest, changes: &NetworkChanges) -> bool {
    definition.networks.keys().any(|name| changes.changes_access(name))
}
