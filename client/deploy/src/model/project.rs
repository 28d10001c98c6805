//! What the Compose files ask for.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::error::escape_untrusted;
use serde_json::Value;

use super::socket::SocketMount;
use super::{ContractChange, Resources, paths_overlap};
use crate::advice::Advice;
use crate::view::{self, Map, Network, Settings, Volume};

/// What the Compose files ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Project {
    pub(crate) name: String,
    pub(crate) dialect: compose::Dialect,
    /// The active services that have containers.
    pub(crate) services: BTreeMap<String, Service>,
    /// All services of the files, including those of inactive profiles.
    pub(crate) defined: BTreeSet<String>,
    /// The networks whose sockets replace Docker's, each with the labels that are read from it.
    pub(crate) discovered: BTreeMap<String, BTreeSet<String>>,
    pub(crate) notices: Vec<String>,
}

/// A service's placement, and everything that its containers are created from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) project: String,
    pub(crate) key: String,
    /// The full name of the cluster's service, or `None` if the service is left to the engine.
    pub(crate) record: Option<String>,
    pub(crate) deploy: compose::Deploy,
    pub(crate) kind: Kind,
    pub(crate) dialect: compose::Dialect,
    /// What placement sets aside for each replica, in the Swarm dialect.
    pub(crate) reservation: Resources,
    /// `deploy.labels`, in the Swarm dialect.
    pub(crate) service_labels: BTreeMap<String, String>,
    /// Whether a template tells the containers their slots.
    pub(crate) uses_slot: bool,
    /// Why the service does not get the `failover` that is its default.
    pub(crate) failover_obstacle: Option<String>,
    /// Whether `failover` is known to suit the service, whether or not it has it.
    pub(crate) suits_failover: bool,
    /// The services that start first, each with its Compose condition.
    pub(crate) depends_on: BTreeMap<String, &'static str>,
    /// Whether a service of a Swarm file waits for its completion.
    pub(crate) is_awaited: bool,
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
    /// How its contract differs from the live one, once they have been compared.
    pub(crate) contract_change: ContractChange,
    pub(crate) mounts: Vec<Mount>,
    /// The anonymous volumes that would hide the image's new files, once they have been compared.
    pub(crate) renewed_volumes: BTreeSet<String>,
    /// What takes the place of Docker's socket, once that is decided for the sealed service.
    pub(crate) socket: Option<SocketMount>,
    pub(crate) files: Vec<File>,
    /// The [`StoreKey`](super::StoreKey) of each file that comes from the cluster's store.
    pub(crate) stored_values: BTreeSet<String>,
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
    /// Whether the files state a `restart_policy.window`.
    pub(crate) has_restart_window: bool,
    pub(crate) pull_policy: Option<String>,
    pub(crate) platform: Option<String>,
    /// Compose's hash of the service, or `None` if no container made by Compose is current.
    pub(crate) compose_hash: Option<String>,
    /// The [`Image::identity`](super::Image::identity), once the service is sealed.
    pub(crate) image_identity: String,
    /// The [`Image::digest`](super::Image::digest), once the service is sealed.
    pub(crate) image_digest: Option<String>,
    /// A digest of the settings, image and files, once the service is sealed.
    pub(crate) version: String,
}

impl Service {
    /// `PROJECT_KEY`, by which commands and Swarm name the service.
    pub(crate) fn full_name(&self) -> String {
        format!("{}_{}", self.project, self.key)
    }

    /// Whether a run waits until its containers have exited with 0.
    pub(crate) fn must_complete(&self) -> bool {
        self.kind == Kind::Job || self.is_awaited
    }

    /// The kind by which a run judges its new containers.
    pub(crate) fn awaited_kind(&self) -> Kind {
        if self.must_complete() { Kind::Job } else { self.kind }
    }

    /// `update_config.monitor`, with Swarm's default.
    pub(crate) fn monitor_time(&self) -> Duration {
        self.deploy.update.monitor.unwrap_or(Duration::from_secs(5))
    }

