//! Finds the empty records and the pins that removed stacks have left.
//!
//! A stack's name can be used again, so a retirement names a key with a revision. The records up to
//! that revision are dead in every log, and the next writer continues above it.

use std::collections::{BTreeMap, BTreeSet};

use super::{batch, beyond_tail, with_copies};
use crate::body::{Body, Deployment, KeyId, PinnedNode, Project, Retirement, RunHistory, key_id};
use crate::hlc::Hlc;
use crate::log::Log;
use crate::state::ClusterState;
use crate::store::Store;

/// The timestamps of records, by key and revision.
type Candidates = BTreeMap<(KeyId, u64), Hlc>;

/// The next list of keys whose current record is empty and in `log`. `None` unless enough of them
/// are old to make a batch.
pub(super) fn old_empty_records(
    store: &Store,
    log: &Log,
    state: &ClusterState,
) -> Option<Retirement> {
    // A service that is scaled to zero still uses its record.
    let in_use = state.services.values().filter_map(|service| state.deployment_of(service));
    let in_use: BTreeSet<_> = in_use.map(Deployment::key).collect();
    let mut empty = matching(log, |record: &Deployment| {
        let key = record.key();
        record.is_empty() && !in_use.contains(&key) && state.deployments.get(&key) == Some(record)
    });
    empty.extend(unused_pins(store, state, &empty));
    empty.extend(matching(log, |record: &Project| {
        record.is_empty() && state.projects.get(&record.name) == Some(record)
    }));
    empty.extend(matching(log, |record: &RunHistory| {
        record.runs.is_empty() && state.runs.get(&record.project) == Some(record)
    }));
    let revisions = BTreeMap::from_iter(batch(beyond_tail(empty).into_iter()));
    (!revisions.is_empty()).then(|| Retirement { revisions, ..Retirement::default() })
}

/// The pins of the removed services whose deployments are `empty`, and so have no data. Only the
/// deployment shows that, so its pin sorts before it and is never listed later.
fn unused_pins(store: &Store, state: &ClusterState, empty: &Candidates) -> Candidates {
    if empty.is_empty() {
        return Candidates::new();
    }
    let mut emptied_at = BTreeMap::new();
    for record in state.deployments.values() {
        if let Some(at) = empty.get(&(key_id(Deployment::KIND, &record.key()), record.revision)) {
            emptied_at.insert(format!("{}_{}", record.project, record.service), *at);
        }
    }
    for service in state.services.values() {
        emptied_at.remove(&service.body.spec.full_name());
    }
    let logs = store.managers().filter_map(|manager| store.log(manager));
    let pins = logs.flat_map(|log| with_copies(log, PinnedNode::KIND)).filter_map(|record| {
        let pin = PinnedNode::read(&record)?;
        // A later pin belongs to a service that `apply` has defined, and that may have data.
        let is_unused = record.hlc < *emptied_at.get(&pin.service)?
            && !state.retired.has_dead_revision::<PinnedNode>(&record);
        is_unused.then(|| ((key_id(PinnedNode::KIND, record.key()), pin.revision), record.hlc))
    });
    pins.collect()
}

/// The records of `log` that satisfy `predicate`.
fn matching<B: Body>(log: &Log, predicate: impl Fn(&B) -> bool) -> Candidates {
    let entries = with_copies(log, B::KIND).filter_map(|record| {
        let revision = B::read(&record).filter(|body| predicate(body))?.revision()?;
        Some(((key_id(B::KIND, record.key()), revision), record.hlc))
    });
    entries.collect()
}
