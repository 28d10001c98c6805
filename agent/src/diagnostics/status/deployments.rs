//! Services that run fewer containers than were deployed.

use std::collections::BTreeMap;

use api::text::{millis, some_of};
use api::types::Problem;
use codes::ProblemCode;
use desired::Unreachable;
use gossip::{ClusterState, Deployment};
use requests::advice::Advice;
use requests::deployments::{Shortfall, shortfall};

use super::problem::problem;

/// Reports one problem for each deployment that lacks replicas.
pub(super) fn problems(state: &ClusterState, unreachable: &Unreachable) -> Vec<Problem> {
    let services: BTreeMap<_, _> =
        state.services.values().map(|service| (service.name(), service)).collect();
    let report = |deployment: &Deployment| {
        let Deployment { project, service, replicas, data, .. } = deployment;
        let name = format!("{project}_{service}");
        let Shortfall { missing, nodes } =
            shortfall(state, unreachable, deployment, services.get(&name).copied());
        if missing == 0 {
            return None;
        }
        let mut what = format!("service {name} is missing {missing} of {replicas} replicas");
        let advice = Advice::new(state, project);
        let mut hint = advice.repair();
        if nodes.iter().any(|node| data.contains_key(node) && unreachable.nodes.contains(node)) {
            hint = format!("bring back the host that has its data; then, if needed, {hint}");
        } else if let Some(failover) = &deployment.failover {
            let delay = millis(failover.delay_ms);
            hint = if failover.updating {
                format!("an update is unfinished; if it was interrupted, {hint}")
            } else {
                format!(
                    "idle standbys start after {delay}; if overlayd service ps {name} shows too few, {hint}"
                )
            };
        } else if data.is_empty() && !advice.is_swarm() {
            // The records do not show whether `failover` suits the service. A Swarm stack's
            // services have it wherever it does.
            hint += "; docs/reference/failover.md says which services can have standbys";
        }
        if !nodes.is_empty() {
            what = format!("{what}, on {}", some_of(&state.node_names(nodes)));
        }
        Some(problem(ProblemCode::ReplicasMissing, what, &hint).subject(format!("service/{name}")))
    };
    state.deployments.values().filter_map(report).collect()
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn unreachable_and_replaced_containers_are_missing() {
        let mut cluster = Cluster::new(2);
        let (near, far) = (cluster.node(0), cluster.node(1));
        cluster.deployment().replicas = 2;
        cluster.deployment().nodes = [(near, 1), (far, 1)].into();
        let up = Unreachable::default();
        let down = Unreachable { nodes: [far].into(), ..Unreachable::default() };
        let shown = |cluster: &Cluster, unreachable: &Unreachable| -> String {
            problems(&cluster.state, unreachable)
                .into_iter()
                .map(|problem| problem.message)
                .collect()
        };
        let missing = "service shop_web is missing 1 of 2 replicas, on host1";
        assert_eq!([shown(&cluster, &up), shown(&cluster, &down)], ["", missing]);

        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        cluster.state.services.get_mut(&web).expect("made").body.spec.project = Some("shop".into());
        for (host, address) in [(0, "10.0.0.2"), (1, "10.0.0.3")] {
            let id = cluster.endpoint(host, app, "shop-web-1", address);
            cluster.body(id).service = Some("web".into());
            cluster.label_as_deployed(id);
        }
        assert_eq!([shown(&cluster, &up), shown(&cluster, &down)], ["", missing]);
        cluster.deployment().replaced.insert(far);
        assert_eq!(shown(&cluster, &up), missing);
        let listed = requests::services::list(&cluster.state, &up).remove(0);
        assert_eq!((listed.replicas, listed.missing), (Some(2), 1));
    }

    #[test]
    fn the_hint_depends_on_standbys_and_data() {
        let mut cluster = Cluster::new(2);
        let far = cluster.node(1);
        cluster.deployment().replicas = 1;
        cluster.deployment().nodes = [(far, 1)].into();
        let down = Unreachable { nodes: [far].into(), ..Unreachable::default() };
        let failover = |updating| Some(gossip::Failover { updating, ..Default::default() });
        for (failover, data, expected) in [
            (None, None, "which services can have standbys"),
            (None, Some((far, "/data".into())), "bring back the host that has its data"),
            (failover(false), None, "idle standbys start"),
            (failover(true), None, "an update is unfinished"),
        ] {
            cluster.deployment().failover = failover;
            cluster.deployment().data = data.into_iter().collect();
            let hint = problems(&cluster.state, &down).remove(0).hint.expect("a hint");
            assert!(hint.contains(expected), "{hint}");
        }
    }
}
