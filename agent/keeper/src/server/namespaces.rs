//! Runs a server for each namespace: DNS for sandboxes and the host, and the liveness responder for
//! networks.

use std::collections::BTreeMap;
use std::io;
use std::net;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use dns::ZonesChange;
use dns::server::{
    DomainServer, Forwarder, ResolvedNames, Server, SharedDomain, SharedZones, Sockets,
    UpstreamFailure,
};
use overlay::kernel::netns::Netns;
use rustix::net::{SocketType, sockopt};
use tokio::net::UdpSocket;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::learning::{Learner, LearnerHealth};
use super::liveness::Lifetimes;
use crate::file_id::FileId;
use crate::message::{HOST, NETWORK};
use crate::sockets::{engine_resolver, make_room_for_bursts};

/// The servers of all namespaces. The DNS servers share one copy of the zones and one forwarder.
pub(super) struct NamespaceServers {
    zones: SharedZones,
    domain: SharedDomain,
    forwarder: Arc<Forwarder>,
    lifetimes: Arc<Lifetimes>,
    learner: Learner,
    /// The servers by name. The lock is held while a server stops, so that a sandbox never has two
    /// servers.
    sandboxes: Mutex<BTreeMap<String, Sandbox>>,
}

/// The server in one namespace.
struct Sandbox {
    id: FileId,
    /// Where its namespace is mounted, if this process sees it there.
    mount: Option<PathBuf>,
    /// The names that the sandbox has resolved. Set only for a sandbox's DNS server.
    resolved: Option<ResolvedNames>,
    /// A network's namespace, which the learner uses while this server runs.
    _network: Option<Arc<Netns>>,
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

impl NamespaceServers {
    pub(super) fn new(run_dir: &Path) -> Self {
        let (zones, domain, forwarder, lifetimes, sandboxes) = Default::default();
        Self { zones, domain, forwarder, lifetimes, learner: Learner::new(run_dir), sandboxes }
    }

    /// Changes the zones that the sandboxes' DNS servers share.
    pub(super) fn apply_zones(&self, change: ZonesChange) {
        self.zones.apply(change);
        self.learner.set_views(self.zones.read().sandboxes.clone());
    }

    /// The records of the host's DNS server.
    pub(super) fn domain(&self) -> &SharedDomain {
        &self.domain
    }

    /// The failing upstream DNS servers.
    pub(super) async fn upstream_failures(&self) -> Vec<UpstreamFailure> {
        self.forwarder.failures(&self.zones).await
    }

    /// What keeps the addresses of `allow_to` names from being admitted.
    pub(super) fn learner_health(&self) -> LearnerHealth {
        self.learner.health()
    }

    /// The names that a sandbox has queried. An unknown sandbox has none.
    pub(super) async fn resolved_names(&self, sandbox: &str) -> ResolvedNames {
        let sandboxes = self.sandboxes.lock().await;
        sandboxes.get(sandbox).and_then(|sandbox| sandbox.resolved.clone()).unwrap_or_default()
    }

    /// The endpoints' lifetimes.
    pub(super) fn lifetimes(&self) -> &Lifetimes {
        &self.lifetimes
    }

    /// Which sandboxes are served, and in which namespace.
    pub(super) async fn ids(&self) -> BTreeMap<String, FileId> {
        let sandboxes = self.sandboxes.lock().await;
        sandboxes.iter().map(|(name, sandbox)| (name.clone(), sandbox.id)).collect()
    }

