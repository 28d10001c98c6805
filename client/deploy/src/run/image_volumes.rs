//! Decides whether a replacement takes over an anonymous volume, which would hide its image's files.
//!
//! The volume is compared with the old and the new image. Its container names the old one, or else
//! the project's record. A volume is *renewed* if the replacement gets a fresh one. The old one is
//! deleted with its container, unless the service has written to it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use api::error::{Failure, escape_untrusted};

use super::cluster::Cluster;
use super::data_losses::is_named;
use super::fleet::Fleet;
use super::images::Images;
use crate::host::Host;
use crate::model::{
    Container, Kind, New, PORTABLE_HINT, Plan, Project, Service, Step, VolumeFiles, World,
    includes_digest,
};
use crate::plan::disposable::is_generated;
use crate::project;
use crate::render::mount_label::MountLabel;

/// The files that Docker mounts into every container.
const DOCKER_FILES: [&str; 3] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];

/// What becomes of a volume when the image changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// It hides nothing new.
    HandOver,
    /// The service has not written to it, so a fresh one takes its place.
    Renew,
    /// Both the service and the image have changed it.
    Conflict,
    /// A fresh one takes its place, and it stays: the user gives up its data, other mounts hide
    /// that, or it has no container.
    Abandon,
    /// An interrupted run has renewed it.
    Finish,
    /// A dry run lacks the new image.
    Unknown,
}

/// An anonymous volume that a replacement would take over.
struct Finding {
    key: String,
    node: String,
    target: String,
    volume: String,
    verdict: Verdict,
}

/// The volumes that a run does not simply hand over.
#[derive(Default)]
pub(super) struct ImageVolumes(Vec<Finding>);

/// What the comparison reads from.
pub(super) struct VolumeSurvey<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) fleet: &'a Fleet,
    pub(super) images: &'a Images,
    pub(super) project: &'a Project,
    pub(super) world: &'a World,
    pub(super) plan: &'a Plan,
    pub(super) start_empty: &'a BTreeSet<String>,
    /// Whether a host may be given the new image, if no other one with its CPU has it.
    pub(super) may_deliver: bool,
}

/// The files of images, by node, image ID and target.
type Listings = BTreeMap<[String; 3], VolumeFiles>;

impl VolumeSurvey<'_> {
    pub(super) async fn run(&self) -> Result<ImageVolumes, Failure> {
        let mut findings = Vec::new();
        let mut listings = Listings::new();
        for planned in self.plan.waves.iter().flatten() {
            let service = &self.project.services[&planned.key];
            for mut finding in planned.steps.iter().flat_map(|step| candidates(service, step)) {
                if finding.verdict == Verdict::Unknown {
                    finding.verdict = self.compare(service, &finding, &mut listings).await?;
                }
                // A job's anonymous volumes are not data.
                let is_given_up = service.kind == Kind::Job
                    || is_named(&self.project.name, &service.key, self.start_empty);
                if finding.verdict == Verdict::Conflict && is_given_up {
                    finding.verdict = Verdict::Abandon;
                }
                if finding.verdict != Verdict::HandOver {
                    findings.push(finding);
                }
            }
        }
        Ok(ImageVolumes(findings))
    }

    async fn compare(
        &self,
        service: &Service,
        Finding { node, target, volume, .. }: &Finding,
        listings: &mut Listings,
    ) -> Result<Verdict, Failure> {
        let host = self.fleet.host(node)?;
        let mut holders = Vec::from_iter(self.world.all_containers().filter(|container| {
            container.node == *node
                && container.service.eq_ignore_ascii_case(&service.key)
                && container.volumes.get(target) == Some(volume)
        }));
        holders.sort_by_key(|holder| holder.condition());
        let holder = holders.first().copied();
        if holder.is_some_and(|old| has_image(old, service)) {
            return Ok(Verdict::HandOver);
        }
        let Some((source, image)) = self.find_new_image(service, host).await? else {
            return Ok(Verdict::Unknown);
        };
        let mut tasks = self.world.swarm_tasks(&service.key).iter();
        let task = tasks.find(|task| task.volumes.get(target) == Some(volume));
        let old_image = holder.map(|old| &old.snapshot.image).or(task.map(|task| &task.image_id));
        let old_image = old_image.or(self.world.moves.images.get(volume));
        if old_image == Some(&image) {
            return Ok(Verdict::HandOver);
        }
        let covered = covered_paths(service, holder, target);
        let new = listing(source, &image, service, target, listings).await?.without(&covered);
        let mut original = None;
        if let Some(image) = old_image
            && !host.images(&[image]).await?.is_empty()
        {
            original = Some(listing(host, image, service, target, listings).await?);
        }
        let old = original.clone().map(|files| files.without(&covered));
        if old.as_ref().map_or(new.by_path.is_empty(), |old| old.is_same(&new)) {
            return Ok(Verdict::HandOver);
        }
        let expected_bytes = new.archive_bytes.max(old.as_ref().map_or(0, |old| old.archive_bytes));
        let present = host.volume_files(volume, expected_bytes).await?;
        let is_written = original.is_none_or(|original| !present.is_copy_of(&original, &covered));
        Ok(match decide(old.as_ref(), &present.without(&covered), &new) {
            // Only the removal of a container deletes a volume.
            Verdict::Renew if is_written || holder.is_none() => Verdict::Abandon,
            verdict => verdict,
        })
    }

    /// The ID of the image that `host` will run, and a host that has it.
    async fn find_new_image<'h>(
        &'h self,
        service: &Service,
        host: &'h Host,
    ) -> Result<Option<(&'h Host, String)>, Failure> {
        let Self { cluster, fleet, images, project, plan, .. } = self;
        let mut sources = fleet.local_first();
        sources.retain(|other| other.is_manager && other.machine() == host.machine());
        for source in sources.into_iter().chain([host]) {
            if let Some(id) = images.id_on(service, source).await? {
                return Ok(Some((source, id)));
            }
        }
        if !self.may_deliver {
            return Ok(None);
        }
        Box::pin(images.upload(cluster, fleet, project, plan)).await?;
        Box::pin(images.deliver(service, fleet, host, cluster.output)).await?;
        let id = images.id_on(service, host).await?.ok_or_else(|| {
            Failure::new(format!("the image of {} has changed on {}", service.key, host.name))
                .hint("run this command again")
        })?;
        Ok(Some((host, id)))
    }
}

