//! Finds the services and the slot that the subject of a `volume move` stands for, and their node.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};
use api::text::some_of;

use super::{common_data, slots_on, unportable_target};
use crate::model::{Kind, MoveOptions, Project, ReplicaName, Scope, Source, World};
use crate::plan::disposable::is_generated;
use crate::plan::observed::Observed;
use crate::plan::stale_data::{avoid, possible_slots, source};
use crate::plan::{data, slots, waves};

/// The services that move together.
pub(crate) struct MovingGroup {
    /// The node with their data, unless that is lost.
    pub(super) from: Option<String>,
    /// Their keys, each after those that it depends on.
    pub(crate) keys: Vec<String>,
    /// The slot that moves or is adopted, if the others on its node stay as they are.
    pub(crate) slot: Option<u32>,
    /// The slot that the subject names, whether or not its node has others.
    pub(super) named_slot: Option<u32>,
}

/// Finds the services that have the subject of a move, and those that must stay beside them.
/// `records_slot` says whether the cluster can record the move of a single slot.
pub(crate) fn group(
    project: &Project,
    world: &World,
    options: &MoveOptions,
    records_slot: bool,
) -> Result<MovingGroup, Failure> {
    let scope = Scope::default();
    let observe = |service| avoid(Observed::new(service, world, &scope, &BTreeSet::new()));
    let all = Vec::from_iter(waves(project)?.into_iter().flatten().map(observe));
    let subject = options.subject.as_str();
    let is_volume =
        all.iter().any(|of| mounts_volume(of, subject, &options.to, possible_slots(of)));
    let mut members = Vec::from_iter(all.iter().filter(|of| {
        if is_volume {
            mounts_volume(of, subject, &options.to, possible_slots(of))
        } else {
            of.service.full_name().eq_ignore_ascii_case(subject)
                || subject_slot(of, options).is_some()
        }
    }));
    if members.is_empty() {
        return Err(Failure::new(format!(
            "no service of the current release of {} uses {}",
            project.name,
            escape_untrusted(subject)
        ))
        .hint("choose a volume that `overlayd volume ls` shows as in use"));
    }
    let named_slot = members.iter().find_map(|of| subject_slot(of, options));
    let mut holders = BTreeSet::new();
    let mut active = BTreeSet::new();
    for of in &members {
        let mut nodes = data::known_nodes(of);
        nodes.retain(|node| {
            let slots = slots_on(of, node);
            if is_volume {
                mounts_volume(of, subject, node, slots)
            } else {
                named_slot.is_none() || slots.contains(&named_slot)
            }
        });
        active.extend(nodes.iter().copied().filter(|node| of.recorded(node) > 0));
        holders.extend(nodes);
    }
    let from = choose_source(options, &holders, &active)?;
    let is_there = |of: &Observed<'_>| {
        from.is_none_or(|node| of.recorded(node) > 0 || data::known_nodes(of).contains(node))
    };
    members.retain(|of| is_there(of));
    while let Some(next) = all.iter().find(|other| {
        members.iter().all(|member| member.key != other.key)
            && members.iter().any(|member| is_attached(other, member))
            && is_there(other)
    }) {
        members.push(next);
    }
    let ordered = all.iter().filter(|of| members.iter().any(|member| member.key == of.key));
    // Lost data is adopted in place.
    let node = from.unwrap_or(&options.to);
    let has_siblings = |slot: &u32| {
        let mut recorded = members.iter().flat_map(|of| slots::recorded(of));
        recorded.any(|(other, holder)| other != *slot && holder == node)
    };
    let mut slot = named_slot.filter(has_siblings);
    if let Some(number) = slot.filter(|_| node != options.to)
        && let Some(reason) = members.iter().find_map(|of| tie(of, number, node, records_slot))
    {
        if !is_volume {
            return Err(Failure::new(format!(
                "cannot move {subject} without the other slots on {node}"
            ))
            .because_of(reason)
            .hint(format!("to move them all, name the service instead, and add `--from {node}`")));
        }
        slot = None;
    }
    Ok(MovingGroup {
        slot,
        named_slot,
        from: from.map(str::to_owned),
        keys: ordered.map(|of| of.key.to_owned()).collect(),
    })
}

