//! Derives the events of standbys from two consecutive reports of their node.

use gossip::{ClusterState, Deployment, Node, Standby, StandbyState};
use types::Diff as _;

use crate::cluster::events::entry::{Entry, Origin};

/// The events of the standbys that a deployment lists on this node. A node can therefore cause no
/// event about any other service.
pub(super) fn entries<'a>(
    state: &'a ClusterState,
    old: &'a Node,
    new: &'a Node,
) -> impl Iterator<Item = Entry> {
    let changed = old.reports.failover.standbys.changed(&new.reports.failover.standbys);
    changed.filter_map(move |(container, [before, after])| {
        let action = match (before, after?) {
            (_, StandbyState::Running) => "started",
            (_, StandbyState::Failed | StandbyState::OtherNetworks) => "failed",
            (_, StandbyState::Missing) => "missing",
            (Some(StandbyState::Running), _) => "stopped",
            (_, StandbyState::Idle | StandbyState::NoAddress) => return None,
        };
        let standby = Standby { node: new.id, container: container.clone() };
        let lists_it = |deployment: &&Deployment| deployment.standbys().contains(&standby);
        let Deployment { project, service, .. } = state.deployments.values().find(lists_it)?;
        let entry = Entry::new("standby", format!("{project}_{service}"), action)
            .detail(format!("{container} on {}", state.node_name(new.id)));
        Some(entry.origin(Origin::node(new.id)).recurring(format!("{} {container}", new.id)))
    })
}
