//! Reads from the agent. Requests that reach every member are cached, so that more tabs or
//! keystrokes do not cause more cluster-wide requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::client::{Client, ClientError};
use api::error::Failure;
use api::types::{FlowHistory, FlowQuery, Reachability, Status};
use tokio::sync::Mutex;

/// The agent, and its recent responses.
pub(crate) struct Source {
    pub(crate) client: Client,
    status: Cache<(), Status>,
    reachability: Cache<(), Reachability>,
    flows: Cache<FlowQuery, FlowHistory>,
}

impl Source {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, status: Cache::new(), reachability: Cache::new(), flows: Cache::new() }
    }

    pub(crate) async fn status(&self) -> Shared<Status> {
        self.status.get((), self.client.cluster_status()).await
    }

    pub(crate) async fn reachability(&self) -> Shared<Reachability> {
        self.reachability.get((), self.client.reachability()).await
    }

    pub(crate) async fn flows(&self, query: &FlowQuery) -> Shared<FlowHistory> {
        self.flows.get(query.clone(), self.client.flows(query)).await
    }
}

/// A response that several pages use.
pub(crate) type Shared<T> = Result<Arc<T>, Failure>;

/// Awaits a request with a shorter timeout than the client's, so that a hung agent shows on the
/// page.
pub(crate) async fn ask<T>(
    request: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, Failure> {
    let response = tokio::time::timeout(TIMEOUT, request).await;
    Ok(response.map_err(|_| ClientError::Timeout { after: TIMEOUT })??)
}

/// The last response, with its query. The lock is held during a request, so concurrent readers with
/// the same query share one response.
struct Cache<Q, T>(Mutex<Option<(Instant, Q, Shared<T>)>>);

impl<Q: PartialEq, T> Cache<Q, T> {
    fn new() -> Self {
        Self(Mutex::new(None))
    }

    async fn get(
        &self,
        query: Q,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Shared<T> {
        let mut last = self.0.lock().await;
        if let Some((at, last_query, response)) = &*last
            && at.elapsed() < MAX_AGE
            && *last_query == query
        {
            return response.clone();
        }
        let response = ask(request).await.map(Arc::new);
        *last = Some((Instant::now(), query, response.clone()));
        response
    }
}

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_AGE: Duration = Duration::from_millis(1500);
