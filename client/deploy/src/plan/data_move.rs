//! Plans `volume move`: which services and volumes move, and how the cluster looks afterwards.
//!
//! The ordinary planner gets that later state. It then starts the services on the new node, or
//! refuses that before anything has changed.

mod members;
mod recovery;

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};
use api::text::some_of;
use api::types::{PendingMove, UnclaimedVolume};

use self::members::MovingGroup;
pub(crate) use self::members::group;
use self::recovery::Recovery;
use super::observed::{Observed, anonymous_volumes};
use super::pending_move::follow_pending;
use super::replica_slots::runs;
use super::stale_data::{avoid, possible_slots, source};
use super::{data, eligibility, slots, unclaimed};
use crate::model::{
    Container, DataMove, Kind, Mount, MoveOptions, PORTABLE_HINT, Project, Scope, Service,
    ServiceName, Source, World,
};
use crate::render::mount_label::MountLabel;
use crate::templates::swarm::{names_task, slot_mounts};

/// Plans the move of sealed services, and changes `world` to its result. Returns `None` if the data
/// is on the new node already.
pub(crate) fn plan(
    project: &Project,
    world: &mut World,
    group: &MovingGroup,
    options: &MoveOptions,
) -> Result<Option<DataMove>, Failure> {
    let to = &options.to;
    let from = group.from.as_ref().unwrap_or(to);
    if world.nodes.get(to).is_some_and(|node| node.lacks_docker) {
        return Err(Failure::new(format!(
            "cannot move {}, because no Docker runs on {to}",
            options.subject
        ))
        .hint("start Docker there, or choose another node"));
    }
    if let Some(node) = [from, to].into_iter().find(|node| world.is_down(node)) {
        let alternative = if group.from.as_ref() == Some(node) {
            format!("give up its data with `overlayd node rm {node}`")
        } else {
            "choose another node".into()
        };
        return Err(Failure::new(format!(
            "cannot move {}, because {node} is {}",
            options.subject,
            world.absence(node)
        ))
        .hint(format!("bring it back, or {alternative}")));
    }
    if group.from.as_ref() == Some(to) {
        return Ok(None);
    }
    let services = group.keys.iter().map(|key| ServiceName::new(key).into()).collect();
    let route = PendingMove { from: from.clone(), to: to.clone(), services, slot: group.slot };
    let mut planned = DataMove { route, before: world.moves.clone(), ..DataMove::default() };
    let scope = Scope::default();
    // The other copies on the new node may be older than those that the user has restored elsewhere.
    let only_slot = if from == to { group.named_slot } else { group.slot };
    let mut recoveries = BTreeMap::new();
    for key in &group.keys {
        let of = avoid(Observed::new(&project.services[key], world, &scope, &BTreeSet::new()));
        check_target(&of, &planned.route)?;
        add_named(&mut planned, &of, only_slot, options)?;
        add_containers(&mut planned, &of)?;
        if options.adopts {
            adopt_anonymous(&mut planned, &of, &options.subject)?;
        }
        if from == to {
            let recovery = Recovery::assess(&of, &planned, group.named_slot);
            if recovery.is_partial() {
                planned.lost_slots.insert(key.clone(), recovery.lost_slots.clone());
            }
            if recovery.has_named_data {
                planned.restored.insert(key.clone());
            }
            planned.data_losses.insert(key.clone(), recovery.anonymous_losses.clone());
            recoveries.insert(String::from(ServiceName::new(key)), recovery);
        }
        planned
            .records
            .extend(of.deployment.map(|record| (record.service.clone(), record.clone())));
    }
    check_adoption(&planned, options)?;
    // A worker reports the names of anonymous volumes, and a name becomes a part of `--mount`.
    let is_valid = |name: &str| {
        name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.chars().all(|other| other.is_ascii_alphanumeric() || "_.-".contains(other))
    };
    if let Some(name) = planned.copied.iter().find(|name| !is_valid(name)) {
        return Err(Failure::new(format!(
            "cannot copy the volume {}, whose name is invalid",
            escape_untrusted(name)
        ))
        .hint(ADOPT_HINT));
    }
    apply(&planned, &recoveries, world);
    Ok(Some(planned))
}

fn slots_on(of: &Observed<'_>, node: &str) -> BTreeSet<Option<u32>> {
    let here = slots::recorded(of).filter(|(_, holder)| *holder == node);
    let slots = BTreeSet::from_iter(here.map(|(slot, _)| Some(slot)));
    if slots.is_empty() { possible_slots(of) } else { slots }
}

/// A mount whose data all slots on a node would share.
fn common_data(service: &Service) -> Option<&Mount> {
    service.data_mounts().find(|mount| mount.source.name().is_some_and(|name| !names_task(name)))
}

