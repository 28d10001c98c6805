//! Derives the [`ClusterState`] from the store: which records are valid, and why others are rejected. A pure function of the
//! records.
//!
//! - `authority` decides membership.
//! - Cluster-scope records are valid from managers. Those of a removed or demoted manager are valid as its remover copied
//!   them.
//! - A node's own records are valid while it is a member.
//! - Names are *claims*. If two networks, or two endpoints of one network, have the same name, the earlier (HLC, NodeId)
//!   wins. No claim counts from before its node's admission. `endpoints` has further defences against backdating; all other
//!   claims come from managers, which are trusted. A claim dates from the earliest stored record that states the name for
//!   that id. Updating the only such record gives the claim a new date, which matters only if another claim was waiting for
//!   the name.
//! - For a network's settings, a service and a policy, the record with the highest (revision, HLC, NodeId) wins.
//! - Removing a network is final. It is `removing` while it has services or endpoints of members, and then gone.
//! - Removing a service is final. The first claim to a full name, a name on a network or a published port wins, and an update
//!   carries its claims over.
//! - One member's proof is enough to mark a node that signed two records for one log position as forked. A higher epoch
//!   clears the mark.
//! - Only an endpoint's own node reports its health.
//! - The admitting manager enforces a token's expiry and use limit, not the view: an admission that a manager signed is
//!   valid.

mod authority;
mod claims;
mod endpoints;
mod forks;
pub(crate) mod kept;
mod levels;
mod networks;
mod reports;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use words::{Hash, NetworkId, NodeId, PolicyId};

use crate::body::{
    AdmissionMethod, Body, Claim, HostNetworks, Kind, Lease, MAX_PARTS, NodeFacts, Participation,
    PolicyBody, RangeGrantBody, ReclaimPromise, Reclamation, SignedRangeGrant, TokenBody,
    TokenRevocation, TunnelKey,
};
use crate::keys::PublicKey;
use crate::log::Log;
use crate::record::Record;
use crate::settings::Settings;
use crate::state::{
    ClusterState, Compatibility, Network, Node, RangeGrant, RejectedRecord, RemovedNode, Token,
};
use crate::store::Store;

use authority::Authority;

/// What the records of `store` say, all together, from scratch.
pub fn derive(store: &Store) -> ClusterState {
    derive_again(store, &mut ViewCache::default())
}

/// Results that one derivation keeps for the next, which may be of a different store.
#[derive(Clone, Debug, Default)]
pub struct ViewCache {
    checked: SignatureCache,
    endpoints: endpoints::EndpointCache,
}

/// Cached results of signature checks, which cost more than the rest of a derivation and never change.
#[derive(Clone, Debug, Default)]
struct SignatureCache(BTreeMap<Hash, bool>);

impl SignatureCache {
    /// Whether what is named by `id` holds, as found before or now.
    fn remember(&mut self, before: &Self, id: Hash, check: impl FnOnce() -> bool) -> bool {
        let known = before.0.get(&id).or_else(|| self.0.get(&id)).copied();
        let holds = known.unwrap_or_else(check);
        self.0.insert(id, holds);
        holds
    }
}

