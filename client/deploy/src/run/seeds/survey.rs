//! Compares the seeds of a plan's services with the hosts' copies.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use api::error::Failure;
use compose::clean_path;

use super::{Change, Refusal, Seed, Seeds};
use crate::files::{self, seeds};
use crate::host::Host;
use crate::model::{
    Plan, Presence, Project, SeedAction, SeedCopy, SeedRecord, SeedSource, Source, World, sha256,
};
use crate::output::all;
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
type Users = BTreeMap<(String, String), BTreeSet<String>>;

impl SeedSurvey<'_> {
    pub(in crate::run) async fn run(&self) -> Result<Seeds, Failure> {
        let mut by_source: BTreeMap<&str, Users> = BTreeMap::new();
        for planned in self.plan.waves.iter().flatten() {
            for relative in seeds::paths(&self.project.services[&planned.key], self.directory) {
                for (node, base) in &planned.bases {
                    let place = (node.clone(), files::join(base, relative));
                    let users = by_source.entry(relative).or_default().entry(place).or_default();
                    users.insert(planned.key.clone());
                }
            }
        }
        let compared = all(by_source.into_iter().map(|(path, users)| self.compare(path, users)));
        Ok(Seeds(compared.await?.into_iter().flatten().collect()))
    }

    async fn compare(&self, relative: &str, users: Users) -> Result<Vec<Seed>, Failure> {
        let local = self.local_path(relative);
        let is_source = |node: &str, path: &str| {
            !self.fleet.is_remote && node == self.world.local && Path::new(path) == local
        };
        let is_live = users.keys().any(|(node, path)| is_source(node, path));
        let mut source = None;
        let mut found = Vec::new();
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
            let record = &copy.record;
            let inode = copy.inode.filter(|_| local.is_file());
            let mut seed = Seed {
                node,
                path,
                relative: relative.to_owned(),
                keys,
                change: Change::None,
                outdates_containers: record.unfinished.is_some()
                    || record.inode.zip(inode).is_some_and(|(old, new)| old != new),
                before: record.clone(),
                after: SeedRecord { unfinished: None, inode, ..record.clone() },
                is_written: false.into(),
            };
            let is_data = record.is_data && copy.presence != Presence::Missing;
            if !is_source && !is_data {
                let source = source.get_or_insert_with(|| SeedSource {
                    is_live,
                    ..seeds::read(&local, &self.nested_paths(&local))
                });
                self.decide(host, source, &copy, &mut seed).await?;
            }
            found.push(seed);
        }
        Ok(found)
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
        let is_accepted = has_moved
            || seed.keys.iter().all(|key| is_named(&self.project.name, key, self.start_empty));
        seed.after.deployed.clone_from(&source.digests);
        seed.change = match source.decide(copy, &found) {
            SeedAction::Keep => Change::None,
            SeedAction::KeepAsData => {
                seed.after.is_data = true;
                Change::None
            }
            SeedAction::Create => {
                let metadata = fs::metadata(&local).map_err(cannot_read)?;
                let service = &self.project.services[seed.keys.first().expect("a service")];
                let owner = match self.fleet.is_remote {
                    true => files::portable_owner(service),
                    false => (metadata.uid(), metadata.gid()),
                };
                let content = files::read_file(&local, files::MAX_BYTES).map_err(cannot_read)?;
                Change::Create { content, mode: metadata.mode() & 0o777, owner }
            }
            SeedAction::Replace(digest) => Change::Replace {
                old: host.read_seed(&seed.path, &digest).await?,
                new: files::read_file(&local, files::MAX_BYTES).map_err(cannot_read)?,
            },
            SeedAction::Refuse(_) if is_accepted => {
                // Such a source would differ again in every run.
                seed.after.is_data = source.is_live || source.digests.is_none();
                Change::Accepted
            }
            SeedAction::Refuse(suffixes) => Change::Refused(refusal(source, copy, suffixes)),
        };
        if let Change::Create { content, .. } | Change::Replace { new: content, .. } = &seed.change
        {
            let deployed = Some([(String::new(), sha256(content))].into());
            seed.after = SeedRecord { deployed, ..SeedRecord::default() };
            let mut here = self.world.all_containers().filter(|user| user.node == seed.node);
            seed.outdates_containers =
                here.any(|user| user.binds.values().any(|path| *path == seed.path));
        }
        Ok(())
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

fn refusal(source: &SeedSource, copy: &SeedCopy, suffixes: Vec<String>) -> Refusal {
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
