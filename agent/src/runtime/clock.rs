//! Time helpers.

use std::time::Instant;

/// Sleeps until `at`, or forever if it is `None`.
pub(crate) async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}