/// [`derive()`], with the help of what was found the last time. The result is the same.
pub fn derive_again(store: &Store, memory: &mut ViewCache) -> ClusterState {
    let checked = &mut memory.checked;
    let before = std::mem::take(checked);
    let authority = Authority::judge(store);
    let kept = kept::records(store, &authority, &before, checked);
    let (refused, compatibility) = Default::default();
    let mut view = View { store, authority, kept: &kept, refused, compatibility };
    let (mut networks, removals, vnis) = networks::derive(&mut view);
    let endpoints = memory.endpoints.derive(&mut view, &networks);
    let services = services::derive(&mut view, &networks);
    networks::apply_removals(&mut networks, &removals, &endpoints, &services);
    let policies = view.policies(&networks);
    let settings = view.settings();
    let health = services::health(&mut view, &endpoints);
    let (drained, drain_revisions) = services::drained(&mut view);
    let revoked = view.revoked();
    let mut state = ClusterState {
        id: store.cluster(),
        genesis: store.genesis().clone(),
        nodes: view.nodes(),
        removed: view.removed(),
        forked: forks::derive(&mut view, &before, checked),
        networks,
        endpoints,
        health,
        services,
        policies,
        settings,
        compatibility: Compatibility::default(),
        drained,
        drain_revisions,
        range_grants: view.deeds(&before, checked),
        reclaimed: view.reclaimed(),
        vnis,
        tokens: view.tokens(&revoked),
        revoked,
        refused: Vec::new(),
    };
    state.compatibility = levels::derive(&mut view, &state.networks, &state.services);
    view.refuse_strangers();
    state.refused = view.refused.into_iter().take(MAX_REFUSED).collect();
    state
}

/// Who is a member, and who was removed: what [`derive`] says of that, without all the rest.
pub(crate) fn members(store: &Store) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    let authority = Authority::judge(store);
    (authority.members.into_keys().collect(), authority.removed.into_keys().collect())
}

/// The last record and the last authority records of a removed node.
pub(crate) type KnownHead = (Option<(u64, u64, Hash)>, Option<Vec<Hash>>);

/// What a further removal of a node says that it knew, if it is removed or demoted already.
pub(crate) fn known_of_removed(store: &Store) -> impl Fn(NodeId) -> Option<KnownHead> {
    let authority = Authority::judge(store);
    move |node| authority.known(node)
}

/// The working state of one derivation.
struct View<'a> {
    store: &'a Store,
    authority: Authority,
    /// Records of removed and demoted managers, as others keep them.
    kept: &'a BTreeMap<Hash, Record>,
    refused: BTreeSet<RejectedRecord>,
    /// The unknown fields in the kinds that have been read so far.
    compatibility: Compatibility,
}

impl<'a> View<'a> {
    /// The well-formed records of one cluster-scope kind that count, with their content. The others are refused.
    fn cluster_scope<B: Body>(&mut self) -> Vec<(&'a Record, &'a Arc<B>)> {
        let mut valid = Vec::new();
        for (_, log) in self.store.logs() {
            for record in log.of_kind(B::KIND).filter(|record| !record.tombstone) {
                match self.authority.counts(record) {
                    Ok(()) => valid.push(record),
                    Err(_) if self.kept.contains_key(&record.hash()) => {}
                    // It ended with its manager.
                    Err(_)
                        if B::KIND == Kind::Token
                            && self.authority.refuses_own(record).is_none() => {}
                    Err(reason) => self.refuse(record, reason),
                }
            }
        }
        valid.extend(self.kept.values().filter(|record| record.kind == B::KIND as u16));
        // Before keys are checked: an unknown field may be part of a record's key.
        levels::note_unknown_fields::<B>(&mut self.compatibility, &valid);
        valid.into_iter().filter_map(|record| self.decoded(record)).collect()
    }

    /// The well-formed records of one of a node's own kinds, of members, with their content. Of an overfull log, of which
    /// peers may hold different parts, only the facts; of no node more than [`MAX_PARTS`].
    fn own<B: Body>(&mut self) -> Vec<(&'a Record, &'a Arc<B>)> {
        let mut found = Vec::new();
        for (origin, log) in self.store.logs() {
            if B::KIND != Kind::NodeFacts && self.store.is_overfull(origin) {
                continue;
            }
            let mut parts = 0;
            for record in log.of_kind(B::KIND) {
                if self.authority.members.contains_key(&origin) {
                    parts += B::read(record).map_or(1, |body| body.parts());
                    if parts > MAX_PARTS {
                        self.refuse(
                            record,
                            "its node exceeds the quota of names, labels and ports",
                        );
                        break;
                    }
                    found.extend(self.decoded(record));
                } else if let Some(reason) = self.authority.refuses_own(record) {
                    self.refuse(record, reason);
                }
            }
        }
        found
    }

