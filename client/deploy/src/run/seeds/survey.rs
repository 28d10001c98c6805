//! Compares the seeds of a plan's services with the hosts' copies.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use api::error::Failure;
use compose::clean_path;

use super::{Change, Refusal, Seed, Seeds, Version};
use crate::files::{self, seeds};
use crate::host::Host;
use crate::model::{
    Plan, Presence, Project, SeedAction, SeedCopy, SeedRecord, SeedSource, Source, World,
    file_digests, sha256,
};
use crate::output::all;
use crate::release::Replay;
use crate::run::data_losses::is_named;
use crate::run::fleet::Fleet;

/// What the comparison reads from.
pub(in crate::run) struct SeedSurvey<'a> {
    pub(in crate::run) fleet: &'a Fleet,
    pub(in crate::run) project: &'a Project,
    pub(in crate::run) world: &'a World,
    pub(in crate::run) plan: &'a Plan,
    /// The project directory on this machine.
    pub(in crate::run) directory: &'a Path,
    pub(in crate::run) start_empty: &'a BTreeSet<String>,
}

/// The services that mount a seed, by node and path there.
pub(super) type Users = BTreeMap<(String, String), BTreeSet<String>>;

impl SeedSurvey<'_> {
    /// The release of a `replay` takes the place of the project's files.
    pub(in crate::run) async fn run(&self, replay: Option<&Replay>) -> Result<Seeds, Failure> {
        let mut by_source: BTreeMap<&str, Users> = BTreeMap::new();
        for planned in self.plan.waves.iter().flatten() {
            let paths = match replay {
                Some(replay) => replay.writable_files(&planned.key).map(String::as_str).collect(),
                None => seeds::paths(&self.project.services[&planned.key], self.directory),
            };
            for relative in paths {
                for (node, base) in &planned.bases {
                    let place = (node.clone(), files::join(base, relative));
                    let users = by_source.entry(relative).or_default().entry(place).or_default();
                    users.insert(planned.key.clone());
                }
            }
        }
        let mut found = Seeds { is_replay: replay.is_some(), ..Seeds::default() };
        let compared = by_source.into_iter().map(async |(relative, users)| match replay {
            Some(replay) => {
                Ok((relative, (self.compare_saved(replay, relative, users).await?, None)))
            }
            None => Ok((relative, self.compare(relative, users).await?)),
        });
        for (relative, (copies, version)) in all(compared).await? {
            found.copies.extend(copies);
            if let Some(version) = version {
                found.versions.insert(relative.to_owned(), version);
            }
        }
        Ok(found)
    }

    /// Returns the copies, and the project's version if a rollback can compare one with it.
    async fn compare(
        &self,
        relative: &str,
        users: Users,
    ) -> Result<(Vec<Seed>, Option<Version>), Failure> {
        let local = self.local_path(relative);
        let is_source = |node: &str, path: &str| {
            !self.fleet.is_remote && node == self.world.local && Path::new(path) == local
        };
        let is_live = users.keys().any(|(node, path)| is_source(node, path));
        let text = seeds::read_small(&local).filter(|content| seeds::is_text(content));
        let is_text = text.is_some();
        // A binary or empty file is the start of some data, which a rollback must not return to.
        let content = text.filter(|text| !text.is_empty());
        let own = content.as_deref().filter(|_| is_live).map(sha256);
        let is_live_data = is_live && local.is_file() && content.is_none();
        let mut source = None;
        let mut found = Vec::new();
        let mut deployed = None;
        for ((node, path), keys) in users {
            let is_source = is_source(&node, &path);
            let has_work = match is_source {
                true => local.is_file(),
                false => is_live || seeds::has_files(&local),
            };
            if !has_work {
                continue;
            }
            let host = self.fleet.host(&node)?;
            let copy = host.inspect_seed(&path).await?;
            let mut seed = Seed::new((node, path), relative, keys, &copy, local.is_file());
            seed.after.own = own.clone().filter(|_| is_source);
            let is_data = copy.record.is_data && copy.presence != Presence::Missing;
            if !is_source && !is_data {
                let source = source.get_or_insert_with(|| SeedSource {
                    is_live,
                    ..seeds::read(&local, &self.nested_paths(&local))
                });
                self.decide(host, source, &copy, &mut seed).await?;
                // Any other source may be written to without an edit, and would be refused again.
                let is_edited_only = is_text && !is_live;
                seed.after.is_data |= matches!(seed.change, Change::Accepted) && !is_edited_only;
                if is_live_data {
                    seed.after.first = None;
                } else if seed.after.tracks_edits() {
                    deployed.clone_from(&seed.after.deployed);
                }
            }
            found.push(seed);
        }
        // The file may have changed between the two reads.
        let content = content.filter(|content| deployed == Some(file_digests(sha256(content))));
        let digests = deployed.or(own.map(file_digests));
        let content = content.map(Into::into);
        Ok((found, digests.map(|digests| Version { digests, content, is_live })))
    }

    async fn decide(
        &self,
        host: &Host,
        source: &SeedSource,
        copy: &SeedCopy,
        seed: &mut Seed,
    ) -> Result<(), Failure> {
        let found = host.digest_files(&seed.path, source.edits(&copy.record)).await?;
        let local = self.local_path(&seed.relative);
        let cannot_read = |error: io::Error| {
            Failure::new(format!("cannot copy {} to {}", local.display(), host.name))
                .because(&error)
                .hint("copy it there yourself, or mount an absolute path, which is not copied")
        };
        // After a move, the project's directory is the old copy of the host's data.
        let has_moved = !self.fleet.is_remote
            && !source.is_file
            && copy.presence == Presence::Content
            && copy.record.deployed.is_none()
            && self.world.is_old(&self.world.local, &local.to_string_lossy());
        seed.after.deployed.clone_from(&source.digests);
        let digest = source.digests.as_ref().and_then(|digests| digests.get(""));
        seed.after.first = copy.record.first.as_ref().or(digest).cloned();
        seed.change = match source.decide(copy, &found) {
            SeedAction::Keep => {
                // The user has copied an edit, after the containers had read the file.
                let is_copied = source.is_file && !source.is_live && !found.is_empty();
                seed.outdates_containers |=
                    is_copied && copy.record.deployed.is_some() && self.is_mounted(seed);
                Change::None
            }
            SeedAction::KeepAsData => {
                seed.after.is_data = true;
                Change::None
            }
            SeedAction::Create => {
                let metadata = fs::metadata(&local).map_err(cannot_read)?;
                let service = &self.project.services[seed.keys.first().expect("a service")];
                let owner = match self.fleet.is_remote {
                    true => files::portable_owner(service),
                    false => Some((metadata.uid(), metadata.gid())),
                };
                let content = files::read_file(&local, files::MAX_BYTES).map_err(cannot_read)?;
                Change::Create { content, mode: metadata.mode() & 0o777, owner }
            }
            SeedAction::Replace(digest) => Change::Replace {
                old: host.read_seed(&seed.path, &digest).await?,
                new: files::read_file(&local, files::MAX_BYTES).map_err(cannot_read)?,
            },
            SeedAction::Refuse(_) if has_moved => Change::Accepted,
            SeedAction::Refuse(suffixes) => self.refuse(seed, refusal(source, copy, suffixes)),
        };
        if let Change::Create { content, .. } | Change::Replace { new: content, .. } = &seed.change
        {
            let deployed = Some(file_digests(sha256(content)));
            seed.after =
                SeedRecord { deployed, first: seed.after.first.take(), ..SeedRecord::default() };
            seed.outdates_containers = self.is_mounted(seed);
        }
        Ok(())
    }

    /// Refuses a copy, unless the user has named each of its services.
    pub(super) fn refuse(&self, seed: &Seed, refusal: Refusal) -> Change {
        if seed.keys.iter().all(|key| is_named(&self.project.name, key, self.start_empty)) {
            Change::Accepted
        } else {
            Change::Refused(refusal)
        }
    }

    /// Whether a container mounts the copy.
    pub(super) fn is_mounted(&self, seed: &Seed) -> bool {
        let mut here = self.world.all_containers().filter(|user| user.node == seed.node);
        here.any(|user| user.binds.values().any(|path| *path == seed.path))
    }

    fn local_path(&self, relative: &str) -> PathBuf {
        clean_path(&self.directory.join(relative))
    }

    /// The other seeds within the directory `local`. Each is compared by itself.
    fn nested_paths(&self, local: &Path) -> Vec<PathBuf> {
        let mounts = self.project.services.values().flat_map(|service| &service.mounts);
        let paths = mounts.filter(|mount| mount.writable).filter_map(|mount| match &mount.source {
            Source::Relative(relative) => Some(self.local_path(relative)),
            _ => None,
        });
        paths.filter(|path| path.starts_with(local) && path != local).collect()
    }
}

pub(super) fn refusal(source: &SeedSource, copy: &SeedCopy, suffixes: Vec<String>) -> Refusal {
    if !source.is_file && copy.presence != Presence::Content {
        Refusal::EmptyDirectory
    } else if source.digests.is_none() {
        Refusal::Unreadable
    } else if !source.is_file {
        Refusal::OutdatedDirectory(suffixes)
    } else if copy.record.deployed.is_some() {
        Refusal::ChangedFile
    } else {
        Refusal::UnrecordedFile
    }
}
