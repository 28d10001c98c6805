//! Serves Docker's plugin socket. It is available before Docker and the agent start, so a container
//! can always stop, and one that cannot start gets an error immediately.
//!
//! ```text
//!   Docker --- POST /Join ---> keeper --- POST /docker/Join ---> agent      the agent's reply, or an error
//!          --- a removal ----> keeper: done                                 queued, and delivered to the agent in order
//! ```
//! Removals are queued in memory while the agent is down. If the keeper also exits, the agent
//! recovers them from Docker's state.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::client::API_SOCKET;
use api::client::{Client, ClientError};
use api::error::Chain;
use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::FileId;
use crate::docker::{self as protocol, failure};
use crate::paths::replace_socket;

/// Serves until cancelled, and binds the socket again if it is lost. `inherited` is a predecessor's
/// listener at that path.
pub(super) async fn run(
    socket: &Path,
    mut inherited: Option<OwnedFd>,
    run_dir: &Path,
    cancel: CancellationToken,
) {
    let api = run_dir.join(API_SOCKET);
    let plugin = Arc::new(Plugin {
        agent: Client::new(api.clone()),
        socket: api,
        ends: watch::Sender::default(),
    });
    let served = async {
        loop {
            match inherited.take().map_or_else(|| bind(socket), |copy| adopt(copy, socket)) {
                Ok((listener, id)) => {
                    info!(socket = %socket.display(), "serving the Docker plugin");
                    serve(&plugin, listener, socket, id).await;
                    warn!("the Docker plugin socket was lost; recreating it");
                }
                Err(error) => {
                    warn!(socket = %socket.display(), %error, "cannot serve the Docker plugin");
                    sleep(AGAIN).await;
                }
            }
        }
    };
    tokio::select! {
        () = cancel.cancelled() => {} // cancel-safe: a token
        () = served => {}
        () = plugin.pass_ends_on() => {}
    }
    let _ = fs::remove_file(socket);
}

/// What all requests share.
struct Plugin {
    agent: Client,
    /// The agent's API socket.
    socket: PathBuf,
    /// The removals that have not been delivered to the agent, oldest first.
    ends: watch::Sender<VecDeque<(String, Bytes)>>,
}

impl Plugin {
    async fn answer(&self, method: &str, body: Bytes) -> (StatusCode, Value) {
        if let Some(answer) = protocol::static_reply(method) {
            return (StatusCode::OK, answer);
        }
        match protocol::parse(method, &body) {
            Err(error @ protocol::ParseError::Unknown(_)) => {
                return (StatusCode::NOT_FOUND, failure(error));
            }
            Err(error) => return (StatusCode::BAD_REQUEST, failure(Chain(&error))),
            Ok(_) => {}
        }
        if method == protocol::ENDPOINT_INFO {
            // The agent corrects a starting container's `/etc/hosts` meanwhile. Docker also asks
            // about running containers, which must work without the agent.
            let _ = timeout(INFO_WAIT, self.agent.docker(method, body)).await;
            return (StatusCode::OK, json!({ "Value": {} }));
        }
        if matches!(method, protocol::UNPUBLISH | protocol::LEAVE) {
            // Docker may reuse the ports at once, so try to release them before replying. On
            // failure the call is queued like any removal.
            let forwarded = timeout(ENDS_FIRST, self.agent.docker(method, body.clone())).await;
            if matches!(forwarded, Ok(Ok(_))) {
                return (StatusCode::OK, json!({}));
            }
        }
        if protocol::is_removal(method) {
            self.note_end(method, body);
            return (StatusCode::OK, json!({}));
        }
        // Deliver queued removals first, so that a released address is free when it is requested
        // again.
        if UnixStream::connect(&self.socket).await.is_ok() {
            let mut ends = self.ends.subscribe();
            let _ = timeout(ENDS_FIRST, ends.wait_for(VecDeque::is_empty)).await;
        }
        match self.agent.docker(method, body.clone()).await {
            Ok(answer) => (StatusCode::OK, answer),
            Err(error) => {
                // The agent may have created the endpoint before it crashed, and Docker does not
                // clean up after a failed call.
                if method == "NetworkDriver.CreateEndpoint" {
                    self.note_end("NetworkDriver.DeleteEndpoint", body);
                }
                (StatusCode::OK, failure(unanswered(&error)))
            }
        }
    }

