//! One TCP, HTTP or command probe of an endpoint, from inside its sandbox.
//!
//! Sockets are opened on a short-lived thread in the namespace and used outside it. Only the
//! endpoint's own address is probed, because a server that listens only on localhost cannot serve
//! clients.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use api::error::Chain;
use bytes::Bytes;
use gossip::service::Probe;
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use overlay::kernel::netns::Netns;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::exec::{ExecContext, Executor};
use super::state::Outcome;

/// Where an endpoint is probed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// The file of its sandbox's network namespace.
    pub(super) netns: PathBuf,
    /// Its address, if it has one.
    pub(super) address: Option<IpAddr>,
    /// Decides how a command probe is run.
    pub(super) inside: ExecContext,
}

/// Probes once, for at most `max_wait`, and leaves nothing running. A command runs through
/// `executor`.
pub(super) async fn probe(
    target: &Target,
    executor: Option<&Executor>,
    probe: &Probe,
    max_wait: Duration,
) -> Outcome {
    let trying = async {
        match probe {
            Probe::Tcp { port } => {
                let address = target.at(*port)?;
                connect(target, address).await?;
                Ok(format!("{address} accepts connections"))
            }
            Probe::Http { port, path, host } => {
                let address = target.at(*port)?;
                let host = host.clone().unwrap_or_else(|| authority(address));
                let stream = connect(target, address).await?;
                get(stream, path, &host).await
            }
            Probe::Exec { command } => {
                executor.expect("an exec probe has an executor").run(command).await
            }
        }
    };
    let ended = timeout(max_wait, trying).await;
    ended.unwrap_or_else(|_| Err(format!("timed out after {} s", max_wait.as_secs_f64())))
}

impl Target {
    fn at(&self, port: u16) -> Result<SocketAddr, String> {
        let address = self.address.ok_or_else(|| "the endpoint has no address".to_owned())?;
        Ok(SocketAddr::new(address, port))
    }
}

async fn connect(target: &Target, address: SocketAddr) -> Result<TcpStream, String> {
    let netns = Netns::open(&target.netns).map_err(|error| Chain(&error).to_string())?;
    let open = move || match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    };
    let connecting = async { netns.spawn(open).await??.connect(address).await };
    connecting.await.map_err(|error: io::Error| format!("cannot connect to {address}: {error}"))
}

/// Sends an HTTP GET. Only the status code is checked, and the body is not read.
async fn get(stream: TcpStream, path: &str, host: &str) -> Outcome {
    let target = path;
    let path = api::mask::path(path);
    let request = Request::get(target)
        .header(header::HOST, host)
        .header(header::USER_AGENT, concat!("overlayd/", env!("CARGO_PKG_VERSION")))
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|error| format!("GET {path} is not a valid request: {error}"))?;
    let unanswered = |error: hyper::Error| format!("GET {path}: {}", Chain(&error));
    let mut builder = http1::Builder::new();
    let builder = builder.max_buf_size(MAX_HEAD);
    let handshake = builder.handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(unanswered)?;
    let asking = sender.send_request(request);
    tokio::pin!(asking, connection);
    let answer = tokio::select! {
        biased;
        answer = &mut asking => answer,
        ended = &mut connection => match ended {
            // The response may have been read just before the connection closed.
            Ok(()) => asking.await,
            Err(error) => Err(error),
        },
    };
    let status = answer.map_err(unanswered)?.status();
    if (StatusCode::OK..StatusCode::BAD_REQUEST).contains(&status) {
        Ok(format!("GET {path}: {status}"))
    } else {
        Err(format!("GET {path}: {status}"))
    }
}

/// The value of the `Host` header. As in browsers, the default port is omitted.
fn authority(address: SocketAddr) -> String {
    match address {
        SocketAddr::V6(v6) if v6.port() == HTTP => format!("[{}]", v6.ip()),
        SocketAddr::V4(v4) if v4.port() == HTTP => v4.ip().to_string(),
        other => other.to_string(),
    }
}

const HTTP: u16 = 80;
/// The maximum size of a response's headers, in bytes.
const MAX_HEAD: usize = 16 * 1024;
