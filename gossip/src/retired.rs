//! [`Retired`]: what remains of old networks, services and workers, and which records are dead
//! because of it.
//!
//! ```text
//!  removals ──▶ Retirement ──▶ every manager's RetirementAck ──▶ each origin drops its dead records ──▶ peers follow its listing
//! ```
//!
//! A retirement has the same effect as the removals that it lists. A dead record therefore changes
//! nothing, whether a node still stores it or an old disk brings it back. `replica::compaction`
//! decides when to list and when to drop.

use std::collections::{BTreeMap, BTreeSet};

use types::{Hash, NetworkId, NodeId, ServiceId};

use crate::body::{
    Body, Deployment, KeyId, Kind, PinnedNode, PolicyBody, Project, RangeGrantBody, Reclamation,
    Retirement, RingBase, RingId, RunHistory, SignedRangeGrant, content_id, key_id,
};
use crate::chain::is_chained;
use crate::keys::PublicKey;
use crate::record::Record;

/// The union of all valid [`Retirement`] and [`RingBase`] records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retired {
    /// Removed networks.
    pub networks: BTreeSet<NetworkId>,
    /// Their VNIs.
    pub vnis: BTreeSet<u32>,
    /// Removed services.
    pub services: BTreeSet<ServiceId>,
    /// Removed workers. They are not in [`ClusterState::removed`](crate::ClusterState::removed).
    pub nodes: BTreeSet<NodeId>,
    /// The number of retired workers that each token admitted.
    pub token_uses: BTreeMap<PublicKey, u32>,
    /// The ring bases, by the id that grants name as their parent.
    pub bases: BTreeMap<Hash, RingBase>,
    /// SHA-256 over the keys of the records; `None` if there are none.
    pub digest: Option<Hash>,
    /// The last dead revision of each retired key.
    revisions: BTreeMap<KeyId, u64>,
    /// The keys of the retirements, ring bases and manifests that current managers store.
    held_by_managers: BTreeSet<Hash>,
    /// A hash of everything that this was built from.
    source: Option<Hash>,
}

/// A valid record of a kind in [`Kind::COPIED`].
pub(crate) struct Source<'a> {
    pub(crate) record: &'a Record,
    /// Whether its origin is a manager now. The records of a manager that left are valid too.
    pub(crate) of_manager: bool,
}

