//! Waits for an address or interface that does not exist yet, as at boot before DHCP or a VPN has
//! finished.

use std::time::Duration;

use api::error::Failure;
use codes::ErrorCode;
use overlay::kernel::ChangeNotifications;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::underlay::reached_at;
use crate::host::advertise;
use crate::state::Agent;

/// Whether `failure` may go away once an address appears.
pub(crate) fn is_cause_of(agent: &Agent, failure: &Failure) -> bool {
    let needs_address = agent.config.listen.is_some_and(|listen| !listen.ip.is_unspecified());
    failure.code == ErrorCode::NoAddress.as_ref()
        || needs_address && failure.code == ErrorCode::CannotListen.as_ref()
}

/// Checks that the configured `advertise` setting, if there is one, resolves to an address.
///
/// # Errors
/// The setting resolves to no address.
pub(crate) fn check_configured(agent: &Agent) -> Result<(), Failure> {
    let Some(given) = agent.config.advertise.clone() else { return Ok(()) };
    reached_at(agent, Some(given), None, advertise::alone).map(drop)
}

/// A guard that reports a missing address in `overlayd status` until the guard is dropped.
pub(crate) struct AddressWait<'a> {
    agent: &'a Agent,
    notices: ChangeNotifications,
}

impl<'a> AddressWait<'a> {
    /// Starts watching for address changes. Call it before the attempt that may fail, so that no
    /// change is missed.
    pub(crate) async fn new(agent: &'a Agent) -> Self {
        Self { agent, notices: agent.dataplane.kernel.notices().await }
    }

    /// Reports `failure`, and returns when another attempt may succeed.
    pub(crate) async fn after(&mut self, failure: &Failure) {
        let error = failure.to_string();
        if self.agent.address_error.send_replace(Some(error.clone())).as_ref() != Some(&error) {
            warn!(error, "waiting for an address");
        }
        let _ = timeout(POLL_INTERVAL, self.notices.changed()).await;
        sleep(PAUSE).await;
    }

    /// Withdraws the report.
    pub(crate) fn clear(&self) {
        self.agent.address_error.send_replace(None);
    }
}

impl Drop for AddressWait<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The polling interval, for changes that cause no kernel notification.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Batches bursts of changes.
const PAUSE: Duration = Duration::from_millis(500);
