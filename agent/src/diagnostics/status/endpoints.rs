//! Endpoints that are not up.

use api::types::Problem;
use codes::ProblemCode;
use desired::addresses::claim_states;
use gossip::{ClusterState, NodeId};
use requests::names::full_name;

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
        let Some(standing) = claims.get(&endpoint.body.id) else { continue };
        let own = left_out.get(&endpoint.body.id).filter(|_| endpoint.node == this);
        let (word, detail) = match (standing.shown(state, endpoint), own) {
            (("up", None), Some(reason)) => ("failed", Some(reason.clone())),
            (shown, _) => shown,
        };
        let code = match word {
            "up" => continue,
            "conflicted" if serves_with_its_namesake(state, endpoint) => continue,
            "conflicted" => ProblemCode::EndpointConflicted,
            "replaced" => ProblemCode::EndpointReplaced,
            "pending" => ProblemCode::EndpointPending,
            "contested" => ProblemCode::EndpointContested,
            _ => ProblemCode::EndpointFailed,
        };
        let name = full_name(endpoint, state);
        let detail = detail.map_or_else(String::new, |detail| format!(": {detail}"));
        let message = format!("endpoint {name} is {word}{detail}");
        let hint = format!("overlayd endpoint inspect {}", endpoint.body.id.short());
        problems.push(problem(code, message, &hint).subject(format!("endpoint/{name}")));
    }
}

/// Whether an endpoint lost its name to another backend of the same service, as when hosts run the
/// same Compose file. That is harmless, because clients use the service's name.
fn serves_with_its_namesake(state: &ClusterState, endpoint: &gossip::Endpoint) -> bool {
    let holder = endpoint.conflict.and_then(|holder| state.endpoints.get(&holder));
    let service = endpoint.body.service.as_ref();
    service.is_some() && holder.is_some_and(|holder| holder.body.service.as_ref() == service)
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn equal_names_are_no_problem_where_both_serve_one_service() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ids = [(0, "10.0.0.2"), (1, "10.0.0.3")];
        let [holder, other] = ids.map(|(n, ip)| cluster.endpoint(n, app, "shop_web_1", ip));
        let mut serves = |service: [Option<&str>; 2]| {
            for (id, service) in [holder, other].into_iter().zip(service) {
                cluster.body(id).service = service.map(str::to_owned);
                cluster.edit(id).conflict = (id == other).then_some(holder);
            }
            serves_with_its_namesake(&cluster.state, &cluster.state.endpoints[&other])
        };
        assert!(serves([Some("shop_web"); 2]));
        assert!(!serves([Some("shop_web"), Some("blog_web")]));
        assert!(!serves([None, None]));
    }
}
