//! Verifies the addresses of members. An address is used only if the member both advertises it and has proved that it receives
//! traffic there.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use tracing::debug;
use words::NodeId;

use super::Actor;
use crate::body::NodeFacts;
use crate::net::addresses::{ContactKind, usable};
use crate::net::clock::unix_ms;
use crate::net::contacts::DialTarget;
use crate::replica::Replica;
use crate::state::ClusterState;

impl Actor {
    /// Dials or greets the members that are not in use at their best address, and the configured contacts if no
    /// connection is open.
    pub(super) fn seek(&mut self) {
        if self.published.removed.borrow().is_some() {
            return;
        }
        let state = self.published.state.borrow().clone();
        let me = self.replica.node();
        let sought = state.nodes.values().filter(|node| node.id != me).filter_map(|node| {
            let facts = node.facts.as_ref()?;
            let proved = self.proved.get(&node.id).into_iter().flatten();
            if proved.clone().next() == Some(&facts.advertise.ip()) {
                return None;
            }
            let is_new = proved.clone().next().is_none();
            let mut addresses = usable(&self.facts, facts);
            let rank = |proved: &IpAddr| addresses.iter().position(|said| said.ip() == *proved);
            let at = proved.filter_map(rank).next();
            addresses.truncate(at.unwrap_or(addresses.len()));
            let sought = DialTarget { addresses, is_known: at.is_some(), is_new };
            (!sought.addresses.is_empty()).then_some((node.id, sought))
        });
        for node in self.contacts.seek(Instant::now(), &self.peers, sought) {
            self.replica.greet(node);
        }
    }

    /// Records that `node` proved to be at `address`.
    pub(super) fn prove(&mut self, node: NodeId, address: SocketAddr, how: ContactKind) {
        let used = self.peers.heard(node, address, how).ip();
        let address = address.ip();
        let proved = self.proved.entry(node).or_default();
        if proved.first() == Some(&used) && proved.contains(&address) {
            return;
        }
        // If that is behind, the next one lets the address count.
        let state = self.published.state.borrow().clone();
        let facts = state.nodes.get(&node).and_then(|node| node.facts.as_ref());
        // one that speaks now from here and now from there would have the disk written each time
        let is_said = facts.is_some_and(|facts| facts.addresses().any(|said| said.ip() == used));
        if proved.contains(&address) && !is_said {
            return;
        }
        debug!(node = %node.short(), %address, %used, "address verified");
        // the one that is used comes first, also after a restart
        for (proof, at) in [address, used].into_iter().zip(unix_ms()..) {
            proved.retain(|known| *known != proof);
            proved.insert(0, proof);
            self.disk.remember(node, proof, at);
        }
        for dropped in proved.drain(MAX_PROVED.min(proved.len())..) {
            self.disk.forget_address(node, dropped);
        }
        self.trust_addresses(&state, node);
    }

    /// Passes the verified addresses of `node` to the replica.
    pub(super) fn trust_addresses(&mut self, state: &ClusterState, node: NodeId) {
        let proved = self.proved.get(&node).map(Vec::as_slice).unwrap_or_default();
        trust_addresses(&mut self.replica, state, &self.facts, node, proved);
    }
}

/// Marks the addresses as verified that a node has both `proved` and advertised.
pub(in crate::net) fn trust_addresses(
    replica: &mut Replica,
    state: &ClusterState,
    own: &NodeFacts,
    node: NodeId,
    proved: &[IpAddr],
) {
    let Some(facts) = state.nodes.get(&node).and_then(|node| node.facts.as_ref()) else { return };
    let said = usable(own, facts);
    let is_said = |proved: &&IpAddr| said.iter().any(|said| said.ip() == **proved);
    let mut known = proved.iter().filter(is_said).copied();
    if let Some(address) = known.next() {
        replica.verified_address(node, address, known.collect());
    }
}

/// Most proved addresses stored per node.
const MAX_PROVED: usize = 4;
