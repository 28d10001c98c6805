//! Derives the [`ClusterState`] from the store: which records are valid, and why others are
//! rejected. A pure function of the records.
//!
//! - `authority` decides membership.
//! - Cluster-scope records are valid if a manager wrote them. For a removed or demoted manager, the
//!   copies that its remover made are valid instead.
//! - A node's own records are valid while it is a member.
//! - Names are *claims*. If two networks, or two endpoints of one network, have the same name, the
//!   earlier (HLC, NodeId) wins. A claim that predates its node's admission gets the date of that
//!   admission. `endpoints` has further defences against backdating; all other claims come from
//!   managers, which are trusted. A claim dates from the earliest stored record that states the
//!   name for that id. Updating the only such record gives the claim a new date, which matters only
//!   if another claim was waiting for the name.
//! - For a network's settings, a service and a policy, the record with the highest (revision, HLC,
//!   NodeId) wins.
//! - Removing a network is final. It is `removing` while it has services or endpoints of members,
//!   and then gone.
//! - Removing a service is final. The first claim to a full name, a name on a network or a
//!   published port wins, and an update carries its claims over.
//! - One member's proof is enough to mark a node that signed two records for one log position as
//!   forked. A higher epoch clears the mark.
//! - Only an endpoint's own node reports its health.
//! - The admitting manager enforces a token's expiry and use limit. The view does not check them:
//!   an admission that a manager signed is valid.

mod authority;
mod cache;
mod candidates;
mod changes;
mod claims;
mod endpoints;
mod forks;
mod grants;
mod health;
mod levels;
mod members;
mod networks;
mod nodes;
pub(crate) mod preserved;
mod recreated;
mod services;
mod validation;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use types::{Hash, NetworkId, NodeId, PolicyId};

use crate::body::{
    AdmissionMethod, Body, Claim, Kind, NodeFacts, PolicyBody, RangeGrantBody, Reclamation,
    TokenBody, TokenRevocation,
};
use crate::keys::PublicKey;
use crate::log::Log;
use crate::record::{FIRST_CLUSTER_KIND, Record};
use crate::retired::Retired;
use crate::settings::Settings;
use crate::state::{ClusterState, Compatibility, Network, RejectedRecord, RemovedNode, Token};
use crate::store::Store;
use crate::trusted::TrustSetting;

use authority::Authority;
pub use cache::ViewCache;

/// Derives the state of `store` from scratch.
pub fn derive(store: &Store) -> ClusterState {
    derive_again(store, &mut ViewCache::default())
}

/// Cached results of signature checks, which cost more than the rest of a derivation and never
/// change.
#[derive(Debug, Default)]
struct SignatureCache(BTreeMap<Hash, bool>);

impl SignatureCache {
    /// Returns the cached result for `id`, or runs `check`. Stores the result in this cache.
    fn remember(&mut self, before: &Self, id: Hash, check: impl FnOnce() -> bool) -> bool {
        let known = before.0.get(&id).or_else(|| self.0.get(&id)).copied();
        let holds = known.unwrap_or_else(check);
        self.0.insert(id, holds);
        holds
    }
}

/// The same result as [`derive()`], at a cost that depends on what has changed since `cache` was
/// last used.
pub fn derive_again(store: &Store, cache: &mut ViewCache) -> ClusterState {
    cache.derive(store)
}

/// Derives only the members, the removed nodes and the retired objects.
pub(crate) fn members(store: &Store) -> (BTreeSet<NodeId>, BTreeSet<NodeId>, Arc<Retired>) {
    let Authority { members, removed, retired, .. } = Authority::judge(store);
    (members.into_keys().collect(), removed.into_keys().collect(), retired)
}

/// The head and chain tips of a removed node, as its removers recorded them.
pub(crate) type KnownHead = (Option<(u64, u64, Hash)>, Option<Vec<Hash>>);

/// Returns a look-up of the head and tips that a further removal must name, for a node that is
/// already removed or demoted.
pub(crate) fn known_of_removed(store: &Store) -> impl Fn(NodeId) -> Option<KnownHead> {
    let authority = Authority::judge(store);
    move |node| authority.known(node)
}

