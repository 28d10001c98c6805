//! Accepts one socket's connections, and bounds what they can hold.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::catalog::Catalog;
use super::peers::{Peer, eviction_candidate};
use super::routes::Session;

/// The most connections to one socket. Each uses two descriptors.
pub(super) const MAX_CONNECTIONS: usize = 128;

/// Serves the latest of the `listeners` until their sender is dropped, and then closes all
/// connections.
pub(super) async fn serve(
    mut listeners: mpsc::UnboundedReceiver<UnixListener>,
    catalog: watch::Receiver<Arc<Catalog>>,
) {
    let mut open: Vec<(Peer, AbortOnDropHandle<()>)> = Vec::new();
    let mut current = listeners.recv().await;
    while let Some(listener) = &current {
        let accepted = tokio::select! {
            // cancel-safe: a connection stays in the backlog
            accepted = listener.accept() => accepted,
            // cancel-safe: a listener stays in the channel
            next = listeners.recv() => {
                current = next;
                continue;
            }
        };
        let Ok((stream, _)) = accepted else {
            sleep(CHECK_EVERY).await;
            continue;
        };
        open.retain(|(_, task)| !task.is_finished());
        // Refusing the new connection instead would let one client lock out all others.
        if open.len() == MAX_CONNECTIONS
            && let Some(index) = eviction_candidate(open.iter().map(|(peer, _)| peer))
        {
            drop(open.remove(index));
        }
        let peer = Peer::identify(&stream, open.iter().map(|(peer, _)| peer));
        let task =
            tokio::spawn(serve_connection(stream, Session::new(catalog.clone(), peer.clone())));
        open.push((peer, AbortOnDropHandle::new(task)));
        yield_now().await;
    }
}

/// Serves one connection. Its errors are not logged, because a client could fill the log.
async fn serve_connection(stream: UnixStream, session: Session) {
    let Ok(socket) = stream.as_fd().try_clone_to_owned() else { return };
    let session = Arc::new(Mutex::new(session));
    let service = service_fn(move |request: Request<Incoming>| {
        let session = session.clone();
        let (head, _) = request.into_parts();
        async move { Ok::<_, !>(session.lock().await.respond(&head, Instant::now()).await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(TIMEOUT).max_buf_size(BUFFER_BYTES);
    http.half_close(true).title_case_headers(true);
    tokio::select! {
        _ = http.serve_connection(TokioIo::new(stream), service) => {} // closes the socket's copy
        () = abandoned(socket) => {} // drops the connection, which closes it
    }
}

/// Returns when the client has closed its socket, or has left it full for [`TIMEOUT`].
async fn abandoned(socket: OwnedFd) {
    let mut writable_at = Instant::now();
    loop {
        sleep(CHECK_EVERY).await;
        let mut polled = [PollFd::new(&socket, PollFlags::OUT)];
        // A failed call reports no events, and is repeated in the next round.
        let _ = poll(&mut polled, Some(&Timespec::default()));
        if polled[0].revents().contains(PollFlags::OUT) {
            writable_at = Instant::now();
        }
        if polled[0].revents().contains(PollFlags::HUP) || writable_at.elapsed() >= TIMEOUT {
            return;
        }
    }
}

/// The limit on a request's line and headers, and the size of the buffer for responses.
const BUFFER_BYTES: usize = 16 << 10;
/// How long a client may take to send its next request, or to read a full socket.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How often connections are checked, and a failed `accept` is retried.
const CHECK_EVERY: Duration = Duration::from_secs(1);
