//! Reports a manager that lacks the file with the stored secrets and configs.

use api::types::{Problem, Project};
use codes::ProblemCode;
use gossip::ClusterState;

use super::problem;
use crate::cluster::joined::Joined;
use crate::storage::shared_directory;

pub(super) fn missing(joined: &Joined, state: &ClusterState) -> Option<Problem> {
    if !joined.is_manager() {
        return None;
    }
    let store = state.projects.values().find(|record| record.name == Project::STORE)?;
    let (_, digest) = store.releases.last_key_value()?;
    let node = state.node_name(joined.id);
    let directory = &joined.host.shared_directory;
    if shared_directory::has_release(directory, &node, Project::STORE, digest) {
        return None;
    }
    Some(problem(
        ProblemCode::SecretsMissing,
        format!("the manager {node} has no copy of the stored secrets and configs"),
        "run overlayd secret ls on a manager, which copies them",
    ))
}