/// The path of an anonymous volume that must move with its replica.
fn unportable_target(service: &Service) -> Option<&String> {
    service.anonymous_targets().find(|path| !service.deploy.is_portable(path))
}

fn check_target(of: &Observed<'_>, route: &PendingMove) -> Result<(), Failure> {
    let (from, to) = (route.from.as_str(), route.to.as_str());
    let Observed { key, service, world, .. } = of;
    let failure = Failure::new(format!("cannot move {key} to {to}"));
    if !eligibility::nodes(&service.deploy, world).contains(to) {
        return Err(failure.because_of("its placement constraints exclude that node").hint(format!(
            "give {to} the labels that they require, or first deploy a file that allows both nodes"
        )));
    }
    if of.is_drained(to) {
        return Err(failure
            .because_of("that node is drained")
            .hint(format!("run `overlayd node drain {to} --undo`")));
    }
    // A completed job stays placed on a node that its data has left.
    let is_placed = service.kind == Kind::Server && of.recorded(to) > 0;
    let has_replica = is_placed || of.containers.iter().any(|own| own.node == to);
    let has_data = data::known_nodes(of).contains(to);
    if service.has_slots() && (from != to || route.slot.is_some()) && (has_replica || has_data) {
        return check_siblings(of, route, failure);
    }
    if has_replica {
        let hint = if service.deploy.global {
            "first deploy this global service without the mount, or constrain it to its node"
        } else {
            "choose another node"
        };
        return Err(failure.because_of("it has a replica there").hint(hint));
    }
    if has_data {
        return Err(failure
            .because_of("it has an idle copy of its data there")
            .hint("choose another node; `overlayd volume ls` shows the copies"));
    }
    Ok(())
}

/// Fails with `failure` unless the moving slots can join those that have a place or data on the new
/// node.
fn check_siblings(of: &Observed<'_>, route: &PendingMove, failure: Failure) -> Result<(), Failure> {
    let service = of.service;
    let to = route.to.as_str();
    let mut siblings = of.recorded(to);
    let is_adoption = route.from == to;
    // Lost slots that are adopted one by one may have shared their old node too.
    let may_share = is_adoption && siblings == 0;
    if is_adoption {
        // A slot that was adopted earlier has no replica yet.
        let mut present = slots::in_use(of);
        present.retain(|slot| slots::recorded_node(of, *slot) == Some(to));
        siblings = siblings.max(present.len());
    }
    if let Some(mount) = common_data(service).filter(|_| !may_share) {
        return Err(failure
            .because_of(format!("another slot has its own copy of the {mount} there"))
            .hint("choose another node; slots share a node only if `{{.Task.Slot}}` is in the source of each mount"));
    }
    if count_moving(of, route) + siblings > of.cap() {
        let limit = match service.exclusive {
            Some(what) => format!("it has {what}, so a node can run only one replica"),
            None => format!("`max_replicas_per_node` is {}", of.cap()),
        };
        return Err(failure
            .because_of(limit)
            .hint("choose another node, or first deploy a file without that limit"));
    }
    // `add_containers` could never move these slots again.
    if let Some(target) = unportable_target(service) {
        return Err(failure
            .because_of(format!(
                "slots that share a node cannot move again with their anonymous volumes at {}",
                escape_untrusted(target)
            ))
            .hint("choose another node, or first copy the data into a named volume with `{{.Task.Slot}}` in its name"));
    }
    // A slot without a container, or with two, could get the anonymous volumes of another.
    let present = of.containers.iter().filter(|own| own.node == to).count();
    if service.kind != Kind::Job && present != of.recorded(to) {
        return Err(failure
            .because_of("a replica is missing there, or an update has left further containers")
            .hint(format!("run `{}` first", service.command())));
    }
    if unclaimed::replica_count(of, to) > 0 {
        return Err(failure
            .because_of("it has an unused anonymous volume there")
            .hint("choose another node, or delete the volume that `overlayd volume ls` shows"));
    }
    Ok(())
}

/// The number of a service's replicas that move.
fn count_moving(of: &Observed<'_>, route: &PendingMove) -> usize {
    if route.slot.is_some() { 1 } else { of.recorded(&route.from) }
}

