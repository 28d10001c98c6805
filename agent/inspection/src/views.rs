//! Read-only views of `docker container inspect` and `docker volume inspect`.
//!
//! Docker's versions differ in whether an unset field is absent, null or empty, and a worker can
//! print anything. A field that does not have its type therefore reads as its default.

#![expect(missing_docs, reason = "the names are those of Docker's API")]

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// The output of `docker container inspect`, from which a container can be created again. It has
/// the container's environment, so `Debug` omits it.
#[derive(Clone, Default)]
pub struct Snapshot {
    raw: Arc<Value>,
    view: Arc<ContainerView>,
}

impl Snapshot {
    pub fn new(raw: Value) -> Self {
        Self { view: Arc::new(view(&raw)), raw: Arc::new(raw) }
    }

    /// The whole output, to be stored or sent back to Docker.
    pub fn raw(&self) -> &Value {
        &self.raw
    }
}

impl Deref for Snapshot {
    type Target = ContainerView;

    fn deref(&self) -> &ContainerView {
        &self.view
    }
}

impl PartialEq for Snapshot {
    fn eq(&self, other: &Self) -> bool {
        self.raw == other.raw
    }
}

impl Eq for Snapshot {}

impl fmt::Debug for Snapshot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Snapshot")
    }
}

/// Reads a view. It takes parsed JSON, because a parser cannot go on after a field of another type.
pub fn view<'a, T: Deserialize<'a> + Default>(json: &'a Value) -> T {
    T::deserialize(json).unwrap_or_default()
}

fn or_default<'a, D: Deserializer<'a>, T: Deserialize<'a> + Default>(
    field: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(field).unwrap_or_default())
}