    /// Starts a server on these sockets, replacing any existing server of that name.
    ///
    /// # Errors
    /// The descriptors are not a datagram socket and an optional stream listener. The existing
    /// server then keeps running.
    pub(super) async fn serve(
        &self,
        sandbox: String,
        netns: PathBuf,
        id: FileId,
        descriptors: Vec<OwnedFd>,
    ) -> io::Result<()> {
        let cancel = CancellationToken::new();
        let mut sandboxes = self.sandboxes.lock().await;
        let mut resolved = None;
        let mut network = None;
        let answering: Pin<Box<dyn Future<Output = ()> + Send>> = match sockets(descriptors)? {
            (udp, Some(tcp)) if sandbox.starts_with(HOST) => {
                let server = DomainServer::new(Sockets { udp, tcp }, self.domain.clone())?;
                Box::pin(server.run(cancel.clone()))
            }
            (udp, Some(tcp)) => {
                let sockets = Sockets { udp, tcp };
                make_room_for_bursts(&sockets);
                let zones = self.zones.clone();
                let forwarder = self.forwarder.clone();
                let engine = engine_resolver(&sockets);
                let mut server = Server::new(sandbox.clone(), sockets, zones, forwarder, engine)?;
                server.set_admission(self.learner.add_sandbox(&sandbox, server.resolved_names()));
                resolved = Some(server.resolved_names());
                Box::pin(server.run(cancel.clone()))
            }
            (udp, None) => {
                udp.set_nonblocking(true)?;
                let vni = sandbox.strip_prefix(NETWORK).and_then(|vni| vni.parse().ok());
                network = Netns::of_socket(&udp).ok().map(Arc::new);
                if let Some((vni, ns)) = vni.zip(network.as_ref()) {
                    self.learner.add_network(vni, Arc::downgrade(ns));
                }
                Box::pin(self.lifetimes.clone().answer(UdpSocket::from_std(udp)?, cancel.clone()))
            }
        };
        if let Some(old) = sandboxes.remove(&sandbox) {
            old.end().await;
        }
        let task = tokio::spawn(answering);
        // In another mount namespace the path may not refer to this namespace. Only the agent can
        // then detect the unmount.
        let mount = FileId::of(&netns).is_ok_and(|seen| seen == id).then_some(netns);
        info!(sandbox, "serving sandbox");
        sandboxes.insert(sandbox, Sandbox { id, mount, resolved, _network: network, cancel, task });
        Ok(())
    }

    /// Closes a sandbox's sockets; they are closed when this returns.
    pub(super) async fn drop(&self, sandbox: &str) {
        let mut sandboxes = self.sandboxes.lock().await;
        if let Some(old) = sandboxes.remove(sandbox) {
            old.end().await;
            info!(sandbox, "stopped serving sandbox");
        }
    }

    /// Closes the sockets of sandboxes whose namespace has been unmounted, unless an agent is
    /// connected.
    ///
    /// A socket keeps its namespace alive. The agent normally drops a sandbox, but the agent may be
    /// down permanently, and an operator may have unmounted the namespace manually. The keeper must
    /// not keep that namespace alive.
    pub(super) async fn drop_unmounted(&self, agent_is_there: impl Fn() -> bool) {
        let mut sandboxes = self.sandboxes.lock().await;
        // Checked under the lock, so that an agent that connects now sees the result in `ids`.
        if agent_is_there() {
            return;
        }
        let gone = |sandbox: &Sandbox| {
            let mount = sandbox.mount.as_ref();
            mount.is_some_and(|path| FileId::of(path).ok() != Some(sandbox.id))
        };
        for (name, sandbox) in sandboxes.extract_if(.., |_, sandbox| gone(sandbox)) {
            sandbox.end().await;
            info!(sandbox = name, "stopped serving sandbox because its namespace was unmounted");
        }
    }

