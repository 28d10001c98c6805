//! The TCP listener for metrics. It is unauthenticated and serves nothing else. Concurrent
//! connections are limited, and metrics are collected at most once a second.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::Chain;
use axum::Router;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::IntoResponse;
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::state::Agent;

/// Serves metrics on `at`. While the address cannot be bound, `status` reports that and the bind is
/// retried.
pub(crate) async fn run(agent: Arc<Agent>, at: SocketAddr) -> anyhow::Result<()> {
    let listener = bind(&agent, at).await;
    let router = Router::new()
        .route("/metrics", get(latest))
        .with_state(Arc::new(MetricsCache { agent, text: Mutex::default() }));
    let room = Arc::new(Semaphore::new(CONNECTIONS));
    loop {
        let permit = room.clone().acquire_owned().await?;
        let Ok((stream, _)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        let service = TowerToHyperService::new(router.clone());
        tokio::spawn(async move {
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(ASKED).keep_alive(false);
            let connection = http.serve_connection(TokioIo::new(stream), service);
            // A client that exceeds the timeout is disconnected.
            let _ = timeout(TIMEOUT, connection).await;
            drop(permit);
        });
    }
}

/// Binds the listener, retrying while the address is in use or not yet assigned.
async fn bind(agent: &Agent, at: SocketAddr) -> TcpListener {
    loop {
        let error = match TcpListener::bind(at).await {
            Ok(listener) => {
                info!(%at, "serving metrics");
                agent.metrics_error.send_replace(None);
                return listener;
            }
            Err(error) => Chain(&error).to_string(),
        };
        let is_new = agent.metrics_error.borrow().as_ref() != Some(&error);
        if is_new {
            warn!(%at, error, "cannot listen for metrics requests; retrying");
            agent.metrics_error.send_replace(Some(error));
        }
        sleep(RETRY_DELAY).await;
    }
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

/// The most concurrent connections. Further clients wait.
const CONNECTIONS: usize = 64;
/// The timeout for reading a request's headers.
const ASKED: Duration = Duration::from_secs(2);
/// The timeout for a whole connection.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a response is cached.
const FRESH: Duration = Duration::from_secs(1);
/// The delay after a failed accept.
const PAUSE: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(5);
