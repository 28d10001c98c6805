//! Updates the last derived state with what has changed in the store.
//!
//! | Changed records | Work |
//! |---|---|
//! | Node scope, range grants | The changed records, and the records about the same endpoint id, name or grant |
//! | The admission of a new worker | That node |
//! | Cluster scope | All cluster-scope records, and the endpoints that a changed network or ruling affects |
//! | Any other authority record, or a retirement | All authority and cluster-scope records, and the records of the affected nodes |
//!
//! A derivation from scratch is the same update, with every record added. Unchanged parts of the
//! state keep their memory.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use types::{NetworkId, NodeId};

use crate::body::{AdmissionMethod, Body as _, Deployment, Kind, NodeLabels, Project, RunHistory};
use crate::state::{ClusterState, Endpoints, Hub, RejectedRecord};
use crate::store::Store;

use super::candidates::Candidates;
use super::changes::Changes;
use super::endpoints::{EndpointCache, EndpointContext};
use super::forks::ForkReporters;
use super::grants::PendingGrants;
use super::members::AuthorityCache;
use super::validation::{Rejections, Validator};
use super::{
    SignatureCache, View, health, levels, networks, nodes, preserved, recreated, services,
};

/// Results that one derivation keeps for the next, which may be of a different store. Clones share
/// them.
#[derive(Clone, Default)]
pub struct ViewCache(Option<(Store, Derivation)>);

impl fmt::Debug for ViewCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ViewCache").finish_non_exhaustive()
    }
}

impl ViewCache {
    pub(super) fn derive(&mut self, store: &Store) -> ClusterState {
        let last = self.0.take().filter(|(before, _)| before.cluster() == store.cluster());
        let (before, derivation) = last.unzip();
        let mut derivation = derivation.unwrap_or_else(|| Derivation::new(store));
        derivation.update(before.as_ref(), store);
        let state = derivation.state.clone();
        self.0 = Some((store.clone(), derivation));
        state
    }
}

/// A state, and the indexes for updating it.
#[derive(Clone)]
struct Derivation {
    state: ClusterState,
    authority: AuthorityCache,
    cluster_scope: Arc<ClusterScopeCache>,
    endpoints: EndpointCache,
    unused_health: Candidates,
    grants: PendingGrants,
    fork_reporters: ForkReporters,
    rejections: Rejections,
}

/// What the last evaluation of the cluster-scope records found, other than the state.
#[derive(Default)]
struct ClusterScopeCache {
    checked: SignatureCache,
    refused: BTreeSet<RejectedRecord>,
    /// The removed networks. Whether the state still shows one depends on whether it has endpoints.
    removed_networks: BTreeSet<NetworkId>,
    /// See [`View::mentioned`].
    mentioned: BTreeSet<NodeId>,
}

/// Borrows the fields of a [`Derivation`] that a [`Validator`] needs, and leaves the others free.
macro_rules! validator {
    ($derivation:ident, $store:ident) => {
        &mut Validator {
            store: $store,
            members: &$derivation.state.nodes,
            authority: &$derivation.authority.authority,
            rejections: &mut $derivation.rejections,
        }
    };
}

impl Derivation {
    fn new(store: &Store) -> Self {
        Self {
            state: ClusterState::empty(store.cluster(), store.genesis().clone()),
            authority: AuthorityCache::evaluate(store),
            cluster_scope: Arc::default(),
            endpoints: EndpointCache::default(),
            unused_health: Candidates::default(),
            grants: PendingGrants::default(),
            fork_reporters: ForkReporters::default(),
            rejections: Rejections::default(),
        }
    }

