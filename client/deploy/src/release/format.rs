//! The stored form of a release.
//!
//! The first line of the file is the [`Manifest`] as JSON. The contents of the services' files
//! follow, in the order of their digests. The project's record has the digest of the first line,
//! which has the digests of the rest, so any damage is detected.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use api::error::Failure;
use api::types::ReleaseId;
use compose::{Dialect, Document, Stack};
use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::network_settings::NetworkSettings;
use super::objects::StoredObject;
use crate::files::saved::{Blobs, SavedFiles};
use crate::images::SavedImage;
use crate::model::{Bytes, Digests, StoreKey, digest};
use crate::view::{self, Config, Settings};

/// The limit of a release's file.
pub(crate) const MAX_BYTES: u64 = 1 << 30;
const FORMAT: u32 = 1;

/// A release with the contents of its files.
#[derive(Clone, Default)]
pub(crate) struct Release {
    pub(crate) manifest: Manifest,
    pub(crate) blobs: Blobs,
}

/// A release without the contents of its files. It has the services' environment.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// Random text. Every member can read the digest, and could otherwise guess a weak secret.
    pub(crate) salt: String,
    pub(crate) number: u32,
    pub(crate) created_unix_seconds: u64,
    /// `USER@NODE`.
    pub(crate) author: String,
    /// The operation that made it, such as "scale web=3".
    pub(crate) description: String,
    /// The number of the release that a rollback made it from.
    pub(crate) restores: Option<u32>,
    pub(crate) dialect: Dialect,
    /// The project directory, which the paths in `config` start with.
    pub(crate) directory: PathBuf,
    pub(crate) document: Document,
    /// The output of `docker compose config`. Another version of Compose might print another.
    pub(crate) config: Value,
    /// The services that have containers, by key.
    pub(crate) services: BTreeMap<String, SavedService>,
    /// The project's versions of the writable relative mounts, by path. 0.5.0 saved none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) seeds: BTreeMap<String, SavedSeed>,
    /// The network settings that a file may omit, as they were after the deployment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) networks: NetworkSettings,
    /// The secrets and configs, in the release that is the cluster's store.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) objects: Vec<StoredObject>,
    /// The digests of the stores that this one was derived from, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ancestors: Vec<String>,
}

/// What a service's containers were created from, besides its settings.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SavedService {
    pub(crate) version: String,
    pub(crate) image: SavedImage,
    pub(crate) files: SavedFiles,
    /// The sources of the writable mounts that were files, or had any. That of a directory ends
    /// with a slash.
    pub(crate) writable_files: BTreeSet<String>,
}

/// The project's version of a [seed](crate::model::SeedSource).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedSeed {
    pub(crate) digests: Digests,
    /// The key of a file's content in the [`Blobs`], if that is saved.
    pub(crate) blob: Option<String>,
    /// The [last edit](crate::model::SeedRecord::last_edit), if a host mounts the project's own file.
    pub(crate) last_edit: Option<String>,
}

/// The first line of the file.
#[derive(Serialize, Deserialize)]
struct Header<M> {
    format: u32,
    manifest: M,
    /// The length of each content, by digest.
    blobs: BTreeMap<String, usize>,
    /// The SHA-256 of all that follows this line, which a host can compute without sending it.
    checksum: Option<String>,
}

impl Release {
    /// Returns the file and its ID. Contents that no service uses are left out.
    pub(crate) fn encode(&self) -> io::Result<(ReleaseId, Vec<u8>)> {
        let used: BTreeSet<_> = self.manifest.blobs().collect();
        let blobs = || self.blobs.iter().filter(|(key, _)| used.contains(key));
        let lengths = blobs().map(|(key, content)| (key.clone(), content.len())).collect();
        let mut hasher = Context::new(&SHA256);
        blobs().for_each(|(_, content)| hasher.update(content));
        let checksum = Some(HEXLOWER.encode(hasher.finish().as_ref()));
        let header = Header { format: FORMAT, manifest: &self.manifest, blobs: lengths, checksum };
        let mut file = serde_json::to_vec(&header)?;
        if (file.len() + header.blobs.values().sum::<usize>()) as u64 >= MAX_BYTES {
            return Err(io::Error::other(format!("it exceeds {} MiB", MAX_BYTES >> 20)));
        }
        let id = ReleaseId { number: self.manifest.number, digest: digest(&[&file]) };
        file.push(b'\n');
        // The reader limits the nesting, and the writer does not.
        Manifest::decode(&id, &file)?;
        blobs().for_each(|(_, content)| file.extend_from_slice(content));
        Ok((id, file))
    }

    /// Whether a service has a file whose content is not in `blobs`.
    pub(crate) fn lacks_contents(&self) -> bool {
        self.manifest.blobs().any(|key| !self.blobs.contains_key(key))
    }

    /// The saved content of the writable file at the relative `path`.
    pub(crate) fn seed_content(&self, path: &str) -> Option<&Bytes> {
        self.blobs.get(self.manifest.seeds.get(path)?.blob.as_ref()?)
    }