/// Adds the named volumes and the host paths of a service, or only those of `only_slot`.
fn add_named(
    planned: &mut DataMove,
    of: &Observed<'_>,
    only_slot: Option<u32>,
    options: &MoveOptions,
) -> Result<(), Failure> {
    let PendingMove { from, to, .. } = planned.route.clone();
    let slots = if only_slot.is_some() { [only_slot].into() } else { slots_on(of, &from) };
    for slot in slots {
        for mount in of.service.data_mounts() {
            let names = source(of, mount, &from, slot).zip(source(of, mount, &to, slot));
            let Some((original, copy)) = names else { continue };
            let is_path = !matches!(mount.source, Source::Volume(_));
            let has_original = from != to && (is_path || of.has_volume(&from, &original));
            // A stale volume is copied again, if that is possible.
            let is_copyable = has_original && original == copy && !has_driver(of, &copy);
            let exists = is_path
                || of.has_volume(&to, &copy)
                || planned.before.is_stale(&to, &copy) && !is_copyable;
            if options.adopts && exists {
                planned.adopted.insert(copy);
            } else if has_original && (is_path || original != copy) {
                return Err(Failure::new(format!("cannot copy the {mount} of {}", of.key))
                    .because_of(format!(
                        "only volumes that keep their name are copied, and {to} needs {copy}"
                    ))
                    .hint(ADOPT_HINT));
            } else if has_original {
                add_copy(planned, of, copy)?;
            }
            if has_original {
                planned.originals.insert(original);
            }
        }
    }
    Ok(())
}

fn has_driver(of: &Observed<'_>, name: &str) -> bool {
    of.service.volume_definitions().into_values().any(|volume| {
        let is_plain =
            volume.driver.is_none_or(|driver| driver == "local") && volume.driver_opts.is_empty();
        volume.name == Some(name) && !is_plain
    })
}

fn add_copy(planned: &mut DataMove, of: &Observed<'_>, name: String) -> Result<(), Failure> {
    let to = &planned.route.to;
    if of.has_volume(to, &name) {
        return Err(Failure::new(format!("{to} has a volume {name} already"))
            .hint("if it is your copy of the data, add --adopt; otherwise remove it with `docker volume rm`"));
    }
    planned.copied.insert(name);
    Ok(())
}

/// Adds the containers of a service, with their anonymous volumes.
fn add_containers(planned: &mut DataMove, of: &Observed<'_>) -> Result<(), Failure> {
    let PendingMove { from, to, slot, .. } = planned.route.clone();
    let Observed { key, service, .. } = of;
    let mut here: Vec<&Container> =
        of.containers.iter().copied().filter(|own| own.node == from).collect();
    let failure = Failure::new(format!("cannot move {key} from {from}"));
    if service.kind == Kind::Job && here.iter().copied().any(runs) {
        return Err(failure.because_of("the job is running").hint("wait until it has completed"));
    }
    if service.kind != Kind::Job && here.len() > of.recorded(&from) {
        return Err(failure
            .because_of("an update has left further containers there")
            .hint(format!("finish it with `{}`", service.command())));
    }
    here.retain(|own| slot.is_none() || own.slot == slot);
    let mut anonymous =
        BTreeSet::from_iter(here.iter().flat_map(|own| anonymous_volumes(service, own)));
    // A job is not sealed, so only its containers know the volumes of its image.
    for job in here.iter().filter(|_| service.version.is_empty()) {
        let targets = MountLabel::for_container(job).anonymous;
        anonymous.extend(job.volumes.iter().filter(|(target, _)| targets.contains(*target)));
    }
    if from != to {
        anonymous
            .extend(of.world.unclaimed(key, &from).map(|volume| (&volume.target, &volume.name)));
    }
    anonymous
        .retain(|(target, name)| !service.deploy.is_portable(target) && of.has_volume(&from, name));
    if !anonymous.is_empty() && here.len() > 1 {
        return Err(failure
            .because_of("several of its replicas have anonymous volumes there")
            .hint(format!("copy their data into named volumes first; {PORTABLE_HINT}")));
    }
    for (target, name) in anonymous {
        add_copy(planned, of, name.clone())?;
        planned.originals.insert(name.clone());
        planned.anonymous.push(UnclaimedVolume {
            node: to.clone(),
            service: ServiceName::new(key).into(),
            target: target.clone(),
            name: name.clone(),
        });
    }
    planned.leftovers.extend(of.fenced.iter().copied().filter(|old| old.node == to).cloned());
    planned.containers.extend(here.into_iter().cloned());
    Ok(())
}

