//! Replaces the IDs of recreated containers in the deployments. Only a deployer may write a
//! deployment, so a node reports the new IDs of its containers instead.

use std::collections::BTreeMap;

use types::NodeId;

use crate::body::Deployment;
use crate::state::ClusterState;

/// The recorded deployments with the current IDs of their containers.
pub(super) fn deployments(state: &ClusterState) -> BTreeMap<Vec<u8>, Deployment> {
    let mut deployments = (*state.recorded_deployments).clone();
    for (recorded, current) in state.recorded_deployments.values().zip(deployments.values_mut()) {
        for (node, old) in recorded.container_ids() {
            let Some(member) = state.nodes.get(&node) else { continue };
            if let Some(new) = member.reports.failover.recreated.get(old)
                && is_unused_id(current, new)
            {
                replace(current, node, old, new);
            }
        }
    }
    deployments
}

/// A node must not take over the entry of another node's container.
fn is_unused_id(deployment: &Deployment, id: &str) -> bool {
    id.len() == SHORT_ID_LENGTH
        && id.bytes().all(|byte| byte.is_ascii_hexdigit())
        && deployment.container_ids().all(|(_, other)| other != id)
        && deployment.job_versions.iter().all(|version| !version.tasks.contains_key(id))
}

fn replace(deployment: &mut Deployment, node: NodeId, old: &str, new: &str) {
    for lists in [&mut deployment.containers, &mut deployment.replaced_containers] {
        if let Some(ids) = lists.get_mut(&node)
            && ids.remove(old)
        {
            ids.insert(new.to_owned());
        }
    }
    for standby in deployment.failover.iter_mut().flat_map(|failover| &mut failover.standbys) {
        if standby.node == node && standby.container == old {
            standby.container = new.to_owned();
        }
    }
    for version in &mut deployment.job_versions {
        if version.tasks.get(old).is_some_and(|task| task.node == Some(node))
            && let Some(task) = version.tasks.remove(old)
        {
            version.tasks.insert(new.to_owned(), task);
        }
    }
}

const SHORT_ID_LENGTH: usize = 12;
