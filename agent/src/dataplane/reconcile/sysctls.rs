//! Polls the sysctls that the host's namespace needs. `sysctl --system` and configuration
//! management can reset them. Without polling, outbound traffic and published ports would then be
//! down until the next resync.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay::NetnsKey;
use overlay::kernel::{Kernel, Observation};
use overlay::plan::Step;
use tokio::sync::watch;
use tokio::time::sleep;

/// The values that the passes have left in the host's namespace, by path.
#[derive(Clone, Debug, Default)]
pub(super) struct HostSysctls(watch::Sender<BTreeMap<String, String>>);

impl HostSysctls {
    /// Takes the wanted values from a pass. A pass that has not read the host's namespace knows
    /// only some of them.
    pub(super) fn learn(&self, observation: &Observation) {
        let Some(host) = observation.desired.namespaces.get(&NetnsKey::Host) else { return };
        self.0.send_modify(|sysctls| {
            if observation.read.contains(&NetnsKey::Host) {
                sysctls.clear();
            }
            sysctls.extend(host.sysctls.clone());
        });
    }

    /// Stops polling a sysctl that could not be set. The reconciler retries it with backoff.
    pub(super) fn failed(&self, step: &Step) {
        if let Step::SetSysctl { ns: NetnsKey::Host, path, .. } = step {
            self.0.send_modify(|sysctls| _ = sysctls.remove(path));
        }
    }

    /// Marks the host's namespace as dirty whenever a value differs, which triggers a pass.
    pub(super) async fn poll<Never>(self, kernel: Kernel) -> Never {
        loop {
            sleep(POLL_INTERVAL).await;
            let wanted = self.0.borrow().clone();
            if !wanted.is_empty() {
                kernel.check_host_sysctls(wanted).await;
            }
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
