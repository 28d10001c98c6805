//! Reads the secrets, configs and read-only mounts of a service, and packs them for its hosts.
//!
//! The files are read once, so every host gets the content that the service's version covers.

pub(crate) mod comparison;
mod permissions;
pub(crate) mod saved;
pub(crate) mod seeds;

use std::collections::hash_map::Entry::{Occupied, Vacant};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use api::error::Failure;
use tar::{Builder, EntryType, Header};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use self::permissions::{CopyRules, widened};
use crate::model::socket::{DISCOVERY_TARGET, LINK_DIRECTORY, SOCKET};
use crate::model::{Bytes, Content, File, Service, digest};

/// The limit of one service's files.
pub(crate) const MAX_BYTES: u64 = 256 << 20;
/// The name of the seccomp profile among the copies of a service's files.
pub(crate) const SECCOMP_PROFILE: &str = "seccomp.json";
/// The size of a tar header. It counts towards the limit, which thus bounds the number of files.
const HEADER_BYTES: u64 = 512;

/// The files of one service. Each is named by its index in the service's list.
#[derive(Default)]
pub(crate) struct Bundle {
    /// A digest of the files. It ignores what differs between two checkouts of a project.
    pub(crate) digest: String,
    /// The link to a discovery socket, with its directories. No version or release has them.
    socket_link: Vec<Entry>,
    entries: Vec<Entry>,
    /// The targets of the secrets and configs that state an owner or a private mode.
    restricted: BTreeSet<String>,
    bytes: u64,
}

/// The contents that have been read, by device and inode. Services that share a file share its
/// memory.
#[derive(Default)]
pub(crate) struct Contents(HashMap<(u64, u64), Bytes>);

struct Entry {
    path: PathBuf,
    /// The target of the [`File`] that the entry is or belongs to.
    target: String,
    data: Data,
    owner: (u32, u32),
    mode: u32,
    /// The permissions of the source, or the stated ones of inline content.
    source_mode: u32,
    /// The modification time, from which web servers derive cache validators.
    modified_seconds: u64,
}

enum Data {
    File(Bytes),
    Directory,
    Link(PathBuf),
}

/// A copy whose permissions are wider than those of its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Widening {
    pub(crate) source_mode: u32,
    pub(crate) mode: u32,
}

/// Reads the files and directories of a service into memory, and sets its
/// [`Service::file_digests`].
pub(crate) fn read(service: &mut Service, contents: &mut Contents) -> Result<Bundle, Failure> {
    let mut bundle = Bundle { restricted: restricted_targets(service), ..Bundle::default() };
    for (index, file) in service.files.iter().enumerate() {
        let path = PathBuf::from(index.to_string());
        let mode = file.mode.unwrap_or(0o444);
        match &file.content {
            Content::Path(source) => bundle.add_tree(file, source, path, contents)?,
            Content::Text(text) => bundle.entries.push(Entry {
                path,
                target: file.target.clone(),
                data: Data::File(text.clone()),
                owner: file.owner.unwrap_or_default(),
                mode,
                source_mode: mode,
                modified_seconds: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            }),
        }
    }
    bundle.update_digests(service);
    // As in Compose, the content of a profile is no reason to replace a container. A profile that
    // this host lacks is expected on the service's hosts.
    service.seccomp_profile.take_if(|profile| !profile.exists());
    if let Some(profile) = &service.seccomp_profile {
        let content = Content::Path(profile.clone());
        let file = File { target: "security_opt".into(), content, owner: None, mode: None };
        bundle.add_tree(&file, profile, SECCOMP_PROFILE.into(), contents)?;
    }
    Ok(bundle)
}

fn restricted_targets(service: &Service) -> BTreeSet<String> {
    let is_restricted =
        |file: &&File| file.owner.is_some() || file.mode.is_some_and(|mode| widened(mode) != mode);
    service.files.iter().filter(is_restricted).map(|file| file.target.clone()).collect()
}

/// The owner of copies from a machine whose user IDs mean nothing on the hosts: the service's `user`
/// if that is a number.
pub(crate) fn portable_owner(service: &Service) -> Option<(u32, u32)> {
    let mut ids = service.settings().user.split(':').map(|id| id.parse().ok());
    let (user, group) = (ids.next().flatten(), ids.next().flatten());
    user.or(group).map(|_| (user.unwrap_or(0), group.unwrap_or(0)))
}

/// The directory with the link to a discovery socket. Programs also write their PID files there.
fn link_entries(name: &str) -> [Entry; 3] {
    let directory = Path::new(LINK_DIRECTORY);
    [
        (directory.to_owned(), Data::Directory, 0o1777),
        // If Docker created it, only root could delete it.
        (directory.join("secrets"), Data::Directory, 0o755),
        (directory.join(name), Data::Link(Path::new(DISCOVERY_TARGET).join(SOCKET)), 0o777),
    ]
    .map(|(path, data, mode)| Entry {
        path,
        target: String::new(),
        data,
        owner: (0, 0),
        mode,
        source_mode: mode,
        modified_seconds: 0,
    })
}

