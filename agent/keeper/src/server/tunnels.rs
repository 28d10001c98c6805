//! Runs a userspace WireGuard thread, which keeps forwarding while the agent is down. The encrypted
//! networks have one, and the link to the hub has another.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::error::Chain;
use overlay::kernel::netns::{Mounts, Netns};
use overlay::kernel::{port_owner, tap};
use overlay::{HUB_LINK, MacAddr, NetnsKey, SECOND_TUNNEL, TUNNEL};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tracing::{info, warn};
use types::SealPublicKey;
use wireguard::{Engine, PublicKey, StaticSecret};

use super::roaming::RoamedEndpoints;
use crate::file_id::FileId;
use crate::tunnels::{
    LocalTunnelConfig, Peer, PeerStatus, Tunnels as TunnelsConfig, TunnelsStatus,
};

/// The tunnels of this host, if it has any.
#[derive(Debug)]
pub(super) struct Tunnels {
    mounts: Mounts,
    running: Mutex<Option<ActiveTunnels>>,
    /// Locked only while `running` is locked.
    roamed: Mutex<RoamedEndpoints>,
}

#[derive(Debug)]
struct ActiveTunnels {
    wanted: TunnelsConfig,
    engine: Engine,
    /// In which namespace each TAP was opened.
    opened: BTreeMap<u32, FileId>,
}

/// Runs an operation on a blocking thread, because it may wait for the WireGuard thread or enter
/// namespaces.
pub(super) async fn with_tunnels<T: Send + 'static>(
    tunnels: &Arc<Tunnels>,
    work: impl FnOnce(&Tunnels) -> T + Send + 'static,
) -> T {
    let tunnels = tunnels.clone();
    spawn_blocking(move || work(&tunnels)).await.expect("it does not panic")
}

/// As [`with_tunnels`], but returns the default at once if WireGuard is not running.
pub(super) async fn with_running_tunnels<T: Default + Send + 'static>(
    tunnels: &Arc<Tunnels>,
    work: impl FnOnce(&Tunnels) -> T + Send + 'static,
) -> T {
    // A thread that holds the lock may be starting WireGuard.
    let is_stopped = tunnels.running.try_lock().is_some_and(|running| running.is_none());
    if is_stopped { T::default() } else { with_tunnels(tunnels, work).await }
}

impl Tunnels {
    /// Creates an empty set of tunnels. `mounts` locates the networks' namespaces. The peers'
    /// addresses are saved at `endpoints_file`.
    pub(super) fn new(mounts: Mounts, endpoints_file: PathBuf) -> Self {
        let roamed = Mutex::new(RoamedEndpoints::load(endpoints_file));
        Self { mounts, running: Mutex::default(), roamed }
    }

    /// Applies a configuration without interrupting unchanged tunnels. Blocks briefly.
    ///
    /// # Errors
    /// The port is in use, or a TAP cannot be opened. A failed TAP does not affect other networks.
    pub(super) fn apply(&self, wanted: Option<TunnelsConfig>) -> io::Result<()> {
        let mut running = self.running.lock();
        let Some(wanted) = wanted else {
            if let Some(stopped) = running.take() {
                info!(listen = %stopped.wanted.own.listen, "stopped WireGuard, which is no longer needed");
                self.roamed.lock().update(&[], []);
            }
            return Ok(());
        };
        let place = |wanted: &TunnelsConfig| (wanted.own.listen, wanted.own.port, wanted.hub);
        if let Some(replaced) = running.take_if(|old| place(&old.wanted) != place(&wanted)) {
            // The sessions end with their engine, and a peer behind NAT may have just connected.
            let status = replaced.engine.status().unwrap_or_default();
            self.roamed.lock().update(&replaced.wanted.peers, &peer_statuses(&status));
        }
        let before = running.take();
        let running = running.insert(match before {
            Some(before) => {
                if before.wanted.own != wanted.own {
                    before.engine.set_local_config(own(&wanted.own));
                }
                ActiveTunnels { wanted, ..before }
            }
            None => ActiveTunnels::start(wanted, None)?,
        });
        running.set_peers(&self.roamed.lock());
        let gone =
            running.opened.extract_if(.., |vni, _| !running.wanted.networks.contains_key(vni));
        gone.for_each(|(vni, _)| running.engine.remove_network(vni));
        running.opened.keys().for_each(|vni| running.place(*vni));
        running.open(&self.mounts)
    }

    /// Continues a predecessor's tunnels on its socket. Each handshake goes to the source address
    /// of the peer's last packet, which is the only address that reaches a peer behind NAT. Blocks
    /// briefly.
    ///
    /// # Errors
    /// As [`Self::apply`].
    pub(super) fn adopt(
        &self,
        wanted: TunnelsConfig,
        socket: Option<UdpSocket>,
        status: &TunnelsStatus,
    ) -> io::Result<()> {
        let mut running = self.running.lock();
        self.roamed.lock().update(&wanted.peers, &status.peers);
        *running = Some(ActiveTunnels::start(wanted.clone(), socket)?);
        drop(running);
        self.apply(Some(wanted))
    }

