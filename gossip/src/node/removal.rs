//! Reacts to removals and demotions: detects that this node is no longer a member, and readmits
//! workers whose admission became invalid.

use std::time::{Duration, Instant};

use tracing::warn;
use types::{Diff, NodeId};

use super::Node;
use super::interface::Output;
use super::writing::Admission;
use crate::body::Role;
use crate::state::ClusterState;

impl Node {
    /// Detects that this node is no longer a member. Its own removal takes effect at once. If its
    /// admission is invalid because its issuer was removed or demoted, other managers first get
    /// [`READMISSION_GRACE`] to admit it again.
    pub(super) fn follow_removal(&mut self, now: Instant) {
        let me = self.id();
        let state = &self.state;
        if self.removed.is_some() {
            return;
        }
        if state.nodes.contains_key(&me) {
            self.orphaned = None;
            return;
        }
        let since = *self.orphaned.get_or_insert(now);
        let issuers = &self.hello.verified.issuers;
        let with = || {
            let issuer = *issuers.iter().find(|issuer| state.is_silenced(**issuer))?;
            let name = state.node_name(issuer);
            Some(match removed_by(state, issuer) {
                Some(by) => format!("{by}, together with {name}, which had admitted it"),
                None => {
                    let by = state.nodes.get(&issuer)?.demoted_by.iter().copied();
                    let by = state.node_names(by).join(", ");
                    format!("{by}, which demoted {name} before {name} admitted this node")
                }
            })
        };
        let by = own_removal_cause(state, me)
            .or_else(|| with().filter(|_| now >= since + READMISSION_GRACE));
        if let Some(by) = by {
            warn!(%by, "this node was removed from its cluster");
            self.removed = Some(by.clone());
            self.outputs.push_back(Output::Removed(by));
        }
    }

    /// On a manager, readmits the workers that have just lost their membership because their issuer
    /// was removed or demoted by a manager that did not know of their admission yet.
    pub(super) fn readmit(&mut self, before: &ClusterState) {
        let state = self.state.clone();
        if state.nodes.get(&self.id()).is_none_or(|me| me.role != Role::Manager) {
            return;
        }
        let just_silenced = |node| state.is_silenced(node) && !before.is_silenced(node);
        for (_, entries) in before.nodes.changed(&state.nodes) {
            if let [Some(node), None] = entries
                && node.role == Role::Worker
                && !state.is_removed(node.id)
                && let Some((by, via)) = node.admitted_by
                && just_silenced(by)
            {
                self.writes.readmit(Admission::Direct { key: node.key, role: node.role, via });
            }
        }
    }
}

/// The names of the nodes that removed `node`, or `None` if it was not removed.
fn removed_by(state: &ClusterState, node: NodeId) -> Option<String> {
    let removed = state.removed.get(&node)?;
    Some(state.node_names(removed.by.iter().copied()).join(", "))
}

/// As [`removed_by`] for this node, which may also have left by itself.
pub(super) fn own_removal_cause(state: &ClusterState, me: NodeId) -> Option<String> {
    if state.retired.nodes.contains(&me) {
        return Some("a manager".into());
    }
    let has_left = state.removed.get(&me)?.by.contains(&me);
    if has_left { Some("its own request".into()) } else { removed_by(state, me) }
}

/// How long other managers have to readmit a node whose issuer was removed.
const READMISSION_GRACE: Duration = Duration::from_secs(5);
