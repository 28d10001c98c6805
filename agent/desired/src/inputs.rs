//! The inputs of the computation, and the set of endpoints that a change of inputs affects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use gossip::{ClusterState, EndpointId, NodeId, Tag};
use words::Diff;

use crate::local::{LocalNode, PersistentState};
use crate::unreachable::Unreachable;

/// The underlay addresses of the other members, verified by an authenticated exchange. The first is the one to send to; the
/// rest are further source addresses that the member may use.
pub type Peers = BTreeMap<NodeId, Vec<IpAddr>>;

/// A snapshot of everything that the desired state depends on.
#[derive(Clone, Debug)]
pub struct Inputs {
    /// The replicated cluster state.
    pub state: Arc<ClusterState>,
    /// Members' addresses.
    pub peers: Peers,
    /// The nodes and backends that this host cannot reach.
    pub unreachable: Arc<Unreachable>,
    /// What only this host knows.
    pub local: LocalNode,
}

impl Inputs {
    /// Whether nothing has changed. A view that was derived anew counts as another.
    pub fn is_same(&self, now: &Self) -> bool {
        Arc::ptr_eq(&self.state, &now.state)
            && (&self.peers, &self.unreachable, &self.local)
                == (&now.peers, &now.unreachable, &now.local)
    }

    /// The endpoints whose result may differ in `now`: those that changed, and all that share or shared a name, an address, a
    /// MAC or a sandbox with one of them. `None` if the change affects all endpoints, or so many that an incremental update
    /// would save nothing.
    pub(crate) fn concerned(&self, now: &Self) -> Option<BTreeSet<EndpointId>> {
        let mut next = self.changed(now)?;
        let (mut found, mut tags, mut sandboxes) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        while let Some(id) = next.pop() {
            if !found.insert(id) {
                continue;
            }
            if found.len() > FEW.max(now.state.endpoints.len() / 4) {
                return None;
            }
            for Self { state, local, .. } in [self, now] {
                // Who had it and has it no more has changed himself.
                let claimed = state.endpoints.get(&id).into_iter().flat_map(Tag::claimed);
                for tag in claimed.filter(|tag| tags.insert(tag.digest())) {
                    next.extend(now.state.endpoints.with(tag).map(|other| other.body.id));
                }
                if let Some(place) = local.kept.endpoints.get(&id)
                    && sandboxes.insert(&place.sandbox)
                {
                    next.extend(now.local.kept.endpoints.inside(&place.sandbox).map(|(id, _)| id));
                }
            }
        }
        Some(found)
    }

    /// The endpoints whose records or places have changed; `None` if more has.
    fn changed(&self, now: &Self) -> Option<Vec<EndpointId>> {
        // by name, so that no new field is forgotten
        let PersistentState {
            endpoints,
            engines,
            given,
            name_servers,
            uplinks,
            docker_networks: _,
            held: _,
        } = &*self.local.kept;
        let kept = &now.local.kept;
        let [part, part_now] =
            [self, now].map(|of| Some(&of.state.nodes.get(&of.local.id)?.participations));
        let is_same = part == part_now
            && self.state.is_same_but_for_endpoints(&now.state)
            && (&self.peers, &self.unreachable, uplinks)
                == (&now.peers, &now.unreachable, &kept.uplinks)
            && now.local == LocalNode { kept: kept.clone(), ..self.local.clone() };
        is_same.then(|| {
            let records = self.state.endpoints.changed(&now.state.endpoints);
            let mut ids: Vec<_> = records.map(|endpoint| endpoint.body.id).collect();
            ids.extend(endpoints.changed(&kept.endpoints).map(|(id, _)| id));
            ids.extend(engines.changed(&kept.engines).map(|(id, _)| id));
            ids.extend(given.changed(&kept.given).map(|(id, _)| id));
            for (sandbox, _) in name_servers.changed(&kept.name_servers) {
                ids.extend(kept.endpoints.inside(sandbox).map(|(id, _)| id));
            }
            ids
        })
    }
}

/// So many endpoints cost little, also if there are no others.
const FEW: usize = 32;
