//! Decides what undoes a step, from the step's state. This is pure, as [`crate::plan`] is for the
//! forward direction. The executor only adds whether a container works once it is tried.

#[cfg(test)]
mod tests;

use super::containers::{is_restorable, used_to_run};
use super::downgrade::{is_outdated_by, writes_data_of, writes_named_data_of};
use crate::model::{Condition, Container, Kind, New, Orphan, Service, ServicePlan, Step};
use crate::run::replica::Lifecycle;
use crate::run::update::StepState;

/// What the undo of a step depends on, besides the step.
#[derive(Clone, Copy)]
pub(super) struct UndoContext<'a> {
    pub(super) service: &'a Service,
    pub(super) plan: &'a ServicePlan,
    /// Whether all replicas change at one moment, together with the definition.
    pub(super) is_switch: bool,
    /// Whether other services need the containers that an interrupted move has left running.
    pub(super) serves_on_standby: bool,
    /// The plan's orphans. The rollback starts the early ones again.
    pub(super) orphans: &'a [Orphan],
}

/// The actions that undo one step.
pub(super) struct Undo<'a> {
    pub(super) order: Order,
    pub(super) old: OldAction<'a>,
    /// The container that an interrupted run had replaced with the old one. It is restored if the
    /// old one does not work.
    pub(super) earlier: Option<&'a Container>,
    /// Whether the standbys that the step has parked start again.
    pub(super) restores_standbys: bool,
    pub(super) new: NewAction,
    /// Whether the new container, if it works, stays in place of a predecessor that does not.
    pub(super) may_keep_new: bool,
    /// The containers that the rollback would start on data that the new one can write: the old
    /// one, or those of the service's former name.
    pub(super) reopening: Vec<&'a Container>,
    /// The containers of an earlier run that may have converted the data of the old one. It then
    /// stays parked.
    pub(super) converters: Vec<&'a Container>,
}

/// When the new container stops, relative to the start of the old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// Before, because both may use the same data or ports.
    StopFirst,
    /// After the old one is ready.
    StartFirst,
    /// At the same time, because the new one has failed and serves nothing.
    Concurrent,
}

/// What happens to the old container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OldAction<'a> {
    /// The step has none.
    None,
    Leave(&'a Container),
    Restore(&'a Container),
}

/// What happens to the new container, unless it is kept as a replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewAction {
    Leave,
    Park,
    Remove,
}

impl<'a> UndoContext<'a> {
    pub(super) fn undo(self, step: &'a Step, state: &StepState<Lifecycle>) -> Undo<'a> {
        let new = state.new_container();
        let has_failed = matches!(new, Some(Lifecycle::Failed));
        let order = if self.plan.stop_first.is_some() {
            Order::StopFirst
        } else if has_failed {
            Order::Concurrent
        } else {
            Order::StartFirst
        };
        let converters = step.old.as_ref().map(|old| self.converters(old)).unwrap_or_default();
        let old = match &step.old {
            None => OldAction::None,
            Some(old) if state.has_displaced_old() && converters.is_empty() => {
                OldAction::Restore(old)
            }
            Some(old) => OldAction::Leave(old),
        };
        let may_run = new.is_some() && !has_failed && self.service.kind != Kind::Job;
        Undo {
            order,
            old,
            earlier: self.earlier(step),
            restores_standbys: !stays(step) || self.is_switch,
            new: if new.is_some() { self.new_action(step, has_failed) } else { NewAction::Leave },
            may_keep_new: may_run && !stays(step),
            reopening: self.reopening(step, state.has_displaced_old()),
            converters,
        }
    }

    /// See [`Undo::reopening`].
    fn reopening(self, step: &'a Step, has_displaced_old: bool) -> Vec<&'a Container> {
        let Some(new) = step.new.as_ref().filter(|_| !stays(step)) else { return Vec::new() };
        if let Some(old) = step.old.as_ref().filter(|old| writes_data_of(self.service, old)) {
            return if has_displaced_old && used_to_run(old) { vec![old] } else { Vec::new() };
        }
        let (node, _) = new.place();
        let early = self.orphans.iter().filter(|orphan| orphan.early);
        let mut stopped = Vec::from_iter(early.flat_map(|orphan| &orphan.containers));
        stopped.retain(|old| {
            is_restorable(old) && used_to_run(old) && writes_named_data_of(self.service, node, old)
        });
        stopped
    }

    /// The containers of the service that keep a `parked` one from returning.
    fn converters(self, parked: &Container) -> Vec<&'a Container> {
        let ServicePlan { steps, garbage, during, .. } = self.plan;
        let resumed = steps.iter().filter_map(|step| match &step.new {
            Some(New::Existing(container)) => Some(&**container),
            Some(New::Create { .. }) | None => None,
        });
        let all = steps.iter().flat_map(|step| &step.old).chain(resumed).chain(garbage);
        all.filter(|later| is_outdated_by(self.service, during, parked, later)).collect()
    }

    fn new_action(self, step: &Step, has_failed: bool) -> NewAction {
        let was_started = match &step.new {
            Some(New::Existing(new)) => new.has_run_as(self.service.awaited_kind()),
            Some(New::Create { .. }) | None => false,
        };
        if was_started && !has_failed && self.serves_on_standby {
            return NewAction::Leave;
        }
        // A standby that serves the old contract is a predecessor too.
        let yields_to_standby = self.is_switch && self.plan.standbys.removes_running();
        if !stays(step) || yields_to_standby {
            return NewAction::Remove;
        }
        // An orphan that is about to start again may use the same data.
        let yields_to_orphan = !was_started
            && !self.service.mounts.is_empty()
            && self.orphans.iter().any(|orphan| orphan.early);
        if yields_to_orphan { NewAction::Park } else { NewAction::Leave }
    }

    /// The parked container that had the place and the data of a step's old one.
    fn earlier(self, step: &Step) -> Option<&'a Container> {
        let old =
            step.old.as_ref().filter(|_| self.service.kind == Kind::Server && !stays(step))?;
        let has_same_data =
            |other: &&Container| other.node == old.node && other.volumes == old.volumes;
        let mut peers =
            self.plan.steps.iter().filter_map(|step| step.old.as_ref()).filter(has_same_data);
        let position = peers.position(|peer| peer.id == old.id)?;
        let parked = self.plan.garbage.iter().filter(has_same_data);
        let earlier =
            parked.filter(|earlier| earlier.condition() == Condition::Parked).nth(position)?;
        self.converters(earlier).is_empty().then_some(earlier)
    }
}

/// Whether a step's new container existed before the run, and no predecessor can take its place.
pub(super) fn stays(step: &Step) -> bool {
    let Some(New::Existing(new)) = &step.new else { return false };
    step.old.as_ref().is_none_or(|old| used_to_run(new) && !used_to_run(old))
}
