//! Whether this node's endpoints are healthy: runs the checks of the services that select them, and writes what they say.
//!
//! ```text
//!   services, endpoints ---> wanted ---> checks: one task for each endpoint and check ---> records
//!   local sandboxes ------/                      sleeps, probes, tells its verdict when it changes
//! ```
//! Level-triggered: each turn compares what is wanted with what runs, and what runs says with what the records say. Of an
//! endpoint that no check selects its container engine may have a word; without one it has no record, unless it is draining.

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
use gossip::service::EndpointHealth;
use overlay::NetnsKey;
use tracing::{info, warn};

use crate::cluster::joined::Joined;
use crate::runtime::clock::unix_ms;
use checks::Checks;
use records::{Change, Verdicts};

pub(crate) use exec::{Executors, NO_EXECUTOR};

/// Checks this node's endpoints for the life of a membership. Where `asks_docker`, Docker has its word on those of its containers.
pub(crate) async fn run(
    joined: Arc<Joined>,
    executors: Executors,
    asks_docker: bool,
) -> anyhow::Result<()> {
    let (mut states, mut kept) = (joined.gossip.state(), joined.host.local.clone());
    let mut docker = executors.containers.clone();
    let mut checks = Checks::new(executors);
    let mut unwritten = None;
    loop {
        let state = states.borrow_and_update().clone();
        let places = kept.borrow_and_update().clone();
        let mounts = joined.host.kernel.mounts();
        let netns = |sandbox: &str| mounts.path(&NetnsKey::Sandbox(sandbox.to_owned())).ok();
        checks.follow(selection::wanted(&state, joined.id, &places, netns), &state, unix_ms());
        let mut verdicts = checks.verdicts();
        let said = docker.borrow_and_update().clone().or((!asks_docker).then(Default::default));
        engine::add(&mut verdicts, places.engines.keys(), said.as_ref());
        let (wait, failed) = match write(&joined, &verdicts).await {
            Ok(wait) => (wait, None),
            Err(refusal) => (Some(RETRY), Some(refusal.to_string())),
        };
        if let Some(error) = failed.as_ref().filter(|_| failed != unwritten) {
            warn!(%error, "cannot write endpoint health");
        }
        unwritten = failed;
        tokio::select! {
            // cancel-safe: watches, and a notice that is kept until someone waits for it
            changed = states.changed() => changed?,
            changed = kept.changed() => changed?,
            changed = docker.changed() => changed?,
            () = checks.changed() => {}
            // a timer
            () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
        }
    }
}

/// Makes the records say what the verdicts say. Returns how long to wait where it is too soon for some.
async fn write(joined: &Joined, verdicts: &Verdicts) -> Result<Option<Duration>, Failure> {
    // between reading a record and writing it anew nobody else may: `draining` is another's word
    let _writing = joined.locks.health.lock().await;
    let state = joined.state();
    let (changes, wait) = records::changes(&state, joined.id, verdicts, unix_ms());
    if changes.is_empty() {
        return Ok(wait);
    }
    let after = joined.write(changes.iter().map(Change::draft).collect()).await?;
    for change in &changes {
        if let Change::Write(EndpointHealth { endpoint, health, output, .. }) = change {
            info!(endpoint = %endpoint.short(), ?health, output, "endpoint health changed");
        }
    }
    // an endpoint that was withdrawn meanwhile took its record along before this one was written
    let late = changes.iter().filter_map(|change| change.undone_without(&after.endpoints));
    let late: Vec<_> = late.collect();
    if !late.is_empty() {
        joined.write(late).await?;
    }
    Ok(wait)
}

/// When to try again what could not be written.
const RETRY: Duration = Duration::from_secs(1);
