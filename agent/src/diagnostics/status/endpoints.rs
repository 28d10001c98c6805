//! Endpoints that are not up.

use api::types::{EndpointState, Problem};
use codes::ProblemCode;
use desired::addresses::claim_states;
use gossip::{ClusterState, NodeId};
use requests::names::{full_display_name, full_name};

use super::problem::problem;
use crate::dataplane::reconcile::ReconcileStatus;

/// Reports each endpoint in the cluster that is not up. `pass` is the last reconcile pass of node
/// `this`.
pub(super) fn problems(
    problems: &mut Vec<Problem>,
    state: &ClusterState,
    this: NodeId,
    pass: &ReconcileStatus,
) {
    let claims = claim_states(state);
    let left_out = &pass.left_out;
    for endpoint in state.endpoints.values() {
        let Some(claim_state) = claims.get(&endpoint.body.id) else { continue };
        let own = left_out.get(&endpoint.body.id).filter(|_| endpoint.node == this);
        let (word, detail) = match (claim_state.shown(state, endpoint), own) {
            ((EndpointState::Up, None), Some(reason)) => {
                (EndpointState::Failed, Some(reason.clone()))
            }
            (shown, _) => shown,
        };
        let code = match word {
            EndpointState::Up => continue,
            EndpointState::Conflicted => ProblemCode::EndpointConflicted,
            EndpointState::Replaced => ProblemCode::EndpointReplaced,
            EndpointState::Pending => ProblemCode::EndpointPending,
            EndpointState::Contested => ProblemCode::EndpointContested,
            _ => ProblemCode::EndpointFailed,
        };
        let name = full_display_name(endpoint, state);
        let detail = detail.map_or_else(String::new, |detail| format!(": {detail}"));
        let message = format!("endpoint {name} is {word}{detail}");
        let hint = format!("overlayd endpoint inspect {}", endpoint.body.id.short());
        let subject = format!("endpoint/{}", full_name(endpoint, state));
        problems.push(problem(code, message, &hint).subject(subject));
    }
}
