//! Lists a project's saved releases, and turns one into the input of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::UNIX_EPOCH;

use api::client::Client;
use api::error::{Failure, escape_untrusted};
use api::text::some_of;
use api::types::{ProjectState, ReleaseId, Run, RunOutcome};
use serde::Serialize;

use super::cluster::Cluster;
use super::fleet::Fleet;
use super::input::{Input, Sources};
use super::later_files::restore_network_settings;
use super::secrets;
use super::status::service_names;
use super::store::ReleaseStore;
use crate::advice::Advice;
use crate::host::SshOptions;
use crate::host::lease::with_leases;
use crate::model::{Container, World};
use crate::output::Output;
use crate::release::runs::{self, DefaultTarget};
use crate::release::{Manifest, Operation, Replay, describe_changes, deviations, rotated_secrets};

/// A saved release, without its secrets. The optional fields are absent if no copy can be read.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReleaseSummary {
    /// Its number.
    pub number: u32,
    /// Whether it is the last release that was deployed.
    pub current: bool,
    /// When its deployment began.
    pub created_unix_seconds: Option<u64>,
    /// Who deployed it, as `USER@NODE`.
    pub author: Option<String>,
    /// The operation that made it.
    pub description: Option<String>,
    /// The image of each service.
    pub images: BTreeMap<String, String>,
    /// The reachable managers that have a copy.
    pub managers: BTreeSet<String>,
}

