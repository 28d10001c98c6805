//! The modes and owners of a host's copy of a [`Bundle`].
//!
//! Root copies them exactly. Any other user owns what it unpacks, so a short-lived container gives
//! each private file its owner, and the rest is opened to everyone. Directories stay that user's, who
//! must inspect and delete them. A file therefore takes over the restrictions of its directories.

use std::collections::BTreeMap;
use std::path::Path;

use super::{Bundle, Data, Entry};

const OTHERS_READ: u32 = 0o004;
const OTHERS_SEARCH: u32 = 0o001;
const GROUP_SEARCH: u32 = 0o010;

/// The mode with which everyone can read a file, and execute it if its owner can.
pub(super) fn widened(mode: u32) -> u32 {
    mode | if mode & 0o100 == 0 { 0o444 } else { 0o555 }
}

/// What the copy of an entry gets.
pub(super) struct Copied {
    pub(super) mode: u32,
    /// `None` if it belongs to the user who copies it.
    pub(super) owner: Option<(u32, u32)>,
}

pub(super) struct CopyRules<'a> {
    bundle: &'a Bundle,
    for_root: bool,
    /// The directories that not everyone may enter, by path.
    private: BTreeMap<&'a Path, &'a Entry>,
}

impl<'a> CopyRules<'a> {
    pub(super) fn new(bundle: &'a Bundle, for_root: bool) -> Self {
        let private = bundle
            .mounted()
            .filter(|entry| matches!(entry.data, Data::Directory))
            .filter(|directory| directory.mode & OTHERS_SEARCH == 0)
            .map(|directory| (directory.path.as_path(), directory));
        Self { bundle, for_root, private: private.collect() }
    }

    pub(super) fn apply(&self, entry: &Entry) -> Copied {
        let Entry { mut mode, mut owner, .. } = *entry;
        if self.for_root {
            return Copied { mode, owner: Some(owner) };
        }
        let open = Copied { mode: widened(mode), owner: None };
        if !matches!(entry.data, Data::File(_)) {
            return open;
        }
        if self.bundle.restricted.contains(&entry.target) {
            return Copied { mode, owner: Some(owner) };
        }
        for directory in entry.path.ancestors().filter_map(|path| self.private.get(path)) {
            if mode & OTHERS_READ != 0 {
                owner = directory.owner;
            }
            mode &= if directory.mode & GROUP_SEARCH == 0 { 0o700 } else { 0o770 };
        }
        if mode & OTHERS_READ == 0 { Copied { mode, owner: Some(owner) } } else { open }
    }
}