    fn note_end(&self, method: &str, body: Bytes) {
        self.ends.send_modify(|ends| {
            if ends.len() == ENDS {
                // The agent recovers the dropped removal from Docker's state.
                ends.pop_front();
            }
            ends.push_back((method.to_owned(), body));
        });
    }

    /// Delivers queued removals to the agent in order, and retries while it is unavailable.
    async fn pass_ends_on(&self) {
        let mut ends = self.ends.subscribe();
        // `self` owns the sender, so the wait cannot fail.
        while ends.wait_for(|ends| !ends.is_empty()).await.is_ok() {
            let Some((method, body)) = self.ends.borrow().front().cloned() else { continue };
            match self.agent.docker(&method, body.clone()).await {
                Err(
                    ClientError::NotRunning { .. }
                    | ClientError::Connect { .. }
                    | ClientError::Broken { .. }
                    | ClientError::Timeout { .. },
                ) => {
                    sleep(AGAIN).await;
                    continue;
                }
                Err(error) => {
                    warn!(method, error = %Chain(&error), "the agent failed to handle a queued Docker call")
                }
                Ok(answer) => {
                    if let Some(reason) = answer.get("Err").filter(|e| e.as_str() != Some("")) {
                        warn!(method, %reason, "the agent failed to handle a queued Docker call");
                    }
                }
            }
            self.ends.send_modify(|ends| {
                if ends.front().is_some_and(|front| front.0 == method && front.1 == body) {
                    ends.pop_front();
                }
            });
        }
    }
}

/// The error that Docker shows to the user. It must contain the driver name, `overlayd`: the agent
/// looks for that in a container's error to find the containers to restart.
fn unanswered(error: &ClientError) -> String {
    match error {
        ClientError::NotRunning { .. } => {
            "the overlayd agent is not running on this host (try: systemctl start overlayd)".into()
        }
        error => format!("overlayd: {}", Chain(error)),
    }
}

fn adopt(listener: OwnedFd, socket: &Path) -> io::Result<(UnixListener, FileId)> {
    Ok((UnixListener::from_std(listener.into())?, FileId::of(socket)?))
}

