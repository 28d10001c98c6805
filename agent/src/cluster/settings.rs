//! Cluster-wide settings, which only managers may change.

use api::error::Failure;
use api::types::SettingsRequest;
use codes::ErrorCode;
use gossip::{Body as _, Settings, WorkerPermissions};

use crate::cluster::joined::Joined;

/// Changes the settings.
///
/// # Errors
/// The request is invalid, this node is a worker, or the write fails.
pub(crate) async fn set(joined: &Joined, request: &SettingsRequest) -> Result<(), Failure> {
    let workers_may = request.workers_may.as_deref().map(workers_may).transpose()?;
    joined.require_manager("change the cluster's settings")?;
    let _creating = joined.locks.objects.lock().await;
    let before = joined.state().settings.clone();
    let after = Settings {
        revision: before.revision,
        workers_may: workers_may.unwrap_or(before.workers_may),
        encrypted: request.encrypted.unwrap_or(before.encrypted),
    };
    if after != before {
        let revision = before.revision + 1;
        joined.write(vec![Settings { revision, ..after }.draft()]).await?;
    }
    Ok(())
}

/// Parses the workers' permissions.
///
/// # Errors
/// The text is invalid.
pub(crate) fn workers_may(text: &str) -> Result<WorkerPermissions, Failure> {
    text.parse().map_err(|error| Failure::bad_request(ErrorCode::BadRequest, error))
}
