//! Brings back the orphans that a failed run had stopped early.

use api::error::Failure;
use api::types::Deployment;

use super::containers::{is_restorable, restore};
use crate::host::parking::find;
use crate::model::{Kind, Orphan, Service};
use crate::output::{all, combine};
use crate::plan::data;
use crate::run::context::Run;

/// The `unfinished` services may still have new containers.
pub(super) async fn restore_orphans(run: &Run<'_>, unfinished: &[&Service]) -> Result<(), Failure> {
    let orphans = run.prepared.plan.orphans.iter().filter(|orphan| {
        orphan.early && !unfinished.iter().any(|service| may_displace(service, orphan))
    });
    let containers = orphans.clone().flat_map(|orphan| &orphan.containers);
    let containers = containers.filter(|old| is_restorable(old));
    let (owners, sidecars): (Vec<_>, Vec<_>) = containers.partition(|old| old.shares.is_empty());
    let mut failures = Vec::new();
    for wave in [owners, sidecars] {
        let restored = all(wave.into_iter().map(|old| restore(run, old, Kind::MayExit, true)));
        failures.extend(restored.await.err());
    }
    failures.extend(all(orphans.map(|orphan| restore_record(run, orphan))).await.err());
    combine(failures)
}

/// Whether a container of `service` may have the data, the name or the ports of an orphan.
fn may_displace(service: &Service, orphan: &Orphan) -> bool {
    let has_data = |mount| orphan.containers.iter().any(|old| data::uses(old, mount));
    service.exclusive.is_some() || service.mounts.iter().any(has_data)
}

/// Writes an orphan's saved record, with the copies of its pruned containers in their place.
async fn restore_record(run: &Run<'_>, orphan: &Orphan) -> Result<(), Failure> {
    let Some(mut record) = run.saved_record(&orphan.key) else { return Ok(()) };
    let copies = all(orphan.containers.iter().map(async |old| {
        let existing = run.host(old)?.containers(&old.service).await?;
        Ok(find(&existing, &old.id).map(|current| (old.short_id(), current.short_id())))
    }))
    .await;
    for (old, current) in copies.iter().flatten().flatten() {
        replace_id(&mut record, old, current);
    }
    run.cluster.record(&record).await.and(copies.map(drop))
}

fn replace_id(record: &mut Deployment, old: &str, new: &str) {
    for ids in record.containers.values_mut() {
        if ids.remove(old) {
            ids.insert(new.to_owned());
        }
    }
    let standbys = record.failover.iter_mut().flat_map(|failover| &mut failover.standbys);
    for standby in standbys.filter(|standby| standby.container == old) {
        new.clone_into(&mut standby.container);
    }
}
