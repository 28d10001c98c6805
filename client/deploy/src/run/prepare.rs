//! What `up` does before it changes a container or a record: it reads the project, locks and
//! observes the hosts, and plans.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::error::Failure;
use api::types::{Dialect, Project as ProjectRecord};
use gossip::Level;
use serde_json::Value;

use super::checkout::Checkout;
use super::checks::{
    check_applied, check_network_lists, check_networks, check_no_failover, checked_record,
};
use super::cluster::Cluster;
use super::copies::Copies;
use super::data_move::stop_if_slots_are_lost;
use super::definitions::Comparison;
use super::fleet::Fleet;
use super::image_volumes::{ImageVolumes, VolumeSurvey};
use super::images::{Images, ReleaseImages, unresolved};
use super::input::{Input, Sources, UpOptions};
use super::jobs::{JobSurvey, forget_runs};
use super::prepared::Prepared;
use super::seeds::SeedSurvey;
use super::sockets::Sockets;
use super::status::service_names;
use super::store::ReleaseStore;
use super::{awaited_jobs, capacity, data_losses, move_marks, omissions, swarm, unclaimed};
use crate::config::{self, EnvFiles};
use crate::files::{self, Bundle, Contents};
use crate::host::Host;
use crate::host::shell::Shell;
use crate::model::{Content, Plan, Project, Scope, Service, ServiceName, World};
use crate::output::all;
use crate::plan::disposable::Disposal;
use crate::plan::mounts::{self, MountQueries, Storage};
use crate::plan::{self, data_move};
use crate::project;
use crate::project::unsupported::unsupported_settings;
use crate::release::{Manifest, Operation, Replay};

