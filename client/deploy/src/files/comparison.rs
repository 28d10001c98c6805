//! Compares a host's copy of a service's files with the [`Bundle`] of the same version. The version
//! covers their contents, but not the owners and most permissions of their sources.

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::permissions::{Copied, CopyRules, widened};
use super::{Bundle, Data, Entry};

/// The bits of `st_mode` that hold a file's type, and their values on Linux.
const TYPE_MASK: u32 = 0o170_000;
pub(crate) const REGULAR: u32 = 0o100_000;
pub(crate) const DIRECTORY: u32 = 0o040_000;
pub(crate) const LINK: u32 = 0o120_000;

/// The mode, user and group of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Permissions {
    pub(crate) mode: u32,
    pub(crate) owner: (u32, u32),
}

impl fmt::Display for Permissions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { mode, owner: (user, group) } = self;
        write!(formatter, "{mode:04o} {user}:{group}")
    }
}

/// The entries of a copy that need the same change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) old: Permissions,
    pub(crate) new: Permissions,
    /// Their paths in the copy, each followed by a null byte.
    pub(crate) paths: Vec<u8>,
    /// Their paths in the container.
    pub(crate) targets: Vec<String>,
}

/// The state of a copy.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// Every entry exists.
    Complete {
        changes: Vec<Change>,
        /// The container paths of private sources whose copies keep another owner or a wider mode.
        unapplied_paths: Vec<String>,
    },
    /// An entry is missing, or has another type.
    Incomplete,
    /// The host could not list it.
    Unknown,
}

impl Bundle {
    /// The paths to inspect for [`Self::compare`]: the copy's directory, and then each entry.
    pub(crate) fn paths(&self) -> Vec<u8> {
        let mut paths = b".\0".to_vec();
        self.compared().for_each(|entry| entry.append_path(&mut paths));
        paths
    }

    /// The paths of the files that need their owners after another user than root has copied them,
    /// by their permissions, as in [`Change::paths`].
    pub(crate) fn restricted_paths(&self) -> BTreeMap<Permissions, Vec<u8>> {
        let rules = CopyRules::new(self, false);
        let mut paths = BTreeMap::new();
        for entry in self.mounted() {
            if let Copied { mode, owner: Some(owner) } = rules.apply(entry) {
                entry.append_path(paths.entry(Permissions { mode, owner }).or_default());
            }
        }
        paths
    }

    /// A container may change the directories beside a socket's link, so those are left out.
    fn compared(&self) -> impl Iterator<Item = &Entry> {
        self.mounted().chain(self.socket_link.iter().filter(|entry| entry.file_type() == LINK))
    }

    /// Compares the output of the host operation `InspectCopy`.
    pub(crate) fn compare(&self, listing: &str) -> Comparison {
        if listing.trim() == "missing" {
            return Comparison::Incomplete;
        }
        let found = Option::<Vec<_>>::from_iter(listing.lines().map(parse_line));
        let Some([(_, directory), found @ ..]) = found.as_deref() else {
            return Comparison::Unknown;
        };
        if found.len() != self.compared().count() {
            return Comparison::Unknown;
        }
        let is_by_root = directory.owner.0 == 0;
        let rules = CopyRules::new(self, is_by_root);
        let mut changes = BTreeMap::new();
        let mut unapplied_paths = Vec::new();
        for (entry, &(file_type, old)) in self.compared().zip(found) {
            if file_type != entry.file_type() {
                return Comparison::Incomplete;
            }
            let Copied { mode, owner } = rules.apply(entry);
            let new = Permissions { mode, owner: owner.unwrap_or(old.owner) };
            // `chmod` would follow a link out of the copy.
            if file_type == LINK {
                continue;
            }
            // Such a copy may be open to everyone, and a running container may depend on that. No
            // health check follows a change in place, so only a new container gets the narrow mode.
            let was_widened = !is_by_root
                && old.mode == widened(entry.mode)
                && !self.restricted.contains(&entry.target);
            // Owners differ between checkouts, and another one can lock a running container out of
            // its file. An owner therefore changes only with the mode.
            if new.mode != old.mode && !was_widened {
                let empty = Change { old, new, paths: Vec::new(), targets: Vec::new() };
                let change = changes.entry((old, new)).or_insert(empty);
                entry.append_path(&mut change.paths);
                change.targets.push(entry.container_path());
            } else if new != old && widened(mode) != mode {
                unapplied_paths.push(entry.container_path());
            }
        }
        Comparison::Complete { changes: changes.into_values().collect(), unapplied_paths }
    }
}

