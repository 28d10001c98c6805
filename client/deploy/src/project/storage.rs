//! Divides a service's volumes, secrets and configs into data, which stays on its host, and files,
//! which are copied to it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use api::error::Failure;
use compose::{Document, clean_path, is_system_path};
use serde_json::{Value, json};

use super::values::{items, list};
use crate::model::{Bytes, Content, File, Image, Mount, Service, Source, StoreKey, paths_overlap};
use crate::view::{self, Config, FileReference, FileSource, Map, MountKind, Settings, Volume};

/// The system directories below which applications keep data of their own.
const DATA_PARENTS: [&str; 4] = ["/dev/shm/", "/etc/ssl/", "/var/lib/docker/volumes/", "/var/log/"];

/// The project-wide context of mounts and files.
pub(super) struct Storage<'a> {
    json: &'a Value,
    config: &'a Config<'a>,
    document: &'a Document,
    directory: PathBuf,
    variables: &'a BTreeMap<String, String>,
    /// The host paths that any service writes data to.
    written: Vec<&'a str>,
    /// The inline contents so far, which services share.
    texts: RefCell<BTreeSet<Bytes>>,
}

/// The top-level `secrets` or `configs`.
struct Section<'a> {
    key: &'static str,
    /// The directory in which relative targets are.
    parent: &'static str,
    sources: &'a Map<'a, FileSource<'a>>,
}

impl<'a> Storage<'a> {
    pub(super) fn new(
        json: &'a Value,
        config: &'a Config<'a>,
        document: &'a Document,
        directory: &Path,
        variables: &'a BTreeMap<String, String>,
    ) -> Self {
        let directory = clean_path(directory);
        let written = config
            .services
            .values()
            .flat_map(|service| &service.volumes)
            .filter(|mount| mount.kind == MountKind::Bind && !mount.read_only)
            .map(|mount| mount.source)
            .filter(|path| may_hold_data(path, &directory))
            .collect();
        Self { json, config, document, directory, variables, written, texts: RefCell::default() }
    }

    /// Sets the mounts, files and volumes of a service whose Compose settings are `stated`.
    pub(super) fn complete(
        &self,
        service: &mut Service,
        stated: &Settings<'_>,
    ) -> Result<(), Failure> {
        service.volumes = json!({});
        let entries = service.body["volumes"].take();
        let entries = items(&entries).filter_map(|entry| self.mount(service, entry)).collect();
        service.body["volumes"] = list(entries);
        service.seccomp_profile = stated
            .security_opt
            .iter()
            .find_map(|option| relative_seccomp_profile(option))
            .map(|path| self.directory.join(path));
        let secrets =
            Section { key: "secrets", parent: "/run/secrets", sources: &self.config.secrets };
        let configs = Section { key: "configs", parent: "/", sources: &self.config.configs };
        for (section, entries) in [(secrets, &stated.secrets), (configs, &stated.configs)] {
            for entry in entries {
                let file = self.file(&section, entry).map_err(|failure| {
                    let place = format!("{}.{}", section.key, entry.source);
                    failure.within(format!("service {}: {place}", service.key))
                })?;
                let key = StoreKey::for_file(&file);
                service.stored_values.extend(key.map(|key| key.as_str().to_owned()));
                service.files.push(file);
            }
        }
        Ok(())
    }

    /// Records an entry of `volumes`. Returns what Compose gets, which is nothing for a file.
    fn mount(&self, service: &mut Service, entry: &Value) -> Option<Value> {
        let mount: view::Mount<'_> = view::read(entry);
        let from = mount.source;
        let target = clean(mount.target);
        let is_relative =
            service.deploy.relative_targets.iter().any(|relative| clean(relative) == target);
        let is_data = may_hold_data(from, &self.directory)
            && self.written.iter().any(|written| paths_overlap(written, from));
        let writable = !mount.read_only;
        let mut kept = entry.clone();
        kept["target"] = json!(target);
        let mut stated = service.deploy.create_host_path.iter();
        if let Some((_, creates)) = stated.find(|(stated, _)| clean(stated) == target) {
            kept["bind"]["create_host_path"] = json!(creates);
        }
        let source = match mount.kind {
            MountKind::Volume if from.is_empty() => Source::Anonymous,
            MountKind::Volume => {
                let volume = &self.json["volumes"][from];
                service.volumes[from] = volume.clone();
                let volume: Volume<'_> = view::read(volume);
                Source::Volume(volume.name.unwrap_or_default().to_owned())
            }
            MountKind::Bind if is_data && is_relative => {
                let path = relative(Path::new(from), &self.directory);
                kept["source"] = json!(path);
                Source::Relative(path)
            }
            MountKind::Bind if is_data => Source::Absolute(clean(from)),
            MountKind::Bind if is_relative && !writable && !is_socket(from) => {
                let content = Content::Path(from.into());
                service.files.push(File { target, content, owner: None, mode: None });
                return None;
            }
            _ => return Some(kept),
        };
        service.mounts.push(Mount { target, source, writable });
        Some(kept)
    }

