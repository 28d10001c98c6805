//! Saves the release of a run, and records the project's dialect.
//!
//! The file is written before any container changes, and the record after the last change. The
//! record therefore names only releases that exist and were deployed.

use std::collections::BTreeSet;
use std::io;
use std::time::UNIX_EPOCH;

use api::error::Failure;
use api::text::some_of;
use api::types::{Project as ProjectRecord, ReleaseId};

use super::cluster::Cluster;
use super::images::release_others;
use super::input::Input;
use super::prepared::Prepared;
use super::store::ReleaseStore;
use crate::concurrent::join_all;
use crate::files::saved::{Blobs, SavedFiles};
use crate::files::seeds;
use crate::model::{Service, ServiceName, random_hex};
use crate::release::{self, Manifest, Operation, Release, Replay, SavedService, runs};

/// Says where a deployment from files stores its secrets.
pub(super) fn announce(cluster: &Cluster<'_>, prepared: &Prepared, input: &Input) {
    if !prepared.saves || input.replay.is_some() {
        return;
    }
    let managers = ReleaseStore(&prepared.fleet).managers();
    let names = some_of(&Vec::from_iter(managers.iter().map(|host| &host.name)));
    cluster.output.answer(&format!("{}: keep the release on {names}", cluster.project));
    let has_other_user =
        managers.iter().any(|host| host.sets_owners() != managers[0].sets_owners());
    if has_other_user && !managers.iter().all(|host| host.shares_state()) {
        cluster.output.notice(
            "the release belongs to root on only some managers, so a command on another manager \
             may not find it; use the same user locally and over SSH",
        );
    }
}

/// Fails if [`stage`] would refuse the run's release.
pub(super) async fn preview(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    input: &Input,
) -> Result<(), Failure> {
    if prepared.saves {
        Box::pin(encode(cluster, prepared, input)).await?;
    }
    Ok(())
}

/// Writes the run's release to the managers. Returns the project's record for after the run.
pub(super) async fn stage(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    input: &Input,
) -> Result<ProjectRecord, Failure> {
    let Prepared { project, scope, world, record: old, saves, .. } = prepared;
    if scope.local_only {
        return Ok(old.clone());
    }
    let mut record = ProjectRecord { dialect: project.dialect, ..old.clone() };
    // `down` must be able to read the files of a first deployment that was interrupted.
    if record != *old && !world.is_deployed() {
        cluster.record_project(&record).await?;
    }
    if *saves {
        record.releases = Box::pin(save(cluster, prepared, input)).await?;
    }
    Ok(record)
}

/// Makes the staged release the current one.
pub(super) async fn commit(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    record: &ProjectRecord,
) -> Result<(), Failure> {
    if *record != prepared.record {
        cluster.record_project(record).await?;
        // Another manager must know the record before the files of the old one are deleted.
        cluster.settle().await?;
    }
    if let Some(id) = record.releases.last().filter(|id| !prepared.record.releases.contains(id)) {
        cluster.output.explain(&format!("{}: saved release {}", record.name, id.number));
    }
    let store = ReleaseStore(&prepared.fleet);
    join_all(record.releases.iter().map(|id| store.replicate(id, cluster.output))).await;
    clean(cluster, prepared, &record.releases).await;
    Ok(())
}

/// Deletes the files and image tags of all releases except `kept`. The next run deletes what a
/// failure leaves.
pub(super) async fn clean(cluster: &Cluster<'_>, prepared: &Prepared, kept: &[ReleaseId]) {
    let Prepared { fleet, saves, .. } = prepared;
    if !saves || fleet.check_locks().is_err() {
        return;
    }
    let store = ReleaseStore(fleet);
    // With old records, an unknown file may be the release that another manager has just saved.
    let is_informed = fleet.has_converged.get();
    let is_among = |ids: &[ReleaseId], name: &str| ids.iter().any(|id| id.digest == name);
    let is_kept = |name: &str| {
        is_among(kept, name) || !is_informed && !is_among(&prepared.record.releases, name)
    };
    let (mut result, manifests) = tokio::join!(store.retain(is_kept), store.manifests(kept));
    // A release that cannot be read may need any of the images.
    if let Some(manifests) = Option::<Vec<_>>::from_iter(manifests).filter(|_| is_informed) {
        let services = manifests.iter().flat_map(|manifest| manifest.services.values());
        let images = Vec::from_iter(services.map(|service| &service.image));
        result = result.and(release_others(fleet, &images).await);
    }
    if let Err(failure) = result {
        cluster.output.warn(&failure);
    }
}

