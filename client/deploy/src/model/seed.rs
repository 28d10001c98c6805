//! A *seed* is a file or directory of the project that a service mounts as data. Each host has its
//! own copy, which both the user's edits and the service can change.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The SHA-256 of each file, by the suffix that its path adds to the seed's. A single file has "".
pub(crate) type Digests = BTreeMap<String, String>;

/// The digests of a seed that is a single file.
pub(crate) fn file_digests(digest: String) -> Digests {
    [(String::new(), digest)].into()
}

/// The project's version of a seed.
#[derive(Clone, Debug, Default)]
pub(crate) struct SeedSource {
    pub(crate) is_file: bool,
    /// `None` if it is too large or unreadable.
    pub(crate) digests: Option<Digests>,
    /// Whether it has no byte.
    pub(crate) is_empty: bool,
    /// Whether a service writes to it in place, so that a change need not be an edit.
    pub(crate) is_live: bool,
    /// Its `ctime`, which no program can set back.
    pub(crate) changed_unix_seconds: i64,
    pub(crate) inode: Option<Inode>,
}

/// What a host has at the path of a seed.
#[derive(Clone, Debug, Default)]
pub(crate) struct SeedCopy {
    pub(crate) presence: Presence,
    pub(crate) inode: Option<Inode>,
    pub(crate) record: SeedRecord,
}

/// The identity of a file. A file system reuses the numbers of deleted ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inode {
    pub(crate) number: u64,
    pub(crate) born_unix_seconds: Option<i64>,
}

impl Inode {
    /// Not every file system or `stat` reports the time of birth.
    fn is_same_as(self, other: Self) -> bool {
        let births = self.born_unix_seconds.zip(other.born_unix_seconds);
        self.number == other.number && births.is_none_or(|(own, other)| own == other)
    }
}

impl SeedCopy {
    pub(crate) fn born_unix_seconds(&self) -> Option<i64> {
        self.inode?.born_unix_seconds
    }

    /// Whether another file has taken the place of the recorded one.
    pub(crate) fn is_replaced(&self) -> bool {
        self.record.inode.zip(self.inode).is_some_and(|(old, new)| !old.is_same_as(new))
    }

    /// Whether it has the inode of `source`, as on a shared file system or a clone of its disk.
    pub(crate) fn has_inode_of(&self, source: &SeedSource) -> bool {
        self.inode.zip(source.inode).is_some_and(|(copy, source)| copy.is_same_as(source))
    }

    /// The new [`SeedRecord::last_edit`] of the project's own file, which has the digests `found`.
    /// A container cannot replace a mount point, so only a user gives the file another inode, unless
    /// it `is_in_writable_directory`.
    pub(crate) fn last_edit(
        &self,
        found: &Digests,
        is_in_writable_directory: bool,
    ) -> Option<String> {
        let is_by_user = self.is_replaced() && !is_in_writable_directory;
        let is_edited = is_by_user && self.record.own.as_ref() != Some(found);
        let recorded = self.record.last_edit.as_ref().filter(|_| !is_edited);
        recorded.or(found.get("")).cloned()
    }
}

/// Whether a path has anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Presence {
    Missing,
    Empty,
    #[default]
    Content,
}

/// What a host remembers about its copy. 0.5.0 wrote none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SeedRecord {
    /// The source as it was last deployed.
    pub(crate) deployed: Option<Digests>,
    /// The digest of a file that an unfinished run may have written.
    pub(crate) unfinished: Option<String>,
    /// The inode of a file. A running container keeps the one that it has mounted.
    pub(crate) inode: Option<Inode>,
    /// Whether the copy is the host's own data, which is not compared.
    pub(crate) is_data: bool,
    /// The digest of a file as it was first deployed.
    pub(crate) first: Option<String>,
    /// The digests at the last deployment, if the copy was the project's own file then.
    pub(crate) own: Option<Digests>,
    /// The digest of the project's own file after the last change that no service can have made.
    pub(crate) last_edit: Option<String>,
    /// Whether the project's own file has text that an editor or a service may have written.
    pub(crate) is_writable_text: bool,
    /// The IDs of the containers that lack an edit, because its deployment left out their services.
    pub(crate) left_out_containers: BTreeSet<String>,
}

impl SeedRecord {
    /// Whether it says which edits the copy has been given.
    pub(crate) fn tracks_edits(&self) -> bool {
        self.deployed.is_some() && self.own.is_none() && !self.is_data
    }

    /// Whether the project's own file has a change since `old` that is not known to be data.
    pub(crate) fn may_have_own_edit_since(&self, old: &Self) -> bool {
        let (Some(before), Some(now)) = (&old.own, &self.own) else { return false };
        before != now && (self.is_writable_text || self.last_edit != old.last_edit)
    }
}

/// What a run does with a host's copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SeedAction {
    /// The copy has every edit, or the service's changes to an unedited source.
    Keep,
    /// The copy and the source both began empty, and each has its own writer.
    KeepAsData,
    Create,
    /// The file has this digest, and lacks an edit.
    Replace(String),
    /// The copy lacks the edits at these suffixes, and cannot be given them.
    Refuse(Vec<String>),
}

impl SeedSource {
    /// The suffixes at which the source may differ from what `record` says that the host was given.
    pub(crate) fn edits(&self, record: &SeedRecord) -> BTreeSet<String> {
        let Some(wanted) = self.digests.as_ref().filter(|_| !record.is_data) else {
            return BTreeSet::new();
        };
        let none = Digests::new();
        let deployed = record.deployed.as_ref().unwrap_or(&none);
        let names = wanted.keys().chain(deployed.keys());
        let is_edited = |name: &&String| {
            record.unfinished.is_some() || wanted.get(*name) != deployed.get(*name)
        };
        names.filter(is_edited).cloned().collect()
    }

