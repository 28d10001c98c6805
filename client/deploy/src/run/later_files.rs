//! Reads the files that a `stack rollback` undoes, and restores the network settings that they set.

use api::error::Failure;
use api::types::{ApplyRequest, ReleaseId, Run, RunOperation, RunOutcome};

use super::cluster::Cluster;
use super::store::ReleaseStore;
use crate::release::network_settings::{self, LaterFiles};
use crate::release::{Manifest, Replay};

/// Completes the `request` of a rollback. `manifests` are those of the project's releases. With
/// `has_deviations`, containers show that a run did not finish.
pub(super) async fn restore_network_settings(
    cluster: &Cluster<'_>,
    store: ReleaseStore<'_>,
    replay: &Replay,
    manifests: &[Option<Manifest>],
    has_deviations: bool,
    request: &mut ApplyRequest,
) -> Result<(), Failure> {
    let state = &replay.based_on;
    let runs = state.history.iter().flat_map(|history| history.runs.iter().rev());
    let is_restart = |run: &&Run| run.operation == RunOperation::Update && run.target.is_none();
    let unfinished = runs
        .filter(|run| !is_restart(run))
        .take_while(|run| run.outcome != RunOutcome::Succeeded)
        .filter(|run| run.outcome != RunOutcome::RolledBack)
        .filter_map(|run| {
            Some(ReleaseId { number: run.target?, digest: run.unfinished_release.clone()? })
        });
    let unfinished = store.manifests(&Vec::from_iter(unfinished)).await;
    let position = state.releases.partition_point(|id| id.number <= replay.number());
    let is_incomplete = has_deviations && unfinished.is_empty();
    let mut later = LaterFiles { networks: Vec::new(), is_incomplete };
    for manifest in manifests.iter().skip(position).chain(&unfinished) {
        match manifest.as_ref().and_then(|manifest| manifest.stack(cluster.project).ok()) {
            Some(stack) => later.networks.extend(stack.to_request().networks),
            None => later.is_incomplete = true,
        }
    }
    let existing = cluster.retry(|| cluster.agent.networks()).await?;
    let saved = &replay.release.manifest.networks;
    for notice in network_settings::restore(request, saved, &later, &existing) {
        cluster.output.notice(&notice);
    }
    Ok(())
}