/// The volumes of a step that may hide files, or that an interrupted run has renewed.
fn candidates(service: &Service, step: &Step) -> Vec<Finding> {
    let (node, mut volumes, verdict) = match &step.new {
        Some(New::Create { node, inherit, .. }) => (node, inherit.clone(), Verdict::Unknown),
        Some(New::Existing(new)) => {
            let mut renewed = MountLabel::for_container(new).renewed;
            renewed.retain(|target, volume| {
                step.old.as_ref().is_some_and(|old| old.volumes.get(target) == Some(volume))
            });
            (&new.node, renewed, Verdict::Finish)
        }
        None => return Vec::new(),
    };
    let stated = service.settings().volumes;
    volumes.retain(|target, _| {
        let is_unfilled = stated.iter().any(|mount| mount.target == target && mount.volume.nocopy);
        !service.starts_fresh(target) && !is_unfilled
    });
    let findings = volumes.into_iter().map(|(target, volume)| Finding {
        key: service.key.clone(),
        node: node.clone(),
        target,
        volume,
        verdict,
    });
    findings.collect()
}

/// The platforms of one registry image have different identities, but one digest.
fn has_image(container: &Container, service: &Service) -> bool {
    container.version.as_ref() == Some(&service.version)
        || !service.image_identity.is_empty() && container.image_identity == service.image_identity
        || includes_digest(&container.image_digests, service.image_digest.as_deref())
}

/// The paths within the volume at `target` that other mounts cover. Docker creates them there.
fn covered_paths(service: &Service, holder: Option<&Container>, target: &str) -> Vec<PathBuf> {
    let mut targets = project::mount_targets(service);
    targets.extend(DOCKER_FILES.map(str::to_owned));
    if let Some(holder) = holder {
        targets.extend(holder.volumes.keys().chain(holder.binds.keys()).cloned());
    }
    targets.remove(target);
    let below = targets.iter().filter_map(|other| Path::new(other).strip_prefix(target).ok());
    below.map(Path::to_owned).collect()
}

async fn listing(
    host: &Host,
    image: &str,
    service: &Service,
    target: &str,
    listings: &mut Listings,
) -> Result<VolumeFiles, Failure> {
    let key = [&host.name, image, target].map(str::to_owned);
    if let Some(known) = listings.get(&key) {
        return Ok(known.clone());
    }
    let files = host.image_files(image, service.platform.as_deref(), target).await?;
    Ok(listings.entry(key).or_insert(files).clone())
}

