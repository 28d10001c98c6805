//! What the Compose files ask for.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::Value;

/// What the Compose files ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Project {
    pub(crate) name: String,
    /// The active services that have containers.
    pub(crate) services: BTreeMap<String, Service>,
    /// All services of the files, including those of inactive profiles.
    pub(crate) defined: BTreeSet<String>,
    pub(crate) notices: Vec<String>,
}

/// A service's placement, and everything that its containers are created from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) key: String,
    /// The full name of the cluster's service, or `None` if the service is left to the engine.
    pub(crate) record: Option<String>,
    pub(crate) deploy: compose::Deploy,
    pub(crate) kind: Kind,
    /// The services that start first, each with its Compose condition.
    pub(crate) depends_on: BTreeMap<String, &'static str>,
    /// The services whose namespaces or volumes (`volumes_from`) this one uses.
    pub(crate) shares: BTreeSet<String>,
    /// The Compose service without the keys that overlayd implements itself. `$` is not escaped.
    pub(crate) body: Value,
    /// The entries of the top-level `networks` that the service uses.
    pub(crate) networks: Value,
    /// The entries of the top-level `volumes` that the service uses.
    pub(crate) volumes: Value,
    /// The Docker names of the networks that overlayd provides.
    pub(crate) overlay_networks: BTreeSet<String>,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) files: Vec<File>,
    /// The digest of each of the files by target, once they have been read.
    pub(crate) file_digests: BTreeMap<String, String>,
    /// The seccomp profile on this host, if `security_opt` names it by a relative path.
    pub(crate) seccomp_profile: Option<PathBuf>,
    /// The variables without a value. They remove the image's variables of the same name.
    pub(crate) unset_variables: BTreeSet<String>,
    pub(crate) container_name: Option<String>,
    /// What keeps two containers from running on one host, such as "a fixed name".
    pub(crate) exclusive: Option<&'static str>,
    /// The fixed ports that a container takes on its host.
    pub(crate) host_ports: BTreeSet<u16>,
    pub(crate) image: String,
    pub(crate) has_build: bool,
    pub(crate) pull_policy: Option<String>,
    pub(crate) platform: Option<String>,
    /// Compose's hash of the service, or `None` if no container made by Compose is current.
    pub(crate) compose_hash: Option<String>,
    /// The [`Image::identity`](super::Image::identity), once the service is sealed.
    pub(crate) image_identity: String,
    /// A digest of the settings, image and files, once the service is sealed.
    pub(crate) version: String,
}

/// The [`Service::exclusive`] that also limits a service to one container in the cluster.
pub(crate) const FIXED_ADDRESS: &str = "a fixed address";

/// Whether a service's containers are expected to exit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An exit is a failure.
    #[default]
    Server,
    /// The container must exit with 0.
    Job,
    /// The container may keep running or exit with 0.
    MayExit,
}

/// A mount that holds data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) target: String,
    pub(crate) source: Source,
    pub(crate) writable: bool,
}

/// Where a mount's data is on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Source {
    /// A volume that Docker names.
    #[default]
    Anonymous,
    /// A volume, by its Docker name.
    Volume(String),
    /// A host path.
    Absolute(String),
    /// A path from the host's base directory. It is `.` or starts with `./` or `..`.
    Relative(String),
}

/// A secret, a config or a read-only mount that is copied to the service's hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct File {
    pub(crate) target: String,
    pub(crate) content: Content,
    /// The stated user and group.
    pub(crate) owner: Option<(u32, u32)>,
    /// The permissions, or `None` to keep those of the source.
    pub(crate) mode: Option<u32>,
}

/// The source of a [`File`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// A file or directory on this host.
    Path(PathBuf),
    Text(Bytes),
}

/// Content that is held once, however many services use it.
pub(crate) type Bytes = Arc<Vec<u8>>;
