//! Tells when a container must not start again, because another program has opened its data. Many
//! servers convert their files at the first start, and an older version would then damage them.

use api::compose::RECREATED_FROM;
use api::types::Deployment;

use crate::model::{Container, Health, Kind, Mount, Service, Source};
use crate::plan::data;

/// The number of results that Docker keeps of a health check, also across restarts.
const HEALTH_LOG_LENGTH: usize = 5;

/// Whether two containers of one host have the same image, entrypoint and command.
pub(super) fn has_same_program(old: &Container, new: &Container) -> bool {
    let [old, new] = [&old.snapshot, &new.snapshot];
    old.image == new.image
        && old.config.entrypoint == new.config.entrypoint
        && old.config.cmd == new.config.cmd
}

/// The mounts through which a server writes data.
fn written_mounts(service: &Service) -> impl Iterator<Item = &Mount> {
    let mounts = service.data_mounts().chain(service.shared_mounts());
    mounts.filter(|mount| mount.writable && service.kind != Kind::Job)
}

/// Whether the replacement of `old` can write to its data.
pub(super) fn writes_data_of(service: &Service, old: &Container) -> bool {
    written_mounts(service).any(|mount| match mount.source {
        Source::Anonymous => old
            .volumes
            .get(&mount.target)
            .is_some_and(|volume| !service.renewed_volumes.contains(volume)),
        _ => data::uses(old, mount),
    })
}

/// Whether a replica on `node` can write to the data of `other`, which is of another service.
pub(super) fn writes_named_data_of(service: &Service, node: &str, other: &Container) -> bool {
    written_mounts(service).any(|mount| {
        data::uses(other, mount)
            && (other.node == node || service.deploy.shared.contains(&mount.target))
    })
}

/// Whether `later` may have served with another program, on the data of the `parked` container.
pub(super) fn is_outdated_by(
    service: &Service,
    record: &Deployment,
    parked: &Container,
    later: &Container,
) -> bool {
    let started = |container: &Container| humantime::parse_rfc3339(container.started_at()).ok();
    let has_common_data = written_mounts(service).any(|Mount { target, .. }| {
        let source = later.volumes.get(target).or(later.binds.get(target));
        let mut sources = parked.volumes.values().chain(parked.binds.values());
        (later.node == parked.node || service.deploy.shared.contains(target))
            && sources.any(|own| Some(own) == source)
    });
    // A run lists the containers with local data that it leaves in service, and others before they
    // start. A rollout lists none.
    let was_in_service = service.data_mounts().next().is_some()
        && record.containers.get(&later.node).is_some_and(|ids| ids.contains(&later.short_id()));
    parked.parked
        && has_common_data
        && started(later) > started(parked)
        && !has_same_program(parked, later)
        && (was_in_service || !has_never_been_healthy(later))
}

/// Whether Docker shows that a container has passed no health check since its creation.
fn has_never_been_healthy(container: &Container) -> bool {
    let state = &container.snapshot.state;
    let log = &state.health.log;
    let is_first_run = state.finished_at.starts_with("0001-");
    let has_only_failures =
        log.len() < HEALTH_LOG_LENGTH && log.iter().all(|result| result.exit_code != 0);
    let is_copy = container.original.is_some() || container.label(RECREATED_FROM).is_some();
    match container.health {
        _ if is_copy => false,
        None | Some(Health::Healthy) => false,
        Some(Health::Starting) => is_first_run || has_only_failures,
        Some(Health::Unhealthy) => has_only_failures,
    }
}
