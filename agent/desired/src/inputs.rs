//! The inputs of the computation.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use gossip::{ClusterState, NodeId};
use imbl::OrdMap;

use crate::local::LocalNode;
use crate::peer_paths::{NatPath, PlainPeers};
use crate::unreachable::Unreachable;

/// The underlay addresses of the other members, verified by an authenticated exchange. The first is
/// the one to send to; the rest are further source addresses that the member may use.
pub type Peers = OrdMap<NodeId, Vec<IpAddr>>;

/// A snapshot of everything that the desired state depends on.
#[derive(Clone, Debug)]
pub struct Inputs {
    /// The replicated cluster state.
    pub state: Arc<ClusterState>,
    /// Members' addresses.
    pub peers: Peers,
    /// Each member's [`direct`](gossip::Member::direct) address, which only WireGuard may use.
    pub direct: OrdMap<NodeId, IpAddr>,
    /// The members that get plain VXLAN.
    pub plain: PlainPeers,
    /// See [`through_nat`](crate::peer_paths::through_nat).
    pub through_nat: BTreeMap<NodeId, NatPath>,
    /// The nodes and backends that this host cannot reach.
    pub unreachable: Arc<Unreachable>,
    /// The host-local state.
    pub local: LocalNode,
}

impl Inputs {
    /// Whether nothing has changed. The cluster state is compared by pointer, so an equal copy
    /// counts as a change.
    pub fn is_same(&self, current: &Self) -> bool {
        Arc::ptr_eq(&self.state, &current.state)
            && self.plain == current.plain
            && self.through_nat == current.through_nat
            && (&self.peers, &self.direct, &self.unreachable, &self.local)
                == (&current.peers, &current.direct, &current.unreachable, &current.local)
    }
}