    /// Reopens lost devices, such as a TAP that was deleted and that the agent recreated, and
    /// saves the peers' addresses. Blocks briefly.
    pub(super) fn repair(&self) {
        let mut running = self.running.lock();
        let Some(current) = running.as_mut() else { return };
        let Some(status) = current.engine.status() else {
            warn!("WireGuard forwarding stopped; restarting it");
            let wanted = current.wanted.clone();
            *running = None;
            drop(running);
            if let Err(error) = self.apply(Some(wanted)) {
                warn!(error = %Chain(&error), "cannot restart WireGuard forwarding");
            }
            return;
        };
        self.roamed.lock().update(&current.wanted.peers, &peer_statuses(&status));
        // `apply` reports these errors to the agent.
        let _ = current.open(&self.mounts);
    }

    /// The tunnels' status; `None` if there are none.
    pub(super) fn status(&self) -> Option<TunnelsStatus> {
        let running = self.running.lock();
        let status = running.as_ref()?.engine.status()?;
        let drops = [
            ("unknown_station", status.drops.unknown),
            ("malformed", status.drops.malformed),
            ("not_sealed_for_us", status.drops.unsealed),
            ("station_of_another", status.drops.foreign),
            ("refused_by_kernel", status.drops.refused),
        ];
        Some(TunnelsStatus {
            peers: peer_statuses(&status),
            drops: drops.map(|(reason, count)| (reason.to_owned(), count)).into(),
        })
    }
}

impl ActiveTunnels {
    fn start(wanted: TunnelsConfig, socket: Option<UdpSocket>) -> io::Result<Self> {
        let listen = wanted.own.listen;
        let socket = socket.map_or_else(|| UdpSocket::bind(listen), Ok);
        let socket = socket.map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => {
                let port = listen.port();
                let taken = format!("UDP port {port} is taken by {}", port_owner(port));
                io::Error::new(io::ErrorKind::AddrInUse, taken)
            }
            _ => error,
        })?;
        let engine = Engine::start(own(&wanted.own), socket)?;
        info!(%listen, "started WireGuard");
        Ok(Self { wanted, engine, opened: BTreeMap::new() })
    }

    fn set_peers(&self, roamed: &RoamedEndpoints) {
        let peers = self.wanted.peers.iter().map(|wanted| peer(wanted, roamed.get(wanted)));
        self.engine.set_peers(peers.collect());
    }

    /// Opens the devices that are not open.
    fn open(&mut self, mounts: &Mounts) -> io::Result<()> {
        let wireguard::Status { networks: carried, has_device, .. } =
            self.engine.status().unwrap_or_default();
        if let Some(hub) = self.wanted.hub.filter(|_| !has_device) {
            self.engine.set_device(tap::open(HUB_LINK, tap::Mode::Tun)?, *hub.as_bytes());
        }
        let mut first = Ok(());
        for vni in self.wanted.networks.keys() {
            let netns = mounts.path(&NetnsKey::Network(*vni)).map_err(io::Error::other)?;
            let there = FileId::of(&netns).ok();
            if there.is_some() && self.opened.get(vni) == there.as_ref() && carried.contains(vni) {
                continue;
            }
            // Close the old TAP first, because an open TAP keeps its namespace alive.
            self.engine.remove_network(*vni);
            self.opened.remove(vni);
            let is_second = self.wanted.second_tunnels.contains_key(vni);
            match open(&netns, if is_second { SECOND_TUNNEL } else { TUNNEL }) {
                Ok((tap, id)) => {
                    self.engine.add_network(*vni, tap);
                    self.opened.insert(*vni, id);
                    self.place(*vni);
                }
                Err(error) => first = first.and(Err(error)),
            }
        }
        first
    }

    /// Gives the engine a network's mapping of remote MACs to peers.
    fn place(&self, vni: u32) {
        let behind = |(mac, at): &(MacAddr, usize)| {
            Some((mac.0, *self.wanted.peers.get(*at)?.id.as_bytes()))
        };
        let remote_macs = self.wanted.networks.get(&vni).into_iter().flatten();
        let remote_macs: HashMap<_, _> = remote_macs.filter_map(behind).collect();
        let plain = self.wanted.second_tunnels.get(&vni).into_iter().flatten();
        let unflooded = plain.filter_map(|at| Some(*self.wanted.peers.get(*at)?.id.as_bytes()));
        self.engine.set_remote_macs(vni, remote_macs, unflooded.collect());
    }
}

fn open(netns: &Path, name: &'static str) -> io::Result<(File, FileId)> {
    let netns = Netns::open(netns).map_err(io::Error::other)?;
    let id = FileId::of_open(&netns)?;
    Ok((netns.run(|| tap::open(name, tap::Mode::Tap))??, id))
}

