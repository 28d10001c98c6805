//! Remembers the endpoints that were written to the kernel's WireGuard device.
//!
//! The device follows roaming peers, so the endpoint of a peer with a session cannot be compared with
//! the desired one. It counts as the one that was last written.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::names::WIREGUARD;
use crate::plan::WireguardChange;
use crate::state::{LinkKind, Namespace, PublicKey};

/// The last endpoint that this process has written for each peer.
#[derive(Debug, Default)]
pub(super) struct WrittenEndpoints(BTreeMap<PublicKey, SocketAddr>);

impl WrittenEndpoints {
    /// Records a change that the device has accepted.
    pub(super) fn record(&mut self, change: &WireguardChange) {
        for (key, peer) in &change.peers {
            match peer.as_ref().and_then(|peer| peer.endpoint) {
                Some(endpoint) => self.0.insert(*key, endpoint),
                None => self.0.remove(key),
            };
        }
    }

    /// Replaces each endpoint in the desired WireGuard namespace with the one that was last written.
    /// For a peer that only an earlier process has written, that is the first desired one.
    pub(super) fn restore(&mut self, mut desired: Arc<Namespace>) -> Arc<Namespace> {
        let link = Arc::make_mut(&mut desired).links.get_mut(WIREGUARD);
        if let Some(LinkKind::Wireguard(device)) = link.map(|link| &mut link.kind) {
            for (key, peer) in &mut device.peers {
                if let Some(endpoint) = &mut peer.endpoint {
                    *endpoint = *self.0.entry(*key).or_insert(*endpoint);
                }
            }
        }
        desired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Link, Wireguard, WireguardPeer};

    fn device(port: u16) -> Wireguard {
        let endpoint = Some(SocketAddr::from(([192, 0, 2, 1], port)));
        let peer = WireguardPeer { endpoint, addresses: Default::default() };
        Wireguard { peers: [([1; 32], peer)].into_iter().collect(), ..Wireguard::default() }
    }

    fn namespace(port: u16) -> Arc<Namespace> {
        let mut namespace = Namespace::default();
        let link = Link { kind: LinkKind::Wireguard(device(port)), ..Link::loopback() };
        namespace.links.insert(WIREGUARD.into(), link);
        Arc::new(namespace)
    }

    #[test]
    fn a_new_endpoint_differs_until_it_is_written() {
        let mut written = WrittenEndpoints::default();
        written.record(&WireguardChange::between(&Wireguard::default(), &device(1)));
        assert_eq!(written.restore(namespace(2)), namespace(1));
        written.record(&WireguardChange::between(&device(1), &device(2)));
        assert_eq!(written.restore(namespace(2)), namespace(2));
        written.record(&WireguardChange::between(&device(2), &Wireguard::default()));
        assert_eq!(written.restore(namespace(3)), namespace(3));
        assert_eq!(written.restore(namespace(4)), namespace(3));
    }
}
