//! Runs a userspace WireGuard thread, which keeps forwarding while the agent is down. The encrypted
//! networks have one, and the link to the hub has another.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use api::error::Chain;
use overlay::kernel::netns::{Mounts, Netns};
use overlay::kernel::{port_owner, tap};
use overlay::{HUB_LINK, MacAddr, NetnsKey, SECOND_TUNNEL, TUNNEL};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tracing::{info, warn};
use types::{NodeId, SealPublicKey};
use wireguard::{Engine, PublicKey, StaticSecret};

use crate::file_id::FileId;
use crate::tunnels::{
    LocalTunnelConfig, Peer, PeerStatus, Tunnels as TunnelsConfig, TunnelsStatus,
};

/// The tunnels of this host, if it has any.
#[derive(Debug)]
pub(super) struct Tunnels {
    mounts: Mounts,
    running: Mutex<Option<ActiveTunnels>>,
}

#[derive(Debug)]
struct ActiveTunnels {
    wanted: TunnelsConfig,
    engine: Engine,
    /// In which namespace each TAP was opened.
    opened: BTreeMap<u32, FileId>,
    /// The source address of each peer's last packet to the previous keeper. An entry is valid
    /// while the peer advertises the same key and endpoints.
    inherited: BTreeMap<NodeId, (Peer, SocketAddr)>,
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
    /// Creates an empty set of tunnels. `mounts` locates the networks' namespaces.
    pub(super) fn new(mounts: Mounts) -> Self {
        Self { mounts, running: Mutex::default() }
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
            }
            return Ok(());
        };
        let place = |wanted: &TunnelsConfig| (wanted.own.listen, wanted.own.port, wanted.hub);
        let before = running.take().filter(|running| place(&running.wanted) == place(&wanted));
        let running = running.insert(match before {
            Some(before) => {
                if before.wanted.own != wanted.own {
                    before.engine.set_local_config(own(&wanted.own));
                }
                ActiveTunnels { wanted, ..before }
            }
            None => ActiveTunnels::start(wanted, None)?,
        });
        running.set_peers();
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
        let up = status.peers.iter().filter(|peer| peer.handshake_seconds.is_some());
        let heard: HashMap<_, _> =
            up.filter_map(|peer| Some((peer.key.0, peer.endpoint?))).collect();
        let inherit = |peer: &Peer| Some((peer.id, (peer.clone(), *heard.get(&peer.key.0)?)));
        let inherited = wanted.peers.iter().filter_map(inherit).collect();
        *self.running.lock() =
            Some(ActiveTunnels { inherited, ..ActiveTunnels::start(wanted.clone(), socket)? });
        self.apply(Some(wanted))
    }

    /// Reopens lost devices, such as a TAP that was deleted and that the agent recreated. Blocks
    /// briefly.
    pub(super) fn repair(&self) {
        let mut running = self.running.lock();
        let Some(current) = running.as_mut() else { return };
        if current.engine.status().is_none() {
            warn!("WireGuard forwarding stopped; restarting it");
            let wanted = current.wanted.clone();
            *running = None;
            drop(running);
            if let Err(error) = self.apply(Some(wanted)) {
                warn!(error = %Chain(&error), "cannot restart WireGuard forwarding");
            }
            return;
        }
        // `apply` reports these errors to the agent.
        let _ = current.open(&self.mounts);
    }

    /// The tunnels' status; `None` if there are none.
    pub(super) fn status(&self) -> Option<TunnelsStatus> {
        let running = self.running.lock();
        let status = running.as_ref()?.engine.status()?;
        let peers = status.tunnels.into_iter().map(|(key, tunnel)| PeerStatus {
            key: SealPublicKey(key.to_bytes()),
            endpoint: tunnel.endpoint,
            handshake_seconds: tunnel.handshake.map(|since| since.as_secs()),
        });
        let drops = [
            ("unknown_station", status.drops.unknown),
            ("malformed", status.drops.malformed),
            ("not_sealed_for_us", status.drops.unsealed),
            ("station_of_another", status.drops.foreign),
            ("refused_by_kernel", status.drops.refused),
        ];
        Some(TunnelsStatus {
            peers: peers.collect(),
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
        Ok(Self { wanted, engine, opened: BTreeMap::new(), inherited: BTreeMap::new() })
    }

    fn set_peers(&self) {
        let peers = self.wanted.peers.iter().map(|wanted| {
            let mut peer = peer(wanted);
            if let Some((_, heard)) = self.inherited.get(&wanted.id).filter(|(of, _)| of == wanted)
            {
                peer.endpoints.retain(|endpoint| endpoint != heard);
                peer.endpoints.insert(0, *heard);
            }
            peer
        });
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

fn peer(peer: &Peer) -> wireguard::Peer {
    wireguard::Peer {
        id: *peer.id.as_bytes(),
        key: PublicKey::from(peer.key.0),
        address: peer.address,
        endpoints: peer.endpoints.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use overlay::Secret;

    use super::*;

    #[test]
    fn a_successor_contacts_a_peer_where_it_was_last_heard_from() {
        let bind = || UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let at = |socket: &UdpSocket| socket.local_addr().expect("bound");
        let (inherited, advertised, nat, moved) = (bind(), bind(), bind(), bind());
        let (listen, address) = (at(&inherited), Ipv6Addr::LOCALHOST);
        let key = SealPublicKey(PublicKey::from(&StaticSecret::from([2; 32])).to_bytes());
        let wanted = |endpoint| TunnelsConfig {
            own: LocalTunnelConfig { secret: Secret([1; 32]), address, listen, port: 7950 },
            peers: vec![Peer {
                id: NodeId::from_bytes([3; NodeId::LEN]),
                key,
                address,
                endpoints: vec![endpoint],
            }],
            networks: BTreeMap::new(),
            second_tunnels: BTreeMap::new(),
            hub: None,
        };
        let heard = PeerStatus { key, endpoint: Some(at(&nat)), handshake_seconds: Some(1) };
        let before = TunnelsStatus { peers: vec![heard], ..TunnelsStatus::default() };
        let directory = tempfile::tempdir().expect("a directory");
        let tunnels = Tunnels::new(Mounts::new(directory.path()).expect("it is ours"));

        tunnels.adopt(wanted(at(&advertised)), Some(inherited), &before).expect("it has a socket");
        // Check only the first handshake, because it is retried at the next address after 5 s.
        advertised.set_nonblocking(true).expect("a socket");
        nat.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
        assert_eq!(nat.recv_from(&mut [0; 256]).expect("a handshake"), (148, listen));
        advertised.recv(&mut [0; 256]).expect_err("it was not tried first");

        tunnels.apply(Some(wanted(at(&moved)))).expect("it runs");
        assert_eq!(tunnels.status().expect("it runs").peers[0].endpoint, Some(at(&moved)));
    }

    /// There is no runtime here, so a blocking task would panic.
    #[test]
    fn stopped_tunnels_need_no_blocking_thread() {
        let directory = tempfile::tempdir().expect("a directory");
        let tunnels = Arc::new(Tunnels::new(Mounts::new(directory.path()).expect("it is ours")));
        let status = with_running_tunnels(&tunnels, Tunnels::status).now_or_never();
        assert!(matches!(status, Some(None)));
    }
}
