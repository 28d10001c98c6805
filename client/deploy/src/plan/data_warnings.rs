//! Reports where a plan leaves data without a replica, or starts a replica without its data.

use std::collections::BTreeSet;

use api::error::escape_untrusted;
use api::text::some_of;

use super::observed::Observed;
use super::replica_slots::{ReplicaSlot, is_spare};
use super::{data, seniority, slots};
use crate::model::{Container, Kind, Mount, New, Plan, ReplicaName, ServicePlan, Source, Tasks};
use crate::templates::swarm::{Task, names_task, slot_mounts};

/// Adds the warnings and the data losses of a service that gets these `replicas`.
pub(super) fn report(
    of: &Observed<'_>,
    replicas: &[ReplicaSlot<'_>],
    planned: &ServicePlan,
    plan: &mut Plan,
) {
    if of.scope.local_only || of.service.data_mounts().next().is_none() {
        return;
    }
    let known = data::known_nodes(of);
    let mut warnings = BTreeSet::new();
    for node in &known {
        warnings.extend(left_behind(of, node, replicas));
    }
    // A predecessor on another node hands over no data.
    let arrivals = Vec::from_iter(planned.steps.iter().filter_map(|step| {
        let new = step.new.as_ref()?;
        step.old.as_ref().is_none_or(|old| old.node != new.place().0).then_some(new)
    }));
    let mut losses = BTreeSet::new();
    if of.service.deploy.global {
        losses.extend(abandoned_by_global(of, replicas, planned, &known));
    } else {
        for loss in arrivals.iter().filter_map(|new| removed_node(of, new, &known)) {
            plan.removed_node_losses.entry(of.key.to_owned()).or_default().insert(loss.clone());
            losses.insert(loss);
        }
    }
    if losses.is_empty() {
        warnings.extend(remaining_copies(of, replicas));
    }
    let gains_replica = |node: &str| {
        replicas.iter().filter(|replica| replica.node == node).count() > of.recorded(node)
    };
    let may_start_elsewhere = !of.service.deploy.global && of.nodes().any(gains_replica);
    for node in of.nodes() {
        let starts_here = arrivals.iter().any(|new| new.place().0 == node);
        if (starts_here || may_start_elsewhere) && of.service.kind != Kind::Job {
            losses.extend(detached_volumes(of, node));
        } else {
            warnings.extend(detached_volumes(of, node));
        }
    }
    plan.warnings.extend(warnings.iter().map(|warning| format!("{}: {warning}", of.key)));
    plan.add_data_losses(of.key, losses);
}

/// The anonymous volumes that no container takes over, because a `completed` task needs none.
pub(super) fn dropped_job_volumes(
    of: &Observed<'_>,
    replicas: &[ReplicaSlot<'_>],
    completed: &Tasks,
) -> BTreeSet<String> {
    let mut staying = of.containers.clone();
    staying.retain(|container| !container.parked && completed.contains_key(&container.short_id()));
    let held = replicas.iter().flat_map(|replica| replica.containers());
    let mut used = BTreeSet::from_iter(held.flat_map(|container| container.volumes.values()));
    used.extend(staying.iter().flat_map(|container| container.volumes.values()));
    let mut warnings = BTreeSet::new();
    for mount in of.service.data_mounts().filter(|mount| mount.source == Source::Anonymous) {
        for container in &of.containers {
            if let Some(name) = container.volumes.get(&mount.target)
                && !used.contains(name)
            {
                warnings.insert(format!(
                    "{}: the data in volume {} stays on {} without a replica, and the job's next \
                     run starts without it; copy what you need from it, or use a named volume",
                    of.key,
                    escape_untrusted(name),
                    container.node
                ));
            }
        }
    }
    warnings
}

/// The data on `node` that loses its last replica.
fn left_behind(of: &Observed<'_>, node: &str, replicas: &[ReplicaSlot<'_>]) -> Option<String> {
    let kept = Vec::from_iter(replicas.iter().filter(|replica| replica.node == node));
    let here = Vec::from_iter(of.containers.iter().filter(|container| container.node == node));
    let mut names = BTreeSet::new();
    for mount in of.service.data_mounts() {
        let is_per_replica = mount.source.name().is_none_or(names_task);
        if !is_per_replica && !kept.is_empty() {
            continue;
        }
        let staying = kept.iter().flat_map(|replica| replica.containers());
        let used = BTreeSet::from_iter(staying.filter_map(|container| source(container, mount)));
        let present = here.iter().filter_map(|container| source(container, mount));
        names.extend(present.filter(|name| !used.contains(name)));
        if here.is_empty() && kept.len() < of.recorded(node) {
            names.insert(mount.to_string());
        }
    }
    (!names.is_empty()).then(|| {
        format!(
            "the data in {} stays on {node} without a replica; no other replica has that data, \
             so copy what you need from it",
            some_of(&Vec::from_iter(names))
        )
    })
}

/// The anonymous volumes on `node` whose containers were removed, as by a prune.
fn detached_volumes(of: &Observed<'_>, node: &str) -> Option<String> {
    let containers = of.containers.iter().chain(&of.fenced);
    let mut used = BTreeSet::from_iter(containers.flat_map(|container| container.volumes.values()));
    used.extend(of.world.unclaimed(of.key, node).map(|volume| &volume.name));
    let detached = seniority::ranked_volumes(of, node)
        .filter(|name| !used.contains(name) && !of.world.is_stale(node, name));
    let names = Vec::from_iter(detached.map(|name| format!("volume {}", escape_untrusted(name))));
    (!names.is_empty() && of.recorded(node) > 0).then(|| {
        format!(
            "the data in {} stays on {node} without a replica, because its container was removed; \
             copy what you need from it, or use a named volume, which outlives its containers",
            some_of(&names)
        )
    })
}

/// Names what a container has at the target of `mount`.
fn source(container: &Container, mount: &Mount) -> Option<String> {
    match container.volumes.get(&mount.target) {
        Some(name) => Some(format!("volume {}", escape_untrusted(name))),
        None => container
            .binds
            .get(&mount.target)
            .map(|path| format!("host path {}", escape_untrusted(path))),
    }
}

/// A global service that starts only on other nodes than those with its data, as when a node's label
/// moves. While one replica stays with its data, a new one stands in for no other.
fn abandoned_by_global(
    of: &Observed<'_>,
    replicas: &[ReplicaSlot<'_>],
    planned: &ServicePlan,
    known: &BTreeSet<&str>,
) -> Option<String> {
    // The copies that have no replica may be old.
    let mut holders = Vec::from_iter(known.iter().copied().filter(|node| of.recorded(node) > 0));
    if holders.is_empty() {
        holders.extend(known.iter().copied());
    }
    let writes = of.service.data_mounts().any(|mount| mount.writable);
    let stays = replicas.iter().any(|replica| holders.contains(&replica.node));
    if !writes || stays || of.service.kind == Kind::Job {
        return None;
    }
    holders.extend(of.deployment.iter().flat_map(|record| &record.lost_data).map(String::as_str));
    let starts = Vec::from_iter(planned.creations());
    (!holders.is_empty() && !starts.is_empty()).then(|| {
        format!(
            "starts on {} without the data that it had on {}; allow that node again, or copy or \
             restore the data first",
            some_of(&starts),
            some_of(&holders)
        )
    })
}

/// A replica that starts after the removal of a node with data.
fn removed_node(of: &Observed<'_>, new: &New, known: &BTreeSet<&str>) -> Option<String> {
    let lost = Vec::from_iter(&of.deployment?.lost_data);
    let has_started = matches!(new, New::Existing(container) if !is_spare(container));
    if lost.is_empty() || has_started {
        return None;
    }
    let (node, slot) = new.place();
    let task = Task::planned(&of.world.nodes[node], slot);
    let has_copy = of.service.data_mounts().any(|mount| match &mount.source {
        Source::Anonymous | Source::Volume(_) => of.has_source(task, &mount.source),
        Source::Absolute(path) | Source::Relative(path) => {
            known.contains(node) && !names_task(path)
        }
    });
    let start = if has_copy {
        format!("starts with the copy on {node}, which may be empty or outdated")
    } else {
        format!("starts empty on {node}")
    };
    let verb = if lost.len() == 1 { "was" } else { "were" };
    let mut loss = format!(
        "{start}, because its data was on {}, which {verb} removed; unless that was only an \
         idle copy, restore the data from a backup",
        some_of(&lost)
    );
    let names = lost_slot_names(of);
    if let Some(first) = names.first() {
        loss += &format!(
            ", and adopt each lost slot ({}) on a node with all of its volumes, as with `overlayd \
             volume move {first} --to NODE --adopt`",
            some_of(&names)
        );
    }
    Some(loss)
}

/// The names of the lost slots that have data of their own. A slot that this run adds had none.
fn lost_slot_names(of: &Observed<'_>) -> Vec<String> {
    if slot_mounts(of.service).next().is_none() {
        return Vec::new();
    }
    let ranks = slots::ranks(of);
    let former_count = of.deployment.map_or(0, |record| record.replicas);
    let mut lost = slots::lost(of);
    lost.retain(|slot| ranks.contains_key(slot) || *slot <= former_count);
    let service = of.service.full_name();
    lost.into_iter().map(|slot| ReplicaName::for_slot(&service, slot).to_string()).collect()
}

/// The copies that stay in use after the removal of a node with data, which may have been older.
fn remaining_copies(of: &Observed<'_>, replicas: &[ReplicaSlot<'_>]) -> Option<String> {
    let lost = Vec::from_iter(&of.deployment?.lost_data);
    if lost.is_empty() || replicas.is_empty() {
        return None;
    }
    let nodes = BTreeSet::from_iter(replicas.iter().map(|replica| replica.node));
    let nodes = some_of(&Vec::from_iter(nodes));
    let verb = if lost.len() == 1 { "was" } else { "were" };
    Some(format!(
        "continues without its data on {}, which {verb} removed; check that the data on {nodes} is \
         complete",
        some_of(&lost)
    ))
}

#[cfg(test)]
mod tests {
    use crate::model::{Source, State};
    use crate::plan::simulation::{Cluster, hostname, stateful};
    use crate::plan::tests::{database, deployed, up};

    fn global_database_on_h1() -> Cluster {
        let mut db = database("db");
        db.deploy.global = true;
        db.deploy.constraints = hostname(true, "h1");
        deployed([db])
    }

    #[test]
    fn global_service_that_leaves_all_its_data_is_a_loss() {
        let mut cluster = global_database_on_h1();
        for (from, to) in [("h1", "h2"), ("h2", "h1")] {
            cluster.service("db").deploy.constraints = hostname(true, to);
            let losses = up(&mut cluster).data_losses["db"].concat();
            let expected = format!("starts on {to} without the data that it had on {from};");
            assert!(losses.starts_with(&expected), "{losses}");
        }
    }

    #[test]
    fn global_service_that_starts_after_the_removal_of_its_node_is_a_loss() {
        let mut cluster = global_database_on_h1();
        cluster.world.nodes.remove("h1");
        cluster.world.local = "h2".into();
        let record = cluster.record("db");
        record.lost_data = std::mem::take(&mut record.data).into_keys().collect();
        record.nodes.clear();
        cluster.service("db").deploy.constraints = hostname(true, "h2");
        let losses = cluster.plan().expect("a plan").data_losses["db"].concat();
        assert!(losses.starts_with("starts on h2 without the data that it had on h1"), "{losses}");
    }

    #[test]
    fn global_service_gains_nodes_without_a_loss() {
        let mut cluster = global_database_on_h1();
        cluster.service("db").deploy.constraints.clear();
        assert!(up(&mut cluster).data_losses.is_empty());
    }

    #[test]
    fn parked_container_elsewhere_does_not_hide_a_detached_volume() {
        let mut cluster = deployed([stateful("db", 2, Source::Anonymous)]);
        // An update records the names of the volumes.
        cluster.service("db").version = "second".into();
        up(&mut cluster);
        cluster.host("h1").containers.clear();
        let leftover = cluster.create("db", "h3");
        leftover.state = State::Exited(0);
        leftover.parked = true;
        leftover.version = None;
        leftover.volumes.clear();
        // The replacement starts beside the parked container, or else on h1.
        for constraints in [Vec::new(), hostname(false, "h3")] {
            cluster.service("db").deploy.constraints = constraints;
            let plan = cluster.plan().expect("a plan");
            let losses = plan.data_losses.into_values().flatten().collect::<String>();
            assert!(losses.contains("stays on h1 without a replica"), "{:?}", plan.warnings);
        }
    }

    #[test]
    fn lost_data_is_reported_even_if_no_replica_starts() {
        let mut cluster = deployed([database("db")]);
        cluster.record("db").lost_data.insert("h9".into());
        let warnings = cluster.plan().expect("a plan").warnings.concat();
        assert!(warnings.contains("db: continues without its data on h9"), "{warnings}");
    }
}
