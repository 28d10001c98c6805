//! Runs the health checks of this node's endpoints, and writes the results as records.
//!
//! `selection` decides which checks run, `checks` runs one task for each endpoint and check, and
//! `records` turns their verdicts into writes. The loop is level-triggered.
//!
//! An endpoint without a service check uses the health that its container engine reports. Without
//! either it has no record, unless it is draining. An endpoint that has lost its interface is
//! unhealthy, whatever its checks say.

mod checks;
mod engine;
mod exec;
mod probe;
mod records;
mod selection;
mod state;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use gossip::service::{EndpointHealth, Health};
use overlay::NetnsKey;
use tokio::sync::watch;
use tracing::{info, trace, warn};

use crate::cluster::joined::Joined;
use crate::endpoints::interfaces::LostInterfaces;
use checks::Checks;
use gossip::net::unix_ms;
use records::{Change, Verdicts};
use state::Verdict;

pub(crate) use exec::{Executors, NO_EXECUTOR};

/// Checks this node's endpoints for the life of a membership. With `asks_docker`, Docker reports
/// the health of its containers.
pub(crate) async fn run(
    joined: Arc<Joined>,
    executors: Executors,
    asks_docker: bool,
    mut lost: watch::Receiver<LostInterfaces>,
) -> anyhow::Result<()> {
    lost.wait_for(Option::is_some).await?;
    let mut states = joined.gossip.state();
    let mut persisted = joined.host.local.clone();
    let mut docker = executors.containers.clone();
    let mut checks = Checks::new(executors);
    let mut unwritten = None;
    loop {
        let state = states.borrow_and_update().clone();
        let places = persisted.borrow_and_update().clone();
        let mounts = joined.host.kernel.mounts();
        let netns = |sandbox: &str| mounts.path(&NetnsKey::Sandbox(sandbox.to_owned())).ok();
        checks.follow(
            selection::endpoints_to_check(&state, joined.id, &places, netns),
            &state,
            unix_ms(),
        );
        let mut verdicts = checks.verdicts();
        let reported = docker.borrow_and_update().clone().or((!asks_docker).then(Default::default));
        engine::add(&mut verdicts, places.engines.keys(), reported.as_ref());
        verdicts.extend(
            lost.borrow_and_update()
                .iter()
                .flatten()
                .map(|id| (*id, Some(Verdict::lost_interface()))),
        );
        let (wait, failed) = match write(&joined, &verdicts).await {
            Ok(wait) => (wait, None),
            Err(refusal) => (Some(RETRY), Some(refusal.to_string())),
        };
        if let Some(error) = failed.as_ref().filter(|_| failed != unwritten) {
            warn!(%error, "cannot write endpoint health");
        }
        unwritten = failed;
        tokio::select! {
            // cancel-safe: watches, and a notification that is kept until it is awaited
            changed = states.changed() => changed?,
            changed = persisted.changed() => changed?,
            changed = docker.changed() => changed?,
            changed = lost.changed() => changed?,
            () = checks.changed() => {}
            // cancel-safe: a timer
            () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
        }
    }
}

/// Writes the health records that differ from the verdicts. Returns how long to wait if some are
/// rate-limited.
async fn write(joined: &Joined, verdicts: &Verdicts) -> Result<Option<Duration>, Failure> {
    // Drains rewrite the same record.
    let _writing = joined.locks.health.lock().await;
    let state = joined.state();
    let (changes, wait) = records::changes(&state, joined.id, verdicts, unix_ms());
    if changes.is_empty() {
        return Ok(wait);
    }
    let after = joined.write(changes.iter().map(Change::draft).collect()).await?;
    for change in &changes {
        if let Change::Write(EndpointHealth { endpoint, health, output, .. }) = change {
            // A command's output can contain a password, also when the command succeeds.
            let outcome = (*health == Health::Unhealthy).then(|| api::mask::outcome(output));
            info!(endpoint = %endpoint.short(), ?health, outcome, "endpoint health changed");
            trace!(endpoint = %endpoint.short(), output, "health check output");
        }
    }
    // An endpoint may have been deleted during the write. Delete its orphaned health record.
    let late = changes.iter().filter_map(|change| change.undone_without(&after.endpoints));
    let late: Vec<_> = late.collect();
    if !late.is_empty() {
        joined.write(late).await?;
    }
    Ok(wait)
}

/// The delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(1);