fn own(own: &LocalTunnelConfig) -> wireguard::LocalConfig {
    let secret = StaticSecret::from(own.secret.0);
    wireguard::LocalConfig { secret, address: own.address, port: own.port }
}

fn peer_statuses(status: &wireguard::Status) -> Vec<PeerStatus> {
    let peers = status.tunnels.iter().map(|(key, tunnel)| PeerStatus {
        key: SealPublicKey(key.to_bytes()),
        endpoint: tunnel.endpoint,
        handshake_seconds: tunnel.handshake.map(|since| since.as_secs()),
    });
    peers.collect()
}

fn peer(peer: &Peer, last_endpoint: Option<SocketAddr>) -> wireguard::Peer {
    wireguard::Peer {
        id: *peer.id.as_bytes(),
        key: PublicKey::from(peer.key.0),
        address: peer.address,
        endpoints: peer.endpoints.clone(),
        last_endpoint,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;
    use std::time::{Duration, Instant};

    use futures_util::FutureExt as _;
    use overlay::Secret;
    use types::NodeId;

    use super::*;

    fn stopped(run_dir: &Path) -> Tunnels {
        Tunnels::new(Mounts::new(run_dir).expect("it is ours"), run_dir.join("endpoints"))
    }

    #[test]
    fn a_successor_contacts_a_peer_where_it_was_last_heard_from() {
        let bind = || UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let at = |socket: &UdpSocket| socket.local_addr().expect("bound");
        let (inherited, advertised, nat, moved) = (bind(), bind(), bind(), bind());
        let listen = at(&inherited);
        let wanted = |endpoint| config(1, listen, 2, &[endpoint]);
        let key = wanted(listen).peers[0].key;
        let heard = PeerStatus { key, endpoint: Some(at(&nat)), handshake_seconds: Some(1) };
        let before = TunnelsStatus { peers: vec![heard], ..TunnelsStatus::default() };
        let directory = tempfile::tempdir().expect("a directory");
        let tunnels = stopped(directory.path());

        tunnels.adopt(wanted(at(&advertised)), Some(inherited), &before).expect("it has a socket");
        // Check only the first handshake, because it is retried at the next address after 5 s.
        advertised.set_nonblocking(true).expect("a socket");
        nat.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
        assert_eq!(nat.recv_from(&mut [0; 256]).expect("a handshake"), (148, listen));
        advertised.recv(&mut [0; 256]).expect_err("it was not tried first");

        tunnels.apply(Some(wanted(at(&moved)))).expect("it runs");
        assert_eq!(tunnels.status().expect("it runs").peers[0].endpoint, Some(at(&moved)));
    }

    /// The tunnels of the host with the secret `own` to the host with the secret `other`.
    fn config(own: u8, listen: SocketAddr, other: u8, endpoints: &[SocketAddr]) -> TunnelsConfig {
        let address = Ipv6Addr::LOCALHOST;
        let key = SealPublicKey(PublicKey::from(&StaticSecret::from([other; 32])).to_bytes());
        let id = NodeId::from_bytes([other; NodeId::LEN]);
        TunnelsConfig {
            own: LocalTunnelConfig { secret: Secret([own; 32]), address, listen, port: 7950 },
            peers: vec![Peer { id, key, address, endpoints: endpoints.to_vec() }],
            networks: BTreeMap::new(),
            second_tunnels: BTreeMap::new(),
            hub: None,
        }
    }

    #[test]
    fn a_new_listen_address_keeps_the_address_of_a_peer_that_has_just_connected() {
        let sockets = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").expect("a port is free"));
        let [public_at, nat_at] = sockets.each_ref().map(|own| own.local_addr().expect("bound"));
        let [public_socket, nat_socket] = sockets.map(Some);
        let directories = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let [public, nat] = directories.each_ref().map(|directory| stopped(directory.path()));
        let none = TunnelsStatus::default();
        public.adopt(config(1, public_at, 2, &[]), public_socket, &none).expect("it starts");
        nat.adopt(config(2, nat_at, 1, &[public_at]), nat_socket, &none).expect("it starts");
        let peer = || public.status().expect("it runs").peers.remove(0);
        let started = Instant::now();
        while peer().handshake_seconds.is_none() {
            assert!(started.elapsed() < Duration::from_secs(30), "there is no handshake");
            std::thread::sleep(Duration::from_millis(10));
        }

        let moved = SocketAddr::from(([127, 0, 0, 2], 0));
        let relay = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let relay_at = relay.local_addr().expect("bound");
        public.apply(Some(config(1, moved, 2, &[relay_at]))).expect("it starts again");
        assert_eq!(peer().endpoint, Some(nat_at));
    }

    /// There is no runtime here, so a blocking task would panic.
    #[test]
    fn stopped_tunnels_need_no_blocking_thread() {
        let directory = tempfile::tempdir().expect("a directory");
        let tunnels = Arc::new(stopped(directory.path()));
        let status = with_running_tunnels(&tunnels, Tunnels::status).now_or_never();
        assert!(matches!(status, Some(None)));
    }
}
