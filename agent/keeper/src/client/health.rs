//! Asks the keeper for its health, with a timeout that is short enough for `overlayd status`.

use std::path::Path;
use std::time::Duration;

use dns::server::UpstreamFailure;
use tokio::time::timeout;

use super::visit;
use crate::upgrade::UpgradeLock;

/// The result of [`health`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeeperHealth {
    /// Whether the keeper's socket is open, but the keeper does not respond.
    pub is_unresponsive: bool,
    /// The failing upstream DNS servers.
    pub upstream_failures: Vec<UpstreamFailure>,
    /// Why the addresses of `allow_to` names cannot be admitted.
    pub admission_failure: Option<String>,
    /// The sandboxes that have no room for more addresses of `allow_to` names.
    pub full_sandboxes: Vec<String>,
}

/// Queries the keeper's health. The result is empty if the keeper is absent or being replaced,
/// because [`KeeperStatus`](super::KeeperStatus) reports those cases.
pub async fn health(run_dir: &Path) -> KeeperHealth {
    let mut health = KeeperHealth::default();
    if !UpgradeLock::is_held(run_dir) {
        match timeout(TIMEOUT, visit(run_dir)).await {
            Ok(Ok(Some(hello))) => {
                health.upstream_failures = hello.upstream_failures;
                health.admission_failure = hello.admission_failure;
                health.full_sandboxes = hello.full_sandboxes;
            }
            Ok(_) => {}
            Err(_) => health.is_unresponsive = !UpgradeLock::is_held(run_dir),
        }
    }
    health
}

/// The timeout for the keeper's reply. It is shorter than the timeout of a manager's request for
/// this host's problems.
const TIMEOUT: Duration = Duration::from_millis(1500);
