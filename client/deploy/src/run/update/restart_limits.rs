//! Applies `restart_policy.window`. Docker counts `max_attempts` over a container's whole life, so
//! with a window the limit holds only until the deployment has succeeded.

use super::Update;
use crate::model::{Kind, State};

impl Update<'_> {
    /// Corrects the replicas in place, because the window is no part of their version.
    pub(in crate::run) async fn correct_restart_limits(&self) {
        let stated = self.service.settings().restart.unwrap_or_default();
        if self.service.kind == Kind::Job || !stated.starts_with("on-failure:") {
            return;
        }
        let wanted = if self.service.has_restart_window { "on-failure" } else { stated };
        for replica in self.replicas() {
            if replica.restart_policy != wanted
                && replica.restart_policy.starts_with("on-failure")
                && (self.service.kind == Kind::Server || replica.state != State::Exited(0))
                && let Ok(host) = self.run.host(&replica)
                && let Err(failure) = host.set_restart_policy(&replica, wanted).await
            {
                self.run.tolerated.borrow_mut().push(failure);
            }
        }
    }
}
