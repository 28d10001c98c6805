//! Collects the range grants. A grant is validated by its donor's signature alone, in whichever log
//! it is stored.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use types::{Hash, NodeId};

use crate::body::{Kind, SignedRangeGrant};
use crate::record::Record;
use crate::state::RangeGrant;
use crate::store::Store;

use super::changes::Changes;
use super::validation::{Rejections, decode};

/// The records of grants whose donor is not admitted, by donor and record hash.
#[derive(Clone, Default)]
pub(super) struct PendingGrants(OrdMap<(NodeId, Hash), Record>);

impl PendingGrants {
    /// Applies `changes` to `grants`.
    pub(super) fn update(
        &mut self,
        store: &Store,
        changes: &Changes<'_>,
        grants: &mut OrdMap<Hash, RangeGrant>,
        rejections: &mut Rejections,
    ) {
        // The grants to collect again, each with the logs that may have gained or lost it.
        let mut dirty: BTreeMap<Hash, BTreeSet<NodeId>> = BTreeMap::new();
        for record in changes.gone_of(Kind::RangeGrant) {
            if let Ok(signed) = decode::<SignedRangeGrant>(record) {
                self.0.remove(&(signed.grant.from, record.hash()));
                dirty.entry(signed.id()).or_default();
            }
        }
        let of_changed_donors = self.take_of_changed_donors(store, changes);
        for record in changes.added_of(Kind::RangeGrant).chain(&of_changed_donors) {
            rejections.remove(record);
            let signed = match decode::<SignedRangeGrant>(record) {
                Ok(signed) => signed,
                Err(reason) => {
                    rejections.insert(record, reason);
                    continue;
                }
            };
            let id = signed.id();
            let origin = record.origin;
            let known = grants.get(&id);
            match verify(store, record, signed, known) {
                Ok(()) if known.is_some_and(|known| known.signed == **signed) => {
                    grants[&id].logs.insert(origin);
                }
                Ok(()) => _ = dirty.entry(id).or_default().insert(origin),
                Err(reason) => {
                    // Do not report the grant of a retired donor. It is dead, and its holder will
                    // drop it.
                    if reason != UNKNOWN_DONOR
                        || !store.retired().nodes.contains(&signed.grant.from)
                    {
                        rejections.insert(record, reason);
                    }
                    if reason == UNKNOWN_DONOR {
                        self.0.insert((signed.grant.from, record.hash()), record.clone());
                        dirty.entry(id).or_default();
                    }
                }
            }
        }
        for (id, mut logs) in dirty {
            let known = grants.get(&id);
            logs.extend(known.into_iter().flat_map(|known| &known.logs));
            match collect(store, id, &logs, known) {
                same if same.as_ref() == known => {}
                Some(grant) => _ = grants.insert(id, grant),
                None => _ = grants.remove(&id),
            }
        }
    }

    /// The records of the grants whose donor's key the store has learnt or forgotten.
    fn take_of_changed_donors(&mut self, store: &Store, changes: &Changes<'_>) -> Vec<Record> {
        let mut records = Vec::new();
        if changes.has_new_retirements {
            records.extend(std::mem::take(&mut self.0).into_iter().map(|(_, record)| record));
        }
        let mut has_forgotten = false;
        for donor in &changes.admitted {
            has_forgotten |= store.key_of(*donor).is_none();
            let [first, last] = [0, u8::MAX].map(|byte| (*donor, Hash::from_bytes([byte; 32])));
            let keys: Vec<_> = self.0.range(first..=last).map(|(key, _)| *key).collect();
            records.extend(keys.iter().filter_map(|key| self.0.remove(key)));
        }
        if has_forgotten {
            let all = store.logs().flat_map(|(_, log)| log.of_kind(Kind::RangeGrant));
            let has_changed_donor = |record: &&Record| {
                let signed = decode::<SignedRangeGrant>(record);
                signed.is_ok_and(|signed| changes.admitted.contains(&signed.grant.from))
            };
            records.extend(all.filter(has_changed_donor).cloned());
        }
        records
    }
}

/// The grant `id`, from its valid records in `logs`. A donor can make several signatures; the first
/// one is shown.
fn collect(
    store: &Store,
    id: Hash,
    logs: &BTreeSet<NodeId>,
    known: Option<&RangeGrant>,
) -> Option<RangeGrant> {
    let mut grant = None;
    let logs = logs.iter().filter_map(|origin| store.log(*origin));
    for record in logs.flat_map(|log| log.authority_records(Kind::RangeGrant, id.as_bytes())) {
        let Ok(signed) = decode::<SignedRangeGrant>(record) else { continue };
        if verify(store, record, signed, known).is_ok() {
            let first = || RangeGrant { signed: (**signed).clone(), logs: BTreeSet::new() };
            grant.get_or_insert_with(first).logs.insert(record.origin);
        }
    }
    grant
}

/// Checks the donor's signature. A copy of the `known` grant needs no verification.
fn verify(
    store: &Store,
    record: &Record,
    signed: &SignedRangeGrant,
    known: Option<&RangeGrant>,
) -> Result<(), &'static str> {
    let donor = store.key_of(signed.grant.from).ok_or(UNKNOWN_DONOR)?;
    let is_copy = known.is_some_and(|known| known.signed == *signed);
    if record.verify_value_once(|| is_copy || signed.verify(&donor)) {
        Ok(())
    } else {
        Err("the range grant is not signed by its donor")
    }
}

const UNKNOWN_DONOR: &str = "the donor of the range grant is not admitted";