impl Prepared {
    pub(super) async fn new(
        cluster: &Cluster<'_>,
        input: &Input,
        options: &UpOptions,
    ) -> Result<Self, Failure> {
        let Sources { directory, compose_flags, stdin, variables, .. } = &input.sources;
        let shell = Shell::new(cluster.dialer.local());
        let env_files = EnvFiles::read(&input.stack.startup.environments, directory, variables)?;
        let observe = async {
            let fleet = Fleet::connect(cluster, options.ssh.as_ref()).await?;
            if !options.dry_run {
                fleet.lock().await?;
            }
            // That a host has the path of another machine's checkout is a coincidence.
            let base = if is_checkout(&fleet, input) { Path::new("") } else { directory };
            let (world, state) = fleet.observe(cluster, base).await?;
            Ok::<_, Failure>((fleet, world, state))
        };
        let config = async {
            match &input.replay {
                Some(replay) => Ok(replay.release.manifest.config.clone()),
                None => {
                    config::read(
                        &shell,
                        &input.stack,
                        compose_flags,
                        stdin.as_deref(),
                        cluster.output,
                    )
                    .await
                }
            }
        };
        let (config, observed) = tokio::join!(config, observe);
        let mut config = config?;
        let (fleet, mut world, state) = observed?;
        if let Some(refusal) = options.taken_ports.as_ref().filter(|_| !world.has_swarm()) {
            return Err(refusal.clone());
        }
        let record = checked_record(&state, input, options)?;
        let checkout = Box::pin(translate(&mut config, &fleet, &mut world, &record, input)).await?;
        let base = checkout.as_ref().map_or(directory, |checkout| &checkout.directory).clone();
        let hashes = compose_hashes(&shell, cluster.project, &config, &world).await?;
        let mut project = project::build(&input.stack, &config, &hashes, &base, variables)?;
        project.notices.extend(env_files.notices(&config));
        let local_only = options.ssh.is_none();
        let deploys = !options.dry_run && options.prepare.is_none();
        // A node that has got Docker loses its label even if that Docker blocks this deployment.
        if deploys && !local_only {
            Box::pin(fleet.record_dockerless(cluster)).await;
        }
        let is_needed = |node: &str| node == world.local || plan::concerns(&project, &world, node);
        fleet.require(is_needed, cluster.output)?;
        let services = options.services.clone();
        if let Some(replay) = &input.replay {
            let skipped = replay.skipped(&project, &world);
            project.notices.extend(skipped);
        }
        let follows_unfinished_move =
            world.moves.pending.is_some() || !world.moves.incomplete.is_empty();
        // A rollout cannot record that a deleted copy is no longer old, so it avoids that one too.
        if !local_only {
            Box::pin(move_marks::update(cluster, &fleet, &mut world, deploys)).await?;
            Box::pin(unclaimed::add_returned(cluster, &mut world, deploys)).await?;
        }
        let foreign =
            move_marks::observe_foreign(cluster, &fleet, &project, &mut world, !local_only);
        Box::pin(foreign).await?;
        let move_options = input.replay.as_ref().and_then(Replay::data_move);
        let group = match move_options {
            Some(options) => {
                let level = cluster.retry(|| cluster.agent.level()).await?;
                Some(data_move::group(&project, &world, options, level >= Some(Level::PATHS.0))?)
            }
            None => None,
        };
        let mut scope = match &input.replay {
            Some(replay) => replay.scope(&mut project, &world),
            None => Scope { services, local_only, prune: input.request.prune, ..Scope::default() },
        };
        scope.ignores_quorum = options.ignore_quorum;
        scope.lifts_restrictions = options.lift_restrictions;
        if let Some(group) = &group {
            scope.services.retain(|key| group.keys.contains(key));
        }

        let keys = plan::selected(&project, &world, &scope)?;
        if let Some(checkout) = checkout {
            checkout.complete(&mut project, &keys)?;
        }
        check_supported(cluster, &project, &config, &keys, input)?;
        let mut bundles = read_files(&mut project, &keys, &fleet, input)?;
        let selected: Vec<_> =
            project.services.values().filter(|service| keys.contains(&service.key)).collect();
        match check_networks(&selected, &world, cluster.project) {
            // The plan of a migration is needed while the stack still runs elsewhere.
            Err(failure) if options.dry_run && project.dialect == Dialect::Swarm => {
                cluster.output.warn(&failure);
            }
            checked => checked?,
        }
        if local_only {
            check_no_failover(&selected, &world)?;
            check_applied(&selected, input, &state.services)?;
            check_network_lists(
                &input.request,
                &cluster.retry(|| cluster.agent.networks()).await?,
            )?;
        }
        let saved = saved_images(&fleet, &record, &selected, input, options).await;
        let images =
            Images::find(&selected, &fleet, &world, input, options, cluster, &saved).await?;
        for service in project.services.values_mut() {
            if let Some(bundle) = bundles.get(&service.key) {
                images.seal(service, &bundle.digest, &world);
            }
        }
        decide_availability(cluster, &mut project, &input.stack, &keys).await?;
        if swarm::may_take_over(input, options) && move_options.is_none() {
            let tasks = swarm::record::observe(
                &fleet,
                &project,
                &keys,
                &mut world,
                options,
                cluster.output,
            );
            Box::pin(tasks).await?;
        }
        capacity::observe(&fleet.hosts, &project, &scope, &mut world).await?;
        let sockets = Sockets {
            cluster,
            fleet: &fleet,
            world: &world,
            stack: &input.stack,
            is_replay: input.replay.is_some(),
        };
        Box::pin(sockets.decide_all(&mut project, &mut bundles)).await?;
        if let Some(replay) = &input.replay {
            keys.iter().try_for_each(|key| replay.verify(&project.services[key], &world))?;
        }
        if !local_only {
            let jobs = JobSurvey {
                cluster,
                fleet: &fleet,
                release: record.releases.last(),
                restores: input.replay.as_ref().is_some_and(|replay| replay.keeps_versions()),
                is_dry_run: !deploys,
            };
            Box::pin(jobs.observe(&project, &keys, &mut world)).await?;
        }
        if options.rerun {
            forget_runs(&keys, &mut world);
        }
        let data_move = match group.as_ref().zip(move_options) {
            Some((group, options)) => data_move::plan(&project, &mut world, group, options)?,
            None => None,
        };
        // An old copy of a slot that is still lost can bar its node, so no plan may be possible.
        if let Some(planned) = &data_move {
            let stop = stop_if_slots_are_lost(cluster, &fleet, &project, &world, planned, options);
            Box::pin(stop).await?;
        }
        let copies = inspect_copies(&fleet, &project, &bundles, &mut world, input).await?;
        awaited_jobs::link(&mut project, &input.stack.startup.document, &world, &keys);
        let comparison = if local_only {
            None
        } else {
            let read = Comparison::read(
                cluster,
                &state.services,
                &input.request,
                &project.defined,
                |old, new| Comparison::may_rename(&project, &world, &scope, old, new),
            );
            Some(Box::pin(read).await?)
        };
        if let Some(comparison) = &comparison {
            comparison.classify_contracts(&mut project);
        }
        let mut plan = plan::plan(&project, &world, &scope)?;
        while Box::pin(images.mark_unsupported(&fleet, &project, &plan, &mut world, cluster.output))
            .await
        {
            plan = plan::plan(&project, &world, &scope)?;
        }
        awaited_jobs::check(&project, &world, &plan)?;
        let seeds = loop {
            let survey = SeedSurvey {
                fleet: &fleet,
                project: &project,
                world: &world,
                plan: &plan,
                directory,
                start_empty: &options.start_empty,
            };
            let seeds = Box::pin(survey.run(input.replay.as_ref())).await?;
            let surveyed = hosts_by_service(&plan);
            if seeds.mark(&project, &mut world) {
                plan = plan::plan(&project, &world, &scope)?;
            }
            // A scale-down prefers the replicas without a mark, whose copies may be unknown.
            if hosts_by_service(&plan) == surveyed {
                break seeds;
            }
        };
        let survey = VolumeSurvey {
            cluster,
            fleet: &fleet,
            images: &images,
            project: &project,
            world: &world,
            plan: &plan,
            start_empty: &options.start_empty,
            may_deliver: deploys,
        };
        // A move keeps the image, and its volumes are not yet where the plan has them.
        let image_volumes =
            if group.is_some() { ImageVolumes::default() } else { Box::pin(survey.run()).await? };
        if image_volumes.mark(&mut project) {
            plan = plan::plan(&project, &world, &scope)?;
        }
        plan.blocked.extend(input.replay.iter().flat_map(|replay| replay.unreleased(&world)));
        plan.notices.extend(omissions::notices(&project, &world, &plan));
        if is_checkout(&fleet, input) {
            let hosts = fleet.hosts.iter();
            let new =
                all(hosts.map(|host| omissions::new_mounts(host, &project, &plan, directory)));
            let new = new.await?;
            plan.notices.extend(new.into_iter().flatten());
        }
        plan.notices.extend(omissions::wider_permissions(&fleet.hosts, &bundles, &plan));
        let storage =
            all(fleet.hosts.iter().map(|host| read_storage(host, &project, &world, &plan)));
        let storage = storage.await?.into_iter().collect();
        copies.describe(&mut plan);
        mounts::describe(&project, &world, &scope, &storage, &mut plan);
        let disposal = Disposal { project: Some(&project), world: &world };
        for old in
            data_move.iter().flat_map(|moved| moved.containers.iter().chain(&moved.leftovers))
        {
            plan.mount_changes
                .entry(old.service.clone())
                .or_default()
                .extend(disposal.describe(old));
        }
        seeds.describe(&mut plan);
        image_volumes.describe(&mut plan);
        // The record keeps its `lost_data` while only anonymous volumes are missing.
        for key in data_move.iter().flat_map(|planned| &planned.restored) {
            plan.drop_removed_node_losses(key);
        }
        for (key, losses) in data_move.iter().flat_map(|planned| &planned.data_losses) {
            plan.add_data_losses(key, losses.iter().cloned());
        }
        data_losses::accept(&project.name, &options.start_empty, &mut plan);
        for warning in &plan.warnings {
            cluster.output.explain(&format!("warning: {warning}"));
        }
        let proxied = input.stack.startup.proxies.backends.clone();
        Ok(Self {
            fleet,
            project,
            world,
            scope,
            plan,
            may_have_helpers: data_move.is_none() && (follows_unfinished_move || group.is_some()),
            data_move,
            saves: !local_only && (options.save || !record.releases.is_empty()),
            existing: service_names(&state).iter().map(|name| ServiceName::new(name)).collect(),
            saved: state.services,
            comparison,
            history: state.history.unwrap_or_default(),
            images,
            proxied,
            bundles,
            record,
            config,
            directory: base,
            copies,
            image_volumes,
            seeds,
        })
    }
}

