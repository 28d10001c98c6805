//! Services that have more than one backend, each with its own data.

use std::collections::BTreeSet;

use api::text::some_of;
use api::types::Problem;
use codes::ProblemCode;
use desired::Unreachable;
use gossip::ClusterState;
use gossip::service::{Ineligibility, Service};
use requests::advice::Advice;
use requests::names::full_display_name;

use super::problem::problem;

/// Reports one problem for each service that has several backends with separate data.
pub(super) fn problems(state: &ClusterState, unreachable: &Unreachable) -> Vec<Problem> {
    let mut problems = Vec::new();
    for service in state.services.values().filter(|service| service.body.spec.one_replica) {
        let backends = state.backends_of(service);
        let second = backends.iter().find_map(|backend| match backend.ineligible {
            Some(Ineligibility::Second { pinned, first }) => {
                Some((pinned, first, backend.endpoint))
            }
            _ => None,
        });
        let Some((pinned, first, second)) = second else { continue };
        let on = |endpoint: &gossip::Endpoint| {
            format!("{} on {}", full_display_name(endpoint, state), state.node_name(endpoint.node))
        };
        let name = service.name();
        let node = state.node_name(second.node);
        let several = allow_several(state, service);
        let again = if state.drained.contains(&pinned.id) {
            format!("overlayd node drain --undo {}", state.node_name(pinned.id))
        } else {
            "start it there again".to_owned()
        };
        let (what, hint) = match first.filter(|first| !unreachable.has(first)) {
            Some(first) => (
                format!("{} gets all traffic, and {} gets none", on(first), on(second)),
                format!("stop the replica whose data you do not need; or, {several}"),
            ),
            None => (
                format!(
                    "it has no backend on {}, where its data is, and {} gets no traffic",
                    state.node_name(pinned.id),
                    on(second)
                ),
                format!(
                    "{again}; or, if the data on {node} is what you want: overlayd service move {name} {node}; or, {several}"
                ),
            ),
        };
        let what = format!("service {name} should have one replica: {what}");
        problems.push(
            problem(ProblemCode::ServiceSecondReplica, what, &hint)
                .subject(format!("service/{name}")),
        );
    }
    problems.extend(split_data(state));
    problems
}

/// Services that balance connections across the bind mounts of several hosts.
fn split_data(state: &ClusterState) -> impl Iterator<Item = Problem> {
    state.services.values().filter(|service| service.body.spec.host_data).filter_map(|service| {
        // Include starting and unhealthy backends, which get traffic as soon as they become
        // healthy.
        let serving = state.backends_of(service).into_iter().filter(|backend| {
            use Ineligibility::{Starting, Unhealthy};
            matches!(backend.ineligible, None | Some(Starting | Unhealthy { .. }))
        });
        let nodes: BTreeSet<_> = serving.map(|backend| backend.endpoint.node).collect();
        if nodes.len() < 2 {
            return None;
        }
        let name = service.name();
        let hosts = some_of(&state.node_names(nodes));
        let what = format!(
            "service {name} has a writable bind mount and is load-balanced across {hosts}, each with its own data"
        );
        let several = allow_several(state, service);
        let hint = format!("keep it on one host, and set `deploy: {{replicas: 1}}`; or, {several}");
        Some(problem(ProblemCode::ServiceSplitData, what, &hint).subject(format!("service/{name}")))
    })
}

fn allow_several(state: &ClusterState, service: &Service) -> String {
    format!(
        "if the service supports several replicas, set `deploy: {{replicas: 2}}` in its file and \
         run {}",
        Advice::for_service(state, service).update_command()
    )
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;
    use gossip::service::Selector;

    use super::*;

    #[test]
    fn host_data_is_reported_only_while_several_hosts_serve_it() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let db = cluster.service(0, app, "db", "10.0.0.100");
        let spec = &mut cluster.state.services.get_mut(&db).expect("created").body.spec;
        spec.select = ["db1", "db2", "db3"].map(Selector::name).into();
        spec.host_data = true;
        cluster.endpoint(0, app, "db1", "10.0.0.2");
        cluster.endpoint(0, app, "db2", "10.0.0.3");
        assert_eq!(split_data(&cluster.state).count(), 0);
        cluster.endpoint(1, app, "db3", "10.0.0.4");
        assert_eq!(split_data(&cluster.state).count(), 1);
        let drained = cluster.node(1);
        cluster.state.drained.insert(drained);
        assert_eq!(split_data(&cluster.state).count(), 0);
    }

    #[test]
    fn second_replica_gets_traffic_only_while_a_member_has_a_standby() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        for (node, address) in [(0, "10.0.0.2"), (1, "10.0.0.3")] {
            let id = cluster.endpoint(node, app, address, address);
            cluster.body(id).service = Some("web".into());
        }
        let spec = &mut cluster.state.services.get_mut(&web).expect("created").body.spec;
        spec.project = Some("shop".into());
        spec.one_replica = true;
        let node = cluster.node(2);
        let standbys = vec![gossip::Standby { node, container: "c1".into() }];
        cluster.deployment().failover = Some(gossip::Failover { standbys, ..Default::default() });
        let serving = |state: &ClusterState| {
            state.backends(web).iter().filter(|backend| backend.ineligible.is_none()).count()
        };
        assert_eq!(serving(&cluster.state), 2);

        cluster.state.nodes.remove(&node);
        assert_eq!(serving(&cluster.state), 1);
        assert_eq!(problems(&cluster.state, &Unreachable::default()).len(), 1);
    }

    #[test]
    fn containers_of_one_compose_service_on_the_pinned_node_all_serve() {
        let problems_with = |node, project| {
            let mut cluster = Cluster::new(2);
            let app = cluster.network(0, "app", "10.0.0.0/24");
            let db = cluster.service(0, app, "db", "10.0.0.100");
            cluster.state.services.get_mut(&db).expect("created").body.spec.one_replica = true;
            for (node, project, address) in [(0, "shop", "10.0.0.2"), (node, project, "10.0.0.3")] {
                let id = cluster.endpoint(node, app, address, address);
                cluster.body(id).service = Some("db".into());
                for (key, value) in
                    [(api::compose::PROJECT, project), (api::compose::SERVICE, "db")]
                {
                    cluster.body(id).labels.insert(key.into(), value.into());
                }
            }
            problems(&cluster.state, &Unreachable::default()).len()
        };
        assert_eq!(problems_with(0, "shop"), 0);
        assert_eq!(problems_with(1, "shop"), 1);
        assert_eq!(problems_with(0, "blog"), 1);
    }
}