    /// Reads a file, if it is exactly the release `id`.
    pub(crate) fn decode(id: &ReleaseId, file: &[u8]) -> io::Result<Self> {
        let (header, mut rest) = split(id, file)?;
        let mut blobs = Blobs::new();
        for (key, length) in header.blobs {
            let content = rest.split_off(..length).filter(|content| digest(&[content]) == key);
            blobs.insert(key, content.ok_or_else(damaged)?.to_vec().into());
        }
        rest.is_empty().then_some(Self { manifest: header.manifest, blobs }).ok_or_else(damaged)
    }
}

impl Manifest {
    /// Reads the first line of a file, if it is that of the release `id`.
    pub(crate) fn decode(id: &ReleaseId, file: &[u8]) -> io::Result<Self> {
        split(id, file).map(|(header, _)| header.manifest)
    }

    /// As [`Self::decode`], for a first line that is followed by the checksum of the contents.
    pub(crate) fn decode_checked(id: &ReleaseId, summary: &[u8]) -> io::Result<Self> {
        let (header, actual) = split(id, summary)?;
        let is_intact = header.checksum.is_none_or(|saved| actual.starts_with(saved.as_bytes()));
        is_intact.then_some(header.manifest).ok_or_else(damaged)
    }

    /// Whether both releases have the same containers, definitions and writable files.
    pub(crate) fn deploys_same_as(&self, other: &Self) -> bool {
        self.seeds == other.seeds && self.deploys_same_except_seeds(other)
    }

    /// Whether both releases have the same containers and definitions.
    pub(crate) fn deploys_same_except_seeds(&self, other: &Self) -> bool {
        // The versions cover what the paths refer to.
        self.dialect == other.dialect
            && self.document.without_paths() == other.document.without_paths()
            && self.versions().eq(other.versions())
            && self.file_modes().eq(other.file_modes())
            && self.stored_values() == other.stored_values()
    }

    /// The values from the cluster's store, each with the keys of the services that mount it.
    pub(crate) fn stored_values(&self) -> BTreeMap<StoreKey, BTreeSet<&str>> {
        let mut users: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
        for service in self.services.keys() {
            let Settings { secrets, configs, .. } = view::read(&self.config["services"][service]);
            for (section, entries) in [("secrets", secrets), ("configs", configs)] {
                let files =
                    entries.iter().filter_map(|entry| self.document.file(section, entry.source));
                for key in files.filter_map(|file| StoreKey::for_placeholder(Path::new(file))) {
                    users.entry(key).or_default().insert(service);
                }
            }
        }
        users
    }

    /// Adds the seeds of `previous` that a service still mounts, and that the run has not compared.
    pub(crate) fn inherit_seeds(&mut self, previous: &Self) {
        for listed in self.services.values().flat_map(|service| &service.writable_files) {
            let path = listed.strip_suffix('/').unwrap_or(listed);
            if let Some(saved) = previous.seeds.get(path) {
                self.seeds.entry(path.to_owned()).or_insert_with(|| saved.clone());
            }
        }
    }

    /// The digests of the contents.
    fn blobs(&self) -> impl Iterator<Item = &String> {
        let files = self.services.values().flat_map(|service| service.files.blobs());
        files.chain(self.seeds.values().flat_map(|seed| &seed.blob))
    }

    pub(crate) fn versions(&self) -> impl Iterator<Item = &String> {
        self.services.values().map(|service| &service.version)
    }

    fn file_modes(&self) -> impl Iterator<Item = u32> {
        self.services.values().flat_map(|service| service.files.modes())
    }

    /// Placeholders for the variables that supplied secrets and configs, whose contents are saved.
    pub(crate) fn variables(&self) -> BTreeMap<String, String> {
        let config: Config<'_> = view::read(&self.config);
        let definitions = config.secrets.values().chain(config.configs.values());
        let names = definitions.filter_map(|definition| definition.environment);
        names.map(|name| (name.to_owned(), String::new())).collect()
    }

    pub(crate) fn stack(&self, project: &str) -> Result<Stack, Failure> {
        let problems = match compose::read_document(&self.document, project, self.dialect) {
            Ok(stack) if stack.startup.deploy_errors.is_empty() => return Ok(stack),
            Ok(stack) => stack.startup.deploy_errors,
            Err(problems) => problems.0,
        };
        let errors = problems.iter().filter(|problem| problem.severity == compose::Severity::Error);
        let failure = Failure::new(format!("the release of {project} would be invalid"))
            .hint("make the change in the files, and deploy them");
        Err(errors.fold(failure, |failure, error| failure.because_of(&error.message)))
    }
}

fn split<'a>(id: &ReleaseId, file: &'a [u8]) -> io::Result<(Header<Manifest>, &'a [u8])> {
    let end = file.iter().position(|byte| *byte == b'\n');
    let end = end.filter(|end| digest(&[&file[..*end]]) == id.digest).ok_or_else(damaged)?;
    // The parser's error is left out, because it may quote a secret.
    match serde_json::from_slice::<Header<Manifest>>(&file[..end]) {
        Ok(header) if header.format == FORMAT => Ok((header, &file[end + 1..])),
        _ => Err(io::Error::other("this version of overlayd cannot read it")),
    }
}

fn damaged() -> io::Error {
    io::Error::other("the file is damaged")
}
