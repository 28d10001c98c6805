//! Finds the members without Docker, such as machines that only join the networks. Commands leave
//! them out.
//!
//! A stopped Docker may have volumes that no record shows, so the agent must report that Docker is
//! absent. A node that the records give a container or data is still a host with a broken Docker,
//! and so is any node in doubt. The agent of a node that is down cannot be asked, so deployments
//! keep its last answer in a node label.

use std::collections::BTreeSet;
use std::time::Duration;

use api::error::Failure;
use api::names::check_project_name;
use api::types::{DataMoves, Deployment, Node, NodeLabelsRequest};
use tokio::time::timeout;

use super::cluster::Cluster;
use crate::concurrent::join_all;

/// The node label that has the value [`NONE`] for a member without Docker.
const DOCKER_LABEL: &str = "overlayd.docker";
const NONE: &str = "none";
/// An agent without Docker responds at once.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The names of the members without Docker among the `nodes`. One that `is_down` is not asked.
pub(super) async fn find(
    cluster: &Cluster<'_>,
    nodes: &[Node],
    is_down: impl Fn(&Node) -> bool,
) -> Result<BTreeSet<String>, Failure> {
    let records = cluster.retry(|| cluster.agent.deployments()).await?;
    let unused = nodes.iter().filter(|node| !records.iter().any(|own| uses(own, &node.name)));
    let answers = unused.map(async |node| {
        let lacks_docker =
            if is_down(node) { is_labelled(node) } else { reports_no_docker(cluster, node).await };
        lacks_docker.then(|| node.name.clone())
    });
    let mut found = BTreeSet::from_iter(join_all(answers).await.into_iter().flatten());
    let mut projects = BTreeSet::from_iter(records.iter().map(|record| record.project.as_str()));
    // The lock of a prune and the store of secrets have names that no project can have.
    if check_project_name(cluster.project).is_ok() {
        projects.insert(cluster.project);
    }
    for project in projects {
        if !found.is_empty() {
            found = &found - &other_traces(cluster, project).await?;
        }
    }
    Ok(found)
}

/// Labels the `dockerless` ones of the `nodes`, and removes the label from the others.
pub(super) async fn update_labels(
    cluster: &Cluster<'_>,
    nodes: &[Node],
    dockerless: &BTreeSet<String>,
) {
    for node in nodes {
        let mut request = NodeLabelsRequest::default();
        let lacks_docker = dockerless.contains(&node.name);
        if lacks_docker && !is_labelled(node) {
            request.add.insert(DOCKER_LABEL.into(), NONE.into());
        } else if !lacks_docker && is_labelled(node) {
            request.remove.insert(DOCKER_LABEL.into());
        } else {
            continue;
        }
        // The label matters only once the node is down, and the next deployment tries again.
        let _ = timeout(AGENT_TIMEOUT, cluster.agent.label_node(&node.id, &request)).await;
    }
}

fn is_labelled(node: &Node) -> bool {
    node.labels.get(DOCKER_LABEL).is_some_and(|value| value == NONE)
}

async fn reports_no_docker(cluster: &Cluster<'_>, node: &Node) -> bool {
    let answer = timeout(AGENT_TIMEOUT, cluster.agent.docker_daemon(&node.name)).await;
    matches!(answer, Ok(Ok(daemon)) if daemon.absent)
}

/// Whether a service has, or may have left, a container or data on `node`.
fn uses(record: &Deployment, node: &str) -> bool {
    let mut standbys = record.failover.iter().flat_map(|failover| &failover.standbys);
    record.nodes.contains_key(node)
        || record.data.contains_key(node)
        || record.containers.contains_key(node)
        || record.replaced.contains(node)
        || record.replaced_containers.contains_key(node)
        || standbys.any(|standby| standby.node == node)
}

/// The nodes with a project's moved volumes. For the command's own project, also those with pins or
/// with containers that no deployment has recorded, such as those of plain Compose.
async fn other_traces(cluster: &Cluster<'_>, project: &str) -> Result<BTreeSet<String>, Failure> {
    let state = cluster.retry(|| cluster.agent.project(project)).await?;
    let DataMoves { old, incomplete, pending, unclaimed, .. } = state.moves;
    let mut nodes = BTreeSet::from_iter(old.into_keys().chain(incomplete.into_keys()));
    nodes.extend(pending.map(|pending| pending.to));
    nodes.extend(unclaimed.into_iter().map(|volume| volume.node));
    for definition in state.services.iter().filter(|_| project == cluster.project) {
        let Some(detail) = cluster.service(&definition.name).await? else { continue };
        let containers = detail.serving.into_iter().filter(|backend| backend.container.is_some());
        nodes.extend(containers.map(|backend| backend.node));
        nodes.extend(detail.service.home);
    }
    Ok(nodes)
}
