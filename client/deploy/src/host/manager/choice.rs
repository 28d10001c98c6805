//! Chooses among the managers that `-H` lists.

use std::path::Path;
use std::time::Duration;

use api::error::Failure;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::Manager;

/// How long a manager is tried before the next one is tried too.
const HEAD_START: Duration = Duration::from_secs(3);

impl Manager {
    /// Returns the first of the `candidates` whose agent responds as a manager. A single one is
    /// returned without a check.
    ///
    /// # Errors
    /// None responds. The error has the cause for each.
    pub async fn choose(mut candidates: Vec<Self>, socket: &Path) -> Result<Self, Failure> {
        if candidates.len() == 1 {
            return Ok(candidates.remove(0));
        }
        let mut candidates = candidates.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failure = Failure::new("none of the managers responds");
        loop {
            attempts.extend(candidates.next().map(|candidate| candidate.checked(socket)));
            match timeout(HEAD_START, attempts.next()).await {
                Ok(Some(Ok(manager))) => return Ok(manager),
                Ok(Some(Err(cause))) => {
                    failure = failure.because_of(&cause);
                    failure.hint = failure.hint.or(cause.hint);
                }
                Ok(None) => return Err(failure),
                Err(_) => {}
            }
        }
    }

    async fn checked(self, socket: &Path) -> Result<Self, Failure> {
        let nodes = self.client(socket).nodes().await;
        let nodes = nodes.map_err(|error| Failure::from(error).within(self.url().to_string()))?;
        if nodes.iter().any(|node| node.this && node.is_manager()) {
            Ok(self)
        } else {
            Err(Failure::new(format!("{} is not a manager", self.url())))
        }
    }
}
