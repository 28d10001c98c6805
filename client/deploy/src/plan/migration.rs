//! Gives a first deployment the data that Swarm has left, or reports that it may not find the data
//! of Swarm or Compose.

use api::text::some_of;

use super::observed::Observed;
use super::replica_slots::SlotNodes;
use crate::model::{New, Plan, Service, ServicePlan, Source, SwarmTask};
use crate::templates::swarm::{Task, slot_mounts};

/// The nodes of Swarm's slots, for as many replicas as the service has.
pub(super) fn slots<'a>(of: &Observed<'a>) -> SlotNodes<'a> {
    let tasks = of.world.swarm_tasks(of.key).iter().filter(|_| of.service.has_slots());
    let all = SlotNodes::from_iter(tasks.filter_map(|task| Some((task.slot?, task.node.as_str()))));
    all.into_iter().take(of.replicas()).collect()
}

/// Gives each first container the anonymous volumes of its replica's task.
pub(super) fn inherit_volumes(of: &Observed<'_>, planned: &mut ServicePlan) {
    let mut tasks = Vec::from_iter(of.world.swarm_tasks(of.key));
    for step in planned.steps.iter_mut().filter(|step| step.old.is_none()) {
        let Some(New::Create { node, slot, inherit }) = &mut step.new else { continue };
        let own = tasks.extract_if(.., |task| {
            task.node == *node && (task.slot.is_none() || task.slot == *slot)
        });
        for (target, name) in own.flat_map(SwarmTask::anonymous_volumes) {
            if of.service.anonymous_targets().any(|own| own == target)
                && !of.service.starts_fresh(target)
                && of.has_volume(node, name)
            {
                inherit.insert(target.clone(), name.clone());
            }
        }
    }
}

/// Adds the warnings and the data losses of a service whose data no record describes yet.
pub(super) fn report(of: &Observed<'_>, planned: &ServicePlan, plan: &mut Plan) {
    plan.add_data_losses(of.key, of.world.swarm_losses.get(of.key).cloned().unwrap_or_default());
    if of.deployment.is_some_and(|record| !record.data.is_empty()) {
        return;
    }
    let places = planned.steps.iter().filter_map(|step| Some(step.new.as_ref()?.place()));
    let tasks =
        Vec::from_iter(places.map(|(node, slot)| Task::planned(&of.world.nodes[node], slot)));
    let doubts = [new_volume(of, &tasks), guessed_slots(of, &tasks)];
    for Doubt { text, has_evidence } in doubts.into_iter().flatten() {
        if has_evidence {
            plan.add_data_losses(of.key, [text]);
        } else if of.service.is_swarm() {
            plan.warnings.push(format!("{}: {text}", of.key));
        }
    }
}

/// A way in which the deployment may miss existing data.
struct Doubt {
    text: String,
    /// Whether anything shows that the service has run before. A new one must need no flag.
    has_evidence: bool,
}

/// Whether Swarm or Compose may have run the service. `docker stack rm` leaves no trace of a stack
/// on the other hosts, so for a stack that is not deployed, a trace of the Swarm must do.
fn has_predecessor(of: &Observed<'_>) -> bool {
    let world = of.world;
    let has_trace = of.service.is_swarm() && world.has_swarm()
        || world.all_containers().any(|container| container.version.is_none());
    !world.swarm_tasks(of.key).is_empty() || has_trace && !world.is_deployed()
}

/// A volume that is created, although it may exist elsewhere or under another name.
fn new_volume(of: &Observed<'_>, tasks: &[Task<'_>]) -> Option<Doubt> {
    let service = of.service;
    let down = Vec::from_iter(of.eligible.iter().filter(|node| of.is_down(node)));
    let mounts = |task| service.data_mounts().map(move |mount| (task, &mount.source));
    let missing = tasks
        .iter()
        .copied()
        .flat_map(mounts)
        .filter(|(task, source)| !of.has_source(*task, source));
    let doubts = missing.filter_map(|(task, source)| {
        let Source::Volume(template) = source else { return None };
        let name = task.expand(service, template);
        let start = format!("volume {name} starts empty on {}", task.node.name);
        if service.is_swarm() && task.differs_from_swarm(template) {
            let advice =
                "Swarm had another ID or name for the node, so copy any data from its volume";
            let has_evidence =
                !of.world.swarm_tasks(of.key).is_empty() || has_similar_volume(task, template);
            Some(Doubt { text: format!("{start}; {advice}"), has_evidence })
        } else if !down.is_empty() && !service.deploy.global {
            let text = format!(
                "{start}; {} cannot be searched for it, so bring it back first if it has the data",
                some_of(&down)
            );
            Some(Doubt { text, has_evidence: has_predecessor(of) })
        } else {
            None
        }
    });
    doubts.min_by_key(|doubt| !doubt.has_evidence)
}