/// A digest of `settings` and the entries, whose paths count from `root`.
fn digest_entries<'a>(
    settings: &'a str,
    entries: impl Iterator<Item = &'a Entry>,
    root: &Path,
) -> String {
    let mut parts = vec![settings.as_bytes()];
    parts.extend(entries.flat_map(|entry| entry.digest_parts(root)));
    digest(&parts)
}

impl Bundle {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.socket_link.is_empty()
    }

    /// Gives the file at `target` another content. [`Self::update_digests`] must follow.
    pub(crate) fn set_content(&mut self, target: &str, content: &Bytes) {
        for entry in self.entries.iter_mut().filter(|entry| entry.target == target) {
            entry.data = Data::File(content.clone());
        }
    }

    /// Sets [`Self::digest`] and the [`Service::file_digests`].
    pub(crate) fn update_digests(&mut self, service: &mut Service) {
        let trees = self.entries.chunk_by(|a, b| a.path.iter().next() == b.path.iter().next());
        for (file, tree) in service.files.iter().zip(trees) {
            let settings = serde_json::json!([file.owner, file.mode]).to_string();
            let digest = digest_entries(&settings, tree.iter(), &tree[0].path);
            service.file_digests.insert(file.target.clone(), digest);
        }
        let settings = service.files.iter().map(|file| (&file.target, file.owner, file.mode));
        let settings = serde_json::json!(Vec::from_iter(settings)).to_string();
        self.digest = digest_entries(&settings, self.mounted(), Path::new(""));
    }

    pub(crate) fn add_socket_link(&mut self, name: &str) {
        self.socket_link = link_entries(name).into();
    }

    /// The content of the file that a container has at `path`.
    pub(crate) fn content_at(&self, path: &str) -> Option<&[u8]> {
        self.mounted().find_map(|entry| {
            let Data::File(content) = &entry.data else { return None };
            let below_target = Path::new(path).strip_prefix(&entry.target).ok()?;
            below_target.iter().eq(entry.path.iter().skip(1)).then_some(content.as_slice())
        })
    }

    /// Gives the files that have the owner of their source to the [`portable_owner`], or else to
    /// root. Returns the targets with something that only root can read as a result.
    pub(crate) fn disown<'a>(&mut self, service: &'a Service) -> BTreeSet<&'a str> {
        let owner = portable_owner(service).unwrap_or_default();
        let mut private = BTreeSet::new();
        for file in &service.files {
            let File { target, content: Content::Path(_), owner: None, .. } = file else {
                continue;
            };
            for entry in self.entries.iter_mut().filter(|entry| entry.target == *target) {
                entry.owner = owner;
                if owner.0 == 0 && entry.mode & 0o004 == 0 {
                    private.insert(&**target);
                }
            }
        }
        private
    }

    /// The approximate size of the archive.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes a tar archive, which must be unpacked into a private directory.
    pub(crate) async fn write_archive(
        &self,
        for_root: bool,
        mut output: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        const BLOCK: [u8; HEADER_BYTES as usize] = [0; HEADER_BYTES as usize];
        // The builder gets only the headers, so that no content is copied.
        let mut headers = Builder::new(Vec::new());
        let rules = CopyRules::new(self, for_root);
        for entry in self.entries.iter().chain(&self.socket_link) {
            let content = entry.append_header(rules.apply(entry).mode, &mut headers)?;
            let padding = content.len().next_multiple_of(BLOCK.len()) - content.len();
            for part in [&std::mem::take(headers.get_mut()), content, &BLOCK[..padding]] {
                output.write_all(part).await?;
            }
        }
        output.write_all(&headers.into_inner()?).await
    }

    /// The secrets and configs whose stated or default mode is wider than that of their sources, by
    /// target. A directory is represented by the first such file in it.
    pub(crate) fn widenings(&self) -> BTreeMap<&str, Widening> {
        let mut found = BTreeMap::new();
        for &Entry { ref target, source_mode, mode, .. } in self.mounted() {
            if mode & !source_mode != 0 {
                found.entry(target.as_str()).or_insert(Widening { source_mode, mode });
            }
        }
        found
    }

    /// The entries that containers mount.
    fn mounted(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.path != Path::new(SECCOMP_PROFILE))
    }

    /// Adds `source` and everything below it, in the order of their names.
    fn add_tree(
        &mut self,
        file: &File,
        source: &Path,
        path: PathBuf,
        contents: &mut Contents,
    ) -> Result<(), Failure> {
        let names = self.add(file, source, &path, contents).map_err(|error| {
            Failure::new(format!("cannot read {} for {}", source.display(), file.target))
                .because(&error)
                .hint("correct the path; or mount an absolute path, which is not copied")
        })?;
        names
            .iter()
            .try_for_each(|name| self.add_tree(file, &source.join(name), path.join(name), contents))
    }

    /// Adds one entry, and returns the sorted names of its children. As in a bind mount, only a
    /// symbolic link at the top is followed. Sockets and devices below the top are skipped.
    fn add(
        &mut self,
        file: &File,
        source: &Path,
        path: &Path,
        contents: &mut Contents,
    ) -> io::Result<Vec<PathBuf>> {
        let is_top = path.components().count() == 1;
        let metadata = if is_top { fs::metadata(source) } else { fs::symlink_metadata(source) }?;
        self.bytes += HEADER_BYTES;
        let remaining = MAX_BYTES.checked_sub(self.bytes).ok_or_else(too_large)?;
        let mut children = Vec::new();
        let data = if metadata.is_file() {
            let content = match contents.0.entry((metadata.dev(), metadata.ino())) {
                Occupied(known) => known.get().clone(),
                Vacant(new) => new.insert(read_file(source, remaining)?.into()).clone(),
            };
            if content.len() as u64 > remaining {
                return Err(too_large());
            }
            self.bytes += content.len() as u64;
            Data::File(content)
        } else if metadata.is_dir() {
            for child in fs::read_dir(source)? {
                children.push(PathBuf::from(child?.file_name()));
            }
            children.sort();
            Data::Directory
        } else if metadata.is_symlink() {
            Data::Link(fs::read_link(source)?)
        } else if is_top {
            return Err(io::Error::other("it is neither a file nor a directory"));
        } else {
            return Ok(children);
        };
        self.entries.push(Entry {
            path: path.to_owned(),
            target: file.target.clone(),
            data,
            owner: file.owner.unwrap_or((metadata.uid(), metadata.gid())),
            mode: file.mode.filter(|_| metadata.is_file()).unwrap_or(metadata.mode()) & 0o777,
            source_mode: metadata.mode() & 0o777,
            modified_seconds: metadata.mtime().try_into().unwrap_or_default(),
        });
        Ok(children)
    }
}

