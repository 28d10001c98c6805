//! `GET /healthz` on `health_listen`: tells an external load balancer whether to send new
//! connections to this host. The published ports accept connections whatever it says.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use gossip::OwnLog;
use tokio::time::{sleep, timeout};

use super::held;
use crate::cluster::joined::Joined;
use crate::runtime::http_listener::HttpListener;
use crate::state::Agent;

/// Serves the health check for the life of the agent.
pub(crate) async fn run(agent: Arc<Agent>, at: SocketAddr) -> anyhow::Result<()> {
    let bind_error = agent.health.bind_error.clone();
    // HAProxy's default method is OPTIONS.
    let router = Router::new().route("/healthz", get(respond).options(respond)).with_state(agent);
    HttpListener { subject: "health", at, max_per_client: MAX_PER_CLIENT, bind_error }
        .serve(router)
        .await
}

async fn respond(State(agent): State<Arc<Agent>>) -> (StatusCode, &'static str) {
    let reason = match agent.joined() {
        _ if *agent.health.is_shutting_down.borrow() => "shutting down\n",
        Ok(joined) if joined.state().drained.contains(&joined.id) => "drained\n",
        Ok(joined) if agent.health.ready.borrow().ptr_eq(&Arc::downgrade(&joined)) => {
            return (StatusCode::OK, "ok\n");
        }
        _ => "not ready\n",
    };
    (StatusCode::SERVICE_UNAVAILABLE, reason)
}

/// Marks a membership as ready once its published ports forward to current backends. It then stays
/// ready, because one record that no host can program must not fail the check on all of them.
pub(crate) async fn await_ready(agent: Arc<Agent>, joined: Arc<Joined>) -> anyhow::Result<()> {
    let mut own_log = joined.gossip.own_log();
    let mut provisional = joined.gossip.provisional();
    // A wait at the boot gate before this would make the host serve alone.
    tokio::select! {
        // cancel-safe: watches
        confirmed = own_log.wait_for(|log| *log != OwnLog::Asking) => drop(confirmed?),
        alone = provisional.wait_for(|is_provisional| *is_provisional) => drop(alone?),
    }
    joined.boot_gate.pass().await;
    let _ = timeout(CATCH_UP, joined.synced()).await;
    held::settled(&agent, &joined, Duration::MAX).await;
    agent.dataplane.reconcile.statuses().wait_for(|status| status.in_sync).await?;
    agent.health.ready.send_replace(Arc::downgrade(&joined));
    std::future::pending().await
}

/// Fails the health check, if there is one, and gives load balancers time to notice.
pub(crate) async fn announce_shutdown(agent: &Agent) {
    if agent.config.health_listen.is_some() {
        agent.health.is_shutting_down.send_replace(true);
        sleep(SHUTDOWN_NOTICE).await;
    }
}

/// Keeps one client from using up the listener's connections, which would fail the check.
const MAX_PER_CLIENT: usize = 8;
/// How long a host waits for the records that it missed. No peer may be up.
const CATCH_UP: Duration = Duration::from_secs(5);
/// Enough for two checks at an interval of 5 s, and for short requests to finish. The timeout of
/// `overlayd-drain.service` includes it.
const SHUTDOWN_NOTICE: Duration = Duration::from_secs(15);
