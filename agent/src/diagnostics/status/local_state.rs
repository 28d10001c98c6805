//! Endpoints that were disconnected because of an old disk, or a lost or damaged `local` file.

use std::collections::BTreeMap;

use api::types::Status;
use codes::ProblemCode;
use gossip::{ClusterState, NodeId};
use requests::names::full_name;

use super::problem::problem;
use crate::state::Agent;

/// Adds the disconnected endpoints that have not been started again.
pub(super) fn report(status: &mut Status, agent: &Agent, own: NodeId, state: &ClusterState) {
    agent.lost_endpoints.send_if_modified(|lost| {
        let before = lost.len();
        if before > 0 {
            for endpoint in state.endpoints.values().filter(|endpoint| endpoint.node == own) {
                lost.remove(&full_name(endpoint, state));
            }
        }
        lost.len() != before
    });
    let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, reason) in agent.lost_endpoints.borrow().iter() {
        by_reason.entry(reason.clone()).or_default().push(name.clone());
    }
    for (reason, names) in by_reason {
        let message = format!("endpoints were disconnected because {reason}: {}", names.join(", "));
        let hint = "restart their containers or commands; restarting the agent clears this problem";
        status.problems.push(problem(ProblemCode::EndpointsLost, message, hint));
    }
}
