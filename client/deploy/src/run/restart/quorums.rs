//! Finds the quorums of the services that a restart touches, without their files.

use std::collections::BTreeMap;

use api::compose::STATELESS;
use api::error::Failure;
use api::types::{Deployment, ReleaseId};

use super::selection::{Group, is_eligible};
use crate::model::{Container, MODE_LABEL, Quorum};
use crate::run::cluster::Cluster;
use crate::run::prepared::Prepared;
use crate::run::quorum::{QuorumGuard, nothing_changed};
use crate::run::store::ReleaseStore;

/// The guard of each service that has a quorum, by key.
pub(super) type Guards<'a> = BTreeMap<&'a str, QuorumGuard<'a>>;

/// Fails if the restart is certain to stop too many replicas. Only the current `release` knows a
/// service's `parallelism`, which is otherwise 1.
pub(super) async fn guards<'a>(
    cluster: &'a Cluster<'a>,
    prepared: &'a Prepared,
    groups: &[Group<'a>],
    release: Option<&ReleaseId>,
    is_ignored: bool,
) -> Result<Guards<'a>, Failure> {
    let mut services = BTreeMap::<&str, Vec<&Container>>::new();
    for container in groups.iter().flat_map(|group| group.members.iter().copied()) {
        services.entry(&container.service).or_default().push(container);
    }
    let mut guards = Guards::new();
    for (key, containers) in services {
        let record = prepared.world.deployments.get(key);
        let Some(record) = record.filter(|record| !record.data.is_empty()) else { continue };
        if containers.iter().copied().all(is_exempt) {
            continue;
        }
        let parallelism = saved_parallelism(cluster, prepared, release, key).await.unwrap_or(1);
        let Some(quorum) = Quorum::new(count_replicas(record), parallelism, is_ignored) else {
            continue;
        };
        let world = &prepared.world;
        let own = world.all_containers().filter(|container| container.service == key);
        let replicas = Vec::from_iter(own.filter(|container| is_eligible(world, container)));
        let nodes = replicas.iter().map(|container| container.node.as_str()).collect();
        let guard = QuorumGuard::new(cluster, prepared, key, quorum, nodes);
        guard.check_ahead(replicas.len(), &containers).await.map_err(nothing_changed)?;
        // The restart of a single replica repairs no other one first.
        if containers.len() == 1 {
            guard.check(&containers).await.map_err(nothing_changed)?;
        }
        guards.insert(key, guard);
    }
    Ok(guards)
}

fn is_exempt(container: &Container) -> bool {
    container.label(STATELESS).is_some()
        || container.label(MODE_LABEL).is_some_and(|mode| mode != "replicated")
}

/// The number of replicas that should run. The record of a service that may exit has no count.
fn count_replicas(record: &Deployment) -> usize {
    let placed: u32 = record.nodes.values().sum();
    let current = record.job_versions.iter().filter(|version| version.current);
    let completed = current.flat_map(|version| version.completed()).count();
    (record.replicas.max(placed) as usize).saturating_sub(completed)
}

async fn saved_parallelism(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    release: Option<&ReleaseId>,
    key: &str,
) -> Option<usize> {
    let manifest = ReleaseStore(&prepared.fleet).manifest(release?).await.ok()?;
    let stack = manifest.stack(cluster.project).ok()?;
    Some(stack.startup.deploy.get(key)?.update.parallelism)
}
