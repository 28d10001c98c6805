//! The TCP listener for metrics. It is unauthenticated and serves nothing else. Concurrent
//! connections are limited, and metrics are collected at most once a second.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::IntoResponse;
use axum::routing::get;
use tokio::sync::Mutex;

use crate::runtime::http_listener::{HttpListener, MAX_CONNECTIONS};
use crate::state::Agent;

/// Serves metrics on `at`. While the address cannot be bound, `status` reports that and the bind is
/// retried.
pub(crate) async fn run(agent: Arc<Agent>, at: SocketAddr) -> anyhow::Result<()> {
    let bind_error = agent.metrics_error.clone();
    let router = Router::new()
        .route("/metrics", get(latest))
        .with_state(Arc::new(MetricsCache { agent, text: Mutex::default() }));
    HttpListener { subject: "metrics", at, max_per_client: MAX_CONNECTIONS, bind_error }
        .serve(router)
        .await
}

struct MetricsCache {
    agent: Arc<Agent>,
    text: Mutex<Option<(Instant, Arc<str>)>>,
}

async fn latest(State(latest): State<Arc<MetricsCache>>, headers: HeaderMap) -> impl IntoResponse {
    let mut last = latest.text.lock().await;
    let text = match &*last {
        Some((at, text)) if at.elapsed() < FRESH => text.clone(),
        _ => {
            let text = Arc::<str>::from(super::text(&latest.agent).await);
            *last = Some((Instant::now(), text.clone()));
            text
        }
    };
    super::respond(&headers, &text)
}

/// How long a response is cached.
const FRESH: Duration = Duration::from_secs(1);
