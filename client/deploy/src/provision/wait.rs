//! Waits for an agent that is starting or joining.

use std::time::Duration;

use api::client::Client;
use api::error::{Failure, escape_untrusted};
use api::types::{Node, NodeState};
use tokio::time::{Instant, sleep};

use crate::supervisor::waiting_for;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Repeats `check` until it succeeds. After `limit`, its last failure is the result.
pub(super) async fn until<T>(
    what: &str,
    limit: Duration,
    check: impl AsyncFn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let began = Instant::now();
    let poll = async {
        loop {
            match check().await {
                Err(_) if began.elapsed() < limit => sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    };
    Box::pin(waiting_for(|| what.to_owned(), poll)).await
}

/// Returns the member with this ID, if the manager reaches it.
pub(super) async fn alive(client: &Client, id: &str) -> Result<Node, Failure> {
    let reason = match client.nodes().await?.into_iter().find(|node| node.id == id) {
        None => "the manager does not list it".to_owned(),
        Some(node) if node.address.is_none() => "the manager has no address for it".to_owned(),
        Some(node) if node.state() == NodeState::Alive => return Ok(node),
        Some(node) => format!("the manager lists it as {}", escape_untrusted(&node.state)),
    };
    Err(Failure::new(reason))
}