    /// A view of [`Self::body`].
    pub(crate) fn settings(&self) -> Settings<'_> {
        view::read(&self.body)
    }

    /// A view of [`Self::volumes`].
    pub(crate) fn volume_definitions(&self) -> Map<'_, Volume<'_>> {
        view::read(&self.volumes)
    }

    /// A view of [`Self::networks`].
    pub(crate) fn network_definitions(&self) -> Map<'_, Network<'_>> {
        view::read(&self.networks)
    }

    pub(crate) fn is_on_host_network(&self) -> bool {
        self.settings().network_mode == Some("host")
            || self.network_definitions().values().any(|network| network.name == Some("host"))
    }

    pub(crate) fn is_swarm(&self) -> bool {
        self.dialect == compose::Dialect::Swarm
    }

    /// The command that deploys the service, for hints.
    pub(crate) fn command(&self) -> &'static str {
        self.advice().deploy
    }

    pub(crate) fn advice(&self) -> &'static Advice {
        Advice::for_dialect(self.dialect)
    }

    /// The value of `deploy.mode` that describes the service.
    pub(crate) fn mode(&self) -> String {
        let mode = if self.deploy.global { "global" } else { "replicated" };
        let suffix = if self.kind == Kind::Job { "-job" } else { "" };
        format!("{mode}{suffix}")
    }

    /// Whether the service's replicas are numbered.
    pub(crate) fn has_slots(&self) -> bool {
        self.is_swarm() && !self.deploy.global
    }

    /// The mounts that tie the service to a host: those that are neither shared nor disposable.
    pub(crate) fn data_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.iter().filter(|mount| !self.deploy.is_portable(&mount.target))
    }

    /// Whether it has a [data mount](Self::data_mounts), or the volumes of another container.
    pub(crate) fn has_data(&self) -> bool {
        self.data_mounts().next().is_some() || !self.settings().volumes_from.is_empty()
    }

    /// The paths of the anonymous volumes, including those of the image.
    pub(crate) fn anonymous_targets(&self) -> impl Iterator<Item = &String> {
        let anonymous = self.mounts.iter().filter(|mount| mount.source == Source::Anonymous);
        anonymous.map(|mount| &mount.target)
    }

    /// Whether `target` is a disposable anonymous volume, of which each container gets a new one.
    pub(crate) fn starts_fresh(&self, target: &str) -> bool {
        self.deploy.disposable.contains(target) && self.anonymous_targets().any(|own| own == target)
    }

    /// Whether a replacement mounts its predecessor's `volume` at the anonymous `target`.
    pub(crate) fn takes_over(&self, target: &str, volume: &str) -> bool {
        !self.starts_fresh(target) && !self.renewed_volumes.contains(volume)
    }

    /// The mounts with the same data on every host.
    pub(crate) fn shared_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.iter().filter(|mount| self.deploy.shared.contains(&mount.target))
    }

    /// The mounts of which each host has its own copy.
    pub(crate) fn local_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.iter().filter(|mount| !self.deploy.shared.contains(&mount.target))
    }

    /// A mount through which the service exchanges data with `other` only on the same host.
    pub(crate) fn common_mount(&self, other: &Self) -> Option<&Mount> {
        self.local_mounts().find(|own| other.local_mounts().any(|mount| own.overlaps(mount)))
    }

    /// A shared mount that a container and its replacement must not write to at the same time.
    pub(crate) fn single_writer_mount(&self) -> Option<&Mount> {
        let written = self.shared_mounts().find(|mount| mount.writable);
        written.filter(|_| self.deploy.update.start_first != Some(true))
    }
}

/// The [`Service::exclusive`] that also limits a service to one container in the cluster.
pub(crate) const FIXED_ADDRESS: &str = "a fixed address";
/// The [`Service::exclusive`] of a service with `container_name`.
pub(crate) const FIXED_NAME: &str = "a fixed name";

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

/// A volume, or a host path that a service of the project writes to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) target: String,
    pub(crate) source: Source,
    pub(crate) writable: bool,
}

impl Mount {
    /// Whether both mounts have the same volume, or a host path that one of them writes.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        match (&self.source, &other.source) {
            (Source::Volume(own), Source::Volume(name)) => own == name,
            (Source::Absolute(own), Source::Absolute(path))
            | (Source::Relative(own), Source::Relative(path)) => {
                (self.writable || other.writable) && paths_overlap(own, path)
            }
            _ => false,
        }
    }
}

impl fmt::Display for Mount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // An image chooses the targets of its volumes.
        let target = escape_untrusted(&self.target);
        match &self.source {
            Source::Anonymous => write!(formatter, "the anonymous volume at {target}"),
            Source::Volume(name) => write!(formatter, "volume {name} at {target}"),
            Source::Absolute(path) | Source::Relative(path) => {
                write!(formatter, "host path {path} at {target}")
            }
        }
    }
}

/// Points to `shared` and `disposable` without advising them. Any mount may hold a database, whose
/// data either key would lose or corrupt.
pub(crate) const PORTABLE_HINT: &str = "for a mount with only code, a cache or uploads, but never \
    a database, see docs/reference/x-overlayd.md";
/// The remedy for a [`Service::single_writer_mount`].
pub(crate) const START_FIRST_HINT: &str =
    "set `deploy.update_config.order: start-first` if two copies may write at the same time";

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

impl Source {
    /// The volume's name or the path.
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Anonymous => None,
            Self::Volume(name) | Self::Absolute(name) | Self::Relative(name) => Some(name),
        }
    }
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