    fn update(&mut self, before: Option<&Store>, store: &Store) {
        let old_endpoints = self.state.endpoints.clone();
        let old_rejections = self.rejections.clone();
        let mut changes = Changes::between(before, store);
        let new_workers = self.update_members(before, store, &mut changes);
        for record in &changes.gone {
            self.rejections.remove(record);
        }
        let nodes = nodes::changed(validator!(self, store), &changes);
        let has_new_containers = nodes.iter().any(|node| {
            let before = self.state.nodes.get(&node.id).map(|old| &old.reports.failover.recreated);
            before != Some(&node.reports.failover.recreated)
        });
        let has_new_facts = nodes
            .iter()
            .any(|node| self.state.nodes.get(&node.id).is_none_or(|old| old.facts != node.facts));
        self.state.nodes.extend(nodes.into_iter().map(|node| (node.id, node)));

        let mut derives_cluster_scope =
            new_workers.is_none() || self.affects_cluster_scope(&changes);
        if derives_cluster_scope {
            self.derive_cluster_scope(store, &changes);
        } else {
            self.endpoints.update(
                validator!(self, store),
                &changes,
                None,
                &mut self.state.endpoints,
            );
            self.count_token_uses(new_workers.as_deref().unwrap_or_default());
            derives_cluster_scope = self.changes_removed_network(&old_endpoints);
            if derives_cluster_scope {
                self.derive_cluster_scope(store, &Changes::default());
            }
        }
        if derives_cluster_scope || has_new_containers {
            let deployments = recreated::deployments(&self.state);
            self.state.deployments.set(deployments);
        }

        health::update(
            validator!(self, store),
            &changes,
            [&old_endpoints, &self.state.endpoints],
            &mut self.unused_health,
            &mut self.state.health,
        );
        self.grants.update(store, &changes, &mut self.state.range_grants, &mut self.rejections);
        let has_new_members = new_workers.is_none_or(|workers| !workers.is_empty());
        if derives_cluster_scope || has_new_members {
            let hub = Hub::derive(&self.state);
            self.state.hub.set(hub);
        }
        if derives_cluster_scope || has_new_facts {
            self.state.has_untrusted_paths = self.state.derive_untrusted_paths();
        }
        if self.fork_reporters.update(store, &changes) || has_new_members || changes.has_new_epoch {
            self.state.forked = self.fork_reporters.derive(validator!(self, store));
        }
        if derives_cluster_scope
            || self.rejections != old_rejections
            || before.is_none_or(|before| !before.has_same_unaccepted(store))
        {
            self.list_refused(store);
        }
    }

    /// Updates the members, and extends `changes` by the records whose validity changes with them.
    /// Returns how each new worker was admitted, or `None` if all authority records were evaluated.
    fn update_members<'a>(
        &mut self,
        before: Option<&'a Store>,
        store: &'a Store,
        changes: &mut Changes<'a>,
    ) -> Option<Vec<AdmissionMethod>> {
        let nodes = &mut self.state.nodes;
        let Some(before) = before else {
            changes.nodes.extend(self.authority.assign(store, nodes));
            return None;
        };
        let is_flipped = |node: &NodeId| before.is_overfull(*node) != store.is_overfull(*node);
        let mut affected: BTreeSet<_> = changes.nodes.iter().copied().filter(is_flipped).collect();
        let new_workers = self.authority.add_workers(before, changes, nodes);
        if new_workers.is_none() {
            self.authority = AuthorityCache::evaluate(store);
            affected.extend(self.authority.assign(store, nodes));
        }
        changes.revalidate(&affected, before, store);
        new_workers
    }

    fn affects_cluster_scope(&self, changes: &Changes<'_>) -> bool {
        changes.admitted.iter().any(|node| self.cluster_scope.mentioned.contains(node))
            || changes.records().any(|record| {
                let is_facts = record.kind == Kind::NodeFacts as u16;
                record.is_cluster_scope()
                    || (is_facts && self.state.removed.contains_key(&record.origin))
            })
    }

    /// Whether a removed network has gained its first endpoint or lost its last one.
    fn changes_removed_network(&self, before: &Endpoints) -> bool {
        let current = &self.state.endpoints;
        before.changed(current).map(|endpoint| endpoint.body.network).any(|network| {
            self.cluster_scope.removed_networks.contains(&network)
                && before.on(network).next().is_some() != current.on(network).next().is_some()
        })
    }

    fn count_token_uses(&mut self, admissions: &[AdmissionMethod]) {
        for method in admissions {
            if let AdmissionMethod::Token(key) = method
                && self.state.tokens.contains_key(key)
            {
                self.state.tokens.entry(*key).and_modify(|token| token.used += 1);
            }
        }
    }

    /// Evaluates all cluster-scope records, and applies `changes` to the endpoints. The two are
    /// done together, because endpoints depend on networks, and removed networks depend on
    /// endpoints.
    fn derive_cluster_scope(&mut self, store: &Store, changes: &Changes<'_>) {
        self.authority.refresh(store);
        let authority = &*self.authority.authority;
        let mut checked = SignatureCache::default();
        let preserved =
            preserved::records(store, authority, &self.cluster_scope.checked, &mut checked);
        let view = &mut View::new(store, authority, &preserved);
        let (mut networks, removed_networks, vnis) = networks::derive(view);
        let context = Some(EndpointContext::for_networks(view, networks.keys().copied().collect()));
        self.endpoints.update(validator!(self, store), changes, context, &mut self.state.endpoints);
        let state = &mut self.state;
        let [services, retained] = services::derive(view, &networks);
        networks::apply_removals(&mut networks, &removed_networks, &state.endpoints, &services);
        state.policies.set(view.policies(&networks));
        state.networks.set(networks);
        state.services.set(services);
        state.retained.set(retained);
        state.vnis.set(vnis);
        if state.retired != authority.retired {
            state.retired = authority.retired.clone();
        }
        state.settings = view.settings();
        state.trust = view.trust();
        let (drained, drain_revisions) = services::drained(view);
        state.drained.set(drained);
        state.drain_revisions.set(drain_revisions);
        state.node_labels.set(view.latest_of_members(|labels: &NodeLabels| labels.node));
        state.recorded_deployments.set(view.latest(Deployment::key));
        state.projects.set(view.latest(|project: &Project| project.name.clone()));
        state.runs.set(view.latest(|history: &RunHistory| history.project.clone()));
        state.reclaimed.set(view.reclaimed());
        state.revoked.set(view.revoked());
        state.tokens.set(view.tokens(&state.revoked));
        let removed = view.removed();
        let known = state.removed.keys().copied();
        for node in known.filter(|node| !removed.contains_key(node)).collect::<Vec<_>>() {
            state.removed.remove(&node);
        }
        for (id, node) in removed {
            if state.removed.get(&id) != Some(&node) {
                state.removed.insert(id, node);
            }
        }
        state.compatibility =
            levels::derive(view, &state.networks, [&state.services, &state.retained]);
        let refused = std::mem::take(&mut view.refused);
        let mentioned = std::mem::take(&mut view.mentioned);
        self.cluster_scope =
            Arc::new(ClusterScopeCache { checked, refused, removed_networks, mentioned });
    }

    /// Lists the first rejected records: those of the view, those that wait for an admission, and
    /// those that the store refused.
    fn list_refused(&mut self, store: &Store) {
        let of_view = self.rejections.iter().take(MAX_REFUSED);
        let of_view = of_view.chain(self.cluster_scope.refused.iter().take(MAX_REFUSED));
        let of_view = of_view.chain(self.authority.authority.refused.iter().take(MAX_REFUSED));
        let mut refused: BTreeSet<_> = of_view.chain(store.rejected()).cloned().collect();
        let unadmitted =
            |record| RejectedRecord::new(record, "its origin is not admitted".to_owned());
        refused.extend(store.waiting().map(unadmitted));
        self.state.refused.set(refused.into_iter().take(MAX_REFUSED).collect());
    }
}

