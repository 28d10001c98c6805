//! Removes everything of ours, going by mounts and marks alone.

use super::executor::no_namespace;
use crate::kernel::error::{ObserveError, StepError};
use crate::kernel::{ApplyReport, Kernel};
use crate::plan::{Step, diff};
use crate::state::NodeState;

impl Kernel {
    /// Removes what is ours in the host's namespace, the namespaces of networks, our links in sandboxes, and the mounts of both. Needs no state.
    /// Switches that were set on the host stay.
    ///
    /// # Errors
    ///
    /// If what stands outside of sandboxes cannot be listed. What cannot be removed is in the report.
    pub async fn teardown(&self) -> Result<ApplyReport, ObserveError> {
        let nothing = NodeState::default();
        // What is in a sandbox that cannot be read goes with its network.
        let observed = self.observe_most(nothing.clone()).await?.observed;
        let mut report = self.apply(&diff(&nothing, &observed)).await;
        for key in self.mounts().list().map_err(ObserveError::List)? {
            self.ignore(&key);
            match self.mounts().unmount(&key) {
                Ok(()) => report.done += 1,
                Err(e) => report.failed.push(StepError {
                    source: no_namespace(&key, e),
                    step: Step::DelNamespace { ns: key },
                }),
            }
        }
        self.mounts().remove_if_empty();
        Ok(report)
    }
}
