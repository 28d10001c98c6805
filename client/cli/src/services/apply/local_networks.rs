//! Finds the host-local networks that have the name of one of a stack's networks. Docker Compose
//! creates them if it runs before `apply`, and keeps using them.

use std::collections::{BTreeMap, BTreeSet};

use api::client::{Client, ClientError};
use api::compose::{PROJECT, SERVICE};
use api::types::{Change, Status, WaitRequest};
use codes::ProblemCode;
use compose::Stack;

/// The host-local networks that a stack's containers would use in place of the cluster's.
#[derive(Default)]
pub(super) struct LocalNetworks {
    /// Their names, by node.
    pub(super) by_node: BTreeMap<String, BTreeSet<String>>,
    /// Whether networks are new, and some node could not be asked.
    pub(super) has_unchecked_nodes: bool,
}

impl LocalNetworks {
    /// Asks the nodes, after `apply` has made `changes`.
    pub(super) async fn find(
        client: &Client,
        stack: &Stack,
        changes: &[Change],
    ) -> Result<Self, ClientError> {
        if stack.containers.is_empty() {
            return Ok(Self::default());
        }
        let is_new =
            changes.iter().any(|change| change.subject == "network" && change.action == "create");
        if is_new {
            // A node reports a name conflict only once it has the new network. A busy cluster may
            // not converge in time, and is then asked anyway.
            let wait = WaitRequest {
                converged: true,
                reachable: true,
                timeout_seconds: Some(2),
                ..WaitRequest::default()
            };
            let _ = client.wait(&wait).await;
        }
        // The cluster's status queries every node, so a deployed stack does without it.
        let is_deployed = changes.is_empty() && all_servers_run(client, stack).await?;
        let status = if !is_deployed && let Ok(status) = client.cluster_status().await {
            status
        } else {
            client.status().await?
        };
        Ok(Self {
            by_node: name_conflicts(stack, &status),
            has_unchecked_nodes: is_new && !covers_all_nodes(&status),
        })
    }
}

/// Whether every service but the jobs has a container on the cluster's networks.
async fn all_servers_run(client: &Client, stack: &Stack) -> Result<bool, ClientError> {
    let mut endpoints = client.endpoints(false).await?;
    endpoints.retain(|endpoint| endpoint.labels.get(PROJECT) == Some(&stack.project));
    let running: BTreeSet<_> =
        endpoints.iter().filter_map(|endpoint| endpoint.labels.get(SERVICE)).collect();
    let mut servers = stack.containers.difference(&stack.startup.lifecycle.jobs);
    Ok(servers.all(|key| running.contains(key)))
}

fn covers_all_nodes(status: &Status) -> bool {
    match &status.cluster_problems {
        Some(others) => others.unreachable.is_empty() && others.not_asked.is_empty(),
        None => status.members.alive + status.members.suspect + status.members.down <= 1,
    }
}

fn name_conflicts(stack: &Stack, status: &Status) -> BTreeMap<String, BTreeSet<String>> {
    let used = stack.services.values().flat_map(|service| service.networks.keys());
    let used: BTreeSet<_> = used.map(String::as_str).collect();
    let this_node: Vec<_> = status.node.iter().map(|node| node.name.clone()).collect();
    let own = status.problems.iter().map(|problem| (problem, &this_node));
    let others = status.cluster_problems.iter().flat_map(|others| &others.problems);
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (problem, nodes) in own.chain(others.map(|shared| (&shared.problem, &shared.nodes))) {
        if problem.code == ProblemCode::DockerNameTaken.as_str()
            && let Some(name) = problem.subject.as_ref().and_then(|s| s.strip_prefix("network/"))
            && used.contains(name)
        {
            for node in nodes {
                found.entry(node.clone()).or_default().insert(name.to_owned());
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use api::types::{ClusterProblems, Endpoint, Problem, SharedProblem};
    use axum::routing::get;
    use axum::{Json, Router};
    use compose::{Request, Source, read};

    use super::*;
    use crate::fixtures;

    /// Whether the conflict that only h2 reports is found while the `running` services run.
    async fn finds_remote_conflict(running: &[&str], changes: &[Change]) -> bool {
        let text = "name: shop
services: {web: {image: x}, db: {image: x}, job: {image: x, restart: 'no'}}";
        let files = vec![Source { name: "shop.yaml".into(), text: text.into() }];
        let stack = read(&Request { files, ..Request::default() }).expect("a good stack").stack;
        let endpoints = Vec::from_iter(running.iter().map(|&key| Endpoint {
            labels: [(PROJECT.into(), "shop".into()), (SERVICE.into(), key.into())].into(),
            ..fixtures::endpoints().remove(0)
        }));
        let problem = Problem {
            code: ProblemCode::DockerNameTaken.as_str().into(),
            subject: Some("network/shop_default".into()),
            ..Problem::default()
        };
        let problems = vec![SharedProblem { problem, nodes: vec!["h2".into()] }];
        let cluster_problems = Some(ClusterProblems { problems, ..ClusterProblems::default() });
        let status = Status { cluster_problems, ..fixtures::status() };
        let agent = api::testing::serve(
            Router::new()
                .route("/v1/endpoints", get(|| async { Json(endpoints) }))
                .route("/v1/status", get(|| async { Json(fixtures::status()) }))
                .route("/v1/status/cluster", get(|| async { Json(status) })),
        );
        let found = LocalNetworks::find(&Client::new(&agent.socket), &stack, changes).await;
        found.expect("the agent responds").by_node.contains_key("h2")
    }

    #[tokio::test]
    async fn other_hosts_are_asked_unless_nothing_has_changed_and_all_servers_run() {
        assert!(finds_remote_conflict(&["web"], &[]).await);
        assert!(!finds_remote_conflict(&["web", "db"], &[]).await);
        assert!(finds_remote_conflict(&["web", "db"], &fixtures::applied().changes[..1]).await);
    }
}
