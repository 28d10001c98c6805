//! The HTTP client for the agent's Unix socket. It opens one connection per request.
//! [`routes`](crate::routes) generates its methods.

mod error;
mod lines;
mod remote;

use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::time::timeout;

pub use error::ClientError;
pub use lines::Lines;
pub use remote::Remote;

/// The file name of the API socket in the agent's run directory.
pub const API_SOCKET: &str = "api.sock";

/// A client for one agent.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
    remote: Option<Arc<AssertUnwindSafe<Box<dyn Remote>>>>,
}

impl Client {
    /// Creates a client for the API socket at `socket`. It does not connect yet.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into(), remote: None }
    }

    /// Creates a client for the API socket that has the path `socket` on another machine.
    pub fn through(remote: Box<dyn Remote>, socket: PathBuf) -> Self {
        Self { socket, remote: Some(Arc::new(AssertUnwindSafe(remote))) }
    }

    /// The tunnel to the agent, if that runs on another machine.
    pub fn remote(&self) -> Option<&dyn Remote> {
        self.remote.as_ref().map(|remote| &*remote.0)
    }

    /// The path of the API socket on the agent's machine.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Forwards a Docker plugin call to the agent, and returns the response for Docker.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn docker(
        &self,
        method: &str,
        body: Bytes,
    ) -> Result<serde_json::Value, ClientError> {
        self.call_while_responsive((Method::POST, format!("/docker/{method}"), Some(body))).await
    }

    /// Opens a TCP connection to a port of an endpoint on the agent's own node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn connect(
        &self,
        endpoint: &str,
        port: u16,
    ) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>, ClientError> {
        let path = fill("/connect/{endpoint}/{port}", &[endpoint, &port.to_string()]);
        let request = format!("POST {path}");
        let upgrade = async {
            let headers = [("connection", "upgrade"), ("upgrade", "tcp")];
            let response = self.send((Method::POST, path, None), &headers).await?;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                let refusal = RawResponse::read(request, response).await?;
                return Err(ClientError::Refused(refusal.parse()?));
            }
            hyper::upgrade::on(response).await.map(TokioIo::new).map_err(broken)
        };
        let late = |_| ClientError::Timeout { after: DEADLINE };
        self.explained(timeout(DEADLINE, upgrade).await.map_err(late)?).await
    }

    /// Gets the agent's version, even if this release cannot parse the rest of its status.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn version(&self) -> Result<String, ClientError> {
        let status: serde_json::Value = self.call((Method::GET, "/v1/status".into(), None)).await?;
        Ok(status["version"].as_str().unwrap_or_default().to_owned())
    }

    /// Gets the metrics in the OpenMetrics text format.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn metrics(&self) -> Result<String, ClientError> {
        let response = self.exchange((Method::GET, "/metrics".into(), None), DEADLINE).await;
        let response = self.explained(response).await?;
        Ok(String::from_utf8_lossy(&response.body).into_owned())
    }

    pub(crate) async fn call<A: DeserializeOwned>(
        &self,
        raw: RawRequest,
    ) -> Result<A, ClientError> {
        self.explained(self.exchange(raw, DEADLINE).await.and_then(RawResponse::parse)).await
    }

    /// Sends a request that may take longer on an overloaded host. A hung agent is reported as
    /// quickly as with [`call`](Self::call).
    pub(crate) async fn call_while_responsive<A: DeserializeOwned>(
        &self,
        raw: RawRequest,
    ) -> Result<A, ClientError> {
        self.explained(
            self.exchange_while_responsive(raw, DEADLINE).await.and_then(RawResponse::parse),
        )
        .await
    }

    /// Waits up to [`MAX_DEADLINE`], and checks that the agent responds to another request once in
    /// every `deadline`.
    async fn exchange_while_responsive(
        &self,
        raw: RawRequest,
        deadline: Duration,
    ) -> Result<RawResponse, ClientError> {
        let mut exchange = pin!(self.exchange(raw, MAX_DEADLINE));
        loop {
            if let Ok(response) = timeout(deadline / 2, &mut exchange).await {
                return response;
            }
            // Any response shows that the agent is alive, and an error response is the cheapest.
            let probe = self.exchange((Method::HEAD, "/".into(), None), deadline / 2);
            if let Err(ClientError::Timeout { .. }) = probe.await {
                let late = ClientError::Timeout { after: deadline };
                return timeout(Duration::ZERO, exchange).await.unwrap_or(Err(late));
            }
        }
    }

    /// Sends a request that has its own timeout, so the client sets no deadline.
    pub(crate) async fn call_without_deadline<A: DeserializeOwned>(
        &self,
        raw: RawRequest,
    ) -> Result<A, ClientError> {
        self.explained(self.exchange(raw, Duration::MAX).await.and_then(RawResponse::parse)).await
    }

    pub(crate) async fn lines<T: DeserializeOwned>(
        &self,
        raw: RawRequest,
    ) -> Result<Lines<T>, ClientError> {
        let (request, response) = self.explained(self.send_checked(raw).await).await?;
        Ok(Lines::new(request, response.into_body()))
    }

    async fn exchange(&self, raw: RawRequest, after: Duration) -> Result<RawResponse, ClientError> {
        let exchange = async {
            let (request, response) = self.send_checked(raw).await?;
            RawResponse::read(request, response).await
        };
        timeout(after, exchange).await.map_err(|_| ClientError::Timeout { after })?
    }

    /// Sends the request and checks the status. Returns the method and path for messages, and the
    /// unread response.
    async fn send_checked(
        &self,
        raw: RawRequest,
    ) -> Result<(String, Response<Incoming>), ClientError> {
        let request = format!("{} {}", raw.0, raw.1);
        let response = self.send(raw, &[]).await?;
        if response.status().is_success() {
            Ok((request, response))
        } else {
            Err(ClientError::Refused(RawResponse::read(request, response).await?.parse()?))
        }
    }

    async fn explained<T>(&self, result: Result<T, ClientError>) -> Result<T, ClientError> {
        match (result, &self.remote) {
            (Err(error), Some(remote)) => Err(remote.explain(error).await),
            (result, _) => result,
        }
    }

    async fn open(&self) -> Result<UnixStream, ClientError> {
        if let Some(remote) = &self.remote {
            return remote.connect().await;
        }
        UnixStream::connect(&self.socket).await.map_err(|source| {
            let socket = self.socket.clone();
            match source.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                    ClientError::NotRunning { socket }
                }
                io::ErrorKind::PermissionDenied => ClientError::Denied { socket },
                _ => ClientError::Connect { socket, source },
            }
        })
    }

    async fn send(
        &self,
        (method, path, body): RawRequest,
        headers: &[(&str, &str)],
    ) -> Result<Response<Incoming>, ClientError> {
        let stream = self.open().await?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        // The task exits when the connection closes, at the latest when the response body is
        // dropped.
        tokio::spawn(connection.with_upgrades());
        let request = headers
            .iter()
            .fold(Request::builder(), |request, (name, value)| request.header(*name, *value))
            .method(method)
            .uri(path)
            .header(header::HOST, "overlayd")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body.unwrap_or_default()))
            .expect("the path is percent-encoded");
        sender.send_request(request).await.map_err(broken)
    }
}