impl Entry {
    fn append_path(&self, paths: &mut Vec<u8>) {
        paths.extend_from_slice(self.path.as_os_str().as_bytes());
        paths.push(0);
    }

    fn container_path(&self) -> String {
        let mut path = Path::new(&self.target).to_owned();
        path.extend(self.path.components().skip(1));
        path.to_string_lossy().into_owned()
    }

    fn file_type(&self) -> u32 {
        match self.data {
            Data::File(_) => REGULAR,
            Data::Directory => DIRECTORY,
            Data::Link(_) => LINK,
        }
    }
}

/// Parses `st_mode` in hex, a user and a group. Returns the file's type and its permissions.
fn parse_line(line: &str) -> Option<(u32, Permissions)> {
    let mut words = line.split(' ');
    let mode = u32::from_str_radix(words.next()?, 16).ok()?;
    let user = words.next()?.parse().ok()?;
    let group = words.next()?.parse().ok()?;
    Some((mode & TYPE_MASK, Permissions { mode: mode & 0o777, owner: (user, group) }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{Contents, read};
    use crate::model::{Content, File, Service};

    fn compare(listing: &str) -> Comparison {
        let content = Content::Text(Vec::new().into());
        let key = File { target: "/key".into(), content, owner: Some((70, 70)), mode: Some(0o400) };
        let mut service = Service { files: vec![key], ..Service::default() };
        read(&mut service, &mut Contents::default()).expect("no I/O").compare(listing)
    }

    #[test]
    fn stated_permissions_are_restored_in_the_copy_of_any_user() {
        for directory in ["41c0 0 0", "41c0 1000 1000"] {
            let listing = format!("{directory}\n8124 1000 1000\n");
            let Comparison::Complete { changes, .. } = compare(&listing) else {
                panic!("the copy is complete");
            };
            assert_eq!(changes[0].new.to_string(), "0400 70:70");
        }
    }

    #[test]
    fn another_owner_alone_is_reported_and_not_applied() {
        let unapplied_paths = vec!["/key".to_owned()];
        let expected = Comparison::Complete { changes: Vec::new(), unapplied_paths };
        assert_eq!(compare("41c0 0 0\n8100 999 999\n"), expected);
    }

    #[test]
    fn file_that_an_earlier_release_has_widened_is_not_narrowed_in_place() {
        // A temporary file has mode 0600.
        let source = tempfile::NamedTempFile::new().expect("a file");
        let content = Content::Path(source.path().into());
        let page = File { target: "/page".into(), content, owner: None, mode: None };
        let mut service = Service { files: vec![page], ..Service::default() };
        let bundle = read(&mut service, &mut Contents::default()).expect("a readable file");
        for (listing, is_narrowed) in [
            ("41c0 1000 1000\n81a4 1000 1000\n", false),
            ("41c0 1000 1000\n81a0 1000 1000\n", true),
            ("41c0 0 0\n81a4 0 0\n", true),
        ] {
            let Comparison::Complete { changes, .. } = bundle.compare(listing) else {
                panic!("the copy is complete");
            };
            assert_eq!(!changes.is_empty(), is_narrowed, "{listing}");
        }
    }

    #[test]
    fn only_evidence_of_a_loss_replaces_containers() {
        assert_eq!(compare("missing\n"), Comparison::Incomplete);
        assert_eq!(compare("41ed 0 0\n41ed 0 0\n"), Comparison::Incomplete);
        for listing in ["", "41c0 0 0\n", "41c0 0 0\nstat: Permission denied\n"] {
            assert_eq!(compare(listing), Comparison::Unknown);
        }
    }
}
