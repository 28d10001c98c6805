//! Read-only views of the output of `docker compose config`, with the keys that a deployment reads.
//!
//! Versions, releases and rendered files use the JSON itself, so they keep every other key. Reading
//! never fails: versions of Compose differ in what they print, and a value that is null or has an
//! unexpected type counts as absent. No view implements `Debug`, because they contain secrets.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Reads a view. `Map<Volume>` reads a top-level `volumes`, for example.
pub(crate) fn read<'a, T: Deserialize<'a> + Default>(value: &'a Value) -> T {
    T::deserialize(value).unwrap_or_default()
}

fn or_default<'a, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'a>,
    T: Deserialize<'a> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// Declares structs that, like each of their fields, have their default in place of an error.
macro_rules! views {
    ($($(#[$doc:meta])* struct $name:ident<$a:lifetime> {
        $($(#[$attribute:meta])* $field:ident: $type:ty,)+
    })+) => {$(
        $(#[$doc])*
        #[derive(Default, Deserialize)]
        #[serde(remote = "Self", bound = "'de: 'a")]
        pub(crate) struct $name<$a> {$(
            $(#[$attribute])*
            #[serde(default, deserialize_with = "or_default")]
            pub(crate) $field: $type,
        )+}

        impl<'de: $a, $a> Deserialize<'de> for $name<$a> {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                // `remote = "Self"` makes the derived code an inherent function of this name.
                Ok(Self::deserialize(deserializer).unwrap_or_default())
            }
        }
    )+};
}

pub(crate) type Map<'a, T> = BTreeMap<&'a str, T>;
/// A key of which only the presence matters.
type Presence = Option<IgnoredAny>;

views! {
    /// The whole project.
    struct Config<'a> {
        services: Map<'a, Settings<'a>>,
        volumes: Map<'a, Volume<'a>>,
        secrets: Map<'a, FileSource<'a>>,
        configs: Map<'a, FileSource<'a>>,
    }

    /// A service.
    struct Settings<'a> {
        image: Option<&'a str>,
        build: Presence,
        pull_policy: Option<&'a str>,
        platform: Option<&'a str>,
        container_name: Option<&'a str>,
        entrypoint: Vec<&'a str>,
        command: Vec<&'a str>,
        user: &'a str,
        hostname: &'a str,
        working_dir: Option<&'a str>,
        restart: Option<&'a str>,
        /// A variable without a value is `None`.
        environment: Map<'a, Option<Scalar>>,
        labels: Map<'a, Option<&'a str>>,
        depends_on: Map<'a, IgnoredAny>,
        deploy: Deploy<'a>,
        network_mode: Option<&'a str>,
        ipc: Option<&'a str>,
        pid: Option<&'a str>,
        mac_address: Option<&'a str>,
        networks: Map<'a, Option<Attachment<'a>>>,
        links: Vec<&'a str>,
        ports: Vec<Port<'a>>,
        expose: Vec<Scalar>,
        volumes: Vec<Mount<'a>>,
        volumes_from: Vec<&'a str>,
        tmpfs: Vec<&'a str>,
        secrets: Vec<FileReference<'a>>,
        configs: Vec<FileReference<'a>>,
        security_opt: Vec<&'a str>,
    }

    struct Deploy<'a> {
        mode: &'a str,
        labels: Map<'a, Scalar>,
        resources: Resources,
        restart_policy: Option<RestartPolicy<'a>>,
        placement: Placement,
        rollback_config: Presence,
    }

    struct RestartPolicy<'a> {
        condition: Option<&'a str>,
        max_attempts: u64,
        delay: Option<&'a str>,
        window: Option<&'a str>,
    }

    /// An entry of a service's `networks`.
    struct Attachment<'a> {
        ipv4_address: Option<&'a str>,
        ipv6_address: Option<&'a str>,
        mac_address: Option<&'a str>,
    }

    struct Port<'a> {
        target: Scalar,
        published: Scalar,
        protocol: Option<&'a str>,
        mode: PortMode,
    }

    /// An entry of a service's `volumes`.
    struct Mount<'a> {
        #[serde(rename = "type")]
        kind: MountKind,
        /// A host path, the key of a volume, or "" for an anonymous volume.
        source: &'a str,
        target: &'a str,
        read_only: bool,
        bind: BindOptions,
        volume: VolumeOptions<'a>,
    }

    struct VolumeOptions<'a> {
        subpath: &'a str,
        nocopy: bool,
    }

    /// An entry of a service's `secrets` or `configs`. The numbers may be strings, in which a mode
    /// is octal.
    struct FileReference<'a> {
        source: &'a str,
        target: Option<&'a str>,
        uid: Value,
        gid: Value,
        mode: Value,
    }

    /// An entry of a service's `devices` in the long syntax.
    struct Device<'a> {
        source: Option<&'a str>,
        target: Option<&'a str>,
        permissions: Option<&'a str>,
    }

    /// An entry of the top-level `secrets` or `configs`.
    struct FileSource<'a> {
        external: bool,
        file: Option<&'a str>,
        environment: Option<&'a str>,
        content: Scalar,
    }

    /// An entry of the top-level `volumes`.
    struct Volume<'a> {
        name: Option<&'a str>,
        external: bool,
        driver: Option<&'a str>,
        driver_opts: Map<'a, Scalar>,
        labels: Map<'a, Scalar>,
    }

    /// An entry of the top-level `networks`.
    struct Network<'a> {
        name: Option<&'a str>,
        external: bool,
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Resources {
    #[serde(deserialize_with = "or_default")]
    pub(crate) limits: Limits,
    #[serde(deserialize_with = "or_default")]
    pub(crate) reservations: Reservations,
}

