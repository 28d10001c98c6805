//! An HTTP listener for unauthenticated clients. It limits the number of connections, their
//! duration and the size of a request.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::error::Chain;
use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// The settings of one listener.
pub(crate) struct HttpListener {
    /// What it serves, for the log.
    pub(crate) subject: &'static str,
    pub(crate) at: SocketAddr,
    /// The most concurrent connections from one address. Further ones are closed.
    pub(crate) max_per_client: usize,
    /// Receives the reason while the address cannot be bound.
    pub(crate) bind_error: watch::Sender<Option<String>>,
}

impl HttpListener {
    /// Serves one request per connection.
    pub(crate) async fn serve(self, router: Router) -> anyhow::Result<()> {
        let listener = self.bind().await;
        let room = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut clients = Clients::default();
        loop {
            let permit = room.clone().acquire_owned().await?;
            let Ok((stream, peer)) = listener.accept().await else {
                sleep(PAUSE).await;
                continue;
            };
            let Some(client) = clients.admit(peer.ip(), self.max_per_client) else { continue };
            let service = TowerToHyperService::new(router.clone());
            tokio::spawn(async move {
                let mut http = http1::Builder::new();
                http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
                http.keep_alive(false).max_buf_size(MAX_HEADER_BYTES);
                let connection = http.serve_connection(TokioIo::new(stream), service);
                // A client that exceeds the timeout is disconnected.
                let _ = timeout(TIMEOUT, connection).await;
                drop((client, permit));
            });
        }
    }

    /// Binds the socket, retrying while the address is in use or not yet assigned.
    async fn bind(&self) -> TcpListener {
        let Self { subject, at, bind_error, .. } = self;
        loop {
            let error = match TcpListener::bind(at).await {
                Ok(listener) => {
                    info!(%at, "serving {subject}");
                    bind_error.send_replace(None);
                    return listener;
                }
                Err(error) => Chain(&error).to_string(),
            };
            let is_new = bind_error.borrow().as_ref() != Some(&error);
            if is_new {
                warn!(%at, error, "cannot listen for {subject} requests; retrying");
                bind_error.send_replace(Some(error));
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The client address of each open connection.
#[derive(Default)]
struct Clients(Vec<Weak<IpAddr>>);

impl Clients {
    /// Counts a connection until the result is dropped. Returns `None` if its client has `max`.
    fn admit(&mut self, address: IpAddr, max: usize) -> Option<Arc<IpAddr>> {
        self.0.retain(|other| other.strong_count() > 0);
        let open = self.0.iter().filter_map(Weak::upgrade).filter(|other| **other == address);
        let client = (open.count() < max).then(|| Arc::new(address))?;
        self.0.push(Arc::downgrade(&client));
        Some(client)
    }
}

/// The most concurrent connections. Further clients wait.
pub(crate) const MAX_CONNECTIONS: usize = 64;
const MAX_HEADER_BYTES: usize = 64 * 1024;
const HEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a whole connection.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed accept.
const PAUSE: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_counts_only_the_open_connections_of_one_client() {
        let [busy, other] = [1, 2].map(|n| IpAddr::from([192, 0, 2, n]));
        let mut clients = Clients::default();
        let open: Vec<_> = (0..5).filter_map(|_| clients.admit(busy, 2)).collect();
        assert_eq!(open.len(), 2);
        assert!(clients.admit(other, 2).is_some());
        drop(open);
        assert!(clients.admit(busy, 2).is_some());
        assert_eq!(clients.0.len(), 1);
    }
}
