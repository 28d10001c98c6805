//! Derives the cluster's level, and finds the records that a newer build wrote.

use std::collections::{BTreeMap, BTreeSet};

use types::{NetworkId, ServiceId};

use super::View;
use crate::body::{Body, Kind, OnUnsupported};
use crate::level::{ClusterLevel, Level};
use crate::record::Record;
use crate::state::{Compatibility, Network, Service, Unsupported};

/// Notes the unknown fields among the valid `records` of one cluster-scope kind.
pub(super) fn note_unknown_fields<B: Body>(found: &mut Compatibility, records: &[&Record]) {
    for record in records {
        let Some((unknown, body)) = B::unknown_fields(record).zip(B::read(record)) else {
            continue;
        };
        let order = |other: &Record| Some((B::read(other)?.revision()?, other.hlc, other.origin));
        let same_key = records.iter().filter(|other| other.key() == record.key());
        let latest = same_key.filter_map(|other| order(other)).max();
        if latest.is_some() && latest == order(record) {
            found.extended.insert(record.record_key(), (*record).clone());
        }
        let is_replaced = latest.is_some_and(|(revision, ..)| Some(revision) > body.revision());
        if is_replaced || unknown.must_understand().is_none() {
            continue;
        }
        let networks = match body.on_unsupported(record) {
            OnUnsupported::Reject | OnUnsupported::Apply => continue,
            OnUnsupported::Suspend(networks) => Some(BTreeSet::from_iter(networks)),
            OnUnsupported::SuspendAll => None,
        };
        found.unsupported.push(Unsupported { record: (*record).clone(), networks });
    }
}

/// Completes what [`note_unknown_fields`] found, once every other kind has been read.
pub(super) fn derive(
    view: &mut View<'_>,
    networks: &BTreeMap<NetworkId, Network>,
    services: [&BTreeMap<ServiceId, Service>; 2],
) -> Compatibility {
    let stated = view.cluster_scope::<ClusterLevel>().into_iter().map(|(_, body)| body.level);
    let level = stated.fold(Level::LOWEST, Level::max);
    let Compatibility { extended, mut unsupported, .. } = std::mem::take(&mut view.compatibility);
    // Ignore the records of removed networks and services, which stay in the logs until compaction.
    unsupported.retain(|Unsupported { record, networks: on }| {
        let is_its = |id: &ServiceId| id.as_bytes() == record.key();
        (record.kind != Kind::Service as u16 || services.iter().any(|all| all.keys().any(is_its)))
            && on.as_ref().is_none_or(|on| on.iter().any(|id| networks.contains_key(id)))
    });
    let logged = view.writers.iter().flat_map(|log| log.of_kinds(Kind::MUST_UNDERSTAND));
    let logged = logged.filter(|record| view.authority.check_cluster_scope(record).is_ok());
    let preserved =
        view.preserved.values().filter(|record| Kind::MUST_UNDERSTAND.contains(&record.kind));
    let unknown =
        logged.chain(preserved).filter(|r| !r.tombstone && Kind::from_u16(r.kind).is_none());
    unsupported
        .extend(unknown.map(|record| Unsupported { record: record.clone(), networks: None }));
    Compatibility { level, extended, unsupported }
}
