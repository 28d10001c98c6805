//! What all parts of one service's rollback share.

use super::undo::UndoContext;
use crate::model::{Service, ServicePlan};
use crate::run::context::Run;
use crate::run::update::Update;

/// The rollback of one update.
pub(super) struct ServiceRollback<'u, 'a> {
    pub(super) update: &'u Update<'a>,
    pub(super) run: &'a Run<'a>,
    pub(super) service: &'a Service,
    pub(super) plan: &'a ServicePlan,
}

impl<'u, 'a> ServiceRollback<'u, 'a> {
    pub(super) fn new(update: &'u Update<'a>) -> Self {
        Self { update, run: update.run, service: update.service, plan: update.plan }
    }

    pub(super) fn undo_context(&self) -> UndoContext<'a> {
        UndoContext {
            service: self.service,
            plan: self.plan,
            is_switch: self.update.switch().is_some(),
            serves_on_standby: self.update.serves_on_standby(),
            orphans: &self.run.prepared.plan.orphans,
        }
    }

    pub(super) fn old_pin(&self) -> Option<&'a str> {
        self.run.prepared.world.pins.get(&self.plan.key).map(String::as_str)
    }
}
