//! Metrics by TCP, for a Prometheus on another machine. Whoever reaches the port reads them, and can do nothing else: of many askers at once each waits
//! for his turn, and however often they ask, the figures are taken once a second at most.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::Chain;
use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use bytes::Bytes;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::state::Agent;

/// Serves them at `at`. While the address cannot be had `status` says so, and it is tried again.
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
            // whoever is slower has to come again
            let _ = timeout(TIMEOUT, connection).await;
            drop(permit);
        });
    }
}

/// The address may be another program's now, or none of this host's yet.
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
    text: Mutex<Option<(Instant, Bytes)>>,
}

async fn latest(State(latest): State<Arc<MetricsCache>>) -> impl IntoResponse {
    let mut last = latest.text.lock().await;
    let text = match &*last {
        Some((at, text)) if at.elapsed() < FRESH => text.clone(),
        _ => {
            let text = Bytes::from(super::text(&latest.agent).await);
            *last = Some((Instant::now(), text.clone()));
            text
        }
    };
    ([(CONTENT_TYPE, super::CONTENT_TYPE)], text)
}

/// Connections at once; who comes later waits.
const CONNECTIONS: usize = 64;
/// How long somebody who has connected may take to ask: others wait for his place.
const ASKED: Duration = Duration::from_secs(2);
/// How long one lasts at most.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How old an answer may be.
const FRESH: Duration = Duration::from_secs(1);
/// After a failure to accept: what is lacking may come back.
const PAUSE: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(5);
