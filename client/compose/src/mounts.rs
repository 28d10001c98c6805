//! Classifies the entries of a service's `volumes` by where their data is kept.

use std::path::Path;

use super::files::clean_path;
use super::node::{Map, Node};

/// The source of a writable mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source<'a> {
    /// A named volume.
    Volume(&'a str),
    /// A host path that may hold data, unlike a socket, a device or a configuration file.
    HostPath,
}

/// Where a named volume keeps its data, as far as the file says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    /// In the container engine's directory on each host.
    Engine,
    /// In a directory that `driver_opts` binds.
    HostPath,
    /// On a file server, in memory or with a volume plugin.
    Other,
}

/// The sources that `service` may write data to, except at the targets that are portable.
pub(super) fn written(
    service: &Map,
    is_portable: impl Fn(&str) -> bool,
) -> impl Iterator<Item = Source<'_>> {
    let mounts = items(service, "volumes").iter();
    let mounts = mounts.filter(move |mount| !target(mount).is_some_and(|path| is_portable(&path)));
    mounts.filter_map(|mount| match mount.map() {
        Some(mount) => long_syntax(mount),
        None => short_syntax(mount.scalar()?),
    })
}

/// The source of an entry of a service's `volumes`, in either syntax.
pub(super) fn source(mount: &Node) -> Option<&str> {
    match mount.map() {
        Some(mount) => word(mount, "source"),
        None => Some(split_path(mount.scalar()?).0),
    }
}

/// The normalised target of an entry of a service's `volumes` that has a source.
fn target(mount: &Node) -> Option<String> {
    let target = match mount.map() {
        Some(mount) => word(mount, "target")?,
        None => split_path(split_path(mount.scalar()?).1?).0,
    };
    Some(clean_path(Path::new(target)).to_string_lossy().into_owned())
}

/// The source and the target of an entry of a service's `volumes`, if it mounts a host path.
pub(super) fn bind(mount: &Node) -> Option<(&str, &str)> {
    match mount.map() {
        Some(mount) if word(mount, "type") != Some("bind") => None,
        Some(mount) => word(mount, "source").zip(word(mount, "target")),
        None => {
            let (source, rest) = split_path(mount.scalar()?);
            source.starts_with(['.', '/', '~']).then_some((source, split_path(rest?).0))
        }
    }
}

/// The targets of the bind mounts of `service` whose source is a relative path.
pub(super) fn relative_targets(service: &Map) -> impl Iterator<Item = &str> {
    items(service, "volumes").iter().filter_map(|mount| match mount.map() {
        Some(mount) => {
            let is_relative = !word(mount, "source")?.starts_with(['/', '~']);
            word(mount, "target").filter(|_| is_relative && word(mount, "type") == Some("bind"))
        }
        None => {
            let (source, rest) = split_path(mount.scalar()?);
            source.starts_with('.').then_some(split_path(rest?).0)
        }
    })
}

/// Classifies an entry of the top-level `volumes`.
pub(super) fn storage(volume: Option<&Node>) -> Storage {
    let Some(volume) = volume.and_then(Node::map) else { return Storage::Engine };
    if word(volume, "driver").is_some_and(|driver| driver != "local") {
        return Storage::Other;
    }
    let Some(options) = volume.get("driver_opts").filter(|node| !node.is_null()) else {
        return Storage::Engine;
    };
    let option = |key| options.map().and_then(|options| word(options, key)).unwrap_or_default();
    let binds = option("o").split(',').any(|flag| matches!(flag.trim(), "bind" | "rbind"));
    if binds && !is_read_only(option("o")) && holds_data(option("device"), "") {
        Storage::HostPath
    } else {
        Storage::Other
    }
}

/// The scalar value of `key`, unless it is null or empty. An unset variable gives an empty value.
pub(super) fn word<'a>(map: &'a Map, key: &str) -> Option<&'a str> {
    map.get(key).filter(|node| !node.is_null())?.scalar().filter(|text| !text.is_empty())
}