/// Returns the releases that the project has after the run.
async fn save(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    input: &Input,
) -> Result<Vec<ReleaseId>, Failure> {
    let Prepared { fleet, project, images, bundles, record, .. } = prepared;
    let store = ReleaseStore(fleet);
    let known = &record.releases;
    let encoded = encode(cluster, prepared, input).await?;
    let deployed = Vec::from_iter(bundles.keys().map(|key| &project.services[key]));
    images.keep(&deployed, fleet, cluster.output).await;
    let Some(EncodedRelease { id, manifest, file }) = encoded else { return Ok(known.clone()) };
    store.add(&id, &file).await?;
    let earlier = known.iter().zip(store.manifests(known).await).collect();
    let mut releases = release::retained_with(&manifest, earlier, prepared.last_finished());
    releases.push(id);
    Ok(releases)
}

/// A release that is ready to be written.
struct EncodedRelease {
    id: ReleaseId,
    manifest: Manifest,
    file: Vec<u8>,
}

/// Returns the run's release, or `None` if the current one stays. It changes nothing.
async fn encode(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    input: &Input,
) -> Result<Option<EncodedRelease>, Failure> {
    let Prepared { fleet, project, record, .. } = prepared;
    let store = ReleaseStore(fleet);
    let known = &record.releases;
    if input.replay.as_ref().is_some_and(Replay::is_move) {
        return Ok(None);
    }
    let current = match known.last() {
        Some(id) => match store.checked_manifest(id).await {
            Ok(current) => Some(current),
            Err(failure) => tolerate_loss(prepared, input, failure).map(|()| None)?,
        },
        None => None,
    };
    let cannot = |error: io::Error| {
        Failure::new(format!("cannot save a release of {}", project.name))
            .because(&error)
            .hint("mount large directories by an absolute path, which is not copied")
    };
    let untouched = untouched(prepared, input, current.as_ref());
    let mut new = describe(prepared, input).map_err(cannot)?;
    release::complete(&mut new.manifest, current.as_ref(), &untouched, &project.name);
    report_omitted(cluster, prepared, &untouched, &new.manifest);
    if let Some(current) = &current {
        let has_edits = match input.replay {
            Some(_) => current.seeds != new.manifest.seeds,
            None => prepared.seeds.has_edits(&current.seeds),
        };
        if !has_edits && current.deploys_same_except_seeds(&new.manifest) {
            return Ok(None);
        }
        if input.replay.is_none() {
            new.manifest.inherit_seeds(current);
        }
    }
    if let Some(id) = known.last().filter(|_| new.lacks_contents()) {
        new.blobs.extend(store.release(id).await?.blobs);
    }
    let existing = cluster.retry(|| cluster.agent.networks()).await?;
    new.manifest.networks = release::network_settings::after(&input.request, &existing);
    let (id, file) = new.encode().map_err(cannot)?;
    Ok(Some(EncodedRelease { id, manifest: new.manifest, file }))
}

/// Fails unless the run can do without the current release. A deployment of all services is the
/// remedy for a lost one.
fn tolerate_loss(prepared: &Prepared, input: &Input, failure: Failure) -> Result<(), Failure> {
    let Prepared { world, scope, existing, .. } = prepared;
    let names = untouched(prepared, input, None).into_iter().map(|key| ServiceName::new(&key));
    let is_deployed =
        |name: &ServiceName| existing.contains(name) && world.deployments.contains_key(name);
    match &Vec::from_iter(names.filter(is_deployed))[..] {
        _ if !scope.services.is_empty() => Err(failure),
        [] => Ok(()),
        names => Err(failure.because_of(format!(
            "this run leaves out {}; without the release, it must deploy or --prune every service",
            some_of(names)
        ))),
    }
}

