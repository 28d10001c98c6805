//! Reads what the cluster knows about a stack after `apply`, which decides the remaining steps.

use std::collections::{BTreeMap, BTreeSet};

use api::client::{Client, ClientError};
use api::compose::{PROJECT, SERVICE};
use api::types::{Change, Endpoint, NetworkState, Service, Status, WaitRequest};
use codes::ProblemCode;
use compose::Stack;

/// The state of one project.
#[derive(Default)]
pub(super) struct Observed {
    /// The changes that `apply` has just made.
    pub(super) changes: Vec<Change>,
    pub(super) services: Vec<Service>,
    /// The names of its networks.
    pub(super) networks: Vec<String>,
    /// The endpoints of its running containers.
    pub(super) endpoints: Vec<Endpoint>,
    /// For each node, the networks of the stack that its Docker has as host-local networks.
    pub(super) local_networks: BTreeMap<String, BTreeSet<String>>,
    /// Whether networks are new, and some node could not be asked for its host-local ones.
    pub(super) has_unchecked_nodes: bool,
}

impl Observed {
    pub(super) async fn read(
        client: &Client,
        stack: &Stack,
        changes: Vec<Change>,
    ) -> Result<Self, ClientError> {
        let project = Some(&stack.project);
        let mut services = client.services().await?;
        services.retain(|service| service.project.as_ref() == project);
        let mut endpoints = client.endpoints(false).await?;
        endpoints.retain(|endpoint| endpoint.labels.get(PROJECT) == project);
        let mut networks = client.networks().await?;
        networks.retain(|n| n.labels.get(PROJECT) == project && n.state() == NetworkState::Active);
        let networks = networks.into_iter().map(|network| network.name).collect();
        let mut observed = Self { changes, services, networks, endpoints, ..Self::default() };
        if stack.containers.is_empty() {
            return Ok(observed);
        }
        let is_new =
            observed.changes.iter().any(|c| c.subject == "network" && c.action == "create");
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
        // The cluster's status queries every node.
        let status = if !observed.is_deployed(stack)
            && let Ok(status) = client.cluster_status().await
        {
            status
        } else {
            client.status().await?
        };
        observed.has_unchecked_nodes = is_new && !covers_all_nodes(&status);
        observed.local_networks = local_networks(stack, &status);
        Ok(observed)
    }

    /// Whether nothing has changed, and every service but the jobs runs on the cluster's networks.
    pub(super) fn is_deployed(&self, stack: &Stack) -> bool {
        let running: BTreeSet<_> =
            self.endpoints.iter().filter_map(|endpoint| endpoint.labels.get(SERVICE)).collect();
        let mut servers = stack.containers.difference(&stack.startup.lifecycle.jobs);
        self.changes.is_empty() && servers.all(|key| running.contains(key))
    }
}

fn covers_all_nodes(status: &Status) -> bool {
    match &status.cluster_problems {
        Some(others) => others.unreachable.is_empty() && others.not_asked.is_empty(),
        None => status.members.alive + status.members.suspect + status.members.down <= 1,
    }
}

fn local_networks(stack: &Stack, status: &Status) -> BTreeMap<String, BTreeSet<String>> {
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