/// The working state of one evaluation of the cluster-scope records.
struct View<'a> {
    store: &'a Store,
    authority: &'a Authority,
    /// The logs that have cluster-scope records.
    writers: Vec<&'a Log>,
    /// The copied records of removed and demoted managers, by hash.
    preserved: &'a BTreeMap<Hash, Record>,
    refused: BTreeSet<RejectedRecord>,
    /// The unknown fields in the kinds that have been read so far.
    compatibility: Compatibility,
    /// The nodes that cluster-scope records refer to, and whose admission as a worker would change
    /// the result.
    mentioned: BTreeSet<NodeId>,
}

impl<'a> View<'a> {
    fn new(
        store: &'a Store,
        authority: &'a Authority,
        preserved: &'a BTreeMap<Hash, Record>,
    ) -> Self {
        let is_writer = |log: &&Log| log.of_kinds(FIRST_CLUSTER_KIND..=u16::MAX).next().is_some();
        let writers = store.logs().map(|(_, log)| log).filter(is_writer).collect();
        let (refused, compatibility, mentioned) = Default::default();
        Self { store, authority, writers, preserved, refused, compatibility, mentioned }
    }

    /// The valid records of one cluster-scope kind, with their decoded values. The others are
    /// rejected.
    fn cluster_scope<B: Body>(&mut self) -> Vec<(&'a Record, &'a Arc<B>)> {
        let mut valid = Vec::new();
        for log in self.writers.clone() {
            for record in log.of_kind(B::KIND).filter(|record| !record.tombstone) {
                match self.authority.check_cluster_scope(record) {
                    Ok(()) => valid.push(record),
                    Err(_) if self.preserved.contains_key(&record.hash()) => {}
                    // Do not report dead records. A demoted manager may still store records that
                    // its demoter has copied and retired.
                    Err(_) if self.authority.retired.is_dead(record) => {}
                    // A token lapses when its manager is removed or demoted, which is not reported.
                    Err(_)
                        if B::KIND == Kind::Token
                            && self.authority.refuses_own(record).is_none() => {}
                    Err(reason) => self.refuse(record, reason),
                }
            }
        }
        valid.extend(self.preserved.values().filter(|record| record.kind == B::KIND as u16));
        // Note unknown fields before keys are checked, because such a field may be part of a
        // record's key.
        levels::note_unknown_fields::<B>(&mut self.compatibility, &valid);
        valid.into_iter().filter_map(|record| self.decoded(record)).collect()
    }

    /// Decodes a record. Rejects it if it is malformed or its key does not match its value.
    fn decoded<B: Body>(&mut self, record: &'a Record) -> Option<(&'a Record, &'a Arc<B>)> {
        let body = validation::decode(record).inspect_err(|reason| self.refuse(record, *reason));
        Some((record, body.ok()?))
    }

    /// The timestamp and origin of a record's claims.
    fn claim(&self, record: &Record) -> Claim {
        self.dated((record.hlc, record.origin))
    }

    /// Clamps a claim's timestamp, so that it is not before its node's admission.
    fn dated(&self, (hlc, node): Claim) -> Claim {
        (hlc.max(self.authority.admitted(node)), node)
    }

    /// The value with the highest (revision, HLC, NodeId) for each `key` of a cluster-scope kind.
    fn latest<B: Body + Clone, K: Ord>(&mut self, key: impl Fn(&B) -> K) -> BTreeMap<K, B> {
        let mut stated = self.cluster_scope::<B>();
        stated.retain(|(record, _)| !self.authority.retired.has_dead_revision::<B>(record));
        stated.sort_by_key(|(record, body)| (body.revision(), record.hlc, record.origin));
        let mut latest = BTreeMap::new();
        for (_, body) in stated {
            latest.insert(key(body), B::clone(body));
        }
        latest
    }

