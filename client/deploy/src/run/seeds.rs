//! Gives the hosts the edits of the project's [seeds](crate::model::SeedSource), or refuses.
//!
//! A file is replaced just before a new container starts, and a rollback writes the old content
//! back. Its record calls it unfinished until the commit, so the run after a killed one also
//! replaces the containers. A directory is never written, because it may be a database.
//!
//! The project's own path is never written either, and its containers see a change at once. A
//! rollback refuses a replaced file and a deployed change of a text file, which may be an edit. It
//! keeps any other change as data.

mod replay;
mod sharing;
mod survey;

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};
use api::text::some_of;
use tokio::sync::Mutex;

pub(super) use self::survey::SeedSurvey;
use super::fleet::Fleet;
use crate::files::saved::Blobs;
use crate::host::Host;
use crate::model::{
    Bytes, Digests, Kind, Plan, Project, SeedCopy, SeedRecord, State, World, digest, file_digests,
    sha256,
};
use crate::output::all;
use crate::release::SavedSeed;

/// The hosts' copies of the selected services' seeds.
#[derive(Default)]
pub(super) struct Seeds {
    copies: Vec<Seed>,
    /// The project's versions that are compared with a copy, by path. A replay has none.
    versions: BTreeMap<String, Version>,
    is_replay: bool,
}

/// What a release saves of a seed.
struct Version {
    digests: Digests,
    /// The content of a small text file, if a host has a copy that a rollback may write.
    content: Option<Bytes>,
    last_edit: Option<String>,
    /// Whether a service writes to the project's version, so that a change need not be an edit.
    is_live: bool,
}

/// One host's copy.
struct Seed {
    node: String,
    /// The path on the host.
    path: String,
    /// The path in the project.
    relative: String,
    /// The services that mount it there.
    keys: BTreeSet<String>,
    change: Change,
    /// Whether the running containers have another file than the host will have.
    outdates_containers: bool,
    /// The IDs of the containers that mount it and lack an edit, of this run or an earlier one.
    outdated_containers: BTreeSet<String>,
    before: SeedRecord,
    after: SeedRecord,
    /// Whether the run has begun to write the file.
    is_written: Mutex<bool>,
}

enum Change {
    None,
    Create {
        content: Vec<u8>,
        mode: u32,
        owner: Option<(u32, u32)>,
    },
    Replace {
        old: Vec<u8>,
        new: Vec<u8>,
    },
    /// The copy differs from the wanted version, and stays. The user has accepted that, or the
    /// difference is known to be data: a service's write, or a directory that has been moved.
    Accepted,
    Refused(Refusal),
}

enum Refusal {
    ChangedFile,
    /// A file differs, and no record says on which side it has changed.
    UnrecordedFile,
    EmptyDirectory,
    /// The directory lacks the edits at these suffixes.
    OutdatedDirectory(Vec<String>),
    Unreadable,
    /// A rollback's release lacks the content of an edited file.
    UnsavedFile,
    /// A rollback would have to write the project's own file.
    OwnFile,
    /// The project's own text file has a change that may be an edit, or a service's data.
    OverwrittenFile,
}

impl Seeds {
    /// Sets [`Container::has_outdated_file`](crate::model::Container::has_outdated_file), and
    /// returns whether the plan must be made again.
    pub(super) fn mark(&self, project: &Project, world: &mut World) -> bool {
        let mut is_changed = false;
        for seed in &self.copies {
            let host = world.nodes.get_mut(&seed.node).and_then(|node| node.inventory.as_mut());
            for container in host.into_iter().flat_map(|host| &mut host.containers) {
                if seed.keys.contains(&container.service)
                    && project.services[&container.service].kind != Kind::Job
                    && matches!(container.state, State::Running | State::Restarting)
                    && seed.outdated_containers.contains(&container.id)
                {
                    container.has_outdated_file = true;
                    is_changed = true;
                }
            }
        }
        is_changed
    }