/// Refuses the settings that cannot be honoured. A saved release cannot be corrected, and a rollback
/// or a move may need it, so it gets warnings.
fn check_supported(
    cluster: &Cluster<'_>,
    project: &Project,
    config: &Value,
    keys: &BTreeSet<String>,
    input: &Input,
) -> Result<(), Failure> {
    let failures = unsupported_settings(project, config, keys);
    if input.replay.is_none() {
        return Failure::several(failures).map_or(Ok(()), Err);
    }
    for failure in &failures {
        cluster.output.warn(failure);
    }
    Ok(())
}

/// The key of each planned service, paired with each node on which it will have containers.
fn hosts_by_service(plan: &Plan) -> BTreeSet<(String, String)> {
    let mut pairs = BTreeSet::new();
    for planned in plan.waves.iter().flatten() {
        pairs.extend(planned.bases.keys().map(|node| (planned.key.clone(), node.clone())));
    }
    pairs
}

/// Whether the run deploys files that are on no host.
fn is_checkout(fleet: &Fleet, input: &Input) -> bool {
    fleet.is_remote && input.replay.is_none()
}

/// Translates the paths in `config`, if the run [`is_checkout`]. A manager that cannot be used is
/// reported later.
async fn translate(
    config: &mut Value,
    fleet: &Fleet,
    world: &mut World,
    record: &ProjectRecord,
    input: &Input,
) -> Result<Option<Checkout>, Failure> {
    let (true, Ok(manager)) = (is_checkout(fleet, input), fleet.host(&world.local)) else {
        return Ok(None);
    };
    let saved = match record.releases.last() {
        Some(id) => ReleaseStore(fleet).manifest(id).await.ok().map(|current| current.directory),
        None => None,
    };
    let mut checkout = Checkout::new(&input.sources.directory, saved, manager, world);
    checkout.set_bases(&fleet.hosts, world).await?;
    checkout.translate(config, &input.stack, &fleet.hosts, world).await?;
    Ok(Some(checkout))
}

