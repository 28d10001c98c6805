//! `overlayd service run`: a new container of a service's current release, which gets no traffic.

use std::collections::{BTreeMap, BTreeSet};

use api::client::Client;
use api::error::Failure;
use api::types::ProjectState;

use super::cluster::Cluster;
use super::fleet::Fleet;
use super::history::current;
use super::images::{Images, ReleaseImages};
use super::input::{Input, Sources, UpOptions};
use super::sockets::Sockets;
use super::store::ReleaseStore;
use super::target::Target;
use super::{capacity, move_marks};
use crate::host::Host;
use crate::host::lease::with_leases;
use crate::host::one_off::{OneOff, OneOffSpec};
use crate::host::shell::failed;
use crate::model::{Plan, Scope, Service, random_hex};
use crate::output::Output;
use crate::plan::mounts::{self, DroppedSource, MountQueries};
use crate::plan::one_off::{BusyMounts, OneOffPlan, plan};
use crate::release::{Operation, Replay, build};
use crate::render::{Site, compose_file};
use crate::templates::swarm::{Task, instance};

/// The options of [`run_one_off`].
#[derive(Clone, Debug, Default)]
pub struct OneOffOptions {
    /// The arguments that replace the service's `command`, unless the list is empty.
    pub command: Vec<String>,
    /// The image, instead of that of the release.
    pub image: Option<String>,
    /// The user in the container, instead of the service's.
    pub user: Option<String>,
    /// What happens to the writable mounts that a replica writes to.
    pub busy_mounts: BusyMounts,
    /// Whether the container may run without data that its mounts are known to have.
    pub start_empty: bool,
    /// Whether the host pulls with this user's registry credentials.
    pub registry_auth: bool,
    /// Whether the command gets a terminal.
    pub terminal: bool,
}

/// Runs the container once, removes it, and returns its exit code.
///
/// # Errors
/// The project has no release or is locked, no host suits the container, or the connection is lost.
pub async fn run_one_off(
    client: &Client,
    target: &Target,
    options: &OneOffOptions,
    output: Output<'_>,
) -> Result<u8, Failure> {
    let cluster = Cluster::new(client, &target.project, output);
    with_leases(output, Box::pin(run(&cluster, target, options))).await
}

/// Runs [`run_one_off`] on a cluster.
pub(crate) async fn run(
    cluster: &Cluster<'_>,
    target: &Target,
    options: &OneOffOptions,
) -> Result<u8, Failure> {
    let fleet = Fleet::connect(cluster, Some(&target.ssh)).await?;
    fleet.require(
        |node| fleet.nodes.iter().any(|own| own.this && own.name == node),
        cluster.output,
    )?;
    // No deployment changes the restrictions or the placement until the container has started.
    fleet.lock().await?;
    let one_off = Box::pin(prepare(cluster, &fleet, target, options)).await;
    if one_off.is_err() {
        // The next deployment deletes the files that remain.
        let _ = fleet.clean().await;
    }
    fleet.check_locks()?;
    one_off?.run(fleet).await.map_err(failed(
        format!("the command of {target} was interrupted"),
        "its host stops it once it notices; check its effect before you repeat it",
    ))
}

async fn prepare(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
    target: &Target,
    options: &OneOffOptions,
) -> Result<OneOff, Failure> {
    let output = cluster.output;
    let replay = load(cluster, fleet, target, options).await?;
    let manifest = &replay.release.manifest;
    let (mut world, state) = fleet.observe(cluster, &manifest.directory).await?;
    let input = Input::new(manifest.stack(cluster.project)?, Sources::default());
    let project = build(manifest, &input.stack)?;
    capacity::observe(&fleet.hosts, &project, &Scope::default(), &mut world).await?;
    Box::pin(move_marks::observe_foreign(cluster, fleet, &project, &mut world, true)).await?;
    let found =
        project.services.values().find(|service| service.key.eq_ignore_ascii_case(&target.service));
    let mut service = found.cloned().ok_or_else(|| {
        Failure::new(format!("release {} has no containers of {target}", manifest.number))
            .hint("deploy the service from its files first")
    })?;
    let restricted = restricted_nodes(&service, &state)?;
    let mut bundle = replay.files(&mut service)?;
    let lookup = UpOptions { registry_auth: options.registry_auth, ..UpOptions::default() };
    let saved = ReleaseImages { kept: replay.images(), ..ReleaseImages::default() };
    let images = Images::find(&[&service], fleet, &world, &input, &lookup, cluster, &saved).await?;
    images.seal(&mut service, &bundle.digest, &world);
    let sockets = Sockets { cluster, fleet, world: &world, stack: &input.stack, is_replay: true };
    Box::pin(sockets.decide(&mut service, &mut bundle)).await?;

    let mut nodes = target.select(fleet.nodes.clone())?;
    nodes.retain(|node| restricted.is_empty() || restricted.contains(&node.id));
    let allowed = nodes.iter().map(|node| node.name.as_str()).collect();
    let OneOffPlan {
        mut service,
        node,
        slot,
        base,
        inherit,
        is_sole_writer,
        record,
        mut losses,
        dropped,
    } = plan(&service, &project, &world, &allowed, options.busy_mounts)?;
    if let Some(user) = &options.user {
        service.body["user"] = user.as_str().into();
    }

    let host = fleet.host(&node.name)?;
    let placed = instance(&service, Task::planned(node, slot));
    let paths = dropped.iter().filter_map(DroppedSource::path).collect();
    let storage = host.storage(&MountQueries { paths, ..MountQueries::default() }).await;
    let storage = storage.map_err(host.cannot("look for the service's data"))?;
    losses
        .extend(dropped.iter().filter_map(|old| old.describe(&world, &node.name, Some(&storage))));
    losses.extend(foreign_idle_copies(cluster, host, &placed).await?);
    if !losses.is_empty() && !options.start_empty {
        let refusal = Failure::new(format!("the command of {target} would run without its data"))
            .hint("to run it anyway, as for a restore, add --start-empty");
        return Err(losses.into_iter().fold(refusal, Failure::because_of));
    }
    host.check_mounts(&service).await?;
    if options.busy_mounts != BusyMounts::Mount {
        check_other_stacks(host, &placed).await?;
    }
    images.upload(cluster, fleet, &project, &Plan::default()).await?;
    images.deliver(&service, fleet, host, output).await?;
    cluster.confirm_restrictions(&target.to_string(), &node.name).await?;
    let sources = mounts::sources(&placed, &base).into_iter().map(|name| (&node.name, name));
    move_marks::lift_foreign(cluster, &world, &world.moves, sources).await?;
    let cannot = host.cannot(&format!("prepare a container of {target}"));
    let site = Site {
        node,
        slot,
        base: &base,
        files: &host.upload_even_if_empty(&bundle).await?,
        inherit: &inherit,
        owners: &BTreeMap::new(),
        run_id: None,
        tag: &random_hex::<6>().map_err(&cannot)?,
        is_standby: false,
        reservation: None,
    };
    let file = compose_file(&service, &site);
    let spec = OneOffSpec { file, files: site.files, base: site.base, tag: site.tag };
    let prepared = host.prepare_one_off(&service, spec, &options.command, options.terminal).await;
    let mut one_off = prepared.map_err(cannot)?;
    one_off.keeps_locks = is_sole_writer;
    if let Some(record) = record {
        cluster.record(&record).await?;
    }
    Ok(one_off)
}