/// Lists a project's releases, oldest first.
///
/// # Errors
/// The project has none, or the agent does not respond.
pub async fn history(
    client: &Client,
    project: &str,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<Vec<ReleaseSummary>, Failure> {
    let cluster = Cluster::new(client, project, output);
    let state = cluster.retry(|| cluster.agent.project(project)).await?;
    let current = current(project, &state)?;
    let list = async {
        let fleet = Fleet::connect(&cluster, Some(ssh)).await?;
        let store = ReleaseStore(&fleet);
        let mut summaries = Vec::new();
        for id in &state.releases {
            let (holders, _) = store.holders(id).await;
            let manifest = store.manifest(id).await;
            let manifest = manifest.inspect_err(|failure| output.notice(&failure.to_string()));
            summaries.push(ReleaseSummary {
                number: id.number,
                current: id == current,
                managers: holders.iter().map(|host| host.name.clone()).collect(),
                ..manifest.map(summarize).unwrap_or_default()
            });
        }
        Ok(summaries)
    };
    with_leases(output, list).await
}

/// Returns the input with which [`up`](crate::up) carries out `operation`.
///
/// # Errors
/// No copy of the release can be read, or the operation does not suit it.
pub async fn load_release(
    client: &Client,
    project: &str,
    operation: Operation,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<Input, Failure> {
    with_leases(output, load(&Cluster::new(client, project, output), operation, ssh)).await
}

/// Runs [`load_release`] on a cluster.
pub(crate) async fn load(
    cluster: &Cluster<'_>,
    mut operation: Operation,
    ssh: &SshOptions,
) -> Result<Input, Failure> {
    let project = cluster.project;
    let output = cluster.output;
    let fleet = Fleet::connect(cluster, Some(ssh)).await?;
    let is_rollback = matches!(operation, Operation::Rollback(_));
    let (world, state) = if is_rollback {
        fleet.observe(cluster, Path::new("/")).await?
    } else {
        (World::default(), fleet.records(cluster).await?)
    };
    let store = ReleaseStore(&fleet);
    let mut id = current(project, &state)?;
    let manifests = if is_rollback { store.manifests(&state.releases).await } else { Vec::new() };
    let latest = manifests.last().and_then(Option::as_ref);
    let unfinished = Vec::from_iter(latest.iter().flat_map(|latest| deviations(&world, latest)));
    if let Operation::Rollback(wanted) = &mut operation {
        let number = wanted.or_else(|| default_number(&state, &manifests, &unfinished, output));
        id = rollback_target(project, number, &state.releases, &manifests)?;
        *wanted = Some(id.number);
    }
    let mut release = store.release(id).await?;
    for later in manifests.iter().flatten().filter(|manifest| manifest.number > id.number) {
        release.manifest.document.copy_secret_labels(&later.document);
    }
    let mut replay = Replay::new(project, release, operation, state.clone())?;
    let mut stored = Vec::from_iter(replay.release.manifest.stored_values().into_keys());
    stored.retain(|key| key.is_secret());
    if is_rollback && !stored.is_empty() {
        let current = Box::pin(secrets::current(cluster, &fleet)).await?;
        let objects = current.map(|(_, manifest)| manifest.objects).unwrap_or_default();
        replay.take_stored_secrets(project, &objects)?;
    }
    let rotated = Box::pin(keep_rotated_secrets(project, store, &manifests, &mut replay)).await?;
    let manifest = &replay.release.manifest;
    if is_rollback {
        output.answer(&format!("{project}: return to release {}", id.number));
        for key in stored {
            output.answer(&format!("{project}: take {key} from the store"));
        }
        for (name, number) in rotated {
            let name = escape_untrusted(&name);
            output.answer(&format!("{project}: take secret {name} from release {number}"));
        }
        // The settings of an unfinished deployment are unknown, so all restored ones are shown.
        let mut running = latest.cloned().unwrap_or_default();
        running.services.retain(|key, _| unfinished.iter().all(|pending| pending.service != *key));
        describe_changes(project, &running, manifest).iter().for_each(|line| output.answer(line));
    }
    let directory = manifest.directory.clone();
    let variables = manifest.variables();
    let sources = Sources { directory, variables, ..Sources::default() };
    let mut input = Input::new(manifest.stack(project)?, sources);
    if is_rollback {
        let has_deviations = !unfinished.is_empty();
        let request = &mut input.request;
        restore_network_settings(cluster, store, &replay, &manifests, has_deviations, request)
            .await?;
    }
    if input.stack.records_user_lists() {
        let networks = cluster.retry(|| cluster.agent.networks()).await?;
        input.stack.withhold_user_lists(&mut input.request, &networks);
    }
    input.request.prune = is_rollback;
    input.replay = Some(replay);
    Ok(input)
}

/// Gives a rollback the external secrets of the later releases, and returns the number of the
/// release for each name. One that did not finish is left out, because its value may be the cause.
async fn keep_rotated_secrets(
    project: &str,
    store: ReleaseStore<'_>,
    manifests: &[Option<Manifest>],
    replay: &mut Replay,
) -> Result<BTreeMap<String, u32>, Failure> {
    let ProjectState { releases, history, .. } = replay.based_on.clone();
    let recorded = history.map(|history| history.runs).unwrap_or_default();
    let mut sources = BTreeMap::new();
    for (id, manifest) in releases.iter().zip(manifests) {
        let is_source = id.number > replay.number() && runs::is_finished(&recorded, id);
        let Some(later) = manifest.as_ref().filter(|_| is_source) else { continue };
        let rotated = rotated_secrets(&replay.release.manifest, later);
        if !rotated.is_empty() {
            replay.take_rotated_secrets(project, &rotated, &store.release(id).await?.blobs)?;
            sources.extend(rotated.into_iter().map(|secret| (secret.name, id.number)));
        }
    }
    Ok(sources)
}

/// The release that a rollback restores without `--to`, or `None` for the previous one. `deviating`
/// are the containers whose version is not that of the current release.
fn default_number(
    state: &ProjectState,
    manifests: &[Option<Manifest>],
    deviating: &[&Container],
    output: Output<'_>,
) -> Option<u32> {
    let recorded = state.history.as_ref().map_or(&[][..], |history| &history.runs);
    let unrecorded = match runs::default_target(recorded, &state.releases) {
        Some(DefaultTarget::Resumed(number)) => return Some(number),
        Some(DefaultTarget::Finished(id, run)) => {
            let role = if runs::is_finished(recorded, id) {
                "the last one that did"
            } else {
                "the current one"
            };
            output.notice(&format!(
                "the last run ({}) did not finish, so release {}, {role}, is restored; --to \
                 selects another",
                run.operation.as_str(),
                id.number
            ));
            return Some(id.number);
        }
        Some(DefaultTarget::Previous) => {
            deviating.iter().find(|container| is_unrecorded(container, recorded))
        }
        None => {
            // The containers of an interrupted rollback have the versions of its target.
            let previous = manifests.iter().nth_back(1).into_iter().flatten();
            let previous = BTreeSet::from_iter(previous.flat_map(Manifest::versions).map(Some));
            deviating.iter().find(|container| !previous.contains(&container.version.as_ref()))
        }
    };
    let Container { service, node, .. } = unrecorded?;
    output.notice(&format!(
        "{} on {node} is from a deployment that did not finish, so the current release is \
         restored; --to selects another",
        escape_untrusted(service)
    ));
    state.releases.last().map(|current| current.number)
}

/// Whether a container of another version has no recorded run, as after `rollout`. One
/// that precedes the last success is on a host that has missed that run.
fn is_unrecorded(container: &Container, runs: &[Run]) -> bool {
    let created = humantime::parse_rfc3339(&container.snapshot.created).unwrap_or(UNIX_EPOCH);
    let created = created.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut successes = runs.iter().filter(|run| run.outcome == RunOutcome::Succeeded);
    !container.by_up || successes.all(|run| run.started_unix_seconds < created)
}

fn summarize(manifest: Manifest) -> ReleaseSummary {
    let images = manifest.services.into_iter().map(|(key, service)| (key, service.image.name));
    ReleaseSummary {
        created_unix_seconds: Some(manifest.created_unix_seconds),
        author: Some(manifest.author),
        description: Some(manifest.description),
        images: images.collect(),
        ..ReleaseSummary::default()
    }
}

pub(super) fn current<'a>(
    project: &str,
    state: &'a ProjectState,
) -> Result<&'a ReleaseId, Failure> {
    state.releases.last().ok_or_else(|| {
        if service_names(state).is_empty() {
            return Failure::new(format!("there is no stack {}", escape_untrusted(project)))
                .hint("`overlayd stack ls` lists the stacks");
        }
        let command = Advice::for_dialect(state.dialect).deploy_and_save;
        Failure::new(format!("{project} has no saved release"))
            .hint(format!("finish one deployment with `{command}`"))
    })
}

/// The release with the number `wanted`, or else the previous one.
fn rollback_target<'a>(
    project: &str,
    wanted: Option<u32>,
    ids: &'a [ReleaseId],
    manifests: &[Option<Manifest>],
) -> Result<&'a ReleaseId, Failure> {
    let Some(number) = wanted else {
        return ids.iter().nth_back(1).ok_or_else(|| {
            Failure::new(format!("{project} has no earlier release"))
                .hint("deploy the files of the version that you want")
        });
    };
    // A rollback renumbers its release, and the same command must still work afterwards.
    let found = ids.iter().zip(manifests).find(|(id, manifest)| {
        id.number == number || manifest.as_ref().is_some_and(|saved| saved.restores == wanted)
    });
    found.map(|(id, _)| id).ok_or_else(|| {
        let numbers = Vec::from_iter(ids.iter().map(|id| id.number.to_string()));
        Failure::new(format!("{project} has no release {number}"))
            .hint(format!("choose from {}", some_of(&numbers)))
    })
}
