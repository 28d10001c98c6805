//! Parses the output of `docker inspect`, which may come from an untrusted worker.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::compose::{CONFIG_HASH, SERVICE, STARTED_BY_UP, parking_mark};
use api::error::told;
use serde_json::Value;

use crate::model::{
    Container, Health, RESERVATION_LABEL, Resources, SLOT_LABEL, Snapshot, State, VERSION_LABEL,
    digest,
};

/// The label that holds [`Container::original`].
pub(super) const ORIGINAL_LABEL: &str = "io.overlayd.original";
const NUMBER_LABEL: &str = "com.docker.compose.container-number";
const DIRECTORY_LABEL: &str = "com.docker.compose.project.working_dir";
/// Docker's default for both the interval and the timeout of a health check.
const DEFAULT_CHECK_NANOS: u64 = 30_000_000_000;
const DEFAULT_CHECK_RETRIES: u64 = 3;

/// The parts of an image that affect its containers, and that all Docker versions report alike.
const IMAGE_IDENTITY: [&str; 15] = [
    "/RootFS/Layers",
    "/Config/Cmd",
    "/Config/Entrypoint",
    "/Config/Env",
    "/Config/ExposedPorts",
    "/Config/Healthcheck/Interval",
    "/Config/Healthcheck/Retries",
    "/Config/Healthcheck/StartPeriod",
    "/Config/Healthcheck/Test",
    "/Config/Healthcheck/Timeout",
    "/Config/Labels",
    "/Config/StopSignal",
    "/Config/User",
    "/Config/Volumes",
    "/Config/WorkingDir",
];

/// An image in a host's image store.
#[derive(Debug, Default)]
pub(crate) struct StoredImage {
    pub(crate) id: String,
    /// A digest of the image's content. Unlike the ID, it is the same in every image store.
    pub(crate) identity: String,
    pub(crate) volumes: BTreeSet<String>,
    /// The image's references of the form `REPOSITORY@sha256:HEX`.
    pub(crate) digests: Vec<String>,
    /// The architecture, as in `amd64`.
    pub(crate) architecture: String,
    /// The time of the build, in RFC 3339 format.
    pub(crate) created: String,
}

/// Parses the output of `docker image inspect`.
pub(super) fn images(output: &str) -> io::Result<Vec<StoredImage>> {
    Ok(serde_json::from_str::<Vec<Value>>(output)?.iter().map(image).collect())
}

fn image(json: &Value) -> StoredImage {
    // Docker versions differ in whether they omit an empty setting.
    let parts = IMAGE_IDENTITY.map(|pointer| {
        let part = json.pointer(pointer).map(Value::to_string);
        part.filter(|part| !["null", "0", "\"\"", "[]", "{}"].contains(&part.as_str()))
            .unwrap_or_default()
    });
    let volumes = json["Config"]["Volumes"].as_object().into_iter().flatten();
    StoredImage {
        id: text(&json["Id"]).to_owned(),
        identity: digest(&parts.each_ref().map(String::as_bytes)),
        volumes: volumes.map(|(path, _)| path.trim_end_matches('/').to_owned()).collect(),
        digests: digests(json),
        architecture: told(text(&json["Architecture"])),
        created: text(&json["Created"]).to_owned(),
    }
}

fn digests(json: &Value) -> Vec<String> {
    items(&json["RepoDigests"]).map(|item| told(text(item))).collect()
}

/// Parses the output of `docker container inspect`.
pub(super) fn containers(output: &str, node: &str) -> io::Result<Vec<Container>> {
    serde_json::from_str::<Vec<Value>>(output)?.iter().map(|json| container(json, node)).collect()
}

/// Returns the ID of a container's image.
pub(super) fn image_id(container: &Container) -> &str {
    text(&container.snapshot.0["Image"])
}

/// Returns how long `docker stop` may wait for a container, beyond Docker's default.
pub(super) fn grace_period(container: &Container) -> Duration {
    Duration::from_secs(container.snapshot.0["Config"]["StopTimeout"].as_u64().unwrap_or(0))
}

/// Parses one container. Only a saved snapshot has the `RepoDigests` of its image.
pub(super) fn container(json: &Value, node: &str) -> io::Result<Container> {
    let id = text(&json["Id"]);
    if id.len() != 64 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(io::Error::other("Docker reported an invalid container ID"));
    }
    let (labels, settings) = (&json["Config"]["Labels"], &json["HostConfig"]);
    let name = told(text(&json["Name"]).trim_start_matches('/'));
    let original = labels[ORIGINAL_LABEL].as_str();
    // A copy has the parked name of its original until it is complete.
    let parked = original.into_iter().chain([id]).find_map(|id| name.split_once(&parking_mark(id)));
    Ok(Container {
        id: id.to_owned(),
        name: parked.map_or(name.as_str(), |(name, _)| name).to_owned(),
        node: node.to_owned(),
        service: told(text(&labels[SERVICE])),
        number: text(&labels[NUMBER_LABEL]).parse().unwrap_or_default(),
        slot: text(&labels[SLOT_LABEL]).parse().ok().filter(|slot| *slot > 0),
        reservation: Resources::from_label(text(&labels[RESERVATION_LABEL])).unwrap_or_default(),
        state: state(&json["State"]),
        health: match text(&json["State"]["Health"]["Status"]) {
            "starting" => Some(Health::Starting),
            "healthy" => Some(Health::Healthy),
            "unhealthy" => Some(Health::Unhealthy),
            _ => None,
        },
        restarts: json["RestartCount"].as_u64().unwrap_or(0).try_into().unwrap_or(u32::MAX),
        restart_policy: match parked {
            Some((_, policy)) => policy.replace('.', ":"),
            None => restart_policy(&settings["RestartPolicy"]),
        },
        parked: parked.is_some(),
        is_stuck: matches!(text(&json["State"]["Status"]), "paused" | "dead" | "removing"),
        original: original.map(told),
        snapshot: Snapshot(Arc::new(json.clone())),
        image_digests: digests(json),
        by_up: labels[STARTED_BY_UP].is_string(),
        version: labels[VERSION_LABEL].as_str().map(str::to_owned),
        compose_hash: text(&labels[CONFIG_HASH]).to_owned(),
        directory: text(&labels[DIRECTORY_LABEL]).to_owned(),
        volumes: mounts(json, "volume", "Name"),
        binds: mounts(json, "bind", "Source"),
        shares: shares(settings),
        check_time: check_time(&json["Config"]["Healthcheck"]),
        ..Container::default()
    })
}