impl Retired {
    /// Whether [`new`](Self::new) would return this value for these arguments. Compares
    /// fingerprints, without decoding the records.
    pub(crate) fn is_built_from(
        &self,
        sources: &[Source<'_>],
        managers: &BTreeSet<NodeId>,
    ) -> bool {
        self.source == fingerprint(sources, managers)
    }

    /// Merges `sources`. The past and present `managers` are never retired, because other nodes'
    /// admissions depend on them.
    pub(crate) fn new(sources: &[Source<'_>], managers: &BTreeSet<NodeId>) -> Self {
        let mut retired = Self { source: fingerprint(sources, managers), ..Self::default() };
        let mut distinct = BTreeMap::new();
        for Source { record, of_manager } in sources {
            let Some(id) = content_id(record) else { continue };
            if *of_manager {
                retired.held_by_managers.insert(id);
            }
            if record.kind != Kind::Manifest as u16 {
                distinct.insert((id, record.kind), *record);
            }
        }
        let mut tokens = BTreeMap::new();
        for ((id, _), record) in &distinct {
            retired.bases.extend(RingBase::read(record).map(|base| (*id, (**base).clone())));
            let Some(list) = Retirement::read(record) else { continue };
            retired.networks.extend(&list.networks);
            retired.vnis.extend(&list.vnis);
            retired.services.extend(&list.services);
            for (key, revision) in &list.revisions {
                let highest = retired.revisions.entry(*key).or_default();
                *highest = (*highest).max(*revision);
            }
            for (token, nodes) in &list.nodes {
                for node in nodes.difference(managers) {
                    retired.nodes.insert(*node);
                    tokens.extend(token.map(|token| (*node, token)));
                }
            }
        }
        for token in tokens.into_values() {
            *retired.token_uses.entry(token).or_default() += 1;
        }
        let keys: Vec<_> = distinct.keys().map(|(id, _)| id.as_bytes().as_slice()).collect();
        retired.digest = (!keys.is_empty()).then(|| Hash::of(&keys));
        retired
    }

    /// The last dead revision of a key, or 0. A new record needs a higher one.
    pub fn revision(&self, kind: Kind, key: &[u8]) -> u64 {
        self.revisions.get(&key_id(kind, key)).copied().unwrap_or_default()
    }

    /// Whether a retirement lists the key of `record`, with its revision or a later one.
    pub(crate) fn has_dead_revision<B: Body>(&self, record: &Record) -> bool {
        if self.revisions.is_empty() {
            return false;
        }
        let last_dead = self.revisions.get(&key_id(B::KIND, record.key()));
        let revision = B::read(record).and_then(|body| body.revision());
        revision.zip(last_dead).is_some_and(|(revision, last_dead)| revision <= *last_dead)
    }

    /// Whether `record` only concerns what is retired or overridden.
    pub(crate) fn is_dead(&self, record: &Record) -> bool {
        self.is_dead_except(record, &|_| false)
    }

    /// As [`is_dead`](Self::is_dead), but the records of a retired network that is `in_use` are
    /// alive.
    pub(crate) fn is_dead_except(
        &self,
        record: &Record,
        in_use: &dyn Fn(&NetworkId) -> bool,
    ) -> bool {
        if self.digest.is_none() {
            return false;
        }
        let network = |id: NetworkId| self.networks.contains(&id) && !in_use(&id);
        let grant = |grant: &RangeGrantBody| {
            // Only workers retire, and they own no subnets. A build at level 6 cannot read a forged
            // grant of a later pool and keeps it, and the digests of both must match.
            let has_retired_node = !matches!(grant.ring, RingId::LaterPool(_))
                && (self.nodes.contains(&grant.from) || self.nodes.contains(&grant.to));
            has_retired_node || grant.ring.network().is_some_and(network)
        };
        let id = <[u8; 16]>::try_from(record.key()).ok();
        match Kind::from_u16(record.kind) {
            Some(Kind::Admission | Kind::Removal | Kind::Drain | Kind::NodeLabels) => {
                id.is_some_and(|id| self.nodes.contains(&NodeId::from_bytes(id)))
            }
            Some(
                Kind::Network
                | Kind::NetworkSettings
                | Kind::NetworkEncryption
                | Kind::NetworkRemoval,
            ) => id.map(NetworkId::from_bytes).is_some_and(network),
            Some(Kind::Service | Kind::ServiceRemoval) => {
                id.is_some_and(|id| self.services.contains(&ServiceId::from_bytes(id)))
            }
            Some(Kind::Policy) => {
                PolicyBody::read(record).is_some_and(|policy| network(policy.network))
            }
            Some(Kind::RangeGrant) => {
                SignedRangeGrant::read(record).is_some_and(|signed| grant(&signed.grant))
            }
            Some(Kind::Reclamation) => Reclamation::read(record)
                .is_some_and(|reclamation| reclamation.grants.iter().all(grant)),
            Some(Kind::RingBase) => RingBase::read(record).is_some_and(|base| {
                base.ring.network().is_some_and(network)
                    || self.overrides(base.ring, base.generation, &base.ranges)
            }),
            Some(Kind::Deployment) => self.has_dead_revision::<Deployment>(record),
            Some(Kind::PinnedNode) => self.has_dead_revision::<PinnedNode>(record),
            Some(Kind::Project) => self.has_dead_revision::<Project>(record),
            Some(Kind::RunHistory) => self.has_dead_revision::<RunHistory>(record),
            Some(Kind::Preserved) => {
                original(record).is_some_and(|copied| self.is_dead_except(&copied, in_use))
            }
            // No wildcard, so that a new kind cannot escape compaction unnoticed.
            Some(
                Kind::Genesis
                | Kind::Demotion
                | Kind::NodeFacts
                | Kind::Participation
                | Kind::Endpoint
                | Kind::EndpointHealth
                | Kind::Fork
                | Kind::HostNetworks
                | Kind::ReclaimPromise
                | Kind::Lease
                | Kind::TunnelKey
                | Kind::LostUplinks
                | Kind::FailedProbes
                | Kind::FloatingClaims
                | Kind::FailoverReport
                | Kind::RetirementAck
                | Kind::Token
                | Kind::TokenRevocation
                | Kind::Settings
                | Kind::TrustSetting
                | Kind::NameHolders
                | Kind::ClusterLevel
                | Kind::Retirement
                | Kind::Manifest,
            )
            | None => false,
        }
    }

    /// Whether the log of a removed node no longer needs `record`. The log's chained records stay,
    /// because the node's removal names them.
    pub(crate) fn is_dead_in_closed_log(&self, record: &Record) -> bool {
        let is_copied = || {
            let key = <[u8; 32]>::try_from(record.key()).map(Hash::from_bytes);
            key.is_ok_and(|key| self.held_by_managers.contains(&key))
        };
        // Keep the range grants of retired networks. Such a network may still be in use, and a
        // member's addresses may depend on a grant that only this log has.
        let in_use = |_: &NetworkId| record.kind == Kind::RangeGrant as u16;
        !is_chained(record)
            && (self.is_dead_except(record, &in_use)
                || (Kind::is_copied(record.kind) && is_copied()))
    }

    /// Whether the bases of `ring` above `generation` cover all of `ranges`.
    pub(crate) fn overrides(&self, ring: RingId, generation: u64, ranges: &[(u128, u128)]) -> bool {
        let later =
            self.bases.values().filter(|base| base.ring == ring && base.generation > generation);
        let mut later: Vec<_> = later.flat_map(|base| base.ranges.iter().copied()).collect();
        later.sort_unstable();
        let mut merged: Vec<(u128, u128)> = Vec::new();
        for (first, last) in later.into_iter().filter(|(first, last)| first <= last) {
            match merged.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => merged.push((first, last)),
            }
        }
        ranges.iter().all(|(first, last)| {
            let after = merged.partition_point(|(start, _)| start <= first);
            merged[..after].last().is_some_and(|(_, end)| last <= end)
        })
    }
}

/// The record that a [`Kind::Preserved`] record holds. A copy of a copy is invalid.
pub(crate) fn original(preserved: &Record) -> Option<Record> {
    let record = Record::parse(preserved.value().to_vec().into()).ok()?;
    (record.kind != Kind::Preserved as u16).then_some(record)
}

fn fingerprint(sources: &[Source<'_>], managers: &BTreeSet<NodeId>) -> Option<Hash> {
    if sources.is_empty() {
        return None;
    }
    let mut records = Vec::new();
    for source in sources {
        records.extend_from_slice(source.record.hash().as_bytes());
        records.push(source.of_manager.into());
    }
    let records = Hash::of(&[&records]);
    let mut parts = vec![records.as_bytes().as_slice()];
    parts.extend(managers.iter().map(|id| id.as_bytes().as_slice()));
    Some(Hash::of(&parts))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_range_is_overridden_if_later_bases_cover_each_index(
            bases in proptest::collection::vec((0..3_u64, 0..12_u128, 0..12_u128), 0..8),
            first in 0..12_u128,
            len in 0..5_u128,
        ) {
            let (ring, holder) = (RingId::Vnis, NodeId::from_bytes([1; 16]));
            let mut retired = Retired::default();
            for (n, (generation, first, last)) in (0..).zip(bases.iter().copied()) {
                let base = RingBase { ring, generation, holder, ranges: vec![(first, last)] };
                retired.bases.insert(Hash::from_bytes([n; 32]), base);
            }
            let covered = |i| bases.iter().any(|(g, a, b)| *g > 0 && (*a..=*b).contains(&i));
            let expected = (first..=first + len).all(covered);
            prop_assert_eq!(retired.overrides(ring, 0, &[(first, first + len)]), expected);
            prop_assert!(!retired.overrides(RingId::Subnets4, 0, &[(first, first + len)]));
        }
    }
}