    /// Stops all servers.
    pub(super) async fn drop_all(&self) {
        let mut sandboxes = self.sandboxes.lock().await;
        while let Some((_, sandbox)) = sandboxes.pop_first() {
            sandbox.end().await;
        }
    }
}

impl Sandbox {
    async fn end(self) {
        self.cancel.cancel();
        // A server that panicked has closed its sockets too.
        let _ = self.task.await;
    }
}

/// Converts the received descriptors to a datagram socket and, if there is a second one, a
/// listening stream socket.
fn sockets(descriptors: Vec<OwnedFd>) -> io::Result<(net::UdpSocket, Option<net::TcpListener>)> {
    let refused = || {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            "the descriptors are not the expected server sockets",
        )
    };
    let mut descriptors = descriptors.into_iter();
    let udp = descriptors.next().ok_or_else(refused)?;
    let tcp = descriptors.next();
    let listens = |tcp: &OwnedFd| {
        Ok::<_, io::Error>(
            sockopt::socket_type(tcp)? == SocketType::STREAM && sockopt::socket_acceptconn(tcp)?,
        )
    };
    let fits = sockopt::socket_type(&udp)? == SocketType::DGRAM
        && tcp.as_ref().map_or(Ok(true), listens)?
        && descriptors.next().is_none();
    if !fits {
        return Err(refused());
    }
    Ok((udp.into(), tcp.map(Into::into)))
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, UdpSocket};

    use super::*;

    /// Binds a UDP and a TCP socket on loopback. Returns their address and descriptors.
    fn opened() -> (SocketAddr, Vec<OwnedFd>) {
        loop {
            let udp = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
            let at = udp.local_addr().expect("bound");
            // The TCP port may be in use.
            if let Ok(tcp) = TcpListener::bind(at) {
                return (at, vec![udp.into(), tcp.into()]);
            }
        }
    }

    /// A plain file that stands in for a mounted namespace. Only the file's identity matters.
    fn mounted() -> (tempfile::NamedTempFile, FileId) {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let id = FileId::of(file.path()).expect("it is there");
        (file, id)
    }

    #[tokio::test]
    async fn unmounted_namespace_is_released_and_a_mounted_one_kept() {
        let served = NamespaceServers::new(Path::new("/nonexistent"));
        let ((gone, gone_id), (kept, kept_id)) = (mounted(), mounted());
        let (at, descriptors) = opened();
        let path = gone.path().to_owned();
        served.serve("gone".into(), path, gone_id, descriptors).await.expect("two sockets");
        let path = kept.path().to_owned();
        served.serve("kept".into(), path, kept_id, opened().1).await.expect("two sockets");

        drop(gone);
        served.drop_unmounted(|| true).await;
        assert_eq!(served.ids().await.len(), 2, "the agent decides while it is there");
        served.drop_unmounted(|| false).await;

        assert_eq!(served.ids().await.into_keys().collect::<Vec<_>>(), ["kept"]);
        UdpSocket::bind(at).expect("the sockets are closed");
    }

    #[tokio::test]
    async fn namespace_that_this_process_does_not_see_is_left_to_the_agent() {
        let served = NamespaceServers::new(Path::new("/nonexistent"));
        let (_file, id) = mounted();
        let elsewhere = PathBuf::from("/nonexistent/netns/sb-x");
        served.serve("x".into(), elsewhere, id, opened().1).await.expect("two sockets");
        served.drop_unmounted(|| false).await;
        assert_eq!(served.ids().await.len(), 1);
    }

    #[tokio::test]
    async fn the_receive_buffer_of_a_sandbox_is_enlarged_for_bursts() {
        let served = NamespaceServers::new(Path::new("/nonexistent"));
        let ((file, id), (_, descriptors)) = (mounted(), opened());
        let udp = socket2::Socket::from(descriptors[0].try_clone().expect("a descriptor"));
        udp.set_recv_buffer_size(4096).expect("a size");
        let path = file.path().to_owned();
        served.serve("x".into(), path, id, descriptors).await.expect("two sockets");
        // Without root, the default `rmem_max` limits the buffer to 416 KiB.
        let size = udp.recv_buffer_size().expect("a size");
        assert!(size > 256 << 10, "{size}");
    }

    #[tokio::test]
    async fn new_sockets_replace_the_old_and_dropping_closes_them() {
        let served = NamespaceServers::new(Path::new("/nonexistent"));
        let (file, id) = mounted();
        let (first, descriptors) = opened();
        let path = || file.path().to_owned();
        served.serve("x".into(), path(), id, descriptors).await.expect("two sockets");
        let (second, descriptors) = opened();
        served.serve("x".into(), path(), id, descriptors).await.expect("two sockets");
        UdpSocket::bind(first).expect("the old ones are closed");
        UdpSocket::bind(second).expect_err("the new ones are held");

        served.drop("x").await;
        UdpSocket::bind(second).expect("closed");
        TcpListener::bind(second).expect("closed");
        served.drop("x").await;
        assert!(served.ids().await.is_empty());
    }

    #[tokio::test]
    async fn descriptors_of_another_kind_are_refused_and_the_sandbox_stays_as_it_was() {
        let served = NamespaceServers::new(Path::new("/nonexistent"));
        let (file, id) = mounted();
        let path = || file.path().to_owned();
        served.serve("x".into(), path(), id, opened().1).await.expect("two sockets");

        let plain = || OwnedFd::from(file.reopen().expect("it is there"));
        let datagram = || OwnedFd::from(UdpSocket::bind("127.0.0.1:0").expect("a port is free"));
        let odd = [vec![], vec![plain()], vec![datagram(), datagram()], vec![plain(), plain()]];
        for descriptors in odd {
            served.serve("x".into(), path(), id, descriptors).await.expect_err("not a pair");
        }
        assert_eq!(served.ids().await.len(), 1);
    }
}
