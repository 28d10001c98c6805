//! Saves the addresses that WireGuard peers have roamed to, for the next keeper.
//!
//! A peer behind NAT is reachable only at the source address of its last packet. A new keeper that
//! knows this address starts a handshake at once. Otherwise the peer keeps using the lost session
//! for 15 s. The address is only where the first handshake goes, so a stale one exposes no traffic.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tracing::debug;
use types::NodeId;

use crate::paths::allow_missing;
use crate::tunnels::{Peer, PeerStatus};

/// The peers that are not at their first configured endpoint.
#[derive(Debug)]
pub(super) struct RoamedEndpoints {
    path: PathBuf,
    peers: BTreeMap<NodeId, RoamedEndpoint>,
    /// Whether the file has `peers`.
    is_saved: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RoamedEndpoint {
    /// The peer's configured endpoints at the time.
    configured: Vec<SocketAddr>,
    current: SocketAddr,
}

impl RoamedEndpoints {
    /// Reads the file at `path`. A missing or damaged file counts as empty.
    pub(super) fn load(path: PathBuf) -> Self {
        let bytes = fs::read(&path).unwrap_or_default();
        let peers: Vec<(NodeId, RoamedEndpoint)> =
            serde_json::from_slice(&bytes).unwrap_or_default();
        Self { path, peers: peers.into_iter().collect(), is_saved: true }
    }

    /// The address that `peer` last had, unless its configured endpoints have been replaced since.
    /// A first configured endpoint, such as the hub's relay for a peer behind NAT, replaces nothing.
    ///
    /// Only a new tunnel uses the address, and leaves it after one handshake timeout. A running tunnel
    /// would keep a dead one until its session expires, so it moves to any new endpoint.
    pub(super) fn get(&self, peer: &Peer) -> Option<SocketAddr> {
        let roamed = self.peers.get(&peer.id)?;
        let is_valid = peer.endpoints.is_empty()
            || roamed.configured.is_empty()
            || peer.endpoints == roamed.configured;
        is_valid.then_some(roamed.current)
    }

    /// Takes the addresses of the `tunnels` that have a session, and writes the file if it is out of
    /// date. Any other wanted peer keeps its entry, because no handshake has confirmed its address.
    pub(super) fn update<'a>(
        &mut self,
        wanted: &[Peer],
        tunnels: impl IntoIterator<Item = &'a PeerStatus>,
    ) {
        let endpoints: HashMap<_, _> = tunnels
            .into_iter()
            .filter(|tunnel| tunnel.handshake_seconds.is_some())
            .filter_map(|tunnel| Some((tunnel.key.0, tunnel.endpoint?)))
            .collect();
        let mut peers = BTreeMap::new();
        for peer in wanted {
            let Some(&current) = endpoints.get(&peer.key.0) else {
                if let Some(previous) = self.peers.get(&peer.id) {
                    peers.insert(peer.id, previous.clone());
                }
                continue;
            };
            if peer.endpoints.first() != Some(&current) {
                let configured = peer.endpoints.clone();
                peers.insert(peer.id, RoamedEndpoint { configured, current });
            }
        }
        if self.is_saved && peers == self.peers {
            return;
        }
        self.peers = peers;
        let saved = self.save();
        self.is_saved = saved.is_ok();
        if let Err(error) = saved {
            debug!(path = %self.path.display(), %error, "cannot save the peers' endpoints yet");
        }
    }

    fn save(&self) -> io::Result<()> {
        if self.peers.is_empty() {
            return allow_missing(fs::remove_file(&self.path));
        }
        let staged = self.path.with_extension("new");
        // A node ID cannot be the key of a JSON object.
        let peers: Vec<_> = self.peers.iter().collect();
        fs::write(&staged, serde_json::to_vec(&peers)?)?;
        fs::rename(staged, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use types::SealPublicKey;

    use super::*;

    const KEY: SealPublicKey = SealPublicKey([2; 32]);

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 1], port))
    }

    fn peer(ports: &[u16]) -> Peer {
        let id = NodeId::from_bytes([3; NodeId::LEN]);
        let endpoints = ports.iter().copied().map(at).collect();
        Peer { id, key: KEY, address: Ipv6Addr::LOCALHOST, endpoints }
    }

    fn tunnel(port: u16) -> PeerStatus {
        PeerStatus { key: KEY, endpoint: Some(at(port)), handshake_seconds: Some(1) }
    }

    #[test]
    fn saved_address_is_valid_until_other_endpoints_are_configured() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("endpoints");
        fs::write(&path, "damaged").expect("it is ours");
        RoamedEndpoints::load(path.clone()).update(&[peer(&[1])], &[tunnel(9)]);

        let mut next = RoamedEndpoints::load(path.clone());
        assert_eq!(next.get(&peer(&[1])), Some(at(9)));
        assert_eq!(next.get(&peer(&[])), Some(at(9)));
        assert_eq!(next.get(&peer(&[2])), None);

        next.update(&[peer(&[1])], &[tunnel(1)]);
        assert!(!path.exists(), "the peer is back at its configured endpoint");
    }

    #[test]
    fn peer_without_a_session_keeps_its_entry() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("endpoints");
        let wanted = [peer(&[1, 2])];
        let unconfirmed = [PeerStatus { handshake_seconds: None, ..tunnel(2) }];
        let mut endpoints = RoamedEndpoints::load(path.clone());
        endpoints.update(&wanted, &unconfirmed);
        assert!(!path.exists());

        endpoints.update(&wanted, &[tunnel(9)]);
        endpoints.update(&wanted, &unconfirmed);
        assert_eq!(RoamedEndpoints::load(path).get(&wanted[0]), Some(at(9)));
    }

    #[test]
    fn failed_write_is_repeated() {
        let directory = tempfile::tempdir().expect("a directory");
        let missing = directory.path().join("missing");
        let path = missing.join("endpoints");
        let mut endpoints = RoamedEndpoints::load(path.clone());
        endpoints.update(&[peer(&[])], &[tunnel(9)]);

        fs::create_dir(missing).expect("it is ours");
        endpoints.update(&[peer(&[])], &[tunnel(9)]);
        assert_eq!(RoamedEndpoints::load(path).get(&peer(&[])), Some(at(9)));
    }
}
