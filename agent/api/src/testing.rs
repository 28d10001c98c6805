//! A mock agent for tests: serves a router on a temporary Unix socket.

use std::path::PathBuf;

use serde_json::json;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;

use super::types::NetworkDetail;

/// A running mock server. Dropping it stops the server.
pub struct Served {
    /// The path of its socket.
    pub socket: PathBuf,
    task: JoinHandle<()>,
    _dir: tempfile::TempDir,
}

/// Serves `app` on a fresh socket.
pub fn serve(app: axum::Router) -> Served {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let socket = dir.path().join("api.sock");
    let listener = UnixListener::bind(&socket).expect("the socket path is unused");
    let task = tokio::spawn(async move {
        axum::serve(listener, app).await.expect("the mock server runs");
    });
    Served { socket, task, _dir: dir }
}

/// A sample dual-stack network named `app`.
pub fn network() -> NetworkDetail {
    serde_json::from_value(json!({
        "id": "n", "name": "app", "driver": "overlay", "vni": 7, "encrypted": false,
        "subnets": ["10.128.0.0/24", "fd00::/64"], "gateways": ["10.128.0.1", "fd00::1"],
        "internal": false, "labels": {}, "endpoints": 1, "state": "active",
        "mtu": 1450, "created_by": "h1", "requested_by": "h1", "attached": [],
    }))
    .expect("the sample is a valid NetworkDetail")
}

impl Drop for Served {
    fn drop(&mut self) {
        self.task.abort();
    }
}
