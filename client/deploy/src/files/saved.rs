//! A service's files in a saved release. Their contents are stored apart, once for all services.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use super::{Bundle, Data, Entry, SECCOMP_PROFILE, restricted_targets};
use crate::model::{Bytes, Service, digest};

/// The contents of files, by their digests.
pub(crate) type Blobs = BTreeMap<String, Bytes>;

/// The stored form of a [`Bundle`].
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct SavedFiles {
    pub(crate) digest: String,
    /// The service's [`Service::file_digests`].
    file_digests: BTreeMap<String, String>,
    bytes: u64,
    entries: Vec<SavedEntry>,
}

/// The stored form of an [`Entry`]. Paths are in Base64, because they need not be UTF-8.
#[derive(Clone, Serialize, Deserialize)]
struct SavedEntry {
    path: String,
    target: String,
    data: SavedData,
    owner: (u32, u32),
    mode: u32,
    modified_seconds: u64,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum SavedData {
    /// A key of [`Blobs`].
    File(String),
    Directory,
    Link(String),
}

impl SavedFiles {
    /// Describes the `bundle` of a service, and adds its contents to `blobs`.
    pub(crate) fn new(service: &Service, bundle: &Bundle, blobs: &mut Blobs) -> Self {
        let entries = bundle.entries.iter().map(|entry| SavedEntry {
            path: encode(&entry.path),
            target: entry.target.clone(),
            data: match &entry.data {
                Data::File(content) => {
                    let key = digest(&[content]);
                    blobs.insert(key.clone(), content.clone());
                    SavedData::File(key)
                }
                Data::Directory => SavedData::Directory,
                Data::Link(target) => SavedData::Link(encode(target)),
            },
            owner: entry.owner,
            mode: entry.mode,
            modified_seconds: entry.modified_seconds,
        });
        Self {
            digest: bundle.digest.clone(),
            file_digests: service.file_digests.clone(),
            bytes: bundle.bytes,
            entries: entries.collect(),
        }
    }

    /// The digests of the contents.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = &String> {
        self.entries.iter().filter_map(|entry| match &entry.data {
            SavedData::File(key) => Some(key),
            SavedData::Directory | SavedData::Link(_) => None,
        })
    }

    /// The digest of the content at `target`, if that is a single file.
    pub(crate) fn blob_at(&self, target: &str) -> Option<&String> {
        match &self.entries.iter().find(|entry| entry.target == target)?.data {
            SavedData::File(key) => Some(key),
            SavedData::Directory | SavedData::Link(_) => None,
        }
    }

    /// The modes of the mounted entries, which the digest does not cover.
    pub(crate) fn modes(&self) -> impl Iterator<Item = u32> {
        let profile = encode(SECCOMP_PROFILE.as_ref());
        let mounted = self.entries.iter().filter(move |entry| entry.path != profile);
        let changeable = mounted.filter(|entry| !matches!(entry.data, SavedData::Link(_)));
        changeable.map(|entry| entry.mode)
    }

    /// Does what [`read`](super::read) did, without the disk. Returns `None` if a part is missing.
    pub(crate) fn restore(&self, service: &mut Service, blobs: &Blobs) -> Option<Bundle> {
        let entries = self.entries.iter().map(|entry| {
            Some(Entry {
                path: decode(&entry.path)?,
                target: entry.target.clone(),
                data: match &entry.data {
                    SavedData::File(key) => Data::File(blobs.get(key)?.clone()),
                    SavedData::Directory => Data::Directory,
                    SavedData::Link(target) => Data::Link(decode(target)?),
                },
                owner: entry.owner,
                mode: entry.mode,
                source_mode: entry.mode,
                modified_seconds: entry.modified_seconds,
            })
        });
        let entries: Vec<_> = entries.collect::<Option<_>>()?;
        service.file_digests.clone_from(&self.file_digests);
        let has_profile = entries.iter().any(|entry| entry.path == Path::new(SECCOMP_PROFILE));
        service.seccomp_profile.take_if(|_| !has_profile);
        Some(Bundle {
            socket_link: Vec::new(),
            digest: self.digest.clone(),
            entries,
            restricted: restricted_targets(service),
            bytes: self.bytes,
        })
    }
}

fn encode(path: &Path) -> String {
    BASE64.encode(path.as_os_str().as_bytes())
}

fn decode(text: &str) -> Option<PathBuf> {
    Some(OsString::from_vec(BASE64.decode(text.as_bytes()).ok()?).into())
}