    /// Reads an entry of a service's `secrets` or `configs`.
    fn file(&self, section: &Section<'_>, entry: &FileReference<'_>) -> Result<File, Failure> {
        let target = Path::new(section.parent).join(entry.target.unwrap_or(entry.source));
        let user = number(&entry.uid, "uid", 10)?;
        let group = number(&entry.gid, "gid", 10)?;
        Ok(File {
            target: clean(&target.to_string_lossy()),
            content: self.content(section, entry.source)?,
            owner: user.or(group).map(|_| (user.unwrap_or(0), group.unwrap_or(0))),
            mode: Some(number(&entry.mode, "mode", 8)?.unwrap_or(0o444) & 0o777),
        })
    }

    fn content(&self, section: &Section<'_>, name: &str) -> Result<Content, Failure> {
        let undefined = FileSource::default();
        let definition = section.sources.get(name).unwrap_or(&undefined);
        if definition.external {
            let file = self.document.file(section.key, name).map(|path| Content::Path(path.into()));
            return file.ok_or_else(|| {
                Failure::new("it is external, and has no file").hint("pass --secrets-dir DIR")
            });
        }
        if let Some(path) = definition.file {
            return Ok(Content::Path(self.directory.join(path)));
        }
        let Some(variable) = definition.environment else {
            return Ok(self.share(definition.content.0.clone()));
        };
        self.variables.get(variable).map(|text| self.share(text.clone())).ok_or_else(|| {
            Failure::new(format!("variable {variable} is not set"))
                .hint("set it in the environment or in .env")
        })
    }

    fn share(&self, text: String) -> Content {
        let (mut texts, text) = (self.texts.borrow_mut(), Bytes::new(text.into_bytes()));
        let shared = texts.get(&text).cloned().unwrap_or(text);
        texts.insert(shared.clone());
        Content::Text(shared)
    }
}

/// The path in an entry of `security_opt` that names a seccomp profile in the project.
pub(crate) fn relative_seccomp_profile(option: &str) -> Option<&str> {
    let path = option.strip_prefix("seccomp")?.strip_prefix(['=', ':'])?;
    (!path.starts_with('/') && !["unconfined", "builtin"].contains(&path)).then_some(path)
}

/// The container paths at which the service mounts anything.
pub(crate) fn targets(service: &Service) -> BTreeSet<String> {
    let settings = service.settings();
    let volumes = settings.volumes.iter().map(|mount| mount.target);
    let tmpfs = settings.tmpfs_targets();
    let files = service.files.iter().map(|file| file.target.as_str());
    let mounts = service.mounts.iter().map(|mount| mount.target.as_str());
    volumes.chain(tmpfs).chain(files).chain(mounts).map(clean).collect()
}

/// Adds an anonymous mount for each volume of the image at which nothing else is mounted.
pub(super) fn add_image_volumes(service: &mut Service, image: &Image) {
    let mut covered = targets(service);
    for target in image.volumes.iter().map(|target| clean(target)) {
        if covered.insert(target.clone()) {
            service.mounts.push(Mount { target, source: Source::Anonymous, writable: true });
        }
    }
}

/// Reads the number of `key`, which may also be a string in the base `radix`.
fn number(value: &Value, key: &str, radix: u32) -> Result<Option<u32>, Failure> {
    let number = match value {
        Value::Null => return Ok(None),
        Value::String(text) => u32::from_str_radix(text.trim_start_matches("0o"), radix).ok(),
        other => other.as_u64().and_then(|number| u32::try_from(number).ok()),
    };
    number.map(Some).ok_or_else(|| {
        Failure::new(format!("`{key}` is not a number"))
            .hint("use numeric IDs and an octal mode, as in `uid: \"1000\"` and `mode: 0440`")
    })
}

/// Whether a host path is neither a socket nor a part of the system.
pub(crate) fn may_hold_data(path: &str, project: &Path) -> bool {
    let is_in_project = project.parent().is_some() && Path::new(path).starts_with(project);
    let path = clean(path);
    let is_own = is_in_project || DATA_PARENTS.iter().any(|parent| path.starts_with(parent));
    !is_socket(&path) && (is_own || !is_system_path(&path))
}

fn is_socket(path: &str) -> bool {
    path.ends_with(".sock") || path.ends_with(".socket")
}

/// Removes `.`, `..` and a final slash from a path.
pub(crate) fn clean(path: &str) -> String {
    clean_path(Path::new(path)).to_string_lossy().into_owned()
}

/// The path from `base` to `path`, which are both absolute.
pub(crate) fn relative(path: &Path, base: &Path) -> String {
    let common = path.components().zip(base.components()).take_while(|(a, b)| a == b).count();
    let mut found: PathBuf = base.components().skip(common).map(|_| Component::ParentDir).collect();
    if found.as_os_str().is_empty() {
        found.push(".");
    }
    found.extend(path.components().skip(common));
    found.to_string_lossy().into_owned()
}