    /// As [`latest`](Self::latest), for a kind that describes a node. Non-members are omitted.
    fn latest_of_members<B: Body + Clone>(
        &mut self,
        node: impl Fn(&B) -> NodeId,
    ) -> BTreeMap<NodeId, B> {
        let mut latest = self.latest(node);
        self.mentioned.extend(latest.keys());
        latest.retain(|node, _| self.authority.members.contains_key(node));
        latest
    }

    fn settings(&mut self) -> Settings {
        let stated = self.cluster_scope::<Settings>().into_iter();
        let prevailing = stated.max_by_key(|(r, settings)| (settings.revision, r.hlc, r.origin));
        prevailing.map_or_else(Settings::default, |(_, settings)| (**settings).clone())
    }

    fn trust(&mut self) -> TrustSetting {
        let stated = self.cluster_scope::<TrustSetting>().into_iter();
        let prevailing = stated.max_by_key(|(r, trust)| (trust.revision, r.hlc, r.origin));
        prevailing.map_or_else(TrustSetting::default, |(_, trust)| (**trust).clone())
    }

    fn policies(
        &mut self,
        networks: &BTreeMap<NetworkId, Network>,
    ) -> BTreeMap<PolicyId, PolicyBody> {
        let mut prevailing: BTreeMap<PolicyId, (u64, Claim, &PolicyBody)> = BTreeMap::new();
        for (record, policy) in self.cluster_scope::<PolicyBody>() {
            if !policy.is_bounded() {
                self.refuse(record, "the policy has too many ports");
                continue;
            }
            let at = (policy.revision, (record.hlc, record.origin));
            let id = policy.id();
            let known = prevailing.get(&id).is_some_and(|(revision, by, _)| (*revision, *by) > at);
            if !known && networks.contains_key(&policy.network) {
                prevailing.insert(id, (at.0, at.1, policy));
            }
        }
        prevailing.into_iter().map(|(id, (.., policy))| (id, policy.clone())).collect()
    }

    fn refuse(&mut self, record: &Record, reason: impl Into<String>) {
        self.refused.insert(RejectedRecord::new(record, reason.into()));
    }

    fn removed(&self) -> BTreeMap<NodeId, RemovedNode> {
        let removed = self.authority.removed.iter().map(|(id, removal)| {
            let facts = self.store.log(*id).and_then(|log| log.of_kind(Kind::NodeFacts).next());
            let name = facts.and_then(NodeFacts::read).map(|facts| facts.name.clone());
            let by = removal.by();
            let is_settled = self.authority.is_settled(*id);
            (*id, RemovedNode { key: self.store.key_of(*id), name, by, is_settled })
        });
        removed.collect()
    }

    fn reclaimed(&mut self) -> BTreeMap<Hash, RangeGrantBody> {
        let grants = self.cluster_scope::<Reclamation>().into_iter().flat_map(|(_, by)| &by.grants);
        let of_removed = grants.filter(|grant| self.authority.removed.contains_key(&grant.from));
        of_removed.map(|grant| (grant.id(), grant.clone())).collect()
    }

    fn revoked(&mut self) -> BTreeSet<PublicKey> {
        let revocations = self.cluster_scope::<TokenRevocation>().into_iter();
        revocations.map(|(_, revocation)| revocation.key).collect()
    }

    fn tokens(&mut self, revoked: &BTreeSet<PublicKey>) -> BTreeMap<PublicKey, Token> {
        let mut minted = self.cluster_scope::<TokenBody>();
        minted.sort_by_key(|(record, _)| (record.hlc, record.origin));
        let mut tokens = BTreeMap::new();
        for (record, body) in minted {
            if revoked.contains(&body.key) {
                continue;
            }
            let used = self.authority.retired.token_uses.get(&body.key).copied().unwrap_or(0);
            let fresh = Token { minted_by: record.origin, used, body: (**body).clone() };
            tokens.entry(fresh.body.key).or_insert(fresh);
        }
        for via in self.authority.admitted_via() {
            if let AdmissionMethod::Token(key) = via
                && let Some(token) = tokens.get_mut(&key)
            {
                token.used += 1;
            }
        }
        tokens
    }
}
