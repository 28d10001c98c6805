//! Hands anonymous volumes to a service's next replicas, when no container is left to name them.
//!
//! The project's record lists such *unclaimed* volumes after a move, and after the removal of a
//! service's last replicas. It forgets them once the service is deployed again, so that a surplus
//! volume never returns in place of newer data.

use std::collections::{BTreeMap, BTreeSet};

use api::error::escape_untrusted;
use api::types::UnclaimedVolume;

use super::disposable::{Disposal, is_generated};
use super::observed::{Observed, is_fenced};
use crate::model::{
    Container, Kind, MODE_LABEL, New, Plan, ServiceName, ServicePlan, Step, World, rank_key,
};
use crate::render::mount_label::MountLabel;

/// The anonymous volumes with data that the removal of `containers` leaves, in the order in which
/// new replicas get them. A job's next run gets new volumes.
pub(crate) fn left_by(containers: &[&Container], disposal: Disposal<'_>) -> Vec<UnclaimedVolume> {
    let world = disposal.world;
    let is_job = |old: &Container| old.label(MODE_LABEL).is_some_and(|mode| mode.ends_with("-job"));
    let rank = |key: &str, name: &str| {
        world.deployments.get(key)?.data_ranks.get(&rank_key(name)).copied()
    };
    let mut replicas = containers.to_vec();
    replicas.retain(|old| !old.is_standby() && !is_job(old));
    replicas.sort_by_key(|old| {
        let ranks = old.volumes.values().filter_map(|name| rank(&old.service, name));
        (old.slot, ranks.min().unwrap_or(u32::MAX), old.number)
    });
    let mut left = Vec::new();
    for old in replicas {
        let label = MountLabel::for_container(old);
        // A container may lack the label, as those of Compose do. One whose mounts all come from
        // `volumes_from` needs none.
        let is_unlabelled =
            label.digests.is_empty() && old.snapshot.host_config.volumes_from.is_empty();
        for (target, own) in &old.volumes {
            // An unfinished run may have given the container a fresh volume, in place of the data.
            let is_held = |name: &&String| {
                containers.iter().any(|other| other.volumes.get(target) == Some(name))
            };
            let name = label.superseded.get(target).filter(is_held).unwrap_or(own);
            // A renewed volume is current until its container is parked.
            let is_current = |name: &&String| {
                let mut unparked = containers.iter().filter(|other| !other.parked);
                unparked.any(|other| other.volumes.get(target) == Some(name))
            };
            let name = label.renewed.get(target).filter(is_current).unwrap_or(name);
            let is_outdated = containers.iter().any(|other| {
                old.parked && MountLabel::for_container(other).renewed.get(target) == Some(name)
            });
            let is_anonymous =
                label.anonymous.contains(target) || is_unlabelled && is_generated(name);
            let is_borrowed = world.all_containers().any(|owner| {
                old.shares.contains(&owner.id) && owner.volumes.get(target) == Some(own)
            });
            let volume = UnclaimedVolume {
                node: old.node.clone(),
                service: ServiceName::new(&old.service).into(),
                target: target.clone(),
                name: name.clone(),
            };
            if is_anonymous
                && !is_borrowed
                && !is_outdated
                && !disposal.includes(old, own)
                && !world.is_stale(&old.node, name)
                && !left.contains(&volume)
            {
                left.push(volume);
            }
        }
    }
    left
}

/// The anonymous volumes of the replicas that were given up while their node was down, unless the
/// service runs only elsewhere. The next run removes those containers.
pub(crate) fn of_given_up_replicas(world: &World) -> Vec<UnclaimedVolume> {
    let given_up = world.all_containers().filter(|old| {
        let Some(record) = world.deployments.get(&old.service) else { return false };
        let may_return = record.nodes.is_empty() || record.nodes.contains_key(&old.node);
        is_fenced(old, Some(record)) && record.data.contains_key(&old.node) && may_return
    });
    left_by(&Vec::from_iter(given_up), Disposal { project: None, world })
}

/// The unclaimed volumes on `node` that a new replica would mount.
fn wanted<'a>(of: &Observed<'a>, node: &'a str) -> impl Iterator<Item = &'a UnclaimedVolume> {
    let Observed { key, service, world, is_selected, .. } = *of;
    world.unclaimed(key, node).filter(move |volume| {
        let is_mounted = service.anonymous_targets().any(|target| *target == volume.target);
        // The image of an unselected service is unknown, and may declare volumes.
        (is_mounted || !is_selected) && !service.starts_fresh(&volume.target)
    })
}