/// Method, path and body.
type RawRequest = (Method, String, Option<Bytes>);

pub(crate) fn encode<B: Serialize>(body: &B) -> Bytes {
    serde_json::to_vec(body).expect("API types serialize to JSON").into()
}

/// A response whose body has been read.
struct RawResponse {
    request: String,
    status: StatusCode,
    body: Bytes,
}

impl RawResponse {
    async fn read(request: String, response: Response<Incoming>) -> Result<Self, ClientError> {
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_LEN).collect().await;
        let body = body.map_err(|source| ClientError::Broken { source })?.to_bytes();
        Ok(Self { request, status, body })
    }

    fn parse<A: DeserializeOwned>(self) -> Result<A, ClientError> {
        let request = self.request;
        let status = self.status.into();
        serde_json::from_slice(&self.body).map_err(|source| ClientError::Answer {
            request,
            status,
            source,
        })
    }
}

fn broken(source: hyper::Error) -> ClientError {
    ClientError::Broken { source: source.into() }
}

/// Replaces the `{parameters}` of a path with `segments`, in order.
pub(crate) fn fill(pattern: &str, segments: &[&str]) -> String {
    let mut segments = segments.iter();
    let filled = pattern.split('/').map(|part| {
        if part.starts_with('{') {
            segment(segments.next().expect("a route's parameters match its path"))
        } else {
            part.to_owned()
        }
    });
    filled.collect::<Vec<_>>().join("/")
}

/// One segment of a path, percent-encoded (RFC 3986, section 2.1).
fn segment(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'~' => {
                encoded.push(byte.into());
            }
            _ => encoded.push_str(&format!("%{byte:02X}")),
        }
    }
    encoded
}

/// The default request timeout, which is longer than the agent's own timeouts. It does not apply to
/// `wait`, `join`, `test` and `events`.
const DEADLINE: Duration = Duration::from_secs(60);
/// The longest wait for a slow request while the agent still responds to probes.
const MAX_DEADLINE: Duration = Duration::from_secs(600);
/// Enough for 100,000 endpoints of a few hundred bytes each.
const MAX_RESPONSE_LEN: usize = 256 << 20;

#[cfg(test)]
mod tests;
