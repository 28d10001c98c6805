//! Consequences of a lost or damaged `local` file.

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
    let lost: Vec<_> = agent.lost_endpoints.borrow().iter().cloned().collect();
    if !lost.is_empty() {
        let message = format!(
            "endpoints were disconnected because they were missing from {}: {}",
            agent.data_dir.local().display(),
            lost.join(", ")
        );
        let hint = "restart their containers or commands; restarting the agent clears this problem";
        status.problems.push(problem(ProblemCode::EndpointsLost, message, hint));
    }
}