#[derive(Default, Deserialize)]
pub(crate) struct Limits {
    pub(crate) cpus: Option<Scalar>,
    /// In bytes.
    pub(crate) memory: Option<Scalar>,
    pub(crate) pids: Option<Scalar>,
}

#[derive(Default, Deserialize)]
pub(crate) struct Reservations {
    pub(crate) cpus: Option<Scalar>,
    /// In bytes.
    pub(crate) memory: Option<Scalar>,
    pub(crate) generic_resources: Presence,
}

#[derive(Default, Deserialize)]
pub(crate) struct Placement {
    pub(crate) preferences: Presence,
}

#[derive(Default, Deserialize)]
pub(crate) struct BindOptions {
    pub(crate) create_host_path: Option<bool>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MountKind {
    Bind,
    Volume,
    Tmpfs,
    #[default]
    Other,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum PortMode {
    #[default]
    Ingress,
    Host,
}

/// A string or a number as text. Versions of Compose differ in which of them they print.
#[derive(Default, Deserialize)]
#[serde(from = "Value")]
pub(crate) struct Scalar(pub(crate) String);

impl From<Value> for Scalar {
    fn from(value: Value) -> Self {
        match value {
            Value::String(text) => Self(text),
            Value::Number(number) => Self(number.to_string()),
            _ => Self::default(),
        }
    }
}

/// A copy of labels or options.
pub(crate) fn texts(map: &Map<'_, Scalar>) -> BTreeMap<String, String> {
    map.iter().map(|(key, value)| ((*key).to_owned(), value.0.clone())).collect()
}

impl<'a> Settings<'a> {
    pub(crate) fn label(&self, key: &str) -> Option<&'a str> {
        *self.labels.get(key)?
    }

    /// The container paths of `tmpfs`, without their options.
    pub(crate) fn tmpfs_targets(&self) -> impl Iterator<Item = &'a str> {
        self.tmpfs.iter().filter_map(|entry| entry.split(':').next())
    }
}

impl Volume<'_> {
    /// The path or export that the volume shows in place of a directory of Docker's.
    pub(crate) fn device(&self) -> Option<&str> {
        self.driver_opts.get("device").map(|device| device.0.as_str())
    }

    /// Whether a driver or its options may put the data elsewhere than in Docker's directory.
    pub(crate) fn states_storage(&self) -> bool {
        !self.driver_opts.is_empty() || self.driver.is_some_and(|driver| driver != "local")
    }

    /// Whether all hosts may see the same data, through a plugin or a network file system.
    pub(crate) fn may_span_hosts(&self) -> bool {
        let has_plugin = self.driver.is_some_and(|driver| driver != "local");
        let is_mounted = self.driver_opts.get("type").is_some_and(|kind| kind.0 != "tmpfs");
        let is_disk = self.device().is_some_and(|device| device.starts_with("/dev/"));
        has_plugin || is_mounted && !is_disk && !self.is_bind()
    }

    /// Whether [`Self::device`] is a host path.
    pub(crate) fn is_bind(&self) -> bool {
        self.driver_opts.get("o").is_some_and(|options| options.0.contains("bind"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unexpected_value_hides_none_of_its_siblings() {
        let web = json!({
            "deploy": null,
            "ports": [{"published": 80}, "short", {"published": "81", "mode": "future"}],
            "user": {"id": 1},
            "volumes": [{"type": "image", "bind": 1, "target": "/a"}, {"type": "bind"}],
        });
        let web: Settings<'_> = read(&web);
        let published = Vec::from_iter(web.ports.iter().map(|port| &port.published.0));
        assert_eq!(published, ["80", "", "81"]);
        assert_eq!(web.volumes[0].target, "/a");
        assert!(web.volumes[0].kind == MountKind::Other && web.volumes[1].kind == MountKind::Bind);
    }
}
