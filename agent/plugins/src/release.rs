//! Detaches containers, also while the agent is down.

use std::time::Duration;

use api::client::{Client, ClientError};
use api::types::Endpoint;
use codes::ErrorCode;
use tokio::time::{Instant, sleep};

use super::PendingDetach;
use super::{Attachment, PluginError};
use crate::startup::RETRY_INTERVAL;

/// Detaches a container if it is attached. An engine asks only once, so a failure is recorded as a
/// pending detach.
pub async fn detach_or_defer(client: &Client, attachment: &Attachment) -> Result<(), PluginError> {
    let pending_detach = PendingDetach::for_attachment(attachment, client);
    match release(client, |one| one == attachment).await {
        Err(_) => Ok(pending_detach.write()?),
        Ok(()) => Ok(pending_detach.settle()?),
    }
}

/// Detaches this host's attachments that `is_meant` selects. Continues after an error and returns
/// the first one, except that a timeout is returned at once.
pub async fn release(
    client: &Client,
    is_meant: impl Fn(&Attachment) -> bool,
) -> Result<(), ClientError> {
    let mut refused = None;
    for endpoint in local_endpoints(client).await? {
        if !Attachment::from_labels(&endpoint.labels).is_some_and(|one| is_meant(&one)) {
            continue;
        }
        match client.detach(&endpoint.id).await {
            Err(error) if error.has_code(ErrorCode::UnknownEndpoint) => {}
            // Stop here, because each further request would probably time out too.
            Err(error @ ClientError::Timeout { .. }) => return Err(error),
            Err(error) => _ = refused.get_or_insert(error),
            Ok(_) => {}
        }
    }
    refused.map_or(Ok(()), Err)
}

/// This host's endpoints. Waits for an agent that is starting. A node outside a cluster has none.
pub async fn local_endpoints(client: &Client) -> Result<Vec<Endpoint>, ClientError> {
    let until = Instant::now() + STARTUP_TIMEOUT;
    loop {
        let error = match client.endpoints(true).await {
            Ok(endpoints) => return Ok(endpoints),
            Err(error) => error,
        };
        match error.code().and_then(|code| code.parse().ok()) {
            Some(ErrorCode::NotJoined | ErrorCode::Removed) => return Ok(Vec::new()),
            Some(ErrorCode::Starting | ErrorCode::Joining) if Instant::now() < until => {
                sleep(RETRY_INTERVAL).await
            }
            _ => return Err(error),
        }
    }
}

/// How long an agent may take to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
