//! Protocol levels in the replica: what this node may write, and which peers it serves.

use words::NodeId;

use super::{PrepareError, Replica, ReplicaEvent};
use crate::body::*;
use crate::extension;
use crate::fork::Fork;
use crate::level::{ClusterLevel, Level};
use crate::record::{Draft, is_cluster_scope};
use crate::settings::Settings;

impl Replica {
    /// Checks a draft against the cluster's level, and copies into it the unknown fields of the record that it replaces.
    pub(super) fn make_compatible(&self, draft: Draft) -> Result<Draft, PrepareError> {
        let Some(kind) = Kind::from_u16(draft.kind) else { return Ok(draft) };
        let is_blind = self.state.level() > Level::CURRENT
            || self.state.compatibility.unsupported.iter().any(|it| it.networks.is_none());
        if is_blind && is_cluster_scope(draft.kind) && kind != Kind::ClusterLevel {
            return Err(PrepareError::Unsupported);
        }
        match kind {
            // Facts describe the running build, so they inherit nothing. A kept record is copied whole.
            Kind::NodeFacts | Kind::Kept => Ok(draft),
            Kind::Demotion => {
                // Repeating a demotion that already applies is part of this node's own upkeep, which must not fail.
                if self.state.managers().any(|node| node.id.as_bytes()[..] == draft.key) {
                    self.state.require_level(Level::ENCRYPTION)?;
                }
                self.checked::<Removal>(draft)
            }
            Kind::Genesis => self.checked::<Genesis>(draft),
            Kind::Admission => self.checked::<Admission>(draft),
            Kind::Removal => self.checked::<Removal>(draft),
            Kind::Deed => self.checked::<SignedDeed>(draft),
            Kind::Participation => self.checked::<Participation>(draft),
            Kind::Endpoint => self.checked::<EndpointBody>(draft),
            Kind::EndpointHealth => self.checked::<EndpointHealth>(draft),
            Kind::Fork => self.checked::<Fork>(draft),
            Kind::Surroundings => self.checked::<Surroundings>(draft),
            Kind::ReclaimPromise => self.checked::<ReclaimPromise>(draft),
            Kind::Lease => self.checked::<Lease>(draft),
            Kind::TunnelKey => self.checked::<TunnelKey>(draft),
            Kind::Token => self.checked::<TokenBody>(draft),
            Kind::TokenRevocation => self.checked::<TokenRevocation>(draft),
            Kind::Network => self.checked::<NetworkBody>(draft),
            Kind::NetworkSettings => self.checked::<NetworkSettings>(draft),
            Kind::NetworkRemoval => self.checked::<NetworkRemoval>(draft),
            Kind::Service => self.checked::<ServiceBody>(draft),
            Kind::ServiceRemoval => self.checked::<ServiceRemoval>(draft),
            Kind::Drain => self.checked::<Drain>(draft),
            Kind::Settings => self.checked::<Settings>(draft),
            Kind::NameHolders => self.checked::<NameHolders>(draft),
            Kind::Reclaimed => self.checked::<Reclaimed>(draft),
            Kind::Policy => self.checked::<PolicyBody>(draft),
            Kind::Home => self.checked::<Home>(draft),
            Kind::ClusterLevel => self.checked::<ClusterLevel>(draft),
        }
    }

    fn checked<B: Body>(&self, draft: Draft) -> Result<Draft, PrepareError> {
        let Some(Ok((body, _))) = draft.value.as_deref().map(extension::decode::<B>) else {
            return Ok(draft);
        };
        self.state.require_level(body.level().max(body.extension_level()))?;
        let key = (draft.kind, draft.key.clone());
        let replaced = match body.revision() {
            Some(_) => self.state.compatibility.extended.get(&key),
            None => self.store.log(self.node).and_then(|log| log.get(&key)),
        };
        match replaced.and_then(B::unknown_fields) {
            None => Ok(draft),
            Some(unknown) if unknown.must_understand().is_some() => Err(PrepareError::Unsupported),
            Some(unknown) => Ok(Draft { value: body.draft_with(unknown.clone()).value, ..draft }),
        }
    }

    /// The draft by which a manager repeats the cluster's level in its own log, unless it has.
    pub fn level_due(&self) -> Option<Draft> {
        let level = self.state.level();
        let own = self.store.log(self.node)?.of_kind(Kind::ClusterLevel);
        let repeated = own.filter_map(ClusterLevel::read).map(|own| own.level).max();
        let is_raised = (Level::EXTENSIONS..=Level::CURRENT).contains(&level);
        let is_due = is_raised && repeated < Some(level) && self.state.is_manager(self.node);
        is_due.then(|| ClusterLevel { level }.draft())
    }

    /// A handshake with `node` succeeded at `level`.
    pub fn accepted_at(&mut self, node: NodeId, level: Level) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.is_past_first_release |= level >= Level::EXTENSIONS;
        if peer.outdated.take().is_some() {
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
    }

    /// A handshake with `node` was refused, because its `level` is below the cluster's.
    ///
    /// Until one succeeds, this node ignores what `node` sends, and gives the data plane no address for it.
    pub fn refused_at(&mut self, node: NodeId, level: Level) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.outdated.replace(level) != Some(level) {
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
    }

    /// Whether `node` gets no records, because it may run the first release and would carry an encrypted network in cleartext.
    ///
    /// The handshakes of the first two releases are identical. One SWIM datagram that decrypts tells them apart.
    pub(super) fn withholds_from(&self, node: NodeId) -> bool {
        let state = &self.state;
        state.level() < Level::EXTENSIONS
            && self.peers.get(&node).is_some_and(|peer| !peer.is_past_first_release)
            && state.nodes.get(&node).and_then(|node| node.level()) < Some(Level::ENCRYPTION)
            && state.networks.values().any(|network| network.body.encrypted)
    }
}
