//! Restarts containers in place, and changes their restart policies.

use std::time::Duration;

use api::error::Failure;

use super::operation::HostOperation;
use super::{Host, inspect};
use crate::model::Container;

impl Host {
    /// Restarts containers with one script, so that none stays stopped if this process is killed.
    pub(crate) async fn restart(&self, containers: &[Container]) -> Result<(), Failure> {
        let mut starts = Vec::new();
        let mut names = Vec::new();
        let mut grace = Duration::ZERO;
        for container in containers {
            starts.push([container.id.clone(), container.started_at().to_owned()]);
            names.push(container.replica());
            grace = grace.saturating_add(inspect::grace_period(container));
        }
        let names = names.join(", ");
        let cannot = self.cannot(&format!("restart {names}"));
        let restart = HostOperation::Restart { names, containers: starts };
        self.change_slowly(grace, &restart, &[]).await.map_err(cannot)
    }

    pub(crate) async fn set_restart_policy(
        &self,
        container: &Container,
        policy: &str,
    ) -> Result<(), Failure> {
        let update =
            HostOperation::SetRestartPolicy { id: container.id.clone(), policy: policy.to_owned() };
        let result = self.change(&update, &[]).await;
        result
            .map_err(self.cannot(&format!("change the restart policy of {}", container.replica())))
    }
}