impl Entry {
    fn is_executable(&self) -> bool {
        self.mode & 0o100 != 0
    }

    /// Appends the entry's header, and returns the content that must follow it.
    fn append_header(&self, mode: u32, archive: &mut Builder<Vec<u8>>) -> io::Result<&[u8]> {
        let (kind, content) = match &self.data {
            Data::File(content) => (EntryType::Regular, content.as_slice()),
            Data::Directory => (EntryType::Directory, &[][..]),
            Data::Link(_) => (EntryType::Symlink, &[][..]),
        };
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(self.owner.0.into());
        header.set_gid(self.owner.1.into());
        header.set_mtime(self.modified_seconds);
        header.set_size(content.len() as u64);
        match &self.data {
            Data::Link(target) => archive.append_link(&mut header, &self.path, target)?,
            _ => archive.append_data(&mut header, &self.path, io::empty())?,
        }
        Ok(content)
    }

    fn digest_parts(&self, root: &Path) -> [&[u8]; 3] {
        let path = self.path.strip_prefix(root).unwrap_or(&self.path).as_os_str().as_bytes();
        match &self.data {
            Data::File(content) if self.is_executable() => [path, b"program", content],
            Data::File(content) => [path, b"file", content],
            Data::Directory => [path, b"directory", b""],
            Data::Link(target) => [path, b"link", target.as_os_str().as_bytes()],
        }
    }
}

/// Reads a file that must fit into what remains of [`MAX_BYTES`].
pub(crate) fn read_file(path: &Path, remaining_bytes: u64) -> io::Result<Vec<u8>> {
    read_limited(path, remaining_bytes)?.ok_or_else(too_large)
}

/// Reads a file, or returns `None` at once if it has more than `limit_bytes`.
pub(crate) fn read_limited(path: &Path, limit_bytes: u64) -> io::Result<Option<Vec<u8>>> {
    let file = fs::File::open(path)?;
    let length = file.metadata()?.len();
    if length > limit_bytes {
        return Ok(None);
    }
    let mut content = Vec::with_capacity(length as usize);
    file.take(limit_bytes + 1).read_to_end(&mut content)?;
    Ok(Some(content).filter(|content| content.len() as u64 <= limit_bytes))
}

fn too_large() -> io::Error {
    io::Error::other(format!("the service's files exceed {} MiB", MAX_BYTES >> 20))
}

/// Resolves a relative mount as Compose does, without regard to symbolic links.
pub(crate) fn join(base: &str, relative: &str) -> String {
    compose::clean_path(&Path::new(base).join(relative)).to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests;
