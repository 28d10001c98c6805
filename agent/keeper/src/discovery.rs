//! The discovery sockets: a read-only Docker API for each network that has discovery turned on,
//! and one for the programs that read Swarm's API.
//!
//! The agent's changes are applied on a blocking thread, and published as immutable catalogs. One
//! other thread serves all clients, so no client can delay DNS, the tunnels or the agent.

mod catalog;
mod connections;
mod documents;
mod events;
mod files;
mod followers;
mod peers;
mod pollers;
mod query;
mod reloads;
mod routes;
mod swarm;
#[cfg(test)]
mod tests;
mod viewer;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

pub use keeper_types::discovery::DIRECTORY;
use keeper_types::discovery::Network;
use tokio::net::UnixListener;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tracing::{debug, warn};
use types::swarm_api::SWARM_SOCKET;

use self::catalog::Catalog;
use self::files::NetworkFiles;
pub use self::files::remove_files;
use crate::file_id::FileId;
use crate::message::DiscoveryChange;
use crate::upgrade::UpgradeLock;

/// Why a network's socket is not fully set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiscoveryError {
    #[error("the network's name cannot be the name of a directory")]
    Name,
    #[error("the keeper has no earlier state of the network to change")]
    Unknown,
    #[error("cannot start the server's thread")]
    Thread(#[source] io::Error),
    #[error("cannot create the socket in the run directory")]
    Bind(#[source] io::Error),
    #[error("cannot update the saved state in the run directory")]
    Save(#[source] io::Error),
}

/// A shared handle to the keeper's discovery sockets.
pub(crate) struct Discovery(Arc<Mutex<Sockets>>);

impl Discovery {
    pub(crate) fn new(run_dir: &Path) -> Self {
        let sockets = Sockets { run_dir: run_dir.into(), open: BTreeMap::new(), thread: None };
        Self(Arc::new(Mutex::new(sockets)))
    }

    /// Whether a proxy has yet to read a change, including one that is being applied.
    pub(crate) async fn has_stale_proxy(&self) -> bool {
        let Some(catalogs) = self.catalogs() else { return true };
        // Containers decide how much of `/proc` this reads, so it must not delay DNS.
        let is_stale = move || catalogs.iter().any(|catalog| catalog.has_stale_proxy());
        spawn_blocking(is_stale).await.unwrap_or(true)
    }

    /// The catalogs of all sockets, or `None` while a change is being applied.
    fn catalogs(&self) -> Option<Vec<Arc<Catalog>>> {
        let sockets = self.0.try_lock().ok()?;
        Some(sockets.open.values().map(|socket| socket.catalog.borrow().clone()).collect())
    }

    /// Runs an operation on a blocking thread, because its cost grows with the containers.
    pub(crate) async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Sockets) -> T + Send + 'static,
    ) -> T {
        let mut sockets = self.0.clone().lock_owned().await;
        spawn_blocking(move || work(&mut sockets)).await.expect("it does not panic")
    }
}

/// The discovery sockets. Dropping them disconnects the clients, and leaves the files in place.
pub(crate) struct Sockets {
    run_dir: PathBuf,
    open: BTreeMap<String, Socket>,
    /// The thread that serves the clients. It starts with the first socket.
    thread: Option<ServerThread>,
}

impl Sockets {
    /// The networks that are served.
    pub(crate) fn networks(&self) -> BTreeSet<String> {
        self.open.keys().cloned().collect()
    }

    /// Serves the state that an earlier keeper saved.
    pub(crate) fn restore(&mut self) {
        for (name, network) in files::load(&self.run_dir) {
            if let Err(error) = self.publish(&name, network).and_then(Socket::bind) {
                warn!(network = name, ?error, "cannot restore the discovery socket");
            }
        }
        if let Some(socket) = self.open.get(SWARM_SOCKET) {
            socket.catalog.borrow().pollers.note_restart();
        }
    }

    /// Applies a change to one network. Clients see all of it at once.
    pub(crate) fn apply(
        &mut self,
        name: &str,
        change: DiscoveryChange,
    ) -> Result<(), DiscoveryError> {
        let network = match change {
            DiscoveryChange::Close => {
                let removed = self.open.remove(name).map_or(Ok(()), |socket| socket.files.remove());
                return removed.map_err(DiscoveryError::Save);
            }
            DiscoveryChange::Whole(network) => network,
            DiscoveryChange::Containers(changed) => {
                let socket = self.open.get(name).ok_or(DiscoveryError::Unknown)?;
                let mut network = socket.catalog.borrow().network();
                for (id, container) in changed {
                    match container {
                        Some(container) => network.containers.insert(id, container),
                        None => network.containers.remove(&id),
                    };
                }
                network
            }
        };
        let socket = self.publish(name, network.clone())?;
        let saved = socket.files.save(&network).map_err(DiscoveryError::Save);
        if socket.id.is_none() {
            socket.bind()?;
        }
        saved
    }

    /// Replaces the socket files that were removed or altered.
    pub(crate) fn repair(&mut self) {
        for (network, socket) in &mut self.open {
            // A successor replaces the socket files just before it kills this keeper.
            if !socket.id.is_some_and(|id| socket.files.is_intact(id))
                && !UpgradeLock::is_held(&self.run_dir)
            {
                // A container can cause this every second, so it must not fill the log.
                let outcome = socket.bind();
                debug!(network, ?outcome, "replacing the discovery socket");
            }
        }
    }

    /// Shows a state to the network's clients, and starts the network's server if it has none.
    fn publish(&mut self, name: &str, network: Network) -> Result<&mut Socket, DiscoveryError> {
        if let Some(socket) = self.open.get(name) {
            let next = Catalog::new(name, network, Some(&socket.catalog.borrow()));
            socket.catalog.send_replace(Arc::new(next));
        } else {
            let files = NetworkFiles::new(&self.run_dir, name).ok_or(DiscoveryError::Name)?;
            let thread = self.thread.take().map_or_else(ServerThread::start, Ok);
            let thread = self.thread.insert(thread.map_err(DiscoveryError::Thread)?);
            let runtime = thread.runtime.clone();
            let (catalog, current) = watch::channel(Arc::new(Catalog::new(name, network, None)));
            let (listeners, bound) = mpsc::unbounded_channel();
            runtime.spawn(connections::serve(bound, current));
            self.open.insert(name.into(), Socket { files, catalog, listeners, runtime, id: None });
        }
        Ok(self.open.get_mut(name).expect("it was found or inserted"))
    }
}

/// One network's socket. Dropping it stops its server.
struct Socket {
    files: NetworkFiles,
    catalog: watch::Sender<Arc<Catalog>>,
    listeners: mpsc::UnboundedSender<UnixListener>,
    runtime: Handle,
    /// The socket's file, if the last attempt to bind succeeded.
    id: Option<FileId>,
}

impl Socket {
    /// Gives the server a new listener. Existing connections stay open.
    fn bind(&mut self) -> Result<(), DiscoveryError> {
        self.id = None;
        let _context = self.runtime.enter();
        let (listener, id) = self.files.bind().map_err(DiscoveryError::Bind)?;
        // The server runs until this sender is dropped.
        let _ = self.listeners.send(listener);
        self.id = Some(id);
        Ok(())
    }
}

/// A thread with a runtime of its own. It exits when this value is dropped.
struct ServerThread {
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl ServerThread {
    fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        let handle = runtime.handle().clone();
        thread::Builder::new().name("discovery".into()).spawn(move || runtime.block_on(stopped))?;
        Ok(Self { runtime: handle, _stop: stop })
    }
}