    /// Decides about a copy. `found` has the host's files among the [`Self::edits`].
    pub(crate) fn decide(&self, copy: &SeedCopy, found: &Digests) -> SeedAction {
        let record = &copy.record;
        if self.is_file && copy.presence == Presence::Missing {
            return SeedAction::Create;
        }
        let began_empty = record
            .deployed
            .as_ref()
            .is_some_and(|deployed| deployed.values().all(|digest| digest == EMPTY_SHA256));
        if record.is_data || self.is_live && began_empty && copy.presence == Presence::Content {
            return SeedAction::KeepAsData;
        }
        // Without a record, a file that is older than the copy has not been edited since.
        let is_older =
            copy.born_unix_seconds().is_some_and(|born| self.changed_unix_seconds < born);
        if record.deployed.is_none() && (self.is_empty || self.is_file && is_older) {
            return SeedAction::Keep;
        }
        let Some(wanted) = &self.digests else { return SeedAction::Refuse(Vec::new()) };
        let mut lacking = self.edits(record);
        lacking.retain(|name| found.get(name) != wanted.get(name));
        let deployed = record.deployed.as_ref().and_then(|deployed| deployed.get(""));
        let unchanged = found.get("").filter(|digest| {
            self.is_file && [deployed, record.unfinished.as_ref()].contains(&Some(digest))
        });
        match unchanged {
            _ if lacking.is_empty() => SeedAction::Keep,
            Some(digest) => SeedAction::Replace(digest.clone()),
            None if record.deployed.as_ref() == Some(wanted) => SeedAction::Keep,
            None => SeedAction::Refuse(lacking.into_iter().collect()),
        }
    }
}

const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

#[cfg(test)]
mod tests {
    use super::SeedAction::{Create, Keep, KeepAsData, Refuse, Replace};
    use super::*;

    /// Each word is `SUFFIX=DIGEST`.
    fn digests(text: &str) -> Digests {
        let entries = text.split(' ').filter_map(|word| word.split_once('='));
        entries.map(|(name, digest)| (name.into(), digest.into())).collect()
    }

    fn source(text: &str) -> SeedSource {
        let digests = Some(digests(text));
        SeedSource { is_file: text.starts_with('='), digests, ..SeedSource::default() }
    }

    fn copy(deployed: &str) -> SeedCopy {
        let record = SeedRecord { deployed: Some(digests(deployed)), ..SeedRecord::default() };
        SeedCopy { record, ..SeedCopy::default() }
    }

    fn refuse(name: &str) -> SeedAction {
        Refuse(vec![name.into()])
    }

    #[test]
    fn an_edit_replaces_only_an_unchanged_file() {
        for (wanted, found, expected) in [
            ("=1", "=service", Keep),
            ("=2", "=1", Replace("1".into())),
            ("=2", "=2", Keep),
            ("=2", "=service", refuse("")),
        ] {
            assert_eq!(source(wanted).decide(&copy("=1"), &digests(found)), expected);
        }
        let missing = SeedCopy { presence: Presence::Missing, ..copy("=1") };
        assert_eq!(source("=1").decide(&missing, &Digests::new()), Create);
    }

    #[test]
    fn the_file_of_a_killed_run_is_not_taken_for_the_services() {
        let mut copy = copy("=1");
        copy.record.unfinished = Some("2".into());
        assert_eq!(source("=1").decide(&copy, &digests("=2")), Replace("2".into()));
        assert_eq!(source("=1").decide(&copy, &digests("=service")), Keep);
    }

    #[test]
    fn a_copy_without_a_record_stays_only_if_no_edit_can_be_missing() {
        let inode = |time| Some(Inode { number: 1, born_unix_seconds: time });
        let born = |time| SeedCopy { inode: inode(time), ..SeedCopy::default() };
        let file = SeedSource { changed_unix_seconds: 5, ..source("=1") };
        assert_eq!(file.decide(&born(None), &digests("=1")), Keep);
        assert_eq!(file.decide(&born(Some(6)), &digests("=other")), Keep);
        for time in [None, Some(5)] {
            assert_eq!(file.decide(&born(time), &digests("=other")), refuse(""));
        }
    }

    #[test]
    fn a_directory_must_have_every_edit() {
        let missing = SeedCopy { presence: Presence::Missing, ..SeedCopy::default() };
        assert_eq!(source("/a=1").decide(&missing, &Digests::new()), refuse("/a"));
        for (wanted, found, expected) in [
            ("/a=1 /b=1", "/a=service", Keep),
            ("/a=2 /b=1", "/a=1", refuse("/a")),
            ("/a=2 /b=1", "/a=2", Keep),
            ("/a=1", "/b=1", refuse("/b")),
        ] {
            assert_eq!(source(wanted).decide(&copy("/a=1 /b=1"), &digests(found)), expected);
        }
    }

    #[test]
    fn replicas_that_fill_an_empty_directory_keep_their_own_data() {
        let logs = SeedSource { is_live: true, ..source("/log=h1") };
        assert_eq!(logs.decide(&copy(""), &digests("/log=h2")), KeepAsData);
        assert_eq!(source("/log=h1").decide(&copy(""), &digests("/log=h2")), refuse("/log"));
    }
}