/// Returns the name of a container while it is parked. Labels cannot change, so the name records
/// the restart policy to restore.
pub(super) fn parked_name(container: &Container) -> String {
    let policy = container.restart_policy.replace(':', ".");
    format!("{}{}{policy}", container.name, parking_mark(&container.id))
}

fn state(json: &Value) -> State {
    match text(&json["Status"]) {
        "created" => State::Created,
        "running" | "paused" => State::Running,
        "restarting" => State::Restarting,
        _ => State::Exited(json["ExitCode"].as_i64().unwrap_or(-1).try_into().unwrap_or(-1)),
    }
}

fn restart_policy(json: &Value) -> String {
    match (text(&json["Name"]), json["MaximumRetryCount"].as_u64()) {
        ("", _) => "no".to_owned(),
        ("on-failure", Some(attempts @ 1..)) => format!("on-failure:{attempts}"),
        (name, _) => told(name),
    }
}

/// Returns one field of a container's mounts of one type, by target.
fn mounts(json: &Value, kind: &str, field: &str) -> BTreeMap<String, String> {
    items(&json["Mounts"])
        .filter(|mount| mount["Type"] == kind)
        .map(|mount| (text(&mount["Destination"]).to_owned(), text(&mount[field]).to_owned()))
        .collect()
}

fn shares(settings: &Value) -> BTreeSet<String> {
    let modes = ["NetworkMode", "IpcMode", "PidMode"].into_iter();
    let namespaces = modes.filter_map(|mode| text(&settings[mode]).strip_prefix("container:"));
    let volumes = items(&settings["VolumesFrom"]).filter_map(|from| text(from).split(':').next());
    namespaces.chain(volumes).map(str::to_owned).collect()
}

fn check_time(check: &Value) -> Duration {
    if matches!(text(&check["Test"][0]), "" | "NONE") {
        return Duration::ZERO;
    }
    let get = |key: &str, default: u64| check[key].as_u64().filter(|n| *n > 0).unwrap_or(default);
    let attempt =
        get("Interval", DEFAULT_CHECK_NANOS).saturating_add(get("Timeout", DEFAULT_CHECK_NANOS));
    let attempts = get("Retries", DEFAULT_CHECK_RETRIES).saturating_add(1);
    Duration::from_nanos(attempt.saturating_mul(attempts).saturating_add(get("StartPeriod", 0)))
}

pub(super) fn text(json: &Value) -> &str {
    json.as_str().unwrap_or_default()
}

pub(super) fn items(json: &Value) -> impl Iterator<Item = &Value> {
    json.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parked_container_keeps_its_name_and_restart_policy() -> io::Result<()> {
        let (id, policy) = ("ab".repeat(32), json!({"Name": "on-failure", "MaximumRetryCount": 3}));
        let json =
            json!({"Id": id, "Name": "/a-replaced-1", "HostConfig": {"RestartPolicy": policy}});
        let before = container(&json, "h1")?;
        assert_eq!((before.parked, before.restart_policy.as_str()), (false, "on-failure:3"));
        let after = container(&json!({"Id": id, "Name": parked_name(&before)}), "h1")?;
        assert_eq!(after, Container { parked: true, snapshot: after.snapshot.clone(), ..before });
        Ok(())
    }

    #[test]
    fn invalid_container_id_is_refused() {
        assert!(containers(r#"[{"Id": "--all"}]"#, "h1").is_err());
    }

    #[test]
    fn check_time_uses_defaults_and_does_not_overflow() {
        assert_eq!(check_time(&json!({"Test": ["NONE"]})), Duration::ZERO);
        assert_eq!(check_time(&json!({"Test": ["CMD"]})), Duration::from_secs(240));
        let endless = json!({"Test": ["CMD"], "Retries": u64::MAX});
        assert_eq!(check_time(&endless), Duration::from_nanos(u64::MAX));
    }

    #[test]
    fn image_identity_depends_on_content_and_not_on_the_docker_version() {
        let identity = |id: &str, layer: &str, config: Value| {
            image(&json!({"Id": id, "RootFS": {"Layers": [layer]}, "Config": config})).identity
        };
        let old =
            identity("1", "a", json!({"Cmd": ["x"], "User": "", "Labels": null, "Tty": false}));
        assert_eq!(old, identity("2", "a", json!({"Cmd": ["x"]})));
        assert_ne!(old, identity("1", "b", json!({"Cmd": ["x"]})));
        assert_ne!(old, identity("1", "a", json!({"Entrypoint": ["x"]})));
    }
}
