//! A store with everything that a replica derives from it at its start.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use imbl::OrdMap;
use types::NodeId;

use crate::members::{Member, MemberState};
use crate::state::ClusterState;
use crate::store::Store;
use crate::view::{self, ViewCache};

/// What a [`Replica`](super::Replica) starts from. Clones share their memory, so a simulation can
/// start thousands of replicas from one.
#[derive(Clone)]
pub struct Loaded {
    pub(super) store: Store,
    pub(super) derived: ViewCache,
    pub(super) state: Arc<ClusterState>,
    /// The members, and the removed nodes.
    pub(super) nodes: Arc<(BTreeSet<NodeId>, BTreeSet<NodeId>)>,
    pub(super) members: OrdMap<NodeId, Member>,
    /// The SWIM generation at which all members are assumed to be alive.
    pub(super) running: Option<u64>,
}

impl Loaded {
    /// Derives the state of `store`.
    pub fn new(store: Store) -> Self {
        let mut derived = ViewCache::default();
        let state = Arc::new(view::derive_again(&store, &mut derived));
        let (members, removed, _) = view::members(&store);
        let nodes = Arc::new((members, removed));
        let members = nodes.0.iter().map(|node| (*node, Member::UNKNOWN)).collect();
        Self { store, derived, state, nodes, members, running: None }
    }

    /// Skips the start of the cluster in a simulation: every member is alive, and was heard at its
    /// advertised address. `generation` is the `unix_ms` with which all replicas start.
    #[must_use]
    pub fn running(self, now: Instant, generation: u64) -> Self {
        let member = |node: &NodeId| {
            let facts = self.state.nodes.get(node).and_then(|node| node.facts.as_ref());
            let address = facts.map(|facts| facts.advertise.ip());
            let state = MemberState::Alive;
            let last_heard = Some(now);
            (*node, Member { state, last_heard, address, ..Member::UNKNOWN })
        };
        let members = self.nodes.0.iter().map(member).collect();
        Self { members, running: Some(generation), ..self }
    }
}
