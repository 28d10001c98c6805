//! Reads from the agent. Every response is cached, so that more browsers or keystrokes do not cause
//! more requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use api::client::{Client, ClientError};
use api::error::Failure;
use api::types::{
    EventHistory, EventQuery, FlowHistory, FlowQuery, Network, NetworkDetail, Node, Policy,
    ProjectState, Reachability, Service, ServiceDetail, Status,
};

use crate::cache::{Cache, Shared};

/// `name(query: Type) -> Response, scope, |client| request;` declares a cache and its method.
macro_rules! source {
    ($($name:ident($($query:ident: $type:ty)?) -> $response:ty, $scope:ident, |$client:ident| $request:expr;)*) => {
        /// The agent, and its recent responses.
        pub(crate) struct Source {
            pub(crate) client: Arc<Client>,
            members: AtomicUsize,
            $($name: Cache<($($type,)?), $response>,)*
        }

        impl Source {
            pub(crate) fn new(client: Client) -> Self {
                Self { client: Arc::new(client), members: 0.into(), $($name: Cache::new(),)* }
            }

            $(pub(crate) async fn $name(&self $(, $query: $type)?) -> Shared<$response> {
                let ($client, key) = (self.client.clone(), ($($query.clone(),)?));
                let request = async move { ask($request).await };
                self.$name.get(key, self.interval(Scope::$scope), request).await
            })*
        }
    };
}

source! {
    cluster_status() -> Status, Cluster, |client| client.cluster_status();
    reachability() -> Reachability, Cluster, |client| client.reachability();
    flows(query: FlowQuery) -> FlowHistory, Cluster, |client| client.flows(&query);
    events(minutes: u16) -> EventHistory, Cluster, |client| recent_events(&client, minutes);
    nodes() -> Vec<Node>, Local, |client| client.nodes();
    networks() -> Vec<Network>, Local, |client| client.networks();
    network(name: String) -> NetworkDetail, Local, |client| client.network(&name);
    services() -> Vec<Service>, Local, |client| client.services();
    service(name: String) -> ServiceDetail, Local, |client| client.service(&name);
    project(name: String) -> ProjectState, Local, |client| client.project(&name);
    policies() -> Vec<Policy>, Local, |client| client.policies();
}

/// The hosts that a request reaches.
enum Scope {
    Local,
    Cluster,
}

impl Source {
    /// Gets the status, and adapts the interval to the cluster's size. After a failure the interval
    /// is the shortest, so that the pages recover with the agent.
    pub(crate) async fn status(&self) -> Shared<Status> {
        let status = self.cluster_status().await;
        self.members.store(status.as_deref().map_or(0, members), Ordering::Relaxed);
        status
    }

    fn interval(&self, scope: Scope) -> Duration {
        match scope {
            Scope::Local => MIN_INTERVAL,
            Scope::Cluster => refresh_interval(self.members.load(Ordering::Relaxed)),
        }
    }
}

pub(crate) fn members(status: &Status) -> usize {
    status.members.alive + status.members.suspect + status.members.down
}

/// How often pages refresh. A cluster-wide route asks about ten members per second on average.
pub(crate) fn refresh_interval(members: usize) -> Duration {
    Duration::from_secs(members as u64 / 10).max(MIN_INTERVAL)
}

async fn recent_events(client: &Client, minutes: u16) -> Result<EventHistory, ClientError> {
    let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    let since_unix_ms = Some(now_ms.saturating_sub(u64::from(minutes) * 60_000));
    client.event_history(&EventQuery { since_unix_ms, ..EventQuery::default() }).await
}

/// Awaits a request with a shorter timeout than the client's, so that a hung agent shows on the
/// page.
pub(crate) async fn ask<T>(
    request: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, Failure> {
    let response = tokio::time::timeout(TIMEOUT, request).await;
    Ok(response.map_err(|_| ClientError::Timeout { after: TIMEOUT })??)
}

/// Longer than the agent takes to ask all members.
const TIMEOUT: Duration = Duration::from_secs(30);
const MIN_INTERVAL: Duration = Duration::from_secs(3);