/// The number of replicas whose volumes wait on `node`.
pub(super) fn replica_count<'a>(of: &Observed<'a>, node: &'a str) -> usize {
    let mut by_target = BTreeMap::new();
    for volume in wanted(of, node) {
        *by_target.entry(&volume.target).or_insert(0) += 1;
    }
    by_target.into_values().max().unwrap_or(0)
}

/// Gives each volume to the first new container on its node that has none at its path.
pub(super) fn claim(of: &Observed<'_>, steps: &mut [Step]) {
    let held = of.containers.iter().flat_map(|own| own.volumes.values());
    let mut used = BTreeSet::from_iter(held.cloned());
    for step in steps {
        let Some(New::Create { node, inherit, .. }) = &mut step.new else { continue };
        for volume in wanted(of, node) {
            if !inherit.contains_key(&volume.target) && used.insert(volume.name.clone()) {
                inherit.insert(volume.target.clone(), volume.name.clone());
            }
        }
    }
}

/// Reports the volumes that stay behind although the service gets replicas.
pub(super) fn report(of: &Observed<'_>, planned: &ServicePlan, plan: &mut Plan) {
    let service = of.service;
    if of.scope.local_only || planned.creations().next().is_none() {
        return;
    }
    let mut used = BTreeSet::from_iter(of.containers.iter().flat_map(|own| own.volumes.values()));
    for step in &planned.steps {
        if let Some(New::Create { inherit, .. }) = &step.new {
            used.extend(inherit.values());
        }
    }
    for node in of.nodes().filter(|node| !of.is_down(node)) {
        for UnclaimedVolume { target, name, .. } in of.world.unclaimed(of.key, node) {
            let is_named = service.mounts.iter().any(|mount| mount.source.name() == Some(name));
            if used.contains(name) || is_named || service.deploy.disposable.contains(target) {
                continue;
            }
            let is_mounted = service.mounts.iter().any(|mount| mount.target == *target);
            let target = escape_untrusted(target);
            let place = format!("anonymous volume {} on {node}", escape_untrusted(name));
            if is_mounted || service.kind == Kind::Job {
                plan.warnings.push(format!(
                    "{}: the data of {target} stays in {place} without a replica; copy what you \
                     need from it",
                    of.key
                ));
            } else if !service.image_identity.is_empty() {
                // A dry run may not know the image, and so its volumes.
                let loss = format!(
                    "{target} is no longer mounted, and its data stays behind in {place}; to keep \
                     using the data, add the path to `volumes`"
                );
                plan.add_data_losses(of.key, [loss]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::Snapshot;
    use crate::plan::simulation::Cluster;
    use crate::render::mount_label::MOUNTS_LABEL;

    #[test]
    fn a_borrowed_volume_waits_only_for_its_owner() {
        let container = |key: &str| Container {
            id: key.into(),
            service: key.into(),
            volumes: [("/data".into(), "ab".repeat(32))].into(),
            ..Container::default()
        };
        let sidecar = |owner: &str, labels| {
            let reported =
                json!({"Config": {"Labels": labels}, "HostConfig": {"VolumesFrom": [owner]}});
            let shares = [owner.to_owned()].into();
            Container { shares, snapshot: Snapshot::new(reported), ..container("sidecar") }
        };
        let mounts = r#"{"anonymous": ["/data"], "digests": {"/data": ""}}"#;
        let mut cluster = Cluster::new([]);
        cluster.host("h1").containers = vec![
            container("db"),
            sidecar("db", json!({})),
            sidecar("db", json!({MOUNTS_LABEL: mounts})),
            sidecar("foreign", json!({})),
        ];
        let world = &cluster.world;
        let containers = Vec::from_iter(world.all_containers());
        let left = left_by(&containers, Disposal { project: None, world });
        assert_eq!(Vec::from_iter(left.iter().map(|volume| volume.service.as_str())), ["db"]);
    }

    #[test]
    fn an_unfinished_renewal_leaves_one_volume() {
        let container = |volume: &str, renewed: serde_json::Value| {
            let label = json!({"anonymous": ["/www"], "digests": {"/www": ""}, "renewed": renewed});
            let labels = json!({MOUNTS_LABEL: label.to_string()});
            Container {
                service: "web".into(),
                volumes: [("/www".into(), volume.into())].into(),
                snapshot: Snapshot::new(json!({"Config": {"Labels": labels}})),
                ..Container::default()
            }
        };
        let world = World::default();
        let new = container("fresh", json!({"/www": "old"}));
        for (parked, expected) in [(false, "old"), (true, "fresh")] {
            let old = Container { parked, ..container("old", json!({})) };
            let left = left_by(&[&old, &new], Disposal { project: None, world: &world });
            assert_eq!(Vec::from_iter(left.into_iter().map(|volume| volume.name)), [expected]);
        }
    }
}