/// Whether the task's host has a volume that the template may have named under Swarm.
fn has_similar_volume(task: Task<'_>, template: &str) -> bool {
    let prefix = template.split("{{").next().unwrap_or_default();
    let suffix = template.rsplit("}}").next().unwrap_or_default();
    let is_similar = |name: &String| {
        name.starts_with(prefix) && name.ends_with(suffix) && !name.contains(task.node.id.as_str())
    };
    let has_fixed_part = !prefix.is_empty() || !suffix.is_empty();
    has_fixed_part && task.node.inventory.iter().any(|host| host.volumes.iter().any(is_similar))
}

/// Slots that are given to existing data, although nothing shows which slot has written it.
fn guessed_slots(of: &Observed<'_>, tasks: &[Task<'_>]) -> Option<Doubt> {
    let service = of.service;
    let is_guess = |task: &Task<'_>| match (task.slot, slot_mounts(service).next()) {
        (None, _) => false,
        (Some(slot), _) if slots(of).contains_key(&slot) => false,
        (Some(slot), Some(_)) => of.nodes_with_paths(slot).len() > 1,
        (Some(_), None) => {
            let exists = |source: &Source| {
                matches!(source, Source::Absolute(_)) || of.has_source(*task, source)
            };
            tasks.len() > 1 && service.data_mounts().any(|mount| exists(&mount.source))
        }
    };
    if !service.uses_slot || !tasks.iter().any(is_guess) {
        return None;
    }
    let slots =
        tasks.iter().filter_map(|task| Some(format!("{} on {}", task.slot?, task.node.name)));
    let text = format!(
        "existing data may belong to other slots than {}; to choose, name the mount's source by \
         slot, and keep each one on only one host",
        some_of(&Vec::from_iter(slots))
    );
    Some(Doubt { text, has_evidence: may_have_written(of, tasks) })
}

/// Whether anything shows that the service has written to its data under Swarm.
fn may_have_written(of: &Observed<'_>, tasks: &[Task<'_>]) -> bool {
    let written = Vec::from_iter(of.service.data_mounts().filter(|mount| mount.writable));
    // A first deployment that has failed leaves a record, and the volumes that it has created. One
    // with 0 replicas also leaves a definition, and creates no volume.
    let has_failed = of.deployment.is_some() && !of.world.backends.contains_key(of.key);
    if written.is_empty() || has_failed {
        return false;
    }
    // A host path or an external volume is no evidence, because a new service needs it too.
    let has_volume = written
        .iter()
        .filter(|mount| !is_external(of.service, &mount.source))
        .any(|mount| tasks.iter().any(|task| of.has_source(*task, &mount.source)));
    has_volume || has_predecessor(of)
}

fn is_external(service: &Service, source: &Source) -> bool {
    let volumes = service.volume_definitions();
    volumes.values().any(|volume| volume.external && volume.name == source.name())
}

#[cfg(test)]
mod tests {
    use api::types::Deployment;
    use serde_json::json;

    use crate::model::{Service, Source, SwarmTask};
    use crate::plan::simulation::{Cluster, stateful, stateless, swarm};
    use crate::plan::tests::{nodes, up};

    fn cluster(replicas: u32, source: Source) -> Cluster {
        Cluster::new([Service { uses_slot: true, ..swarm(stateful("db", replicas, source)) }])
    }

    fn assert_warns_once(mut cluster: Cluster, words: &str) {
        let warnings = up(&mut cluster).warnings.concat();
        assert!(warnings.contains(words), "{warnings}");
        cluster.service("db").version = "2".into();
        assert_eq!(up(&mut cluster).warnings.concat(), "");
    }

    #[test]
    fn data_that_may_be_missed_gets_a_warning_in_the_first_deployment() {
        let with_volume = |name: &str| cluster(2, Source::Volume(name.into()));
        assert_eq!(up(&mut with_volume("v")).warnings.concat(), "");
        assert_warns_once(with_volume("v{{.Node.ID}}"), "Swarm had another ID");
        let mut partial = with_volume("v");
        partial.down = vec!["h3"];
        assert_warns_once(partial, "volume v starts empty on h1; h3 cannot be searched");
    }

    #[test]
    fn slots_are_not_guessed_for_existing_data() {
        let mut with_volume = cluster(2, Source::Volume("v".into()));
        with_volume.host("h2").volumes.insert("v".into());
        assert!(losses(&with_volume).contains("other slots than 1 on h2"));
        // The service was first deployed with 0 replicas.
        with_volume.world.deployments.insert("db", Deployment::default());
        with_volume.world.backends.insert("db", Default::default());
        assert!(losses(&with_volume).contains("other slots than"));
        let mut with_path = cluster(2, Source::Absolute("/srv".into()));
        assert_eq!(losses(&with_path), "");
        with_path.host("h1").has_swarm_tasks = true;
        assert!(losses(&with_path).contains("other slots than"));
    }