/// The most rejected records that a state lists.
const MAX_REFUSED: usize = 1_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::{
        Admission, Body, Participation, RangeGrantBody, RingId, Role, SignedRangeGrant,
    };
    use crate::genesis::{self, GenesisParams};
    use crate::hlc::Hlc;
    use crate::keys::NodeKey;
    use crate::live::LiveSet;
    use crate::record::{Draft, Stamp};
    use crate::settings::Settings;

    #[test]
    fn only_their_own_records_cause_the_authority_and_cluster_scope_to_be_evaluated() {
        let key = NodeKey::from_seed([1; 32]);
        let params = GenesisParams::new("lab", key.public(), [0; 32]);
        let (genesis, _) = genesis::create(params, &key, Hlc(1)).unwrap();
        let mut live: LiveSet = [&genesis].into_iter().collect();
        let mut store = Store::new(genesis).unwrap();
        let admission = |seed, role| {
            let key = NodeKey::from_seed([seed; 32]).public();
            Admission { key, role, via: AdmissionMethod::Approval, previous: None }.draft()
        };
        let (from, to, ring, parent) = (key.id(), key.id(), RingId::Vnis, None);
        let grant =
            RangeGrantBody { ring, first: 1, last: 2, from, to, parent, epoch: 1, serial: 1 };
        let participation = Participation { network: NetworkId::from_bytes([1; 16]) }.draft();
        let malformed = Draft { kind: Kind::Endpoint as u16, ..participation.clone() };
        let writes = [
            (malformed, [false, false]),
            (participation, [false, false]),
            (SignedRangeGrant::sign(grant, &key).draft(), [false, false]),
            (Settings::default().draft(), [false, true]),
            (admission(2, Role::Worker), [false, false]),
            (admission(3, Role::Worker), [false, false]),
            (admission(4, Role::Manager), [true, true]),
        ];
        let mut cache = ViewCache::default();
        cache.derive(&store);
        for (version, (draft, expected)) in (2..).zip(writes) {
            let (_, before) = cache.0.clone().unwrap();
            let stamp = Stamp { epoch: 1, version, hlc: Hlc(version) };
            let _ = store.insert(live.sign(&key, stamp, &draft).unwrap());
            cache.derive(&store);
            let (_, now) = cache.0.as_ref().unwrap();
            let evaluated = [
                !Arc::ptr_eq(&before.authority.authority, &now.authority.authority),
                !Arc::ptr_eq(&before.cluster_scope, &now.cluster_scope),
            ];
            assert_eq!(evaluated, expected, "version {version}");
        }
    }
}