/// Compose's hash of each service, if there are containers to adopt.
async fn compose_hashes(
    shell: &Shell,
    project: &str,
    config: &Value,
    world: &World,
) -> Result<BTreeMap<String, String>, Failure> {
    if world.all_containers().any(|container| container.version.is_none()) {
        config::hashes(shell, project, config).await
    } else {
        Ok(BTreeMap::new())
    }
}

/// Reads the files of the services in `keys`, from the disk or from the release.
fn read_files(
    project: &mut Project,
    keys: &BTreeSet<String>,
    fleet: &Fleet,
    input: &Input,
) -> Result<BTreeMap<String, Bundle>, Failure> {
    let mut bundles = BTreeMap::new();
    let mut contents = Contents::default();
    for (key, service) in project.services.iter_mut().filter(|(key, _)| keys.contains(*key)) {
        for file in &mut service.files {
            if let Content::Path(path) = &file.content
                && let Some(value) = input.sources.stored.get(path)
            {
                file.content = Content::Text(value.clone());
            }
        }
        let mut bundle = match &input.replay {
            Some(replay) => replay.files(service)?,
            None => files::read(service, &mut contents)?,
        };
        if is_checkout(fleet, input) {
            let private = bundle.disown(service).into_iter();
            project.notices.extend(private.map(|target| {
                format!(
                    "{key}: only root can read all of {target}; for another user, set a numeric \
                     `user`, or widen the permissions"
                )
            }));
        }
        bundles.insert(key.clone(), bundle);
    }
    Ok(bundles)
}

/// Inspects the hosts' copies of the files. Scaling and moves leave their permissions as they are.
async fn inspect_copies(
    fleet: &Fleet,
    project: &Project,
    bundles: &BTreeMap<String, Bundle>,
    world: &mut World,
    input: &Input,
) -> Result<Copies, Failure> {
    let copies = Copies::inspect(fleet, project, bundles, world).await?;
    Ok(match input.replay.as_ref().map(|replay| &replay.operation) {
        None | Some(Operation::Rollback(_)) => copies,
        Some(_) => Copies::default(),
    })
}

/// The images of the current release, and those that services keep from a release.
async fn saved_images(
    fleet: &Fleet,
    record: &ProjectRecord,
    selected: &[&Service],
    input: &Input,
    options: &UpOptions,
) -> ReleaseImages {
    // A deployment from files is the remedy for a lost release, so it must work without one.
    let manifest = match record.releases.last() {
        Some(id) => ReleaseStore(fleet).manifest(id).await.unwrap_or_default(),
        None => Manifest::default(),
    };
    let unix_seconds = manifest.created_unix_seconds.cast_signed();
    let current = manifest.services.into_iter().map(|(key, saved)| (key, saved.image)).collect();
    let kept = match &input.replay {
        Some(replay) => replay.images(),
        None => unresolved(options.resolve_image, selected, &current),
    };
    ReleaseImages { kept, current, unix_seconds }
}

/// Reads what the comparison of mounts needs to know about a host.
async fn read_storage(
    host: &Host,
    project: &Project,
    world: &World,
    plan: &Plan,
) -> Result<(String, Storage), Failure> {
    let questions = MountQueries::for_node(&host.name, project, world, plan);
    let storage =
        host.storage(&questions).await.map_err(host.cannot("inspect mounts and volumes"))?;
    Ok((host.name.clone(), storage))
}

/// Refuses `failover` and the related keys where they do not suit the sealed services in `keys`,
/// and turns `failover` on where it is their default.
async fn decide_availability(
    cluster: &Cluster<'_>,
    project: &mut Project,
    stack: &compose::Stack,
    keys: &BTreeSet<String>,
) -> Result<(), Failure> {
    let networks = if project::needs_networks(stack) {
        cluster.retry(|| cluster.agent.networks()).await?
    } else {
        Vec::new()
    };
    keys.iter().for_each(|key| project::apply_default_failover(project, key, stack, &networks));
    keys.iter()
        .try_for_each(|key| project::check(&project.services[key], project, stack, &networks))
}
