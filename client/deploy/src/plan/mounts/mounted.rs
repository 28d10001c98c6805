//! One form for the mounts that a container has and those that a service asks for.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use crate::files;
use crate::model::{Container, Project, Service, Source};
use crate::plan::disposable::Disposal;
use crate::project::{clean, may_hold_data};
use crate::render::mount_label::MountLabel;
use crate::view::MountKind;

/// The mounts of a container.
#[derive(Debug, Default)]
pub(crate) struct Mounts {
    pub(crate) by_target: BTreeMap<String, Mounted>,
    /// `None` for a container without the label, such as one of Compose.
    pub(crate) label: Option<MountLabel>,
}

/// What is mounted at one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mounted {
    pub(crate) origin: Origin,
    /// The directory within a volume, or "" for all of it.
    pub(crate) subpath: String,
    pub(crate) is_writable: bool,
    /// Whether the mount comes from `volumes_from`.
    pub(crate) is_borrowed: bool,
}

/// Where the content of a mount comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Volume(String),
    /// A volume that Docker names, with that name once it exists.
    Anonymous(Option<String>),
    Path(String),
    /// A copied file, with the host's directory of the copies once they exist.
    Copy(String),
    Tmpfs,
}

impl Origin {
    /// Classifies the source of a bind mount. Copies are in `overlayd/NODE/PROJECT/files/RANDOM`.
    pub(crate) fn for_path(path: &str) -> Self {
        let path = clean(path);
        match path.rsplit('/').collect::<Vec<_>>()[..] {
            [name, _, "files", _, _, "overlayd", "state", ..] => {
                Self::Copy(path[..path.len() - name.len() - 1].to_owned())
            }
            _ => Self::Path(path),
        }
    }

    /// The volume's name or the host path, as `docker run -v` takes it.
    pub(super) fn name(&self) -> Option<&str> {
        match self {
            Self::Volume(name) | Self::Anonymous(Some(name)) | Self::Path(name) => Some(name),
            Self::Anonymous(None) | Self::Copy(_) | Self::Tmpfs => None,
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(f, "volume {name}"),
            Self::Anonymous(Some(name)) => write!(f, "anonymous volume {name}"),
            Self::Anonymous(None) => f.write_str("a new anonymous volume"),
            Self::Path(path) => write!(f, "host path {path}"),
            Self::Copy(_) => f.write_str("a copied file"),
            Self::Tmpfs => f.write_str("a tmpfs"),
        }
    }
}

impl Mounted {
    pub(crate) const TMPFS: Self = Self::new(Origin::Tmpfs, true);

    pub(super) const fn new(origin: Origin, is_writable: bool) -> Self {
        Self { origin, subpath: String::new(), is_writable, is_borrowed: false }
    }

    /// Whether both mounts show the same volume or path, if they are on one host.
    pub(super) fn has_same_content(&self, other: &Self) -> bool {
        self.origin.name().is_some()
            && (self.origin.name(), &self.subpath) == (other.origin.name(), &other.subpath)
    }

    /// The host path, if a container writes data to it. `base` is the project's directory there.
    pub(super) fn data_path(&self, base: &str) -> Option<String> {
        let Origin::Path(path) = &self.origin else { return None };
        (self.is_writable && may_hold_data(path, Path::new(base))).then(|| path.clone())
    }

    /// Whether this mount of `container` may hold data.
    pub(super) fn holds_data(&self, container: &Container) -> bool {
        matches!(self.origin, Origin::Volume(_) | Origin::Anonymous(_))
            || self.data_path(&container.directory).is_some()
    }

    /// Whether this mount of `container` is a volume that is deleted with it.
    pub(super) fn is_disposable(&self, container: &Container, disposal: Disposal<'_>) -> bool {
        self.origin.name().is_some_and(|name| disposal.includes(container, name))
    }

    /// Whether this mount of `container` holds data that no service of the project mounts.
    pub(super) fn is_abandoned(&self, container: &Container, project: &Project) -> bool {
        let services = project.services.values();
        let mut all =
            services.flat_map(|service| wanted(service, &container.directory).into_values());
        self.holds_data(container)
            && !self.is_borrowed
            && !all.any(|mount| mount.has_same_content(self))
    }
}

impl fmt::Display for Mounted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.subpath.as_str() {
            "" => self.origin.fmt(f),
            subpath => write!(f, "{subpath} in {}", self.origin),
        }
    }
}

/// The mounts of a new container of `service`, by target. Relative paths start at `base`.
pub(super) fn wanted(service: &Service, base: &str) -> BTreeMap<String, Mounted> {
    let mut wanted = BTreeMap::new();
    for mount in service.mounts.iter().filter(|mount| mount.source == Source::Anonymous) {
        wanted.insert(mount.target.clone(), Mounted::new(Origin::Anonymous(None), mount.writable));
    }
    let settings = service.settings();
    for target in settings.tmpfs_targets() {
        wanted.insert(clean(target), Mounted::TMPFS);
    }
    let volumes = service.volume_definitions();
    for entry in &settings.volumes {
        let origin = match entry.kind {
            MountKind::Volume if entry.source.is_empty() => Origin::Anonymous(None),
            MountKind::Volume => {
                let name = volumes.get(entry.source).and_then(|volume| volume.name);
                Origin::Volume(name.unwrap_or_default().to_owned())
            }
            MountKind::Bind => Origin::Path(files::join(base, entry.source)),
            MountKind::Tmpfs => Origin::Tmpfs,
            MountKind::Other => continue,
        };
        let mount = Mounted::new(origin, !entry.read_only);
        let subpath = entry.volume.subpath.to_owned();
        wanted.insert(entry.target.to_owned(), Mounted { subpath, ..mount });
    }
    for file in &service.files {
        wanted.insert(file.target.clone(), Mounted::new(Origin::Copy(String::new()), false));
    }
    wanted
}
