//! Brings single containers back, or takes them out of service again, in a rollback.

use std::time::Duration;

use api::error::Failure;

use super::lists::check_coverage;
use crate::host::parking::find;
use crate::model::{Container, Kind, State};
use crate::run::context::Run;
use crate::run::prepared::Prepared;
use crate::run::replica::{Goal, Replica, UNCHECKED_UPTIME};

/// The uptime after which Docker no longer treats an exit as a part of a crash loop.
const CRASH_LOOP_UPTIME: Duration = Duration::from_secs(10);

/// Gives a container its name and restart policy back, and starts it if it used to run. Returns
/// whether it is ready.
pub(in crate::run) async fn restore(
    run: &Run<'_>,
    old: &Container,
    kind: Kind,
    is_backend: bool,
) -> Result<bool, Failure> {
    let must_run = kind != Kind::Job && used_to_run(old) && !run.has_completed(old).await;
    if must_run {
        Box::pin(check_coverage(run, old)).await?;
    }
    if must_run && kind == Kind::Server && old.check_time.is_zero() && !old.is_failing() {
        hold_unless_running(run, old).await?;
    }
    // A container of this run may be restored too, in place of one that has not returned.
    let Prepared { seeds, world, .. } = run.prepared;
    if world.all_containers().any(|known| known.id == old.id) {
        Box::pin(seeds.revert(run.host(old)?, &old.service)).await?;
    } else {
        Box::pin(seeds.deliver(run.host(old)?, &old.service)).await?;
    }
    // One operation starts the container and then deletes its snapshot. If it were left stopped
    // without one, the next run would not know that it had worked.
    let current = run.host(old)?.unpark(old, must_run).await?;
    // The container has new namespaces, so its sidecars must restart too.
    if old.parked || current.id != old.id {
        run.stopped.borrow_mut().insert(old.id.clone());
    }
    if !must_run {
        return Ok(false);
    }
    let replica = Replica::new(run, kind, current);
    // A container that was failing before the run would never become ready.
    if old.is_failing() {
        run.cluster.set_draining(&replica.container, false).await?;
    } else {
        replica.resume().await?;
        replica.wait_until(Goal { stable: proof_time(old), is_backend, may_recover: true }).await?;
    }
    if is_backend {
        run.output.progress("restored", &replica.container);
    }
    Ok(!old.is_failing())
}

/// Keeps traffic from a server without a health check that is about to start.
async fn hold_unless_running(run: &Run<'_>, old: &Container) -> Result<(), Failure> {
    let existing = run.host(old)?.containers(&old.service).await?;
    let state = find(&existing, &old.id).map(|current| current.state);
    if matches!(state, Some(State::Running | State::Restarting)) {
        return Ok(());
    }
    Replica::new(run, Kind::Server, old.clone()).hold().await
}

/// Parks `old` or its copy, unless it is parked or gone.
pub(super) async fn set_aside(run: &Run<'_>, old: &Container) -> Result<(), Failure> {
    let existing = run.host(old)?.containers(&old.service).await?;
    let Some(current) = find(&existing, &old.id) else { return Ok(()) };
    if current.parked && current.state != State::Running {
        return Ok(());
    }
    run.drain(current).await?;
    // One failed restoration does not make a version that worked unfit for a later rollback.
    let saved = if current.id == old.id && !old.is_failing() { old } else { current };
    run.park(&Container { image_digests: old.image_digests.clone(), ..saved.clone() }).await
}

/// How long a container must run to count as working. Without a health check, one that has been
/// restarted may only be between two crashes.
pub(super) fn proof_time(container: &Container) -> Duration {
    if container.restarts > 0 && container.check_time.is_zero() {
        CRASH_LOOP_UPTIME
    } else {
        UNCHECKED_UPTIME
    }
}

pub(super) fn used_to_run(container: &Container) -> bool {
    match container.state {
        State::Running | State::Restarting => true,
        State::Exited(_) => container.parked,
        State::Created => false,
    }
}

/// Whether an orphan's container returns. One that an earlier run has parked would start beside its
/// replacement.
pub(super) fn is_restorable(old: &Container) -> bool {
    !old.parked || old.state == State::Running
}
