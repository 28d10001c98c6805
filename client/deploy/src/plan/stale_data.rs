//! Keeps services away from the old and incomplete copies that `volume move` leaves.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::error::Failure;
use compose::clean_path;

use super::observed::Observed;
use super::{data, slots};
use crate::model::{Mount, Source};
use crate::templates::swarm::{Task, slot_mounts};

/// Excludes the nodes on which the service would mount a stale copy.
pub(super) fn avoid(mut of: Observed<'_>) -> Observed<'_> {
    of.stale = copies(&of);
    of.eligible.retain(|node| !of.stale.contains_key(node));
    of
}

/// A stale volume or path for each node on which the service would mount one. A slot stays with its
/// own data, so a stale copy of that keeps no other slot away.
fn copies<'a>(of: &Observed<'a>) -> BTreeMap<&'a str, String> {
    let all_moves = [&of.world.moves, &of.world.foreign_moves];
    let is_marked = |node: &&str| {
        all_moves
            .iter()
            .any(|moves| moves.old.contains_key(*node) || moves.incomplete.contains_key(*node))
    };
    let found = of.nodes().filter(is_marked).filter_map(|node| {
        let mut names = possible_slots(of).into_iter().flat_map(|slot| {
            let is_away = slot.is_some_and(|slot| slots::has_data_elsewhere(of, slot, node));
            let is_own =
                |mount: &Mount| slot_mounts(of.service).any(|own| own.source == mount.source);
            let mounts = of.service.data_mounts().filter(move |mount| !(is_away && is_own(mount)));
            mounts.filter_map(move |mount| source(of, mount, node, slot))
        });
        Some((node, names.find(|name| of.world.is_stale(node, name))?))
    });
    found.collect()
}

/// The slots by which the service's mounts may be named.
pub(super) fn possible_slots(of: &Observed<'_>) -> BTreeSet<Option<u32>> {
    if !of.service.uses_slot || !of.service.has_slots() {
        return [None].into();
    }
    let recorded = slots::recorded(of).map(|(slot, _)| slot);
    (1..=of.service.deploy.replicas).chain(recorded).chain(slots::in_use(of)).map(Some).collect()
}

/// The name of the volume, or the absolute path, that a replica on `node` has for `mount`.
pub(super) fn source(
    of: &Observed<'_>,
    mount: &Mount,
    node: &str,
    slot: Option<u32>,
) -> Option<String> {
    let name = Task::planned(&of.world.nodes[node], slot).expand(of.service, mount.source.name()?);
    Some(match mount.source {
        Source::Relative(_) => {
            clean_path(&Path::new(&data::base(of, node)?).join(name)).display().to_string()
        }
        _ => name,
    })
}

/// Refuses to start a service empty while an old copy of its data exists.
pub(super) fn check<'a>(of: &Observed<'a>, all: &[&Observed<'a>]) -> Result<(), Failure> {
    let Observed { key, world, .. } = of;
    if of.scope.local_only {
        let Some(name) = of.stale.get(world.local.as_str()) else { return Ok(()) };
        return Err(Failure::new(format!("cannot start {key} on this host"))
            .because_of(describe(of, &world.local, name))
            .hint("`overlayd volume ls` on a manager shows the current copy"));
    }
    let old = of.stale.iter().find(|(node, name)| world.is_old(node, name));
    let Some((node, name)) = old.filter(|_| of.replicas() > 0) else { return Ok(()) };
    let mut users = all.iter().filter(|other| of.service.common_mount(other.service).is_some());
    if !data::nodes(of, all).is_empty() || users.any(|user| !data::nodes(user, all).is_empty()) {
        return Ok(());
    }
    Err(Failure::new(format!("{key} has only an old copy of its data"))
        .because_of(format!("{name} was moved away from {node}, and no node has the newer copy"))
        .hint(format!(
            "restore a backup on a node, or accept the old data on {node}, and run `overlayd volume \
             move {}_{key} --to NODE --adopt`; or delete the old copy to start empty",
            of.service.project
        )))
}

/// Adds the nodes that stale copies exclude to a failure of the placement.
pub(super) fn explain(mut failure: Failure, services: &[&Observed<'_>]) -> Failure {
    for of in services.iter().filter(|of| of.is_selected) {
        failure.causes.extend(of.stale.iter().map(|(node, name)| describe(of, node, name)));
    }
    failure
}

fn describe(of: &Observed<'_>, node: &str, name: &str) -> String {
    let state = if of.world.is_old(node, name) { "old" } else { "incomplete" };
    format!("{} cannot run on {node} while the {state} copy of {name} is there", of.key)
}