fn bind(socket: &Path) -> io::Result<(UnixListener, FileId)> {
    if let Some(directory) = socket.parent() {
        // Docker may not have started yet. Create its directory with the mode that Docker uses.
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    let listener = replace_socket(socket, 0o600)?;
    Ok((listener, FileId::of(socket)?))
}

/// Serves until the socket's file is removed or replaced.
async fn serve(plugin: &Arc<Plugin>, listener: UnixListener, socket: &Path, id: FileId) {
    let lost = async {
        while FileId::of(socket).is_ok_and(|found| found == id) {
            sleep(RECHECK_INTERVAL).await;
        }
    };
    let router = router(plugin.clone());
    tokio::select! {
        () = lost => {}
        Err(error) = async { axum::serve(listener, router).await } => warn!(%error, "the Docker plugin server failed"),
    }
}

fn router(plugin: Arc<Plugin>) -> Router {
    Router::new().fallback(request).with_state(plugin)
}

async fn request(State(plugin): State<Arc<Plugin>>, request: Request) -> Response {
    let method = request.uri().path().trim_start_matches('/').to_owned();
    let (status, answer) = if request.method() == Method::POST {
        match to_bytes(request.into_body(), BODY).await {
            Ok(body) => {
                let body = if body.is_empty() { Bytes::from_static(b"{}") } else { body };
                plugin.answer(&method, body).await
            }
            Err(error) => (StatusCode::PAYLOAD_TOO_LARGE, failure(error)),
        }
    } else {
        (StatusCode::NOT_FOUND, failure(format!("unknown method: {} {method}", request.method())))
    };
    ([(CONTENT_TYPE, "application/vnd.docker.plugins.v1.1+json")], (status, answer.to_string()))
        .into_response()
}

/// Longest request, in bytes. Docker lists every port of an exposed or published range.
const BODY: usize = api::types::MAX_REQUEST_BYTES;
/// The most removals that are queued while the agent is down.
const ENDS: usize = 16_384;
/// How long a request waits for earlier removals to be delivered. It is also the timeout for a call
/// that releases published ports.
const ENDS_FIRST: Duration = Duration::from_secs(1);
/// How long a request for an endpoint's details waits for the agent.
const INFO_WAIT: Duration = Duration::from_secs(5);
/// The delay before a retry.
const AGAIN: Duration = Duration::from_millis(250);
/// How often the socket's file is checked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tokio::task::JoinSet;

    use super::*;

    struct Fixture {
        socket: PathBuf,
        run_dir: PathBuf,
        cancel: CancellationToken,
        _directory: tempfile::TempDir,
    }

    async fn served() -> Fixture {
        let directory = tempfile::tempdir().expect("a directory");
        let run_dir = directory.path().to_owned();
        let (socket, cancel) = (run_dir.join("plugins/overlayd.sock"), CancellationToken::new());
        let (at, within, scope) = (socket.clone(), run_dir.clone(), cancel.clone());
        tokio::spawn(async move { run(&at, None, &within, scope).await });
        while UnixStream::connect(&socket).await.is_err() {
            tokio::task::yield_now().await;
        }
        Fixture { socket, run_dir, cancel, _directory: directory }
    }

    async fn post(socket: &Path, method: &str, body: Bytes) -> (StatusCode, Value) {
        let stream = UnixStream::connect(socket).await.expect("it listens");
        let io = hyper_util::rt::TokioIo::new(stream);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(io).await.expect("HTTP");
        tokio::spawn(connection);
        let request = hyper::Request::post(format!("/{method}"))
            .header("host", "x")
            .body(http_body_util::Full::new(body))
            .expect("a request");
        let response = sender.send_request(request).await.expect("an answer");
        let status = response.status();
        let body = response.into_body().collect().await.expect("whole").to_bytes();
        (status, serde_json::from_slice(&body).expect("JSON"))
    }

    fn endpoint() -> Bytes {
        let id = "0123456789abcdef".repeat(4);
        json!({ "NetworkID": "n", "EndpointID": id, "SandboxKey": "/x" }).to_string().into()
    }

    #[tokio::test]
    async fn without_an_agent_static_methods_succeed_and_others_fail_at_once() {
        let served = served().await;
        let ticks = tokio::spawn(async {
            for _ in 0..200 {
                sleep(Duration::from_millis(10)).await;
            }
        });
        let (status, answer) = post(&served.socket, "Plugin.Activate", Bytes::new()).await;
        assert_eq!((status, &answer["Implements"][1]), (StatusCode::OK, &json!("IpamDriver")));
        for method in ["NetworkDriver.Leave", "NetworkDriver.DeleteEndpoint"] {
            let answer = post(&served.socket, method, endpoint()).await;
            assert_eq!(answer, (StatusCode::OK, json!({})));
        }
        let answer = post(&served.socket, protocol::ENDPOINT_INFO, endpoint()).await;
        assert_eq!(answer, (StatusCode::OK, json!({ "Value": {} })));
        let (_, answer) = post(&served.socket, "NetworkDriver.Join", endpoint()).await;
        let reason = answer["Err"].as_str().expect("a reason");
        assert!(reason.contains("agent is not running"), "{reason}");
        assert!(!ticks.is_finished(), "the calls waited through 2 s of timer ticks");
        served.cancel.cancel();
    }

    #[tokio::test]
    async fn a_request_may_list_every_port() {
        let served = served().await;
        let ports = vec![r#"{"Proto":17,"Port":65535}"#; 65_535].join(",");
        let body =
            format!(r#"{{"Options":{{"com.docker.network.endpoint.exposedports":[{ports}]}}}}"#);
        let (status, answer) = post(&served.socket, "Plugin.Activate", body.into()).await;
        assert_eq!(status, StatusCode::OK, "{answer}");
    }

    #[tokio::test]
    async fn malformed_requests_do_not_stop_the_server() {
        let served = served().await;
        let big = Bytes::from(vec![b' '; BODY + 1]);
        for (method, body, status) in [
            ("NetworkDriver.AllocateNetwork", Bytes::new(), StatusCode::NOT_FOUND),
            ("", Bytes::new(), StatusCode::NOT_FOUND),
            ("NetworkDriver.Join", Bytes::from_static(b"{\"NetworkID\":"), StatusCode::BAD_REQUEST),
            ("NetworkDriver.Join", Bytes::from_static(b"[]"), StatusCode::BAD_REQUEST),
            ("IpamDriver.RequestPool", big, StatusCode::PAYLOAD_TOO_LARGE),
        ] {
            let (found, answer) = post(&served.socket, method, body).await;
            assert_eq!(found, status, "{method}");
            assert!(answer["Err"].is_string(), "{method}: {answer}");
        }
        let mut duplicates = JoinSet::new();
        for _ in 0..50 {
            let socket = served.socket.clone();
            duplicates.spawn(async move {
                post(&socket, "NetworkDriver.DeleteEndpoint", endpoint()).await
            });
        }
        for answer in duplicates.join_all().await {
            assert_eq!(answer, (StatusCode::OK, json!({})));
        }
        served.cancel.cancel();
    }

    #[tokio::test]
    async fn endpoint_is_deleted_after_an_interrupted_creation() {
        let served = served().await;
        let (heard, mut forwarded) = tokio::sync::mpsc::unbounded_channel();
        // A truncated reply simulates an agent that crashes during the call.
        let agent = Router::new().fallback(move |request: Request| async move {
            let _ = heard.send(request.uri().path().to_owned());
            if request.uri().path().ends_with("CreateEndpoint") { "{" } else { "{}" }
        });
        let listener = UnixListener::bind(served.run_dir.join(API_SOCKET)).expect("free");
        let serving = tokio::spawn(async move { axum::serve(listener, agent).await });

        let (_, answer) = post(&served.socket, "NetworkDriver.CreateEndpoint", endpoint()).await;
        assert!(answer["Err"].is_string(), "{answer}");
        for method in ["CreateEndpoint", "DeleteEndpoint"] {
            let next = timeout(Duration::from_secs(60), forwarded.recv()).await.expect("in time");
            assert_eq!(next, Some(format!("/docker/NetworkDriver.{method}")));
        }
        serving.abort();
        served.cancel.cancel();
    }

    #[tokio::test]
    async fn queued_removals_reach_the_agent_in_order_before_later_calls() {
        let served = served().await;
        for method in ["NetworkDriver.Leave", "NetworkDriver.DeleteEndpoint"] {
            post(&served.socket, method, endpoint()).await;
        }
        let heard = Arc::new(std::sync::Mutex::new(Vec::new()));
        let forwarded = heard.clone();
        let agent = Router::new().fallback(move |request: Request| async move {
            forwarded.lock().expect("no panic").push(request.uri().path().to_owned());
            "{\"answer\":1}"
        });
        let listener = UnixListener::bind(served.run_dir.join(API_SOCKET)).expect("free");
        let serving = tokio::spawn(async move { axum::serve(listener, agent).await });

        let (_, answer) = post(&served.socket, "NetworkDriver.Join", endpoint()).await;
        assert_eq!(answer, json!({ "answer": 1 }));
        let heard = heard.lock().expect("no panic").clone();
        assert_eq!(
            heard,
            [
                "/docker/NetworkDriver.Leave",
                "/docker/NetworkDriver.DeleteEndpoint",
                "/docker/NetworkDriver.Join",
            ]
        );
        serving.abort();
        served.cancel.cancel();
    }
}
