//! Compares the seeds of a plan's services with the hosts' copies.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use api::error::Failure;
use compose::clean_path;

use super::sharing::is_shared;
use super::{Change, Refusal, Seed, Seeds, Version};
use crate::files::{self, seeds};
use crate::host::Host;
use crate::model::{
    Container, Digests, Plan, Presence, Project, SeedAction, SeedCopy, SeedRecord, SeedSource,
    Source, World, file_digests, sha256,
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
        for (relative, (mut copies, version)) in all(compared).await? {
            self.list_outdated_containers(&mut copies);
            found.copies.extend(copies);
            if let Some(version) = version {
                found.versions.insert(relative.to_owned(), version);
            }
        }
        Ok(found)
    }

    /// An edit of one of a seed's `copies` outdates the containers of all, because those that mount
    /// the source itself must read it too. The records keep the ones that this run does not deploy.
    fn list_outdated_containers(&self, copies: &mut [Seed]) {
        let is_edited = copies.iter().any(|seed| seed.outdates_containers);
        for seed in copies {
            let mut outdated = Vec::from_iter(self.containers(seed));
            outdated.retain(|container| {
                is_edited || seed.before.left_out_containers.contains(&container.id)
            });
            let left_out =
                outdated.iter().filter(|container| !seed.keys.contains(&container.service));
            let left_out = left_out.map(|container| container.id.clone()).collect();
            seed.outdated_containers =
                outdated.iter().map(|container| container.id.clone()).collect();
            seed.after.left_out_containers = left_out;
        }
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
        if !is_live && !seeds::has_files(&local) {
            return Ok((Vec::new(), None));
        }
        let text = seeds::read_small(&local).filter(|content| seeds::is_text(content));
        let source = LazyCell::new(|| SeedSource {
            is_live,
            ..seeds::read(&local, &self.nested_paths(&local))
        });
        let mut found = Vec::new();
        let mut own = None;
        let mut deployed = None;
        for ((node, path), keys) in users {
            let is_source = is_source(&node, &path);
            if is_source && !seeds::has_files(&local) {
                continue;
            }
            let host = self.fleet.host(&node)?;
            let copy = host.inspect_seed(&path).await?;
            let mut seed = Seed::new((node, path), relative, keys, &copy, local.is_file());
            seed.after.own = None;
            if is_source {
                own = Some((seed, copy));
                continue;
            }
            let is_data = copy.record.is_data && copy.presence != Presence::Missing;
            if !is_data {
                let may_be_data = is_live || !source.is_file;
                let is_shared_data =
                    may_be_data && is_shared(host, &seed.path, &copy, &local, &source).await?;
                self.decide(host, &source, &copy, is_shared_data, &mut seed).await?;
                // Any other source may be written to without an edit, and would be refused again.
                let is_edited_only = text.is_some() && !is_live;
                seed.after.is_data |= matches!(seed.change, Change::Accepted) && !is_edited_only;
                let is_own = is_live && is_shared_data;
                if seed.after.tracks_edits() && !is_own {
                    deployed.clone_from(&seed.after.deployed);
                }
            }
            found.push(seed);
        }
        // A binary or empty file is the start of some data, which a rollback must not return to.
        let text = text.filter(|text| !text.is_empty());
        let is_text = text.is_some();
        // The file may have changed between the two reads.
        let content = text.filter(|text| deployed == Some(file_digests(sha256(text))));
        let mut last_edit = None;
        if let Some((mut seed, copy)) = own {
            if local.is_file() {
                deployed = deployed.or_else(|| source.digests.clone());
                if let Some(digests) = &deployed {
                    self.track_own_file(digests, &copy, &mut seed);
                    seed.after.is_writable_text = is_text;
                    last_edit.clone_from(&seed.after.last_edit);
                }
            }
            found.push(seed);
        }
        let content = content.map(Into::into);
        Ok((found, deployed.map(|digests| Version { digests, content, last_edit, is_live })))
    }

    /// Records the `digests` of the project's own file, and notes an edit that a container lacks.
    fn track_own_file(&self, digests: &Digests, copy: &SeedCopy, seed: &mut Seed) {
        seed.after.own = Some(digests.clone());
        seed.after.last_edit =
            copy.last_edit(digests, self.is_in_writable_directory(&seed.relative));
        seed.after.first = copy.record.first.clone().or(seed.after.last_edit.clone());
        seed.outdates_containers |= copy.record.own.is_none()
            && copy.born_unix_seconds().is_some_and(|born| self.has_run_before(seed, born));
    }

    async fn decide(
        &self,
        host: &Host,
        source: &SeedSource,
        copy: &SeedCopy,
        is_shared_data: bool,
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
                let may_be_edit = !has_moved && !is_shared_data;
                if may_be_edit && self.is_copied_edit(source, copy, &found, seed).await? {
                    seed.outdates_containers = true;
                }
                Change::None
            }
            SeedAction::KeepAsData => {
                seed.after.is_data = true;
                Change::None
            }
            SeedAction::Create => {
                let metadata = fs::metadata(&local).map_err(cannot_read)?;
                let service = &self.project.services[seed.keys.first().expect("a service")];
                let owner = if self.fleet.is_remote {
                    files::portable_owner(service)
                } else {
                    Some((metadata.uid(), metadata.gid()))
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

    /// Whether the user has copied an edit to the host, after a container had read the old content.
    /// `found` has the host's files among the edits.
    async fn is_copied_edit(
        &self,
        source: &SeedSource,
        copy: &SeedCopy,
        found: &Digests,
        seed: &Seed,
    ) -> Result<bool, Failure> {
        if !self.is_mounted(seed) {
            return Ok(false);
        }
        if copy.record.deployed.is_some() {
            return Ok(!source.edits(&copy.record).is_empty());
        }
        if source.is_empty || source.digests.as_ref() != Some(found) {
            return Ok(false);
        }
        // Without a record, only the time tells an edit from an unchanged stack.
        let suffixes = found.keys().cloned().collect();
        let host = self.fleet.host(&seed.node)?;
        let written = host.last_write_unix_seconds(&seed.path, &suffixes).await?;
        Ok(written.is_none_or(|written| self.has_run_before(seed, written)))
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
        self.containers(seed).next().is_some()
    }

    /// Whether a container that mounts the copy has started before a time of its host's clock.
    fn has_run_before(&self, seed: &Seed, unix_seconds: i64) -> bool {
        let starts = self.containers(seed).map(Container::started_at);
        let starts = starts.filter_map(|text| humantime::parse_rfc3339(text).ok());
        let mut starts = starts.filter_map(|time| time.duration_since(UNIX_EPOCH).ok());
        starts.any(|start| start.as_secs().cast_signed() < unix_seconds)
    }

    fn containers(&self, seed: &Seed) -> impl Iterator<Item = &Container> {
        let here = self.world.all_containers().filter(|user| user.node == seed.node);
        here.filter(|user| user.binds.values().any(|path| *path == seed.path))
    }

    /// Whether a service can replace the project's own file at the path `relative`.
    pub(super) fn is_in_writable_directory(&self, relative: &str) -> bool {
        let local = self.local_path(relative);
        self.writable_paths().iter().any(|path| local.starts_with(path) && *path != local)
    }

    fn local_path(&self, relative: &str) -> PathBuf {
        clean_path(&self.directory.join(relative))
    }

    /// The other seeds within the directory `local`. Each is compared by itself.
    fn nested_paths(&self, local: &Path) -> Vec<PathBuf> {
        let mut paths = self.writable_paths();
        paths.retain(|path| path.starts_with(local) && path != local);
        paths
    }

    /// The sources of all writable bind mounts, also with symbolic links resolved.
    fn writable_paths(&self) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        let mounts = self.project.services.values().flat_map(|service| &service.mounts);
        for mount in mounts.filter(|mount| mount.writable) {
            if let Source::Relative(path) | Source::Absolute(path) = &mount.source {
                let path = self.local_path(path);
                paths.extend(fs::canonicalize(&path));
                paths.push(path);
            }
        }
        paths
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