/// The one slot that has the subject as its name, such as `shop_db.2`, or as its volume.
fn subject_slot(of: &Observed<'_>, options: &MoveOptions) -> Option<u32> {
    let MoveOptions { subject, to, .. } = options;
    let service = &of.service.full_name();
    let recorded = BTreeMap::from_iter(slots::recorded(of));
    let mut found = possible_slots(of).into_iter().flatten().filter(|&slot| {
        let node = recorded.get(&slot).copied().unwrap_or(to);
        ReplicaName::for_slot(service, slot).to_string().eq_ignore_ascii_case(subject)
            || mounts_volume(of, subject, node, [Some(slot)].into())
    });
    let slot = found.next()?;
    found.next().is_none().then_some(slot)
}

/// The reason why `slot` cannot leave `node` without the service's other slots, if there is one.
fn tie(of: &Observed<'_>, slot: u32, node: &str, records_slot: bool) -> Option<String> {
    let Observed { key, service, .. } = of;
    let slots = slots_on(of, node);
    if let Some(mount) = common_data(service) {
        Some(format!("the replicas of {key} share the {mount}"))
    } else if let Some(target) = unportable_target(service) {
        Some(format!("{key} has anonymous volumes at {}", escape_untrusted(target)))
    } else if service.kind != Kind::Server || !slots.contains(&Some(slot)) || slots.len() < 2 {
        Some(format!("{key} must move too, and is a job or has other slots there"))
    } else if slots.len() != of.recorded(node) {
        Some(format!("{key} has a slot there that was scaled away"))
    } else if !records_slot {
        Some("that needs protocol level 7, which `overlayd cluster raise-level` reaches".into())
    } else {
        None
    }
}

/// `active` are the `holders` that have a replica.
fn choose_source<'a>(
    options: &'a MoveOptions,
    holders: &BTreeSet<&'a str>,
    active: &BTreeSet<&'a str>,
) -> Result<Option<&'a str>, Failure> {
    let MoveOptions { subject, to, .. } = options;
    let candidates = Vec::from_iter(if active.is_empty() { holders } else { active });
    match (options.from.as_deref(), &candidates[..]) {
        (Some(from), _) if holders.contains(from) => Ok(Some(from)),
        // An earlier run has moved it.
        (Some(_), _) if active.contains(to.as_str()) || candidates == [&to.as_str()] => {
            Ok(Some(to))
        }
        (None, [only]) => Ok(Some(only)),
        (_, []) if options.adopts => Ok(None),
        (_, []) => Err(Failure::new(format!("no node has current data of {subject}"))
            .hint("`overlayd volume ls` shows the copies, and --adopt uses an old one")),
        (_, nodes) => Err(Failure::new(format!("{subject} has data on {}", some_of(nodes)))
            .hint("name one of those nodes with --from")),
    }
}

fn mounts_volume(of: &Observed<'_>, name: &str, node: &str, slots: BTreeSet<Option<u32>>) -> bool {
    let mut named = slots.into_iter().flat_map(|slot| {
        of.service.local_mounts().filter_map(move |mount| source(of, mount, node, slot))
    });
    let mut anonymous = of.containers.iter().flat_map(|container| container.volumes.values());
    let is_unclaimed =
        of.nodes().any(|node| of.world.adoptable(of.key, node).any(|volume| volume.name == name));
    named.any(|own| own == name)
        || is_unclaimed
        || is_generated(name) && anonymous.any(|own| own == name)
}

/// Whether `other` must move with `member`. A global service that mounts a parent directory, such
/// as a log collector, stays.
fn is_attached(other: &Observed<'_>, member: &Observed<'_>) -> bool {
    let common = other.service.common_mount(member.service);
    other.service.shares.contains(member.key)
        || member.service.shares.contains(other.key)
        || common.is_some_and(|mount| {
            !other.service.deploy.global || matches!(mount.source, Source::Volume(_))
        })
}