/// Describes the unused volumes of other projects whose services have had data on further nodes.
/// Only that project's files say which of its services has which volume.
async fn foreign_idle_copies(
    cluster: &Cluster<'_>,
    host: &Host,
    service: &Service,
) -> Result<Vec<String>, Failure> {
    if service.data_mounts().next().is_none() {
        return Ok(Vec::new());
    }
    let mut records = cluster.retry(|| cluster.agent.deployments()).await?;
    records.retain(|record| {
        record.project != host.project
            && record.data.contains_key(&host.name)
            && record.data.len() + record.lost_data.len() > 1
    });
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let volumes = host.volumes().await?;
    let idle = service.data_mounts().filter_map(|mount| {
        let volume = volumes.get(mount.source.name()?)?;
        let owner = records.iter().find(|record| {
            // An unfinished run's first container on this host may never have started.
            let is_new = record.unfinished && !record.containers.contains_key(&host.name);
            let mut users = volume.users.iter();
            let is_user = users.any(|user| user.service.eq_ignore_ascii_case(&record.service));
            record.project == volume.project && (volume.users.is_empty() || is_new && is_user)
        })?;
        Some(format!(
            "the {mount} on {} may be an idle copy, because {}_{} has had data on other nodes too",
            host.name, owner.project, owner.service
        ))
    });
    Ok(idle.collect())
}

/// Refuses to write to a volume that a container of another project may write to.
async fn check_other_stacks(host: &Host, service: &Service) -> Result<(), Failure> {
    if service.mounts.is_empty() {
        return Ok(());
    }
    let volumes = host.volumes().await?;
    for mount in service.local_mounts().filter(|mount| mount.writable) {
        let volume = mount.source.name().and_then(|name| volumes.get(name));
        let mut users = volume.into_iter().flat_map(|volume| &volume.users);
        if let Some(user) = users.find(|user| user.project != host.project) {
            let message = format!("{} on {} may write to the {mount}", user.name, host.name);
            return Err(Failure::new(message).hint("add --volumes to mount it anyway"));
        }
    }
    Ok(())
}

/// The current release, with the image of the options.
async fn load(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
    target: &Target,
    options: &OneOffOptions,
) -> Result<Replay, Failure> {
    let state = fleet.records(cluster).await?;
    let release = ReleaseStore(fleet).release(current(cluster.project, &state)?).await?;
    let operation = match options.image.clone() {
        Some(image) => {
            Operation::SetImage { service: target.service.clone(), image, replicas: None }
        }
        None => Operation::Scale(BTreeMap::new()),
    };
    Replay::new(cluster.project, release, operation, state)
}

/// The IDs of the nodes on which the service's live definition applies, or none for all. Fails if it
/// lacks one of the release's networks, where the container would then be unrestricted.
fn restricted_nodes(service: &Service, state: &ProjectState) -> Result<BTreeSet<String>, Failure> {
    if service.record.is_none() {
        return Ok(BTreeSet::new());
    }
    let covering = state.services.iter().find(|live| {
        let has =
            |network: &String| live.networks.keys().any(|name| name.eq_ignore_ascii_case(network));
        live.name.eq_ignore_ascii_case(&service.key) && service.overlay_networks.iter().all(has)
    });
    covering.map(|live| live.nodes.clone()).ok_or_else(|| {
        Failure::new(format!(
            "the restrictions of {} would not apply to the container",
            service.key
        ))
        .because_of("the service was removed, or has other networks than in its release")
        .hint(format!("finish a deployment with `{}`", service.command()))
    })
}
