//! Returns a project to its state before a failed run, as far as that state worked.
//!
//! A working new container stays if its predecessor was failing or does not come back. So does one
//! that may have converted its data. The rollback then counts as partial.

mod containers;
mod context;
mod definitions;
mod downgrade;
mod lists;
mod orphans;
mod outcome;
mod service;
mod steps;
mod switch;
mod undo;

use api::error::Failure;
use futures_util::future::LocalBoxFuture;

pub(super) use self::containers::restore;
use self::context::ServiceRollback;
use self::orphans::restore_orphans;
use self::outcome::Outcome;
use self::steps::discard_all_new;
use super::context::Run;
use super::update::{Ending, Task, Update};
use crate::model::{ByService, ServiceName};
use crate::output::{all, combine};

/// Implements [`Abandon`](super::update::Abandon).
pub(super) fn abandon<'u, 'a>(
    update: &'u Update<'a>,
    task: &'u Task<'a>,
) -> LocalBoxFuture<'u, bool> {
    Box::pin(async move { ServiceRollback::new(update).abandon(task).await })
}

/// Undoes the updates, and continues after an error. They are in dependency order, because an old
/// container needs its old dependencies.
pub(super) async fn roll_back(run: &Run<'_>, updates: &[&Update<'_>]) -> Result<(), Failure> {
    if let Some(definitions) = &run.definitions {
        definitions::report_replaced_lists(run, definitions).await;
        definitions::begin(run, definitions, updates).await;
    }
    let mut failures = Vec::new();
    let mut kept = ByService::default();
    let mut deferred = Vec::new();
    failures.extend(run.prepared.copies.restore(&run.prepared.fleet).await.err());
    let mut unfinished = Vec::new();
    for update in updates {
        let rollback = ServiceRollback::new(update);
        let mut outcome = Outcome::default();
        let result = Box::pin(rollback.revert(&mut outcome)).await;
        outcome.failures.extend(result.err());
        if outcome.kept_count == 0 {
            let hosts = run.prepared.fleet.hosts.iter();
            let reverted = all(hosts.map(|host| run.prepared.seeds.revert(host, &update.plan.key)));
            failures.extend(Box::pin(reverted).await.err());
        }
        let definition = rollback.definition_after(&outcome).await;
        if let (Some(definitions), None) = (&run.definitions, &definition)
            && outcome.failures.is_empty()
            && !outcome.has_deferred_removal
        {
            // The old containers of its clients are next. The last step repeats a failed request.
            let _ = definitions.finish_lists(&[ServiceName::new(&update.plan.key)].into()).await;
        }
        kept.extend(definition.map(|definition| (ServiceName::new(&update.plan.key), definition)));
        if !outcome.failures.is_empty() {
            unfinished.push(update.service);
        }
        let restored = rollback.restore_deployment(&outcome).await;
        failures.extend(outcome.failures);
        failures.extend(restored.err());
        if outcome.has_deferred_removal {
            deferred.push(rollback);
        }
    }
    // A service that has not returned may still need the new containers of the others.
    for rollback in deferred {
        if failures.is_empty() {
            failures.extend(discard_all_new(&rollback).await.err());
        }
        if let Some(definitions) = run.definitions.as_ref().filter(|_| !failures.is_empty()) {
            let key = ServiceName::new(&rollback.plan.key);
            kept.extend(definitions.live(&key).await.map(|live| (key, live)));
        }
    }
    if let Some(definitions) = &run.definitions {
        failures.extend(definitions::finish(run, definitions, updates, kept.clone()).await.err());
    }
    failures
        .extend(all(updates.iter().map(|update| update.conclude(Ending::Rollback))).await.err());
    failures.extend(restore_orphans(run, &unfinished).await.err());
    failures.extend(run.prepared.fleet.clean().await.err());
    if let Some(definitions) = &run.definitions {
        if failures.is_empty() {
            failures.extend(definitions::check_restored(definitions, &kept).await.err());
        }
        if failures.is_empty() {
            failures.extend(definitions.remove_created_networks().await.err());
        }
        if !failures.is_empty() {
            definitions::report_leftovers(run, definitions).await;
        }
    }
    failures.extend(run.cluster.settle().await.err());
    combine(failures)
}
