//! Protocol levels in the replica: what this node may write, and which peers it serves.

use types::NodeId;

use super::{PrepareError, Replica, ReplicaEvent};
use crate::body::{Body, Kind, with_body_type};
use crate::extension;
use crate::level::{ClusterLevel, Level};
use crate::record::{Draft, is_cluster_scope};

impl Replica {
    /// Checks a draft against the cluster's level, and copies into it the unknown fields of the
    /// record that it replaces.
    pub(super) fn make_compatible(&self, draft: Draft) -> Result<Draft, PrepareError> {
        let Some(kind) = Kind::from_u16(draft.kind) else { return Ok(draft) };
        let is_blind = self.state.level() > Level::CURRENT
            || self
                .state
                .compatibility
                .unsupported
                .iter()
                .any(|unsupported| unsupported.networks.is_none());
        if is_blind && is_cluster_scope(draft.kind) && kind != Kind::ClusterLevel {
            return Err(PrepareError::Unsupported);
        }
        // Facts describe the running build, so unknown fields are not copied into them.
        if kind == Kind::NodeFacts {
            return Ok(draft);
        }
        // A `Preserved` draft holds a whole record, and passes unchanged.
        with_body_type!(kind, Self::checked(self, draft), else Ok(draft))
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

    /// The draft by which a manager repeats the cluster's level in its own log, if that is still
    /// needed.
    pub fn level_due(&self) -> Option<Draft> {
        let level = self.state.level();
        if level > Level::CURRENT || !self.state.is_manager(self.node) {
            return None;
        }
        let own = self.store.log(self.node)?.of_kind(Kind::ClusterLevel);
        if own.filter_map(ClusterLevel::read).any(|own| own.level >= level) {
            return None;
        }
        // This build assumes the lowest level even if no manager has raised the cluster to it. Its
        // record would make the hosts that still serve a member below that level refuse it.
        let is_assumed = level == Level::LOWEST;
        if is_assumed && self.state.members_below(level).any(|member| member.id != self.node) {
            return None;
        }
        Some(ClusterLevel { level }.draft())
    }

    /// Records that a handshake with `node` succeeded.
    pub fn accepted(&mut self, node: NodeId) {
        self.clear_backoff(node);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.outdated.take().is_some() {
            peer.address = self.notes.hidden_addresses.remove(&node);
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
    }

    /// Records that a handshake with `node` was refused, because its `level` is below the
    /// cluster's.
    ///
    /// Until a handshake succeeds, this node ignores what `node` sends, and gives the data plane no
    /// address for it.
    pub fn refused_at(&mut self, node: NodeId, level: Level) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        self.notes.hidden_addresses.extend(peer.address.take().map(|address| (node, address)));
        if peer.outdated.replace(level) != Some(level) {
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
    }
}
