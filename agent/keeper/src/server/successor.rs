//! The successor's side of a keeper upgrade: the successor serves beside the old keeper, lets that
//! keeper drain, and kills it.
//!
//! Until [`commit`] the old keeper has every socket and all its state, so the successor can exit at
//! any point.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::net;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};
use types::spec::Protocol;

use super::tunnels::with_tunnels;
use super::{Keeper, LOCK, Listener};
use crate::client::visit;
use crate::discovery::Sockets;
use crate::file_id::FileId;
use crate::frames::Frames;
use crate::launch::SOCKET;
use crate::message::{HOST, HOST_NETNS, KeeperHello, NETWORK, PortSockets, Reply};
use crate::process::{Process, ProcessExt};
use crate::upgrade::inventory::{Inventory, Kind, is_busy};
use crate::upgrade::predecessor::Predecessor;
use crate::upgrade::{Handover, STAGE, TAKE_OVER, UpgradeError, UpgradeLock, epoll, step, systemd};
use crate::{ended, sockets};

/// The first stage: starts this program again as a child, which init adopts when this process
/// exits.
pub(super) fn detach() -> io::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("overlayd").args(std::env::args_os().skip(1)).env(STAGE, TAKE_OVER);
    command.spawn().map(drop)
}

/// Replaces the keeper of a run dir, as the agent on standard input asks. Returns the keeper's lock
/// and socket.
///
/// `serve_plugin` is called with the old keeper's listener at `plugin`, if it has one.
pub(super) async fn take_over(
    keeper: &Arc<Keeper>,
    run_dir: &Path,
    plugin: Option<&Path>,
    serve_plugin: impl FnOnce(Option<OwnedFd>),
) -> Result<(File, Listener), UpgradeError> {
    // Lock before reading the request, so that a restarted agent sees the upgrade in progress.
    let lock = UpgradeLock::acquire(run_dir).await.map_err(step("lock the run directory"));
    let (mut agent, handover, client) =
        receive().await.map_err(step("read the agent's request"))?;
    let taken = match lock {
        Ok(_lock) => replace(keeper, run_dir, handover, client, plugin, serve_plugin).await,
        Err(error) => Err(error),
    };
    let reply = match &taken {
        Ok(_) => Reply::Done,
        Err(error) => Reply::Refused { reason: Chain(error).to_string() },
    };
    // Ignore the error, because the agent may have exited.
    let _ = agent.send(&reply, &[]).await;
    taken
}

/// Returns the connection for the outcome, the request, and the connection for changes during the
/// upgrade.
async fn receive() -> io::Result<(Frames, Handover, UnixStream)> {
    let stream = net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    stream.set_nonblocking(true)?;
    let mut agent = Frames::new(UnixStream::from_std(stream)?);
    agent.send(&Process::from_pid(std::process::id())?, &[]).await.map_err(io::Error::other)?;
    let received = agent.receive().await.map_err(io::Error::other)?;
    let (handover, mut descriptors) = received.ok_or(io::ErrorKind::UnexpectedEof)?;
    let client = descriptors.pop().ok_or(io::ErrorKind::InvalidData)?;
    Ok((agent, handover, UnixStream::from_std(client.into())?))
}

async fn replace(
    keeper: &Arc<Keeper>,
    run_dir: &Path,
    handover: Handover,
    client: UnixStream,
    plugin: Option<&Path>,
    serve_plugin: impl FnOnce(Option<OwnedFd>),
) -> Result<(File, Listener), UpgradeError> {
    let old = Predecessor::open(handover.predecessor).map_err(step("find the old keeper"))?;
    let hello = visit(run_dir).await.map_err(io::Error::other);
    let hello = hello.and_then(|hello| hello.ok_or(io::ErrorKind::NotFound.into()));
    let hello = hello.map_err(step("query the old keeper"))?;
    if handover.join_cgroup {
        systemd::join_cgroup(&old).map_err(step("join the old keeper's cgroup"))?;
    }
    let score = fs::read(old.proc("oom_score_adj"));
    if let Err(error) = score.and_then(|score| fs::write("/proc/self/oom_score_adj", score)) {
        warn!(%error, "cannot copy the old keeper's OOM score adjustment");
    }
    let own = FileId::of(Path::new(HOST_NETNS)).map_err(step("inspect the host's namespace"))?;
    let mut inventory =
        Inventory::copy_from(&old).map_err(step("copy the old keeper's descriptors"))?;
    // A `flock` belongs to the open file, so the copied descriptor holds the lock too. Finding the
    // lock file also proves that the old process is this run dir's keeper.
    let lock = inventory.file(&run_dir.join(LOCK)).ok_or(io::ErrorKind::NotFound);
    let lock = lock.map_err(step("find the old keeper's lock"))?;

    keeper.served.apply_zones(handover.zones);
    if let Some((zones, settings)) = handover.domain {
        keeper.served.domain().apply(zones, Some(settings));
    }
    keeper.served.lifetimes().apply(handover.lifetimes);
    adopt_servers(keeper, &mut inventory, &hello, handover.namespaces).await;
    serve_plugin(plugin.and_then(|path| inventory.unix_listener(path)));
    let servers = inventory.taken.clone();
    adopt_ports(keeper, &mut inventory, &hello, own).map_err(step("hold the published ports"))?;
    let [hub_socket, tunnels_socket] = [&handover.hub, &handover.tunnels]
        .map(|wanted| inventory.socket(own, Kind::Datagram, wanted.as_ref()?.own.listen));
    let taken = std::mem::take(&mut inventory.taken);
    drop(inventory);
    // Use connection number 0, so that any agent that connects later takes precedence.
    tokio::spawn(keeper.clone().serve_connection(client, 0));

    let committed = async {
        epoll::pause(&old, &servers).map_err(step("pause the old keeper"))?;
        info!(pid = old.process.pid, build = hello.build, "draining the old keeper");
        drain(&old, &taken, run_dir).await;
        keeper.discovery.with(Sockets::restore).await;
        commit(&old, run_dir)
    };
    let listener = committed.await.inspect_err(|_| {
        // Resume the old keeper here in case the agent has exited. A running agent resumes it too,
        // and reports any error.
        let _ = epoll::resume(&old);
    })?;

    // Start the tunnels only after the old keeper has exited. A TAP can be open only once, and two
    // WireGuard engines cannot share a socket.
    let _ = timeout(EXIT_TIMEOUT, old.process.ended()).await;
    // The hub's link comes first, because it may carry the other tunnels' handshakes.
    for (tunnels, previous, socket) in [
        (&keeper.hub, handover.hub.map(|wanted| (wanted, hello.hub)), hub_socket),
        (&keeper.tunnels, handover.tunnels.zip(hello.tunnels), tunnels_socket),
    ] {
        let Some((wanted, status)) = previous else { continue };
        let socket = socket.map(UdpSocket::from);
        let adopted = with_tunnels(tunnels, move |tunnels| tunnels.adopt(wanted, socket, &status));
        if let Err(error) = adopted.await {
            warn!(error = %Chain(&error), "cannot start WireGuard; the agent retries");
        }
    }
    Ok((lock.into(), listener))
}

