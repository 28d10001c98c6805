//! The crashes that nodes report about their deployed containers.

use std::collections::{BTreeMap, BTreeSet};

use api::types::Crash;
use gossip::{ClusterState, Deployment, NodeId};

/// The API form of a crash.
pub fn describe(crash: gossip::Crash) -> Crash {
    Crash { exit_code: crash.exit_code, oom_killed: crash.is_out_of_memory }
}

/// The full names of the services that have a replica or a standby on `node`.
pub fn services_on(state: &ClusterState, node: NodeId) -> BTreeSet<String> {
    let here = state.deployments.values().filter(|record| {
        record.nodes.contains_key(&node) || record.container_ids().any(|(host, _)| host == node)
    });
    here.map(|record| format!("{}_{}", record.project, record.service)).collect()
}

/// The last crash of each of a project's listed containers, by short ID.
pub(crate) fn in_project(state: &ClusterState, project: &str) -> BTreeMap<String, Crash> {
    let records = state.deployments.values().filter(|record| record.project == project);
    let crashes = records.flat_map(Deployment::container_ids).filter_map(|(node, id)| {
        let crash = state.nodes.get(&node)?.reports.failover.crashes.get(id)?;
        Some((id.to_owned(), describe(*crash)))
    });
    crashes.collect()
}
