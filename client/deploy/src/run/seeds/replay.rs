//! Compares the seeds of a saved release with the hosts' copies.
//!
//! A rollback undoes the edits since its release. Other operations must undo nothing, so they look
//! only at the copies that no container mounts yet.

use api::error::Failure;

use super::survey::{SeedSurvey, Users, refusal};
use super::{Change, Refusal, Seed};
use crate::host::Host;
use crate::model::{Digests, Presence, SeedAction, SeedCopy, SeedSource, file_digests, sha256};
use crate::release::{Operation, Replay};

impl SeedSurvey<'_> {
    /// `listed` is an entry of the services' `writable_files`.
    pub(super) async fn compare_saved(
        &self,
        replay: &Replay,
        listed: &str,
        users: Users,
    ) -> Result<Vec<Seed>, Failure> {
        let relative = listed.strip_suffix('/').unwrap_or(listed);
        let is_file = relative == listed;
        let is_rollback = matches!(replay.operation, Operation::Rollback(_));
        let mut found = Vec::new();
        for ((node, path), keys) in users {
            let mut plans = self.plan.waves.iter().flatten();
            let is_needed =
                plans.any(|planned| keys.contains(&planned.key) && planned.creates_on(&node));
            if !is_rollback && !is_needed {
                continue;
            }
            let host = self.fleet.host(&node)?;
            let copy = host.inspect_seed(&path).await?;
            let mut seed = Seed::new((node, path), relative, keys, &copy, is_file);
            if copy.presence == Presence::Missing {
                // The preflight refuses a missing file, which no flag accepts.
                if is_file || !is_needed {
                    continue;
                }
                seed.change = self.refuse(&seed, Refusal::EmptyDirectory);
            } else {
                let saved = replay.release.manifest.seeds.get(relative);
                let mut wanted = saved.map(|saved| saved.digests.clone());
                if is_rollback {
                    // A release of 0.5.0 has no digests, and precedes every delivered edit.
                    wanted = wanted.or(copy.record.first.clone().map(file_digests));
                } else if replay.data_move().is_some() || self.is_mounted(&seed) {
                    continue;
                }
                let Some(wanted) = wanted else { continue };
                if copy.record.own.is_some() && is_rollback {
                    let edit = saved.and_then(|saved| saved.last_edit.as_ref());
                    let edit = edit.or(wanted.get("")).cloned();
                    self.compare_own_file(host, &wanted, edit, &copy, &mut seed).await?;
                } else if copy.record.tracks_edits() {
                    let source =
                        SeedSource { is_file, digests: Some(wanted), ..SeedSource::default() };
                    self.restore(host, replay, &source, &copy, &mut seed).await?;
                } else {
                    continue;
                }
            }
            found.push(seed);
        }
        // If the project's own file stays, so do its copies. Hosts may even share the file.
        let is_kept = |seed: &Seed| matches!(seed.change, Change::Accepted);
        if found.iter().any(|seed| seed.before.own.is_some() && is_kept(seed)) {
            found.retain(is_kept);
        }
        Ok(found)
    }

    /// The project's own file is never written. It may have the only copy of an edit or of data.
    /// `saved_edit` was its last edit at the time of the release.
    async fn compare_own_file(
        &self,
        host: &Host,
        wanted: &Digests,
        saved_edit: Option<String>,
        copy: &SeedCopy,
        seed: &mut Seed,
    ) -> Result<(), Failure> {
        let found = host.digest_files(&seed.path, [String::new()].into()).await?;
        if found == *wanted {
            seed.after.last_edit = saved_edit;
            seed.outdates_containers |= seed.before.own.as_ref() != Some(wanted);
            seed.after.own = Some(found);
        } else {
            seed.after.last_edit =
                copy.last_edit(&found, self.is_in_writable_directory(&seed.relative));
            // A file that was empty is the start of some data.
            let may_be_deployed_edit = seed.before.is_writable_text
                && seed.before.own.as_ref() != Some(wanted)
                && *wanted != file_digests(sha256(&[]));
            seed.change = if seed.after.last_edit != saved_edit {
                self.refuse(seed, Refusal::OwnFile)
            } else if may_be_deployed_edit {
                self.refuse(seed, Refusal::OverwrittenFile)
            } else {
                Change::Accepted
            };
        }
        Ok(())
    }

    async fn restore(
        &self,
        host: &Host,
        replay: &Replay,
        source: &SeedSource,
        copy: &SeedCopy,
        seed: &mut Seed,
    ) -> Result<(), Failure> {
        let edits = source.edits(&copy.record);
        let is_edited = !edits.is_empty();
        let found = host.digest_files(&seed.path, edits).await?;
        seed.after.deployed.clone_from(&source.digests);
        seed.change = match source.decide(copy, &found) {
            SeedAction::Replace(digest) => match replay.release.seed_content(&seed.relative) {
                Some(content) => {
                    seed.outdates_containers = self.is_mounted(seed);
                    let old = host.read_seed(&seed.path, &digest).await?;
                    Change::Replace { old, new: content.to_vec() }
                }
                None => self.refuse(seed, Refusal::UnsavedFile),
            },
            SeedAction::Refuse(suffixes) => self.refuse(seed, refusal(source, copy, suffixes)),
            SeedAction::Keep | SeedAction::KeepAsData | SeedAction::Create => {
                // The user may have restored the copy manually, after the containers had read it.
                seed.outdates_containers |= is_edited && self.is_mounted(seed);
                Change::None
            }
        };
        // An unchanged copy still has the later edit, which the earlier files would undo.
        let is_unchanged = found.iter().all(|(suffix, digest)| {
            copy.record.deployed.as_ref().and_then(|deployed| deployed.get(suffix)) == Some(digest)
        });
        if matches!(seed.change, Change::Accepted) && is_unchanged {
            seed.after.deployed.clone_from(&copy.record.deployed);
        }
        Ok(())
    }
}