/// Judges the `present` files of a volume, given that the `new` image has others than the `old` one.
/// The old image may be gone.
fn decide(old: Option<&VolumeFiles>, present: &VolumeFiles, new: &VolumeFiles) -> Verdict {
    let mut old_paths = old.into_iter().flat_map(|old| old.by_path.keys());
    let has_removed_file = old_paths.any(|path| {
        !new.by_path.contains_key(path)
            && (present.by_path.contains_key(path) || !present.is_complete)
    });
    if old.is_some_and(|old| old.is_same(present)) {
        Verdict::Renew
    } else if new.by_path.is_empty() || present.includes(new) && !has_removed_file {
        Verdict::HandOver
    } else {
        Verdict::Conflict
    }
}

impl ImageVolumes {
    /// Sets [`Service::renewed_volumes`], and returns whether the plan must be made again.
    pub(super) fn mark(&self, project: &mut Project) -> bool {
        let mut is_changed = false;
        for Finding { key, volume, verdict, .. } in &self.0 {
            if matches!(verdict, Verdict::Renew | Verdict::Abandon | Verdict::Finish)
                && let Some(service) = project.services.get_mut(key)
            {
                is_changed |= service.renewed_volumes.insert(volume.clone());
            }
        }
        is_changed
    }

    /// Adds the findings to the plan.
    pub(super) fn describe(&self, plan: &mut Plan) {
        for Finding { key, node, target, volume, verdict } in &self.0 {
            let is_deleted = is_generated(volume);
            let [target, volume] = [target, volume].map(|text| escape_untrusted(text));
            let lines = plan.mount_changes.entry(key.clone()).or_default();
            if matches!(verdict, Verdict::Renew | Verdict::Abandon) {
                lines.push(format!("start with the new image's {target} on {node}"));
            }
            match verdict {
                Verdict::Renew | Verdict::Finish if is_deleted => lines.push(format!(
                    "delete volume {volume} on {node}, unless the service has written to {target}"
                )),
                Verdict::Abandon => plan.warnings.push(format!(
                    "{key}: the old data of {target} stays in volume {volume} on {node}; copy what \
                     you need from it"
                )),
                Verdict::Unknown => plan.notices.push(format!(
                    "{key}: whether the image changes {target} on {node} was not checked, because \
                     no host has it yet"
                )),
                _ => {}
            }
        }
    }

    /// Fails if a volume has both data and outdated files.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let mut failure = Failure::new(
            "a volume with data would hide the new image's files, so nothing was changed",
        );
        let mut flags = BTreeSet::new();
        let conflicts = self.0.iter().filter(|finding| finding.verdict == Verdict::Conflict);
        for Finding { key, node, target, volume, .. } in conflicts {
            let [target, volume] = [target, volume].map(|text| escape_untrusted(text));
            failure.causes.push(format!(
                "{key}: both the service and its image have changed {target}, which is volume \
                 {volume} on {node}"
            ));
            flags.insert(format!("--start-empty {key}"));
        }
        if flags.is_empty() {
            return Ok(());
        }
        Err(failure.hint(format!(
            "to serve the image's files, add `{}`; to keep the volume's files, mount it by its \
             name, as an `external` volume; {PORTABLE_HINT}",
            Vec::from_iter(flags).join(" ")
        )))
    }

    /// Sorts the renewed volumes of a stopped container that is about to be removed. With
    /// `is_undone`, those are the fresh ones that this run has given it.
    pub(super) async fn leftovers(
        &self,
        host: &Host,
        service: &Service,
        container: &Container,
        is_undone: bool,
    ) -> Leftovers {
        let mut leftovers = Leftovers::default();
        let fresh = MountLabel::for_container(container).renewed;
        for (target, volume) in container.volumes.iter().filter(|(_, name)| is_generated(name)) {
            // A container with `volumes_from` has another image than the one that filled the volume.
            let mut own = self.0.iter().filter(|finding| finding.key == service.key);
            let finding = own.find(|finding| finding.volume == *volume);
            let verdict = finding.map(|finding| finding.verdict);
            let is_due = if is_undone {
                fresh.contains_key(target)
            } else {
                matches!(verdict, Some(Verdict::Renew | Verdict::Finish))
            };
            if !is_due {
                continue;
            }
            let stays = Failure::new(format!(
                "{}: volume {volume} stays on {}, and no container serves it",
                service.key, host.name
            ))
            .hint("copy what you need from it, and delete it with `docker volume rm`");
            match is_unwritten(host, service, container, target).await {
                Ok(true) => leftovers.unwritten.push(volume.clone()),
                Ok(false) => {
                    let target = escape_untrusted(target);
                    let stays = stays.because_of(format!("the service has written to {target}"));
                    match verdict {
                        Some(Verdict::Renew) => leftovers.failures.push(stays),
                        _ => leftovers.warnings.push(stays),
                    }
                }
                Err(cause) => leftovers.warnings.push(stays.because_of(cause.to_string())),
            }
        }
        leftovers
    }
}