    /// Adds the changes to the plan.
    pub(super) fn describe(&self, plan: &mut Plan) {
        for Seed { node, relative, keys, change, after, .. } in &self.copies {
            for key in keys {
                match change {
                    Change::Replace { .. } => {
                        let lines = plan.file_changes.entry(key.clone()).or_default();
                        lines.insert(format!("update {relative} on {node}"));
                    }
                    Change::Accepted if self.is_replay => plan.warnings.push(format!(
                        "{key}: {node} keeps its own {relative}, without the release's content"
                    )),
                    Change::Accepted if after.is_data => plan.warnings.push(format!(
                        "{key}: {node} keeps its own {relative}, without the project's content or \
                         any later edit"
                    )),
                    Change::Accepted => plan.warnings.push(format!(
                        "{key}: {node} keeps its own {relative}, without the project's content"
                    )),
                    _ => {}
                }
            }
        }
    }

    /// Fails if a host would keep other content than the project has.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let mut failure =
            Failure::new("a host would not get the project's files, so nothing was changed");
        let mut flags = BTreeSet::new();
        for Seed { node, path, relative, keys, change, .. } in &self.copies {
            let Change::Refused(refusal) = change else { continue };
            let copy = format!("{} on {node}", escape_untrusted(path));
            let reason = match refusal {
                Refusal::ChangedFile => format!("has been edited, and {copy} has changed too"),
                Refusal::UnrecordedFile => format!("differs from {copy}, and either may be newer"),
                Refusal::EmptyDirectory => {
                    format!("is a directory of data, which is not copied, so {copy} would be empty")
                }
                Refusal::OutdatedDirectory(suffixes) => {
                    let names = suffixes.iter().map(|name| name.trim_start_matches('/'));
                    let names = some_of(&Vec::from_iter(names.map(escape_untrusted)));
                    format!(
                        "is a directory of data, which is not copied, and {copy} differs in {names}"
                    )
                }
                Refusal::Unreadable => {
                    format!("is too large or unreadable, so it cannot be compared with {copy}")
                }
                Refusal::UnsavedFile => {
                    format!("has been edited since the release, which cannot restore {copy}")
                }
                Refusal::OwnFile => format!(
                    "has been edited since the release, and a rollback never writes the project's \
                     own {copy}"
                ),
                Refusal::OverwrittenFile => format!(
                    "has changed since the release, and either you or the service may have written \
                     the project's own {copy}"
                ),
            };
            failure.causes.push(format!("{}: {relative} {reason}", some_of(&Vec::from_iter(keys))));
            flags.extend(keys.iter().map(|key| format!("--start-empty {key}")));
        }
        if flags.is_empty() {
            return Ok(());
        }
        let flags = Vec::from_iter(flags).join(" ");
        Err(failure.hint(if self.is_replay {
            format!(
                "to keep what the host has, such as a service's data, add `{flags}`; to deploy \
                 the release's version, back up that path, and restore only your own files there"
            )
        } else {
            format!(
                "to keep what the host has, such as a database or logs, add `{flags}` once; to \
                 deploy the project's version, back up that path and copy the version there, or \
                 mount it `:ro` and apart from writable mounts"
            )
        }))
    }

    /// Describes the project's versions for a release, and adds their contents to `blobs`.
    pub(super) fn save(&self, blobs: &mut Blobs) -> BTreeMap<String, SavedSeed> {
        let mut saved = BTreeMap::new();
        for (relative, Version { digests, content, last_edit, .. }) in &self.versions {
            let blob = content.as_ref().map(|content| digest(&[content]));
            blobs.extend(blob.clone().zip(content.clone()));
            let seed = SavedSeed { digests: digests.clone(), blob, last_edit: last_edit.clone() };
            saved.insert(relative.clone(), seed);
        }
        saved
    }

    /// Whether the project has an edit that the `saved` seeds of the current release lack. What a
    /// service writes to the project's own file is none.
    pub(super) fn has_edits(&self, saved: &BTreeMap<String, SavedSeed>) -> bool {
        self.versions.iter().any(|(relative, version)| {
            let mut copies = self.copies.iter().filter(|seed| seed.relative == *relative);
            let is_delivered = copies.any(|seed| {
                seed.outdates_containers || matches!(seed.change, Change::Replace { .. })
            });
            let Some(old) = saved.get(relative) else { return is_delivered };
            let last_edits = old.last_edit.as_ref().zip(version.last_edit.as_ref());
            last_edits.is_some_and(|(old, new)| old != new)
                || old.digests != version.digests && (is_delivered || !version.is_live)
        })
    }

    /// Creates the files of a service that `host` lacks. Docker would mount directories instead.
    /// Also records the directories that begin empty, because even a failed run may fill them.
    pub(super) async fn create(&self, host: &Host, key: &str) -> Result<(), Failure> {
        for Seed { path, before, after, .. } in self.of(host, key) {
            if before.deployed.is_none() && after.deployed == Some(Digests::new()) {
                host.record_seed(path, after).await?;
            }
        }
        let new = self.of(host, key).filter(|seed| matches!(seed.change, Change::Create { .. }));
        all(new.map(|seed| seed.write(host))).await.map(drop)
    }

    /// Writes all files of a service on `host`.
    pub(super) async fn deliver(&self, host: &Host, key: &str) -> Result<(), Failure> {
        all(self.of(host, key).map(|seed| seed.write(host))).await.map(drop)
    }

    /// Undoes the replacements of [`Self::deliver`].
    pub(super) async fn revert(&self, host: &Host, key: &str) -> Result<(), Failure> {
        all(self.of(host, key).map(|seed| seed.revert(host))).await.map(drop)
    }

    /// Names the files that still have an edit after the rollback of a failed run.
    pub(super) async fn unrestored(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for Seed { node, relative, change, before, after, is_written, .. } in &self.copies {
            let reason = if matches!(change, Change::Replace { .. }) && *is_written.lock().await {
                "the service has changed it"
            } else if after.may_have_own_edit_since(before) {
                "it is the project's own file"
            } else {
                continue;
            };
            lines.push(format!("{relative} on {node} is not restored, because {reason}"));
        }
        lines
    }

    /// Writes the files that no container has needed yet, and the records.
    pub(super) async fn commit(&self, fleet: &Fleet) -> Result<(), Failure> {
        let committed = self.copies.iter().map(async |seed| {
            let host = fleet.host(&seed.node)?;
            seed.write(host).await?;
            let mut after = seed.after.clone();
            if *seed.is_written.lock().await {
                after.inode = host.inspect_seed(&seed.path).await?.inode;
            } else if after == seed.before {
                return Ok(());
            }
            host.record_seed(&seed.path, &after).await
        });
        all(committed).await.map(drop)
    }

    fn of(&self, host: &Host, key: &str) -> impl Iterator<Item = &Seed> {
        self.copies.iter().filter(move |seed| seed.node == host.name && seed.keys.contains(key))
    }
}