/// The release with the services that the run deploys.
fn describe(prepared: &Prepared, input: &Input) -> io::Result<Release> {
    let Prepared { fleet, project, images, bundles, record, config, .. } = prepared;
    let mut blobs =
        input.replay.as_ref().map_or(Blobs::new(), |replay| replay.release.blobs.clone());
    let seeds = match &input.replay {
        Some(replay) => replay.release.manifest.seeds.clone(),
        None => prepared.seeds.save(&mut blobs),
    };
    let services = bundles.iter().map(|(key, bundle)| {
        let service = &project.services[key];
        let version = service.version.clone();
        let image = images.saved(service);
        let files = SavedFiles::new(service, bundle, &mut blobs);
        let writable_files = writable_files(service, input);
        (key.clone(), SavedService { version, image, files, writable_files })
    });
    let operation = input.replay.as_ref().map(|replay| &replay.operation);
    let manifest = Manifest {
        salt: random_hex::<16>()?,
        number: record.releases.last().map_or(1, |id| id.number.saturating_add(1)),
        created_unix_seconds: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
        author: fleet.login(),
        description: operation.map_or_else(|| "deploy".into(), Operation::to_string),
        restores: if let Some(Operation::Rollback(number)) = operation { *number } else { None },
        dialect: project.dialect,
        directory: prepared.directory.clone(),
        document: input.stack.startup.document.clone(),
        config: config.clone(),
        services: services.collect(),
        seeds,
        ..Manifest::default()
    };
    Ok(Release { manifest, blobs })
}

fn writable_files(service: &Service, input: &Input) -> BTreeSet<String> {
    if let Some(replay) = &input.replay {
        return replay.writable_files(&service.key).cloned().collect();
    }
    let directory = &input.sources.directory;
    let paths = seeds::paths(service, directory).into_iter();
    let filled = paths.filter(|path| seeds::has_files(&directory.join(path)));
    let marked = filled.map(|path| {
        if directory.join(path).is_dir() { format!("{path}/") } else { path.to_owned() }
    });
    marked.collect()
}

/// The keys of the services that the run neither deploys nor removes.
fn untouched(prepared: &Prepared, input: &Input, current: Option<&Manifest>) -> BTreeSet<String> {
    let Prepared { project, existing, scope, plan, bundles, .. } = prepared;
    let mut keys = project.defined.clone();
    // An edit of a release must not adopt the services that an unfinished deployment has added.
    let adopts = input.replay.is_none() || !runs::may_have_added_services(prepared.runs());
    for name in existing.iter().filter(|_| adopts) {
        let matches = |key: &str| key.eq_ignore_ascii_case(name);
        let is_pruned = plan.orphans.iter().any(|orphan| matches(&orphan.key));
        if !is_pruned && !keys.iter().any(|key| matches(key)) {
            // Records have the name in lower case.
            let mut saved = current.iter().flat_map(|old| old.document.keys("services"));
            keys.insert(saved.find(|key| matches(key)).unwrap_or(name).to_owned());
        }
    }
    let is_applied = |key| scope.services.is_empty() && input.stack.services.contains_key(key);
    keys.iter().filter(|key| !bundles.contains_key(*key) && !is_applied(*key)).cloned().collect()
}

/// Names the services that have replicas, but are not in the release.
fn report_omitted(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    untouched: &BTreeSet<String>,
    manifest: &Manifest,
) {
    for key in untouched.iter().filter(|key| !manifest.services.contains_key(*key)) {
        let record = prepared.world.deployments.get(key);
        if record.is_some_and(|record| record.replicas > 0) {
            cluster.output.notice(&format!(
                "{key} is not in the saved release, so it cannot be scaled, moved or rolled back \
                 until it is deployed from its files"
            ));
        }
    }
}
