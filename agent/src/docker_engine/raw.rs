//! Requests to Docker with untyped JSON. The typed client drops the settings that it does not know,
//! which would change a recreated container.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::{Method, Request, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// Returns the body of a successful response, or `null` if it is empty.
pub(crate) async fn get(socket: &Path, path: &str) -> anyhow::Result<Value> {
    timeout(TIMEOUT, send(socket, Method::GET, path, Bytes::new())).await?
}

/// As [`get`], for a POST.
pub(crate) async fn post(socket: &Path, path: &str, body: &Value) -> anyhow::Result<Value> {
    timeout(TIMEOUT, send(socket, Method::POST, path, body.to_string().into())).await?
}

async fn send(socket: &Path, method: Method, path: &str, body: Bytes) -> anyhow::Result<Value> {
    ensure!(super::may_connect(socket), "Docker is not running");
    let stream = UnixStream::connect(socket).await.context("cannot connect to Docker")?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, "docker")
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::new(body))?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, MAX_BYTES).collect().await.map_err(anyhow::Error::from_boxed)?;
    let json: Value = serde_json::from_slice(&body.to_bytes()).unwrap_or_default();
    let message = json["message"].as_str().unwrap_or_default();
    ensure!(head.status.is_success(), "Docker responded with {}: {message}", head.status);
    Ok(json)
}

const TIMEOUT: Duration = Duration::from_secs(super::TIMEOUT_SECONDS);
const MAX_BYTES: usize = 16 << 20;
