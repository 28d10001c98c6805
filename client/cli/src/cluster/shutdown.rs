//! `overlayd node pre-shutdown`: drains this host's backends, and waits until the peers avoid them.

use std::time::Duration;

use api::client::Client;
use api::types::WaitRequest;

use crate::terminal::output::{Io, count};

pub(super) async fn prepare(client: &Client, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let drained = client.pre_shutdown().await?;
    if !drained.is_empty() {
        let request = WaitRequest {
            converged: true,
            reachable: true,
            timeout_seconds: Some(CONVERGE_SECONDS),
            ..WaitRequest::default()
        };
        if let Err(error) = client.wait(&request).await {
            io.explain(&format!("warning: some hosts may not know of the drain yet: {error}\n"))?;
        }
        tokio::time::sleep(SETTLE).await;
    }
    io.explain(&format!("Drained {}.\n", count(drained.len(), "backend")))?;
    Ok(0)
}

/// How long a slow peer may delay the shutdown.
const CONVERGE_SECONDS: u64 = 10;
/// The time for the peers to update their rules, and for short requests to finish.
const SETTLE: Duration = Duration::from_secs(2);