/// Adopts an anonymous volume on the new node for each path whose current data is lost. Among
/// several, that is the `subject`, or else the last one that a move has left. Fails if they may
/// belong to different slots.
fn adopt_anonymous(
    planned: &mut DataMove,
    of: &Observed<'_>,
    subject: &str,
) -> Result<(), Failure> {
    let PendingMove { from, to, .. } = planned.route.clone();
    // An anonymous volume records no slot, so an old one may be that of a slot that stays away.
    let has_slot_data = slot_mounts(of.service).next().is_some();
    let old_sources = old_slot_sources(of, &to);
    let may_adopt_old = !has_slot_data || !old_sources.is_disjoint(&planned.adopted);
    let other_slot_sources = &old_sources - &planned.adopted;
    let is_unconfirmed = |name: &str| name != subject && of.world.is_stale(&to, name);
    for target in of.service.anonymous_targets() {
        let copies = of.world.adoptable(of.key, &to);
        let mut copies = Vec::from_iter(copies.filter(|copy| copy.target == *target));
        copies.retain(|copy| may_adopt_old || !is_unconfirmed(&copy.name));
        let Some(&copy) = copies.iter().max_by_key(|copy| copy.name == subject) else { continue };
        let is_filled = planned
            .anonymous
            .iter()
            .any(|volume| volume.service == copy.service && volume.target == *target);
        let has_original = from != to && of.has_volume(&from, &copy.name);
        if is_filled || has_original || of.service.deploy.is_portable(target) {
            continue;
        }
        let is_ambiguous = copies.len() > 1 || !other_slot_sources.is_empty();
        if has_slot_data && is_ambiguous && is_unconfirmed(&copy.name) {
            let names = other_slot_sources.iter().chain(copies.iter().map(|copy| &copy.name));
            let names = Vec::from_iter(names.map(|name| escape_untrusted(name)));
            return Err(Failure::new(format!(
                "cannot tell which old copy of {} on {to} is this slot's",
                escape_untrusted(target)
            ))
            .because_of(format!(
                "an anonymous volume records no slot, and {to} has {}",
                some_of(&names)
            ))
            .hint(
                "back up and delete the copies of other slots, and keep at most one anonymous \
                 volume for that path; check its contents, because even the only one may be \
                 another slot's",
            ));
        }
        planned.adopted.insert(copy.name.clone());
        planned.anonymous.push(copy.clone());
    }
    Ok(())
}

/// The slots' own volumes and paths that moves have left behind on `node`.
fn old_slot_sources(of: &Observed<'_>, node: &str) -> BTreeSet<String> {
    // The record forgets a slot that was scaled away, but the names of its copies have its number.
    let marked = of.world.moves.old.get(node).into_iter().flatten();
    let numbers = marked.flat_map(|name| name.split(|character: char| !character.is_ascii_digit()));
    let mut slots = possible_slots(of);
    slots.extend(numbers.filter_map(|number| number.parse().ok()).map(Some));
    let mut names = BTreeSet::new();
    for mount in slot_mounts(of.service) {
        names.extend(slots.iter().filter_map(|slot| source(of, mount, node, *slot)));
    }
    names.retain(|name| of.world.is_old(node, name));
    names
}

fn check_adoption(planned: &DataMove, options: &MoveOptions) -> Result<(), Failure> {
    let MoveOptions { subject, to, adopts, .. } = options;
    let failure =
        Failure::new(format!("cannot adopt a copy of {subject} on {to}")).hint(ADOPT_HINT);
    match planned.containers.iter().find(|container| runs(container)) {
        _ if !adopts => Ok(()),
        _ if planned.adopted.is_empty() => Err(failure
            .because_of("there is none, or it is marked as old or incomplete")
            .hint("omit --adopt, so that the current data is copied")),
        Some(running) => Err(failure.because_of(format!(
            "{} still runs on {}, so the copy may lack its latest writes",
            running.replica(),
            running.node
        ))),
        None => Ok(()),
    }
}

/// `recoveries` has an entry for each service whose lost data is adopted.
fn apply(planned: &DataMove, recoveries: &BTreeMap<String, Recovery>, world: &mut World) {
    let PendingMove { to, services, .. } = &planned.route;
    world.moves = planned.committed();
    follow_pending(world);
    for (name, node) in &mut world.nodes {
        let Some(inventory) = &mut node.inventory else { continue };
        inventory.containers.retain(|container| {
            !planned.containers.contains(container) && !planned.leftovers.contains(container)
        });
        if name == to {
            inventory.volumes.extend(planned.copied.iter().cloned());
        }
    }
    for record in world.deployments.values_mut().filter(|record| services.contains(&record.service))
    {
        match recoveries.get(&record.service) {
            Some(recovery) => recovery.apply(record, to),
            None => planned.unlist(record),
        }
    }
}

/// The remedy for data that a move does not copy.
pub(crate) const ADOPT_HINT: &str = "stop the containers with `docker update --restart no` and \
    `docker stop`, copy the data yourself unless both hosts see the same storage, and run this \
    command with --adopt";