impl Seed {
    /// A copy that stays as it is.
    fn new(
        (node, path): (String, String),
        relative: &str,
        keys: BTreeSet<String>,
        copy: &SeedCopy,
        is_file: bool,
    ) -> Self {
        let record = &copy.record;
        let inode = copy.inode.filter(|_| is_file);
        Self {
            node,
            path,
            relative: relative.to_owned(),
            keys,
            change: Change::None,
            outdates_containers: record.unfinished.is_some() || is_file && copy.is_replaced(),
            outdated_containers: BTreeSet::new(),
            before: record.clone(),
            after: SeedRecord { unfinished: None, inode, ..record.clone() },
            is_written: false.into(),
        }
    }

    async fn write(&self, host: &Host) -> Result<(), Failure> {
        let Self { path, before, after, .. } = self;
        let mut is_written = self.is_written.lock().await;
        match &self.change {
            Change::Create { content, mode, owner } if !*is_written => {
                let unfinished = self.outdates_containers.then(|| sha256(content));
                host.record_seed(path, &SeedRecord { unfinished, ..after.clone() }).await?;
                *is_written = true;
                host.create_file(path, content, *mode, *owner).await
            }
            Change::Replace { old, new } if !*is_written => {
                let deployed = Some(file_digests(sha256(old)));
                let unfinished = Some(sha256(new));
                let record = SeedRecord { deployed, unfinished, ..before.clone() };
                host.record_seed(path, &record).await?;
                *is_written = true;
                host.replace_file(path, old, new).await
            }
            _ => Ok(()),
        }
    }

    /// A file that the service has changed meanwhile stays.
    async fn revert(&self, host: &Host) -> Result<(), Failure> {
        let Change::Replace { old, new } = &self.change else { return Ok(()) };
        let mut is_written = self.is_written.lock().await;
        if !*is_written {
            return Ok(());
        }
        let found = host.digest_files(&self.path, [String::new()].into()).await?;
        if [old, new].iter().any(|content| found.get("") == Some(&sha256(content))) {
            host.replace_file(&self.path, new, old).await?;
            host.record_seed(&self.path, &self.before).await?;
            *is_written = false;
        }
        Ok(())
    }
}