/// The items of the list under `key`, if there is one.
pub(super) fn items<'a>(map: &'a Map, key: &str) -> &'a [Node] {
    map.get(key).map_or(&[], Node::items)
}

fn long_syntax(mount: &Map) -> Option<Source<'_>> {
    let read_only = word(mount, "read_only").unwrap_or_default().to_ascii_lowercase();
    let writes = !matches!(read_only.as_str(), "true" | "yes" | "on" | "y");
    let source = word(mount, "source").filter(|_| writes)?;
    match word(mount, "type")? {
        "volume" => Some(Source::Volume(source)),
        "bind" => holds_data(source, word(mount, "target")?).then_some(Source::HostPath),
        _ => None,
    }
}

/// Parses `SOURCE:TARGET[:OPTIONS]`.
fn short_syntax(mount: &str) -> Option<Source<'_>> {
    let (source, rest) = split_path(mount);
    let (target, options) = split_path(rest?);
    if options.is_some_and(is_read_only) {
        return None;
    }
    if source.starts_with(['.', '/', '~', '\\']) || has_drive(source) {
        holds_data(source, target).then_some(Source::HostPath)
    } else {
        Some(Source::Volume(source))
    }
}

/// Splits at the first colon that does not follow a drive letter.
fn split_path(text: &str) -> (&str, Option<&str>) {
    let mut colons = text.match_indices(':').skip(has_drive(text).into());
    colons.next().map_or((text, None), |(at, _)| (&text[..at], Some(&text[at + 1..])))
}

fn has_drive(path: &str) -> bool {
    matches!(path.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic())
}

fn is_read_only(options: &str) -> bool {
    options.split(',').any(|option| option.trim() == "ro")
}

/// Guesses from its source and target whether a bind mount holds data. Many files omit `ro` on
/// mounts that are only read.
fn holds_data(source: &str, target: &str) -> bool {
    let source = source.replace('\\', "/").replace("//", "/");
    let is_static = |path: &str| {
        path.rsplit_once('.').is_some_and(|(_, extension)| STATIC_FILES.contains(&extension))
    };
    let is_other = is_system_path(&source) || is_under(target, STATIC_TARGETS);
    !is_other && !is_static(&source) && !is_static(target)
}

/// Whether a host path describes the host, or exposes its devices and daemons.
pub fn is_system_path(path: &str) -> bool {
    path == "/" || is_under(path, SYSTEM_SOURCES) && !is_under(path, MOUNTED_DISKS)
}

fn is_under(path: &str, directories: &[&str]) -> bool {
    let mut rests = directories.iter().filter_map(|directory| path.strip_prefix(directory));
    rests.any(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Host paths that describe the host, or that expose its devices and daemons.
const SYSTEM_SOURCES: &[&str] = &[
    "/./pipe", // Windows
    "/dev",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/ssl",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/tmp/.X11-unix",
    "/usr/share/zoneinfo",
    "/var/lib/docker",
    "/var/log",
    "/var/run",
];
/// Paths below `/run` where disks are mounted. Unlike the rest of `/run`, they may hold data.
const MOUNTED_DISKS: &[&str] = &["/run/desktop/mnt", "/run/media"];
/// Container paths for configuration and logs.
const STATIC_TARGETS: &[&str] = &[
    "/docker-entrypoint-initdb.d",
    "/docker-entrypoint.d",
    "/etc/caddy",
    "/etc/grafana",
    "/etc/mysql",
    "/etc/nginx",
    "/etc/prometheus",
    "/etc/ssl",
    "/var/log",
];
/// The extensions of sockets, configuration files, certificates, scripts and logs.
const STATIC_FILES: &[&str] = &[
    "cfg",
    "cnf",
    "conf",
    "crt",
    "env",
    "ini",
    "key",
    "log",
    "pem",
    "properties",
    "sh",
    "sock",
    "socket",
    "sql",
    "template",
    "toml",
    "xml",
    "yaml",
    "yml",
];