    #[test]
    fn a_new_service_with_slots_needs_no_flag_for_an_existing_volume() {
        let [mut external, mut read_only, mut retried] = [(); 3].map(|()| {
            let mut cluster = cluster(2, Source::Volume("v".into()));
            cluster.host("h2").volumes.insert("v".into());
            cluster
        });
        external.service("db").volumes = json!({"v": {"name": "v", "external": true}});
        read_only.service("db").mounts[0].writable = false;
        retried.world.deployments.insert("db", Deployment::default());
        for new in [external, read_only, retried] {
            assert_eq!(losses(&new), "");
        }
    }

    fn losses(cluster: &Cluster) -> String {
        cluster.plan().expect("a plan").data_losses.into_values().flatten().collect()
    }

    #[test]
    fn a_down_node_may_have_the_volume_of_a_stack_from_swarm_or_compose() {
        let db = stateful("db", 1, Source::Volume("v".into()));
        let mut from_swarm = Cluster::new([swarm(db.clone())]);
        let mut from_compose = Cluster::new([db, stateless("web", 1)]);
        for new in [&mut from_swarm, &mut from_compose] {
            new.down = vec!["h3"];
            assert_eq!(losses(new), "");
        }
        from_swarm.host("h2").networks.insert("ingress".into(), "overlay".into());
        from_compose.create("web", "h2").version = None;
        for moving in [from_swarm, from_compose] {
            let found = losses(&moving);
            assert!(found.contains("h3 cannot be searched"), "{found}");
        }
    }

    #[test]
    fn a_volume_with_swarms_node_id_is_not_replaced_by_an_empty_one() {
        let mut cluster = cluster(1, Source::Volume("data-{{.Node.ID}}".into()));
        cluster.host("h1").volumes.insert("other".into());
        assert_eq!(losses(&cluster), "");
        cluster.host("h1").volumes.insert("data-2ivku8v2gvtg4".into());
        assert!(losses(&cluster).contains("Swarm had another ID"));
    }

    #[test]
    fn a_slot_goes_to_the_only_host_with_its_path() {
        let [mut single, both] = [&["h3"][..], &["h1", "h3"]].map(|hosts| {
            let mut cluster = cluster(1, Source::Absolute("/srv/{{.Task.Slot}}".into()));
            for host in hosts {
                cluster.node(host).capacity.slots_with_paths.insert(("db".into(), 1));
            }
            cluster
        });
        assert_eq!((up(&mut single).warnings.len(), &*nodes(&single, "db")), (0, "h3"));
        assert_warns_once(both, "other slots than 1 on h1");
    }

    fn task(node: &str, slot: u32) -> SwarmTask {
        SwarmTask { node: node.into(), slot: Some(slot), ..SwarmTask::default() }
    }

    #[test]
    fn the_task_decides_between_the_copies_of_a_volume_or_path() {
        let volumes = ["v1", "v{{.Task.Slot}}"].map(|name| Source::Volume(name.into()));
        for source in volumes.into_iter().chain([Source::Absolute("/srv".into())]) {
            let mut cluster = cluster(1, source);
            for host in ["h1", "h2", "h3"] {
                cluster.host(host).volumes.insert("v1".into());
            }
            cluster.world.swarm_tasks.insert("db", vec![task("h3", 1)]);
            assert_eq!(up(&mut cluster).warnings.concat(), "");
            assert_eq!(nodes(&cluster, "db"), "h3");
        }
    }

    #[test]
    fn a_placement_that_excludes_the_node_of_the_task_is_refused() {
        let mut cluster = cluster(1, Source::Volume("v".into()));
        cluster.host("h1").volumes.insert("v".into());
        cluster.service("db").deploy.nodes = ["h1".to_owned()].into();
        cluster.world.swarm_tasks.insert("db", vec![task("h3", 1)]);
        let refusal = cluster.plan().expect_err("h1 has a stale copy");
        assert!(refusal.message.ends_with("away from its data on h3"), "{refusal}");
    }

    #[test]
    fn each_replica_gets_the_slot_and_the_anonymous_volume_of_its_task() {
        let mut cluster = cluster(3, Source::Anonymous);
        let target = cluster.service("db").mounts[0].target.clone();
        let tasks = [("h3", 1), ("h2", 2), ("h3", 5)].map(|(node, slot)| {
            let name = slot.to_string().repeat(64);
            cluster.host(node).volumes.insert(name.clone());
            SwarmTask { volumes: [(target.clone(), name)].into(), ..task(node, slot) }
        });
        cluster.world.swarm_tasks.insert("db", tasks.to_vec());
        up(&mut cluster);
        let mut running = cluster.running("db");
        running.sort_by_key(|container| container.slot);
        let found =
            Vec::from_iter(running.into_iter().map(|own| (own.node, own.slot, own.volumes)));
        assert_eq!(found, tasks.map(|task| (task.node, task.slot, task.volumes)));
    }
}
