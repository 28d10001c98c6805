//! Reads the secrets, configs and read-only mounts of a service, and packs them for its hosts.
//!
//! The files are read once, so every host gets the content that the service's version covers.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use api::error::Failure;
use tar::{Builder, EntryType, Header};

use crate::model::{Content, File, digest};

/// The limit of one service's files.
pub(crate) const MAX_BYTES: u64 = 256 << 20;
/// The size of a tar header. It counts towards the limit, which thus bounds the number of files.
const HEADER_BYTES: u64 = 512;

/// The files of one service. Each is named by its index in the service's list.
#[derive(Default)]
pub(crate) struct Bundle {
    /// A digest of the files. It ignores what differs between two checkouts of a project.
    pub(crate) digest: String,
    entries: Vec<Entry>,
    bytes: u64,
}

struct Entry {
    path: PathBuf,
    data: Data,
    owner: (u32, u32),
    mode: u32,
    /// The modification time, from which web servers derive cache validators.
    modified_seconds: u64,
}

enum Data {
    File(Vec<u8>),
    Directory,
    Link(PathBuf),
}

/// Reads files and directories into memory.
pub(crate) fn read(files: &[File]) -> Result<Bundle, Failure> {
    let mut bundle = Bundle::default();
    for (index, file) in files.iter().enumerate() {
        let path = PathBuf::from(index.to_string());
        match &file.content {
            Content::Path(source) => bundle.add_tree(file, source, path)?,
            Content::Text(text) => bundle.entries.push(Entry {
                path,
                data: Data::File(text.clone().into_bytes()),
                owner: file.owner.unwrap_or_default(),
                mode: file.mode.unwrap_or(0o444),
                modified_seconds: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            }),
        }
    }
    let settings: Vec<_> = files.iter().map(|file| (&file.target, file.owner, file.mode)).collect();
    let settings = serde_json::json!(settings).to_string();
    let mut parts = vec![settings.as_bytes()];
    parts.extend(bundle.entries.iter().flat_map(Entry::digest_parts));
    bundle.digest = digest(&parts);
    Ok(bundle)
}

impl Bundle {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns a tar archive, which must be unpacked into a private directory.
    ///
    /// Only root can set owners. For another user, the files become readable by everyone, because a
    /// container with a different user ID could not read them otherwise.
    pub(crate) fn archive(&self, for_root: bool) -> io::Result<Vec<u8>> {
        let mut archive = Builder::new(Vec::new());
        for entry in &self.entries {
            let public = if entry.is_executable() { 0o555 } else { 0o444 };
            let mut header = Header::new_gnu();
            header.set_mode(if for_root { entry.mode } else { entry.mode | public });
            header.set_uid(entry.owner.0.into());
            header.set_gid(entry.owner.1.into());
            header.set_mtime(entry.modified_seconds);
            header.set_size(0);
            match &entry.data {
                Data::File(content) => {
                    header.set_entry_type(EntryType::Regular);
                    header.set_size(content.len() as u64);
                    archive.append_data(&mut header, &entry.path, content.as_slice())?;
                }
                Data::Directory => {
                    header.set_entry_type(EntryType::Directory);
                    archive.append_data(&mut header, &entry.path, io::empty())?;
                }
                Data::Link(target) => {
                    header.set_entry_type(EntryType::Symlink);
                    archive.append_link(&mut header, &entry.path, target)?;
                }
            }
        }
        archive.into_inner()
    }

    /// Adds `source` and everything below it, in the order of their names.
    fn add_tree(&mut self, file: &File, source: &Path, path: PathBuf) -> Result<(), Failure> {
        let names = self.add(file, source, &path).map_err(|error| {
            Failure::new(format!("cannot read {} for {}", source.display(), file.target))
                .because(&error)
                .hint("correct the path; or mount an absolute path, which is not copied")
        })?;
        names.iter().try_for_each(|name| self.add_tree(file, &source.join(name), path.join(name)))
    }

    /// Adds one entry, and returns the sorted names of its children. As in a bind mount, only a
    /// symbolic link at the top is followed. Sockets and devices below the top are skipped.
    fn add(&mut self, file: &File, source: &Path, path: &Path) -> io::Result<Vec<PathBuf>> {
        let is_top = path.components().count() == 1;
        let metadata = if is_top { fs::metadata(source) } else { fs::symlink_metadata(source) }?;
        self.bytes += HEADER_BYTES;
        let remaining = MAX_BYTES.checked_sub(self.bytes).ok_or_else(too_large)?;
        let mut children = Vec::new();
        let data = if metadata.is_file() {
            let content = read_file(source, remaining)?;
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
            data,
            owner: file.owner.unwrap_or((metadata.uid(), metadata.gid())),
            mode: file.mode.filter(|_| metadata.is_file()).unwrap_or(metadata.mode()) & 0o777,
            modified_seconds: metadata.mtime().try_into().unwrap_or_default(),
        });
        Ok(children)
    }
}

impl Entry {
    fn is_executable(&self) -> bool {
        self.mode & 0o100 != 0
    }

    fn digest_parts(&self) -> [&[u8]; 3] {
        let path = self.path.as_os_str().as_bytes();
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
    let mut content = Vec::new();
    fs::File::open(path)?.take(remaining_bytes + 1).read_to_end(&mut content)?;
    if content.len() as u64 > remaining_bytes { Err(too_large()) } else { Ok(content) }
}

fn too_large() -> io::Error {
    io::Error::other(format!("the service's files exceed {} MiB", MAX_BYTES >> 20))
}

/// Resolves a relative mount as Compose does, without regard to symbolic links.
pub(crate) fn join(base: &str, relative: &str) -> String {
    compose::clean_path(&Path::new(base).join(relative)).to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;

    fn mount(source: &Path) -> File {
        let content = Content::Path(source.to_owned());
        File { target: "/etc/app".into(), content, owner: None, mode: None }
    }

    #[test]
    fn digest_covers_names_and_content_but_not_the_location() -> Result<(), Box<dyn Error>> {
        let digest = |name: &str, content: &str| -> Result<String, Box<dyn Error>> {
            let directory = tempfile::tempdir()?;
            fs::write(directory.path().join(name), content)?;
            Ok(read(&[mount(directory.path())])?.digest)
        };
        assert_eq!(digest("a", "1")?, digest("a", "1")?);
        assert_ne!(digest("a", "1")?, digest("a", "2")?);
        assert_ne!(digest("a", "1")?, digest("b", "1")?);
        Ok(())
    }

    #[test]
    fn only_a_link_at_the_top_is_followed() -> Result<(), Box<dyn Error>> {
        let directory = tempfile::tempdir()?;
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(".", &link)?;
        let data: Vec<_> = read(&[mount(&link)])?.entries.into_iter().map(|e| e.data).collect();
        assert!(matches!(data[..], [Data::Directory, Data::Link(_)]));
        Ok(())
    }

    #[test]
    fn stated_mode_applies_only_where_the_owner_can_be_set() -> Result<(), Box<dyn Error>> {
        let (target, content) = ("/key".to_owned(), Content::Text("secret".into()));
        let bundle = read(&[File { target, content, owner: Some((70, 70)), mode: Some(0o400) }])?;
        for (for_root, mode) in [(true, 0o400), (false, 0o444)] {
            let archive = bundle.archive(for_root)?;
            let header = Header::from_byte_slice(&archive[..512]);
            assert_eq!((header.uid()?, header.mode()?), (70, mode));
        }
        Ok(())
    }
}