/// What becomes of the renewed volumes of a removed container.
#[derive(Default)]
pub(super) struct Leftovers {
    /// The volumes to delete.
    pub(super) unwritten: Vec<String>,
    /// The volumes that the service has written to since the plan.
    pub(super) failures: Vec<Failure>,
    /// The other volumes that stay.
    pub(super) warnings: Vec<Failure>,
}

/// Whether the container's volume at `target` has exactly the files of its image.
async fn is_unwritten(
    host: &Host,
    service: &Service,
    container: &Container,
    target: &str,
) -> Result<bool, Failure> {
    host.stop(container).await?;
    let covered = covered_paths(service, Some(container), target);
    let platform = service.platform.as_deref();
    let original = host.image_files(&container.snapshot.image, platform, target).await?;
    let present = host.volume_files(&container.volumes[target], original.archive_bytes).await?;
    Ok(present.is_copy_of(&original, &covered))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Fingerprint, Mount};

    /// Each word is `PATH=CONTENT`.
    fn files(text: &str) -> VolumeFiles {
        let entries = text.split(' ').filter_map(|word| word.split_once('='));
        let entries = entries.map(|(path, text)| (path.into(), Fingerprint::Link(text.into())));
        VolumeFiles { by_path: entries.collect(), is_complete: true, archive_bytes: 0 }
    }

    #[test]
    fn only_an_unwritten_volume_is_renewed() {
        let old = files("page=1 gone=1");
        let new = files("page=2");
        for (present, expected) in [
            ("page=1 gone=1", Verdict::Renew),
            ("page=1 gone=1 upload=1", Verdict::Conflict),
            ("page=1", Verdict::Conflict),
            ("page=2 gone=1", Verdict::Conflict),
            ("page=2 upload=1", Verdict::HandOver),
        ] {
            assert_eq!(decide(Some(&old), &files(present), &new), expected, "{present}");
        }
        assert_eq!(decide(Some(&old), &files("page=1 rows=1"), &files("")), Verdict::HandOver);
        let large = VolumeFiles { is_complete: false, ..old.clone() };
        assert_eq!(decide(Some(&old), &large, &new), Verdict::Conflict);
        assert_eq!(decide(None, &old, &new), Verdict::Conflict);
        assert_eq!(decide(None, &files("page=2 upload=1"), &new), Verdict::HandOver);
    }

    #[test]
    fn data_below_another_mount_is_a_write() {
        let covered = ["app.conf", "uploads"].map(PathBuf::from);
        let sha256 = ring::digest::digest(&ring::digest::SHA256, b"").as_ref().to_vec();
        let mut present = files("page=1");
        present
            .by_path
            .insert("app.conf".into(), Fingerprint::File { sha256, is_executable: true });
        assert!(present.is_copy_of(&files("page=1"), &covered));
        assert!(!present.is_copy_of(&files("page=1"), &[]));
        for written in ["page=1 uploads/photo=1", "page=1 app.conf=1"] {
            assert!(!files(written).is_copy_of(&files("page=1"), &covered), "{written}");
        }
    }

    #[test]
    fn mount_points_are_not_writes() {
        let mounts = ["/www", "/www/uploads", "/www2"];
        let mounts = mounts.map(|target| Mount { target: target.into(), ..Mount::default() });
        let service = Service { mounts: mounts.into(), ..Service::default() };
        let binds = [("/www/app.conf".to_owned(), "/copy".to_owned())].into();
        let covered =
            covered_paths(&service, Some(&Container { binds, ..Default::default() }), "/www");
        let present = files("page=1 app.conf= uploads/a=1 uploads2=1").without(&covered);
        assert!(present.is_same(&files("page=1 uploads2=1")), "{present:?}");
    }
}
