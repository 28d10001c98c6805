//! Parses the output of `docker inspect`, which may come from an untrusted worker.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use api::compose::{CONFIG_HASH, ORIGINAL, SERVICE, STARTED_BY_UP, parking_mark};
use api::error::escape_untrusted;
use inspection::{
    HealthStatus, Healthcheck, HostConfig, MountKind, RestartPolicy, StateView, Status,
};
use serde_json::Value;

use crate::model::{
    Container, Health, RESERVATION_LABEL, Resources, SLOT_LABEL, Snapshot, State, VERSION_LABEL,
};

const NUMBER_LABEL: &str = "com.docker.compose.container-number";
const DIRECTORY_LABEL: &str = "com.docker.compose.project.working_dir";
/// Docker's default for both the interval and the timeout of a health check.
const DEFAULT_CHECK_NANOS: u64 = 30_000_000_000;
const DEFAULT_CHECK_RETRIES: u64 = 3;

/// Parses the output of `docker container inspect`.
pub(super) fn containers(output: &str, node: &str) -> io::Result<Vec<Container>> {
    serde_json::from_str::<Vec<Value>>(output)?
        .into_iter()
        .map(|json| container(json, node))
        .collect()
}

/// Returns how long `docker stop` may wait for a container, beyond Docker's default.
pub(super) fn grace_period(container: &Container) -> Duration {
    Duration::from_secs(container.snapshot.config.stop_timeout)
}

/// Parses one container.
pub(super) fn container(json: Value, node: &str) -> io::Result<Container> {
    let snapshot = Snapshot::new(json);
    let id = snapshot.id.as_str();
    if id.len() != 64 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(io::Error::other("Docker reported an invalid container ID"));
    }
    let label = |key| snapshot.label(key).unwrap_or_default();
    let volumes = snapshot.mounts_of_kind(MountKind::Volume);
    let binds = snapshot.mounts_of_kind(MountKind::Bind);
    let name = escape_untrusted(snapshot.name.trim_start_matches('/'));
    let original = snapshot.label(ORIGINAL);
    // A copy has the parked name of its original until it is complete.
    let parked = original.into_iter().chain([id]).find_map(|id| name.split_once(&parking_mark(id)));
    Ok(Container {
        id: id.to_owned(),
        name: parked.map_or(name.as_str(), |(name, _)| name).to_owned(),
        node: node.to_owned(),
        service: escape_untrusted(label(SERVICE)),
        number: label(NUMBER_LABEL).parse().unwrap_or_default(),
        slot: label(SLOT_LABEL).parse().ok().filter(|slot| *slot > 0),
        reservation: Resources::from_label(label(RESERVATION_LABEL)).unwrap_or_default(),
        state: state(&snapshot.state),
        health: match snapshot.state.health.status {
            HealthStatus::Starting => Some(Health::Starting),
            HealthStatus::Healthy => Some(Health::Healthy),
            HealthStatus::Unhealthy => Some(Health::Unhealthy),
            HealthStatus::None => None,
        },
        restarts: snapshot.restart_count.try_into().unwrap_or(u32::MAX),
        restart_policy: match parked {
            Some((_, policy)) => policy.replace('.', ":"),
            None => restart_policy(&snapshot.host_config.restart_policy),
        },
        parked: parked.is_some(),
        is_stuck: matches!(snapshot.state.status, Status::Paused | Status::Dead | Status::Removing),
        original: original.map(escape_untrusted),
        snapshot: snapshot.clone(),
        image_digests: snapshot
            .repo_digests
            .iter()
            .map(|digest| escape_untrusted(digest))
            .collect(),
        by_up: snapshot.label(STARTED_BY_UP).is_some(),
        version: snapshot.label(VERSION_LABEL).map(str::to_owned),
        compose_hash: label(CONFIG_HASH).to_owned(),
        directory: label(DIRECTORY_LABEL).to_owned(),
        volumes: volumes.map(|mount| (mount.destination.clone(), mount.name.clone())).collect(),
        binds: binds.map(|mount| (mount.destination.clone(), mount.source.clone())).collect(),
        shares: shares(&snapshot.host_config),
        check_time: check_time(&snapshot.config.healthcheck),
        ..Container::default()
    })
}

/// Returns the name of a container while it is parked. Labels cannot change, so the name records
/// the restart policy to restore.
pub(super) fn parked_name(container: &Container) -> String {
    let policy = container.restart_policy.replace(':', ".");
    format!("{}{}{policy}", container.name, parking_mark(&container.id))
}

fn state(state: &StateView) -> State {
    match state.status {
        Status::Created => State::Created,
        Status::Running | Status::Paused => State::Running,
        Status::Restarting => State::Restarting,
        Status::Exited | Status::Dead | Status::Removing => {
            State::Exited(state.exit_code.unwrap_or(-1))
        }
    }
}

fn restart_policy(policy: &RestartPolicy) -> String {
    match (policy.name.as_str(), policy.maximum_retry_count) {
        ("", _) => "no".to_owned(),
        ("on-failure", attempts @ 1..) => format!("on-failure:{attempts}"),
        (name, _) => escape_untrusted(name),
    }
}

fn shares(settings: &HostConfig) -> BTreeSet<String> {
    let volumes = settings.volumes_from.iter().filter_map(|from| from.split(':').next());
    settings.namespace_owners().chain(volumes).map(str::to_owned).collect()
}

fn check_time(check: &Healthcheck) -> Duration {
    if check.test.first().is_none_or(|kind| kind.is_empty() || kind == "NONE") {
        return Duration::ZERO;
    }
    let or_default = |value: u64, default| if value == 0 { default } else { value };
    let interval = or_default(check.interval, DEFAULT_CHECK_NANOS);
    let attempt = interval.saturating_add(or_default(check.timeout, DEFAULT_CHECK_NANOS));
    let attempts = or_default(check.retries, DEFAULT_CHECK_RETRIES).saturating_add(1);
    Duration::from_nanos(attempt.saturating_mul(attempts).saturating_add(check.start_period))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use inspection::view;

    #[test]
    fn parked_container_keeps_its_name_and_restart_policy() -> io::Result<()> {
        let (id, policy) = ("ab".repeat(32), json!({"Name": "on-failure", "MaximumRetryCount": 3}));
        let json =
            json!({"Id": id, "Name": "/a-replaced-1", "HostConfig": {"RestartPolicy": policy}});
        let before = container(json, "h1")?;
        assert_eq!((before.parked, before.restart_policy.as_str()), (false, "on-failure:3"));
        let after = container(json!({"Id": id, "Name": parked_name(&before)}), "h1")?;
        assert_eq!(after, Container { parked: true, snapshot: after.snapshot.clone(), ..before });
        Ok(())
    }

    #[test]
    fn invalid_container_id_is_refused() {
        assert!(containers(r#"[{"Id": "--all"}]"#, "h1").is_err());
    }

    #[test]
    fn check_time_uses_defaults_and_does_not_overflow() {
        let check_time = |json: &Value| check_time(&view(json));
        assert_eq!(check_time(&json!({"Test": ["NONE"]})), Duration::ZERO);
        assert_eq!(check_time(&json!({"Test": ["CMD"]})), Duration::from_secs(240));
        let endless = json!({"Test": ["CMD"], "Retries": u64::MAX});
        assert_eq!(check_time(&endless), Duration::from_nanos(u64::MAX));
    }
}
