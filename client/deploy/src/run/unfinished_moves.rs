//! Records the command of a `volume move` until its services are deployed again.
//!
//! The command repeats that write while it runs. When the writes stop, `status` reports the move as
//! interrupted. They go to the project's runs, where a late one cannot undo the move's commit.

use std::convert::Infallible;

use api::error::Failure;
use api::types::RunHistory;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::journal::{OPTIONAL_TIMEOUT, update};
use super::prepared::Prepared;
use crate::model::{MoveOptions, ServiceName};

/// Runs `execution`, which carries out a plan. `moving` is set if the command is `volume move`.
pub(super) async fn track(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    moving: Option<&MoveOptions>,
    execution: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    if moving.is_none() && prepared.history.unfinished_moves.is_empty() {
        return execution.await;
    }
    let plans = prepared.plan.waves.iter().flatten();
    let services = Vec::from_iter(plans.map(|plan| ServiceName::new(&plan.key)));
    let result = match moving {
        Some(options) => {
            let begin = |history: &mut RunHistory| {
                let entries = services.iter().map(|name| (name.to_string(), options.command()));
                history.unfinished_moves.extend(entries);
            };
            let history = update(cluster, prepared.history.clone(), begin).await?;
            // cancel-safe: a late renewal names an outdated revision, and is ignored
            tokio::select! {
                biased;
                result = execution => result,
                never = renew(cluster, history) => match never {},
            }
        }
        None => execution.await,
    };
    // Another command that fails may have left the services as the interrupted move did.
    if result.is_ok() || moving.is_some() {
        // If this fails, `status` names a command that finds nothing left to do.
        let _ = timeout(OPTIONAL_TIMEOUT, forget_finished(cluster, &services)).await;
    }
    result
}

async fn renew(cluster: &Cluster<'_>, mut history: RunHistory) -> Infallible {
    // Below protocol level 7, nothing was stored.
    while !history.unfinished_moves.is_empty() {
        sleep(RunHistory::MOVE_RENEWAL_INTERVAL).await;
        let write = cluster.agent.set_runs(cluster.project, &history);
        if let Ok(Ok(stored)) = timeout(OPTIONAL_TIMEOUT, write).await {
            history = stored;
        }
    }
    std::future::pending().await
}

/// Forgets the moves of those `services` whose containers are as their records say.
async fn forget_finished(cluster: &Cluster<'_>, services: &[ServiceName]) -> Result<(), Failure> {
    let state = cluster.retry(|| cluster.agent.project(cluster.project)).await?;
    let Some(history) = state.history.filter(|history| !history.unfinished_moves.is_empty()) else {
        return Ok(());
    };
    let is_finished = |name: &str| {
        let pending = state.moves.pending.as_ref();
        services.iter().any(|own| **own == *name)
            && pending.is_none_or(|pending| !pending.services.contains(name))
            && state.deployments.iter().all(|record| record.service != name || !record.unfinished)
    };
    let forget =
        |history: &mut RunHistory| history.unfinished_moves.retain(|name, _| !is_finished(name));
    update(cluster, history, forget).await.map(drop)
}
