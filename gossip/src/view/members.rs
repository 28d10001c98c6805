//! Keeps the set of members current. Adding a worker does not evaluate the other authority records
//! again.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use types::NodeId;

use crate::body::{AdmissionMethod, Body, HostNetworks, Kind, Removal, Role};
use crate::chain::Chain;
use crate::record::Record;
use crate::state::Node;
use crate::store::{Store, admission_in};

use super::authority::{Authority, Membership};
use super::changes::Changes;

/// The result of the last evaluation of all authority records.
#[derive(Clone)]
pub(super) struct AuthorityCache {
    pub(super) authority: Arc<Authority>,
    /// The writers and targets of demotions whose preceding records are missing. A new admission in
    /// their logs may be one of the missing records.
    awaited_logs: Arc<BTreeSet<NodeId>>,
    /// Whether workers were added after `authority` was evaluated.
    is_stale: bool,
}

impl AuthorityCache {
    pub(super) fn evaluate(store: &Store) -> Self {
        let mut awaited_logs = BTreeSet::new();
        for (origin, log) in store.logs() {
            let mut chain = None;
            for record in log.of_kind(Kind::Demotion) {
                if !store.has_manifests(record)
                    && !chain.get_or_insert_with(|| Chain::of(log)).up_to(&[record.hash()]).1
                {
                    awaited_logs.insert(origin);
                    awaited_logs.extend(Removal::read(record).map(|demotion| demotion.node));
                }
            }
        }
        let authority = Arc::new(Authority::judge(store));
        Self { authority, awaited_logs: Arc::new(awaited_logs), is_stale: false }
    }

    /// Evaluates all authority records again if workers were added since the last time.
    pub(super) fn refresh(&mut self, store: &Store) {
        if self.is_stale {
            *self = Self::evaluate(store);
        }
    }

    /// Adds the new workers to `nodes`, and returns how each was admitted. If the authority records
    /// have changed in any other way, it does nothing and returns `None`.
    pub(super) fn add_workers(
        &mut self,
        before: &Store,
        changes: &Changes<'_>,
        nodes: &mut OrdMap<NodeId, Node>,
    ) -> Option<Vec<AdmissionMethod>> {
        let decides = |record: &&&Record| {
            (record.is_authority() && record.kind != Kind::RangeGrant as u16)
                || Kind::is_copied(record.kind)
        };
        if changes.gone.iter().any(|record| decides(&record)) {
            return None;
        }
        let workers =
            changes.added.iter().filter(decides).map(|record| self.new_worker(before, record));
        let mut workers: Vec<_> = workers.collect::<Option<_>>()?;
        workers.sort_by_key(|worker| worker.id);
        // This also fails if one node was admitted twice.
        if !workers.iter().map(|worker| &worker.id).eq(&changes.admitted) {
            return None;
        }
        self.is_stale |= !workers.is_empty();
        let methods = workers.iter().filter_map(|worker| Some(worker.admitted_by?.1)).collect();
        nodes.extend(workers.into_iter().map(|worker| (worker.id, worker)));
        Some(methods)
    }

    /// The worker that `record` admits, if the record has no other effect. That holds when an
    /// active manager admits a key that no membership decision has named.
    fn new_worker(&self, before: &Store, record: &Record) -> Option<Node> {
        let admission = admission_in(record).filter(|admission| admission.role == Role::Worker)?;
        let issuer = record.origin;
        let id = admission.key.id();
        let is_plain = self.authority.check_manager(issuer).is_ok()
            && !self.authority.is_silenced(issuer)
            && !self.awaited_logs.contains(&issuer)
            && !self.authority.is_silenced(id)
            && before.key_of(id).is_none();
        let membership = Membership {
            key: admission.key,
            role: Role::Worker,
            admitted_by: Some((issuer, admission.via)),
            admitted: record.hlc,
        };
        is_plain.then(|| without_records(id, &membership))
    }

    /// Makes `nodes` the members that `authority` names. Returns the nodes whose node-scope records
    /// need validating again.
    pub(super) fn assign(
        &self,
        store: &Store,
        nodes: &mut OrdMap<NodeId, Node>,
    ) -> BTreeSet<NodeId> {
        let members = &self.authority.members;
        // Validate the records of all non-members again, because whether they are reported depends
        // on who removed the node.
        let known = nodes.keys().copied().chain(store.logs().map(|(origin, _)| origin));
        let mut affected: BTreeSet<_> = known.filter(|id| !members.contains_key(id)).collect();
        for id in &affected {
            if nodes.contains_key(id) {
                nodes.remove(id);
            }
        }
        for (id, member) in members {
            let demoted_by = self.authority.demoted_by(*id);
            let is_current = |node: &Node| {
                (node.role, node.admitted_by, node.admitted, &node.demoted_by)
                    == (member.role, member.admitted_by, member.admitted, &demoted_by)
            };
            if !nodes.get(id).is_some_and(is_current) {
                nodes.insert(*id, Node { demoted_by, ..without_records(*id, member) });
                affected.insert(*id);
            }
        }
        affected
    }
}

/// A member, before [`nodes`](super::nodes) adds what its log says.
fn without_records(id: NodeId, member: &Membership) -> Node {
    Node {
        id,
        key: member.key,
        role: member.role,
        epoch: 1,
        admitted_by: member.admitted_by,
        admitted: member.admitted,
        demoted_by: BTreeSet::new(),
        facts: None,
        host_networks: HostNetworks::default(),
        tunnel: None,
        participations: BTreeSet::new(),
        reports: Default::default(),
        promise: None,
        acknowledged: None,
        lease: None,
        written: Default::default(),
        share: member.role.share(),
    }
}
