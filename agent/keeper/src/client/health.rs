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
}

/// Reports nothing about a keeper that is absent or being replaced.
/// [`KeeperStatus`](super::KeeperStatus) covers those.
pub async fn health(run_dir: &Path) -> KeeperHealth {
    let mut health = KeeperHealth::default();
    if !UpgradeLock::is_held(run_dir) {
        match timeout(TIMEOUT, visit(run_dir)).await {
            Ok(Ok(Some(hello))) => health.upstream_failures = hello.upstream_failures,
            Ok(_) => {}
            Err(_) => health.is_unresponsive = !UpgradeLock::is_held(run_dir),
        }
    }
    health
}

/// Shorter than the timeout of a manager's request for this host's problems.
const TIMEOUT: Duration = Duration::from_millis(1500);
