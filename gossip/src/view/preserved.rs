//! Preserves the cluster-scope records of removed and demoted managers, as copies in the log of the
//! manager that removed them.
//!
//! A record's log position does not prove when it was written: its signer can fill a hole, rewrite
//! the log or replace a record. So no cluster-scope record in a removed manager's log is valid. The
//! remover copies each such valid record, with its signature, into its own log, in the same write
//! and before the removal. The removed key can then neither add, change nor delete anything.
//! Records that the remover had not received are lost. Tokens are not copied, because the removed
//! manager knows their secrets. Retirements, ring bases and manifests are signed again by the
//! remover, because membership depends on them and must not depend on these copies.

use std::collections::{BTreeMap, BTreeSet};

use types::{Hash, NodeId};

use crate::body::{Kind, content_id};
use crate::record::{Draft, Record};
use crate::store::Store;

use super::SignatureCache;
use super::authority::Authority;

/// The records of removed and demoted managers that are valid only through their copies, by hash.
pub(super) fn records(
    store: &Store,
    authority: &Authority,
    before: &SignatureCache,
    checked: &mut SignatureCache,
) -> BTreeMap<Hash, Record> {
    let mut preserved = BTreeMap::new();
    for record in store.logs().flat_map(|(_, log)| log.of_kind(Kind::Preserved)) {
        if authority.check_cluster_scope(record).is_err() {
            continue;
        }
        let Ok(inner) = Record::parse(record.value().to_vec().into()) else { continue };
        let id = inner.hash();
        let outlives = inner.is_cluster_scope()
            && !inner.tombstone
            && authority.is_silenced(inner.origin)
            && authority.check_manager(inner.origin).is_ok()
            && authority.check_cluster_scope(&inner).is_err();
        let signed = || store.key_of(inner.origin).is_some_and(|key| inner.verify(&key));
        if outlives && checked.remember(before, id, signed) {
            preserved.insert(id, inner);
        }
    }
    preserved
}

/// The drafts by which `remover` preserves the valid cluster-scope records of `node` across its
/// removal or demotion.
pub(crate) fn drafts(store: &Store, remover: NodeId, node: NodeId) -> Vec<Draft> {
    let authority = Authority::judge(store);
    let before = SignatureCache::default();
    let mut checked = SignatureCache::default();
    let preserved = if authority.is_silenced(node) {
        records(store, &authority, &before, &mut checked)
    } else {
        BTreeMap::new()
    };
    let preserved = preserved.values().filter(|record| record.origin == node);
    let log = store.log(node).into_iter();
    let own = log.flat_map(|log| log.live()).filter(|record| {
        record.is_cluster_scope()
            && !record.tombstone
            && authority.check_cluster_scope(record).is_ok()
    });
    let is_wanted = |record: &&Record| {
        if Kind::is_copied(record.kind) {
            content_id(record).is_some()
        } else {
            record.kind != Kind::Token as u16
        }
    };
    // `node` may have removed another manager, unknown to the remover, and hold the only valid copy
    // of that manager's lists.
    let others = store.logs().filter(|(origin, _)| *origin != node && store.was_manager(node));
    let lists = others
        .flat_map(|(_, log)| log.of_kind(Kind::Retirement).chain(log.of_kind(Kind::RingBase)));
    let lists = lists.filter(|record| authority.check_cluster_scope(record).is_ok());
    let drafts = own.chain(preserved).chain(lists).filter(is_wanted).map(|record| {
        if record.kind == Kind::Preserved as u16 || Kind::is_copied(record.kind) {
            let key = record.key().to_vec();
            let value = Some(record.value().to_vec());
            return Draft { kind: record.kind, key, value };
        }
        let key = record.hash().as_bytes().to_vec();
        let value = Some(record.bytes().to_vec());
        Draft { kind: Kind::Preserved as u16, key, value }
    });
    let held = |draft: &Draft| {
        let log = store.log(remover);
        log.is_some_and(|log| log.get(&(draft.kind, draft.key.clone())).is_some())
    };
    // Skip a record that is too long to copy, so that it cannot block the removal. A correct node
    // writes none.
    let fits = |draft: &Draft| draft.value.as_ref().is_none_or(|v| v.len() <= Record::MAX_VALUE);
    let mut seen = BTreeSet::new();
    let mut is_first = |draft: &Draft| seen.insert((draft.kind, draft.key.clone()));
    drafts.filter(|draft| fits(draft) && !held(draft) && is_first(draft)).collect()
}