/// Serves the old keeper's DNS and liveness sockets.
///
/// One sandbox must not block the upgrade: root inside it can destroy its sockets (`ss --kill`).
/// The agent opens new sockets for whatever is not served afterwards.
async fn adopt_servers(
    keeper: &Keeper,
    inventory: &mut Inventory,
    hello: &KeeperHello,
    namespaces: BTreeMap<String, PathBuf>,
) {
    for (name, netns) in namespaces {
        let Some(&id) = hello.serving.get(&name) else { continue };
        let mut pair = |at| {
            let both = [Kind::Datagram, Kind::Listener].map(|kind| inventory.socket(id, kind, at));
            both.into_iter().collect::<Option<Vec<_>>>()
        };
        let sockets = if let Some(at) = name.strip_prefix(HOST) {
            at.parse().ok().and_then(pair)
        } else if name.starts_with(NETWORK) {
            inventory.socket(id, Kind::Datagram, ended::LISTENS).map(|udp| vec![udp])
        } else {
            pair(sockets::DNS_LISTEN_ADDRESS)
        };
        let served = match sockets {
            Some(sockets) => keeper.served.serve(name.clone(), netns, id, sockets).await,
            None => Err(io::ErrorKind::NotFound.into()),
        };
        if let Err(error) = served {
            warn!(sandbox = name, %error, "cannot take over the sandbox's sockets; the agent opens new ones");
        }
    }
}

fn adopt_ports(
    keeper: &Keeper,
    inventory: &mut Inventory,
    hello: &KeeperHello,
    netns: FileId,
) -> io::Result<()> {
    let mut ports = Vec::new();
    let mut descriptors = Vec::new();
    for port in &hello.holding {
        let kind = if port.protocol == Protocol::Udp { Kind::Datagram } else { Kind::Bound };
        let copy = |at: SocketAddr| inventory.socket(netns, kind, at);
        let sockets: Vec<_> = port.sockets().filter_map(copy).collect();
        let count = u8::try_from(sockets.len()).expect("one per family");
        ports.push(PortSockets { port: *port, count });
        descriptors.extend(sockets);
    }
    keeper.held.hold(&ports, descriptors)
}

/// Waits until the paused keeper has finished its requests, at most for [`DRAIN_TIMEOUT`].
async fn drain(old: &Predecessor, taken: &BTreeSet<RawFd>, run_dir: &Path) {
    let drained = async {
        let mut quiet_since = Instant::now();
        loop {
            sleep(POLL).await;
            let is_quiet = quiet_since.elapsed() >= QUIET;
            if is_quiet {
                // A reply proves that the old keeper has run and handled the requests already read.
                let _ = visit(run_dir).await;
            }
            if is_busy(old, taken) {
                quiet_since = Instant::now();
            } else if is_quiet {
                return;
            }
        }
    };
    if timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        info!("closing the old keeper's remaining connections");
    }
}

/// Takes the old keeper's place with systemd and at the control socket, and then kills the old
/// keeper.
fn commit(old: &Predecessor, run_dir: &Path) -> Result<Listener, UpgradeError> {
    // Bind a new socket instead of copying the old one. Clients identify the keeper's process by
    // `SO_PEERCRED`, which names the socket's creator.
    let path = run_dir.join(SOCKET);
    let listener = Listener::stage(&path).map_err(step("bind the keeper's socket"))?;
    systemd::become_main_process(old).map_err(step("notify systemd"))?;
    Listener::publish(&path).map_err(step("rename the keeper's socket"))?;
    old.kill().map_err(step("kill the old keeper"))?;
    Ok(listener)
}

/// How long the old keeper may drain. It exceeds the 4.5 s that a forwarded DNS query may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the old keeper must be idle: longer than the 250 ms after which it retries queued
/// Docker requests.
const QUIET: Duration = Duration::from_millis(300);
/// How often the old keeper's descriptors are inspected while it drains.
const POLL: Duration = Duration::from_millis(20);
/// How long a killed keeper may take to close its descriptors.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
