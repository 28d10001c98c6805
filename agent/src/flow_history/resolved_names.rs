//! The DNS names that sandboxes resolved to external addresses. The keeper records them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use api::error::Chain;
use tracing::debug;

/// The name that `sandbox` most recently resolved to each address. Addresses without one are
/// omitted, and the result is empty if the keeper of `run_dir` is down or too old. A keeper that
/// hangs delays the result by 5 s.
///
/// Each call opens a connection and the keeper accepts only 16, so look up one sandbox at a time.
pub(super) async fn lookup(
    run_dir: &Path,
    sandbox: &str,
    addresses: &[IpAddr],
) -> BTreeMap<IpAddr, String> {
    if addresses.is_empty() {
        return BTreeMap::new();
    }
    keeper::client::resolved_names(run_dir, sandbox, addresses).await.unwrap_or_else(|error| {
        debug!(sandbox, error = %Chain(&error), "cannot get resolved names from the keeper");
        BTreeMap::new()
    })
}