    /// The content of a record, if it is well formed and stands at the key that its content gives.
    fn decoded<B: Body>(&mut self, record: &'a Record) -> Option<(&'a Record, &'a Arc<B>)> {
        match B::read(record) {
            Some(body) if body.matches_key(record) => Some((record, body)),
            Some(_) => {
                self.refuse(record, "its key does not match its content");
                None
            }
            None if B::unknown_fields(record).is_some() => {
                self.refuse(record, "it has a field that needs a newer overlayd");
                None
            }
            None => {
                self.refuse(record, "malformed");
                None
            }
        }
    }

    /// When, and by whom, a record claims what it states.
    fn claim(&self, record: &Record) -> Claim {
        self.dated((record.hlc, record.origin))
    }

    /// A claim, not before the admission of its node.
    fn dated(&self, (hlc, node): Claim) -> Claim {
        (hlc.max(self.authority.admitted(node)), node)
    }

    fn settings(&mut self) -> Settings {
        let stated = self.cluster_scope::<Settings>().into_iter();
        let prevailing = stated.max_by_key(|(r, settings)| (settings.revision, r.hlc, r.origin));
        prevailing.map_or_else(Settings::default, |(_, settings)| (**settings).clone())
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

    fn nodes(&mut self) -> BTreeMap<NodeId, Node> {
        let members = self.authority.members.iter();
        let mut nodes: BTreeMap<_, _> = members
            .map(|(id, member)| {
                let node = Node {
                    id: *id,
                    key: member.key,
                    role: member.role,
                    epoch: self.store.log(*id).map_or(0, Log::epoch).max(1),
                    admitted_by: member.admitted_by,
                    admitted: member.admitted,
                    demoted_by: self.authority.demoted_by(*id),
                    facts: None,
                    surroundings: HostNetworks::default(),
                    tunnel: None,
                    participations: BTreeSet::new(),
                    reports: Default::default(),
                    promise: None,
                    lease: None,
                    written: self.store.log(*id).map(Log::size).unwrap_or_default(),
                    share: self.store.share(*id),
                };
                (*id, node)
            })
            .collect();
        for (record, facts) in self.own::<NodeFacts>() {
            if let Some(node) = nodes.get_mut(&record.origin) {
                let mut facts = (**facts).clone();
                facts.others.truncate(NodeFacts::MAX_OTHERS);
                node.facts = Some(facts);
            }
        }
        for (record, surroundings) in self.own::<HostNetworks>() {
            if let Some(node) = nodes.get_mut(&record.origin) {
                node.surroundings = (**surroundings).clone().cut();
            }
        }
        for (record, tunnel) in self.own::<TunnelKey>() {
            if let Some(node) = nodes.get_mut(&record.origin) {
                node.tunnel = Some(tunnel.key);
            }
        }
        for (record, promise) in self.own::<ReclaimPromise>() {
            let log = self.store.log(record.origin);
            let is_whole = log.is_some_and(|log| record.at() <= log.complete());
            if let Some(node) = nodes.get_mut(&record.origin).filter(|_| is_whole) {
                node.promise = Some((**promise).clone());
            }
        }
        for (record, lease) in self.own::<Lease>() {
            if let Some(node) = nodes.get_mut(&record.origin) {
                node.lease = Some(lease.seconds.max(*Lease::SECONDS.start()));
            }
        }
        for (record, participation) in self.own::<Participation>() {
            if let Some(node) = nodes.get_mut(&record.origin) {
                node.participations.insert(participation.network);
            }
        }
        reports::derive(self, &mut nodes);
        nodes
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

    /// A range grant is validated by its donor's signature alone, in whichever log it is stored.
    fn deeds(
        &mut self,
        before: &SignatureCache,
        checked: &mut SignatureCache,
    ) -> BTreeMap<Hash, RangeGrant> {
        let mut deeds: BTreeMap<Hash, RangeGrant> = BTreeMap::new();
        for (origin, log) in self.store.logs() {
            for record in log.of_kind(Kind::RangeGrant) {
                let Some((_, signed)) = self.decoded::<SignedRangeGrant>(record) else { continue };
                let id = signed.id();
                if let Some(known) = deeds.get_mut(&id)
                    && known.signed == **signed
                {
                    known.logs.insert(origin);
                    continue;
                }
                let Some(donor) = self.store.key_of(signed.deed.from) else {
                    self.refuse(record, "the donor of the range grant is not admitted");
                    continue;
                };
                let whole = Hash::of(&[id.as_bytes(), &signed.signature.0]);
                match checked
                    .remember(before, whole, || record.verify_value_once(|| signed.verify(&donor)))
                {
                    false => self.refuse(record, "the range grant is not signed by its donor"),
                    true => {
                        let fresh =
                            || RangeGrant { signed: (**signed).clone(), logs: BTreeSet::new() };
                        deeds.entry(id).or_insert_with(fresh).logs.insert(origin);
                    }
                }
            }
        }
        deeds
    }

    fn reclaimed(&mut self) -> BTreeMap<Hash, RangeGrantBody> {
        let deeds = self.cluster_scope::<Reclamation>().into_iter().flat_map(|(_, by)| &by.deeds);
        let of_removed = deeds.filter(|deed| self.authority.removed.contains_key(&deed.from));
        of_removed.map(|deed| (deed.id(), deed.clone())).collect()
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
            let fresh = Token { minted_by: record.origin, used: 0, body: (**body).clone() };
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

    /// Names what authority refuses, what waits for an admission, and what the store refused.
    fn refuse_strangers(&mut self) {
        self.refused.append(&mut self.authority.refused);
        for record in self.store.waiting() {
            self.refuse(record, "its origin is not admitted");
        }
        self.refused.extend(self.store.rejected().cloned());
    }
}

/// Most refused records named by a state.
const MAX_REFUSED: usize = 1_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::{RangeGrantBody, RingId};
    use crate::genesis::{self, GenesisParams};
    use crate::hlc::Hlc;
    use crate::keys::NodeKey;
    use crate::live::LiveSet;
    use crate::record::Stamp;

    #[test]
    fn a_range_grant_is_verified_once_and_a_forged_one_stays_invalid() {
        let key = NodeKey::from_seed([1; 32]);
        let params = GenesisParams::new("lab", key.public(), [0; 32]);
        let (genesis, _) = genesis::create(params, &key, Hlc(1)).expect("a short name");
        let mut live: LiveSet = [&genesis].into_iter().collect();
        let mut store = Store::new(genesis).expect("a genesis");
        let (from, to) = (key.id(), NodeId::from_bytes([2; 16]));
        let (ring, parent) = (RingId::Vnis, None);
        let deed =
            RangeGrantBody { ring, first: 1, last: 2, from, to, parent, epoch: 1, serial: 1 };
        let good = SignedRangeGrant::sign(deed, &key);
        let mut forged = good.clone();
        forged.deed.last = 3;
        for (version, signed) in [(2, &good), (3, &forged)] {
            let stamp = Stamp { epoch: 1, version, hlc: Hlc(version) };
            let record = live.sign(&key, stamp, &signed.draft()).expect("short");
            let _ = store.insert(record);
        }
        let mut memory = ViewCache::default();
        let first = derive_again(&store, &mut memory);
        assert_eq!(
            memory.checked.0.values().copied().collect::<BTreeSet<_>>(),
            [false, true].into()
        );
        assert_eq!(first.range_grants.keys().collect::<Vec<_>>(), [&good.id()]);
        assert_eq!(first.refused.len(), 1);
        assert_eq!(derive_again(&store, &mut memory), first);
        assert_eq!(derive(&store), first);
        // What was found is not looked at again.
        memory.checked.0.values_mut().for_each(|holds| *holds = false);
        assert!(derive_again(&store, &mut memory).range_grants.is_empty());
    }
}
