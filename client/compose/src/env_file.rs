//! Lists the `env_file` entries of services. Only `overlayd up` and `rollout` read these files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::slice;

use super::address_space::section;
use super::diagnostic::{Findings, Severity};
use super::files::{self, Files, clean_path};
use super::interpolate::Variables;
use super::mounts::{items, word};
use super::node::{Map, Node, Value};
use super::profiles::is_active;
use super::{Problems, Source};

/// Where a service's variables come from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// The entries of `env_file`. Later files win.
    pub files: Vec<EnvFile>,
    /// The names under `environment`, which win over all files.
    pub stated: BTreeSet<String>,
}

/// An entry of `env_file`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnvFile {
    /// The file. A relative path starts at the project directory.
    pub path: PathBuf,
    /// Whether the entry has `format: raw`, with which Compose takes values literally.
    pub is_raw: bool,
}

/// Checks that env files stay within the limits on input once their variables are expanded.
///
/// # Errors
/// A limit is exceeded. Invalid lines are left to Compose.
pub fn check_env_files(sources: &[Source], variables: &Variables) -> Result<(), Problems> {
    let mut findings = Findings::default();
    files::variables(sources, variables, &mut findings);
    let mut found = findings.into_sorted(&[]);
    found.retain(|diagnostic| diagnostic.severity == Severity::Error);
    if found.is_empty() { Ok(()) } else { Err(Problems(found)) }
}

/// Lists the sources of the active services that have env files.
pub(super) fn list(
    root: &Map,
    profiles: &[String],
    variables: &Variables,
    files: &Files<'_>,
) -> BTreeMap<String, Environment> {
    let mut found = BTreeMap::new();
    for (key, entry) in section(root, "services") {
        let Some(service) = entry.node.map().filter(|map| is_active(map, profiles)) else {
            continue;
        };
        let entries = match service.get("env_file") {
            Some(Node { value: Value::List(entries), .. }) => entries,
            Some(entry) => slice::from_ref(entry),
            None => continue,
        };
        let listed = entries.iter().filter_map(|entry| env_file(entry, variables, files));
        found.insert(key.into(), Environment { files: listed.collect(), stated: stated(service) });
    }
    found
}

fn env_file(entry: &Node, variables: &Variables, files: &Files<'_>) -> Option<EnvFile> {
    let (path, format) = match entry.map() {
        Some(map) => (word(map, "path")?, word(map, "format")),
        None => (entry.scalar().filter(|path| !entry.is_null() && !path.is_empty())?, None),
    };
    let path = match variables.get("HOME").zip(path.strip_prefix('~')) {
        Some((home, rest)) => Path::new(home).join(rest.trim_start_matches('/')),
        None => files.directory_for(&entry.place).join(path),
    };
    Some(EnvFile { path: clean_path(&path), is_raw: format == Some("raw") })
}

fn stated(service: &Map) -> BTreeSet<String> {
    let entries = service.get("environment").and_then(Node::map).into_iter();
    let keys = entries.flat_map(|map| &map.entries).map(|entry| entry.key.as_str());
    let listed = items(service, "environment").iter().filter_map(Node::scalar);
    keys.chain(listed.filter_map(|item| item.split('=').next())).map(str::to_owned).collect()
}
