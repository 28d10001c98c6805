//! Finds the empty records that removed stacks have left.
//!
//! A stack's name can be used again, so a retirement names a key with a revision. The records up to
//! that revision are dead in every log, and the next writer continues above it.

use std::collections::{BTreeMap, BTreeSet};

use super::{batch, beyond_tail, with_copies};
use crate::body::{Body, Deployment, KeyId, Project, Retirement, RunHistory, key_id};
use crate::hlc::Hlc;
use crate::level::Level;
use crate::log::Log;
use crate::state::ClusterState;

/// The next list of keys whose current record is empty and in `log`. `None` unless enough of them
/// are old to make a batch.
pub(super) fn old_empty_records(log: &Log, state: &ClusterState) -> Option<Retirement> {
    if state.level() < Level::HISTORY {
        return None;
    }
    // A service that is scaled to zero still uses its record.
    let in_use = state.services.values().filter_map(|service| state.deployment_of(service));
    let in_use: BTreeSet<_> = in_use.map(Deployment::key).collect();
    let mut empty = matching(log, |record: &Deployment| {
        let key = record.key();
        record.is_empty() && !in_use.contains(&key) && state.deployments.get(&key) == Some(record)
    });
    empty.extend(matching(log, |record: &Project| {
        record.is_empty() && state.projects.get(&record.name) == Some(record)
    }));
    empty.extend(matching(log, |record: &RunHistory| {
        record.runs.is_empty() && state.runs.get(&record.project) == Some(record)
    }));
    let revisions = BTreeMap::from_iter(batch(beyond_tail(empty).into_iter()));
    (!revisions.is_empty()).then(|| Retirement { revisions, ..Retirement::default() })
}

/// The timestamps of the records that satisfy `predicate`, by key and revision.
fn matching<B: Body>(log: &Log, predicate: impl Fn(&B) -> bool) -> BTreeMap<(KeyId, u64), Hlc> {
    let entries = with_copies(log, B::KIND).filter_map(|record| {
        let revision = B::read(&record).filter(|body| predicate(body))?.revision()?;
        Some(((key_id(B::KIND, record.key()), revision), record.hlc))
    });
    entries.collect()
}
