//! Removes everything that overlayd created, identified only by mounts and marks.

use super::executor::no_namespace;
use crate::forwarding::{IPV4_SYSCTL, IPV6_SYSCTL};
use crate::host_routing::SRC_VALID_MARK_SYSCTL;
use crate::kernel::conntrack::time_wait::restore_time_wait;
use crate::kernel::error::{ObserveError, StepError};
use crate::kernel::host::{forwarding, routing};
use crate::kernel::{ApplyReport, Kernel};
use crate::plan::{Step, diff};
use crate::state::{NetnsKey, NodeState};

impl Kernel {
    /// Removes the network namespaces, all mounts, overlayd's links in sandboxes, and its objects
    /// in the host namespace. It needs no stored state. IP forwarding and `src_valid_mark` are
    /// switched off if only overlayd needed them. A shortened conntrack timeout is restored. Other
    /// host sysctls keep their values.
    ///
    /// # Errors
    ///
    /// The state outside sandboxes cannot be read. Objects that cannot be removed are listed in the
    /// report instead.
    pub async fn teardown(&self) -> Result<ApplyReport, ObserveError> {
        let nothing = NodeState::default();
        // Links in an unreadable sandbox are deleted along with their network.
        let observed = self.observe_most(nothing.clone()).await?.observed;
        let mut report = ApplyReport::default();
        // Switch forwarding off before the rules that restrict it are removed.
        for path in [IPV4_SYSCTL, IPV6_SYSCTL, SRC_VALID_MARK_SYSCTL] {
            let disable = async {
                let reset = move || match path {
                    SRC_VALID_MARK_SYSCTL => routing::set_src_valid_mark("0"),
                    _ => forwarding::disable(path),
                };
                self.inner.host.spawn(reset).await??;
                Ok(())
            };
            if let Err(source) = disable.await {
                let step =
                    Step::SetSysctl { ns: NetnsKey::Host, path: path.into(), value: "0".into() };
                report.failed.push(StepError { step, source });
            }
        }
        if !report.failed.is_empty() {
            return Ok(report);
        }
        // This fails if conntrack is not loaded.
        let _ = self.inner.host.spawn(restore_time_wait).await;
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