/// Declares structs for [`view`], whose fields have Docker's names in snake case.
macro_rules! views {
    ($(
        $(#[$about:meta])*
        struct $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* }
    )*) => {$(
        $(#[$about])*
        #[derive(Debug, Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name {
            $($(#[$attribute])* #[serde(deserialize_with = "or_default")] pub $field: $type,)*
        }
    )*};
}

views! {
    /// A container. Its times are in RFC 3339 format.
    struct ContainerView {
        id: String,
        name: String,
        created: String,
        /// The image's ID.
        image: String,
        /// The image's references by digest. Only a saved snapshot has them.
        repo_digests: Vec<String>,
        restart_count: u64,
        state: StateView,
        config: Config,
        host_config: HostConfig,
        mounts: Vec<MountPoint>,
        network_settings: NetworkSettings,
    }

    struct StateView {
        status: Status,
        exit_code: Option<i32>,
        #[serde(rename = "OOMKilled")]
        oom_killed: bool,
        error: String,
        started_at: String,
        finished_at: String,
        health: HealthView,
    }

    struct HealthView {
        status: HealthStatus,
        log: Vec<CheckResult>,
    }

    struct CheckResult {
        exit_code: i64,
        output: String,
    }

    struct Config {
        /// The image, as it was named at the creation.
        image: String,
        hostname: String,
        entrypoint: Option<Vec<String>>,
        cmd: Vec<String>,
        labels: BTreeMap<String, String>,
        /// The keys have the form `80/tcp`.
        exposed_ports: BTreeMap<String, Value>,
        healthcheck: Healthcheck,
        /// In seconds. Docker's -1, for no limit, reads as 0.
        stop_timeout: u64,
    }

    /// Durations are in nanoseconds, and 0 selects Docker's default.
    struct Healthcheck {
        test: Vec<String>,
        interval: u64,
        timeout: u64,
        start_period: u64,
        retries: u64,
    }

    struct HostConfig {
        restart_policy: RestartPolicy,
        /// The limit in bytes, or 0.
        memory: u64,
        /// The limit in billionths of a CPU, or 0.
        nano_cpus: u64,
        network_mode: String,
        ipc_mode: String,
        pid_mode: String,
        #[serde(rename = "UTSMode")]
        uts_mode: String,
        /// Entries of the form `CONTAINER[:MODE]`.
        volumes_from: Vec<String>,
        /// Entries of the form `SOURCE:TARGET[:MODE]`.
        binds: Vec<String>,
        mounts: Vec<MountRequest>,
        /// Mount options by target.
        tmpfs: BTreeMap<String, String>,
    }

    struct RestartPolicy {
        name: String,
        maximum_retry_count: u64,
    }

    /// A mount that was asked for at the creation.
    struct MountRequest {
        target: String,
        volume_options: VolumeOptions,
    }

    struct VolumeOptions {
        subpath: String,
    }

    /// A mount that a container has, which may come from its image or from another container.
    struct MountPoint {
        #[serde(rename = "Type")]
        kind: MountKind,
        /// The volume's name.
        name: String,
        source: String,
        destination: String,
        #[serde(rename = "RW")]
        read_write: Option<bool>,
    }

    struct NetworkSettings {
        networks: BTreeMap<String, Option<Endpoint>>,
    }

    struct Endpoint {
        #[serde(rename = "NetworkID")]
        network_id: Option<String>,
        #[serde(rename = "IPAddress")]
        ipv4_address: String,
        #[serde(rename = "GlobalIPv6Address")]
        ipv6_address: String,
        aliases: Vec<String>,
    }

    struct VolumeView {
        name: String,
        driver: String,
        options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
    }
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Created,
    Running,
    Paused,
    Restarting,
    Removing,
    Dead,
    #[default]
    Exited,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    #[default]
    None,
    Starting,
    Healthy,
    Unhealthy,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    Volume,
    Bind,
    Tmpfs,
    #[default]
    Other,
}

impl ContainerView {
    pub fn label(&self, key: &str) -> Option<&str> {
        self.config.labels.get(key).map(String::as_str)
    }

    pub fn mounts_of_kind(&self, kind: MountKind) -> impl Iterator<Item = &MountPoint> {
        self.mounts.iter().filter(move |mount| mount.kind == kind)
    }
}

impl HostConfig {
    /// The container whose network namespace this one uses.
    pub fn network_owner(&self) -> Option<&str> {
        self.network_mode.strip_prefix("container:")
    }

    /// The containers whose network, IPC or PID namespaces this one uses.
    pub fn namespace_owners(&self) -> impl Iterator<Item = &str> {
        let modes = [&self.network_mode, &self.ipc_mode, &self.pid_mode];
        modes.into_iter().filter_map(|mode| mode.strip_prefix("container:"))
    }

    pub fn bind_targets(&self) -> impl Iterator<Item = &str> {
        self.binds.iter().filter_map(|bind| bind.split(':').nth(1))
    }
}

impl MountPoint {
    /// Whether Docker has chosen the volume's name.
    pub fn is_anonymous_volume(&self) -> bool {
        self.kind == MountKind::Volume
            && self.name.len() == 64
            && self.name.bytes().all(|byte| byte.is_ascii_hexdigit())
    }

    pub fn is_writable(&self) -> bool {
        self.read_write.unwrap_or(true)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_or_unexpected_field_does_not_hide_the_others() {
        for odd in [json!(null), json!(-1), json!("new"), json!({"New": 1})] {
            let raw = json!({
                "Config": {"Healthcheck": odd, "Labels": {"key": "value"}, "StopTimeout": odd},
                "HostConfig": {"Binds": odd, "Mounts": odd, "UTSMode": "host"},
                "Mounts": [{"Type": odd}, {"Type": "volume", "Name": "data", "RW": odd}],
                "NetworkSettings": {"Networks": {"front": {"Aliases": odd}, "back": null}},
                "State": {"ExitCode": 3, "Health": odd, "Status": odd},
            });
            let snapshot = Snapshot::new(raw.clone());
            assert_eq!(snapshot.label("key"), Some("value"), "{odd}");
            assert_eq!(snapshot.config.stop_timeout, 0);
            assert_eq!(snapshot.host_config.uts_mode, "host");
            let volume = snapshot.mounts_of_kind(MountKind::Volume).next().expect("a volume");
            assert!(volume.name == "data" && volume.is_writable());
            assert!(snapshot.network_settings.networks.keys().eq(["back", "front"]));
            assert_eq!(snapshot.state.exit_code, Some(3));
            assert_eq!(*snapshot.raw(), raw);
        }
    }
}
