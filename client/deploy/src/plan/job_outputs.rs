//! Finds the replicas that would start without what a job writes to their mounts.
//!
//! A completed job does not run again by itself, because it may not be safe to repeat. The plan
//! therefore counts such a start as a data loss.

use std::collections::BTreeSet;
use std::path::Path;

use api::text::some_of;
use api::types::JobVersion;

use super::observed::Observed;
use super::replica_slots::Assignments;
use super::{data, jobs, readers};
use crate::model::{Kind, Mount, New, Plan, ServicePlan, Source};
use crate::templates::swarm::Task;

/// Adds the losses of a service. `assignments` lacks the replica slots of completed tasks.
pub(super) fn report(
    of: &Observed<'_>,
    planned: &ServicePlan,
    services: &[&Observed<'_>],
    assignments: &Assignments<'_>,
    plan: &mut Plan,
) {
    if of.scope.local_only {
        return;
    }
    let mut losses = BTreeSet::new();
    for mount in of.service.local_mounts() {
        let is_volume = matches!(mount.source, Source::Volume(_));
        let mut writers = services.to_vec();
        writers.retain(|job| job.key != of.key && has_output(job, of, mount, assignments));
        if writers.is_empty() || is_volume && !readers::is_local_volume(of.service, mount) {
            continue;
        }
        for step in &planned.steps {
            let Some(New::Create { node, slot, .. }) = &step.new else { continue };
            let task = Task::planned(&of.world.nodes[node], *slot);
            let runs_here =
                |job: &&Observed<'_>| assignments[job.key].iter().any(|own| own.node == node);
            let exists = !is_volume || of.has_source(task, &mount.source);
            let is_filled = exists && was_used(of, &writers, mount, task);
            if !is_filled && !writers.iter().any(runs_here) {
                let jobs = some_of(&Vec::from_iter(writers.iter().map(|job| job.key)));
                let remedy = remedy(of, &writers);
                losses.insert(format!(
                    "starts on {node} without the output of {jobs} in {mount}; {remedy}"
                ));
            }
        }
    }
    plan.add_data_losses(of.key, losses);
}

fn remedy(reader: &Observed<'_>, jobs: &[&Observed<'_>]) -> String {
    if jobs.iter().any(|job| job.service.deploy.global && !job.is_selected) {
        return format!("first run `{}`, which runs the job there", reader.service.command());
    }
    "to run a job on every host, set `mode: global-job`; to run it again after the loss of its \
     host, change one of its `environment` variables"
        .to_owned()
}

/// Whether `job` writes to the `mount` of `reader`, and has completed or must complete.
fn has_output(
    job: &Observed<'_>,
    reader: &Observed<'_>,
    mount: &Mount,
    assignments: &Assignments<'_>,
) -> bool {
    let is_due = job.service.kind == Kind::Job && !assignments[job.key].is_empty();
    // A global service that mounts a parent directory, such as a log collector, reads whatever each
    // host has.
    let is_collected = |own: &Mount| reader.service.deploy.global && is_below(own, mount);
    job.service.local_mounts().any(|own| own.writable && own.overlaps(mount) && !is_collected(own))
        && (is_due || !completions(job).is_empty())
}

/// Of two mounts that overlap, whether `inner` has only a part of the host path of `outer`.
fn is_below(inner: &Mount, outer: &Mount) -> bool {
    match (&inner.source, &outer.source) {
        (Source::Absolute(inner), Source::Absolute(outer))
        | (Source::Relative(inner), Source::Relative(outer)) => {
            !Path::new(outer).starts_with(inner)
        }
        _ => false,
    }
}

/// Whether a job has filled the mount of `task`, or the service has had that copy before. A move
/// changes the records, and not the nodes of the completed tasks.
fn was_used(of: &Observed<'_>, writers: &[&Observed<'_>], mount: &Mount, task: Task<'_>) -> bool {
    let node = task.node.name.as_str();
    let has_data =
        |user: &Observed<'_>| user.deployment.is_some_and(|own| own.data.contains_key(node));
    of.recorded(node) > 0
        || has_data(of)
        || of.world.swarm_tasks(of.key).iter().any(|task| task.node == node)
        || of.containers.iter().any(|own| own.node == node && data::uses(own, mount))
        || writers.iter().any(|job| has_data(job) || completions(job).contains(&Some(node)))
}

/// The node of each completed task, or `None` for a removed one. Only its record describes a job
/// that the run leaves out.
fn completions<'a>(job: &Observed<'a>) -> Vec<Option<&'a str>> {
    if job.is_selected {
        return jobs::completed(job).map(|(_, task)| task.node.as_deref()).collect();
    }
    let current = job.world.job_versions(job.key).iter().filter(|version| version.current);
    current.flat_map(JobVersion::completed).map(|(_, task)| task.node.as_deref()).collect()
}

#[cfg(test)]
mod tests {
    use api::types::{JobTask, JobVersion, TaskState};
    use serde_json::json;

    use crate::model::{Kind, Service, Source, SwarmTask};
    use crate::plan::simulation::{Cluster, stateful, swarm};
    use crate::plan::tests::up;

    #[test]
    fn replica_that_takes_over_from_a_swarm_task_has_its_own_copy() {
        let user = |key, replicas| swarm(stateful(key, replicas, Source::Volume("media".into())));
        let mut cluster =
            Cluster::new([user("web", 2), Service { kind: Kind::Job, ..user("task", 1) }]);
        let tasks = [("h1", 1), ("h2", 2)].map(|(node, slot)| {
            cluster.host(node).volumes.insert("media".into());
            SwarmTask { node: node.into(), slot: Some(slot), ..SwarmTask::default() }
        });
        cluster.world.swarm_tasks.insert("web", tasks.to_vec());
        let losses = cluster.plan().expect("a plan").data_losses;
        assert!(losses.is_empty(), "{losses:?}");
    }

    #[test]
    fn only_storage_that_hosts_may_share_needs_no_job_beside_it() {
        for (mut volume, is_refused) in [
            (json!({"driver": "local"}), true),
            (json!({"driver_opts": {"type": "none", "o": "bind", "device": "/srv"}}), true),
            (json!({"driver_opts": {"type": "ext4", "device": "/dev/sdb"}}), true),
            (json!({"driver_opts": {"type": "tmpfs", "device": "tmpfs"}}), true),
            (json!({"driver_opts": {"size": "1g"}}), true),
            (json!({"driver_opts": {"type": "nfs", "o": "addr=nas", "device": ":/srv"}}), false),
            (json!({"driver": "rclone"}), false),
        ] {
            volume["name"] = json!("media");
            let user = |key, replicas| Service {
                volumes: json!({"media": volume}),
                ..stateful(key, replicas, Source::Volume("media".into()))
            };
            let mut web = user("web", 2);
            web.deploy.max_per_node = Some(1);
            let cluster = Cluster::new([web, Service { kind: Kind::Job, ..user("task", 1) }]);
            let losses = cluster.plan().expect("a plan").data_losses;
            assert_eq!(losses.contains_key("web"), is_refused, "{volume}");
        }
    }

    #[test]
    fn global_reader_needs_the_job_although_a_server_may_write_too() {
        let user = |key| stateful(key, 1, Source::Volume("static".into()));
        let mut nginx = user("nginx");
        nginx.deploy.global = true;
        nginx.mounts[0].writable = false;
        let task = Service { kind: Kind::Job, ..user("task") };
        let cluster = Cluster::new([nginx, user("app"), task]);
        assert!(cluster.plan().expect("a plan").data_losses.contains_key("nginx"));
    }

    #[test]
    fn move_names_the_deployment_that_runs_a_global_job_on_a_new_node() {
        let user = |key| {
            let mut user = stateful(key, 1, Source::Volume("assets".into()));
            user.deploy.global = true;
            user
        };
        let mut cluster = Cluster::new([user("web"), Service { kind: Kind::Job, ..user("task") }]);
        cluster.node("h3").drained = true;
        up(&mut cluster);
        let task =
            JobTask { node: Some("h1".into()), state: TaskState::Completed, ..JobTask::default() };
        let tasks = [("1".to_owned(), task)].into();
        cluster.record("task").job_versions =
            vec![JobVersion { current: true, tasks, ..JobVersion::default() }];
        cluster.node("h3").drained = false;
        cluster.scope.services.insert("web".into());
        let losses = cluster.plan().expect("a plan").data_losses["web"].concat();
        assert!(losses.ends_with("first run `overlayd up`, which runs the job there"), "{losses}");
    }

    #[test]
    fn global_collector_of_a_parent_directory_needs_no_job() {
        for (path, is_refused) in [("/srv", false), ("/srv/site", true), ("/srv/site/img", true)] {
            let mut collector = stateful("collector", 1, Source::Absolute(path.into()));
            collector.deploy.global = true;
            let task = stateful("task", 1, Source::Absolute("/srv/site".into()));
            let cluster = Cluster::new([collector, Service { kind: Kind::Job, ..task }]);
            let losses = cluster.plan().expect("a plan").data_losses;
            assert_eq!(losses.contains_key("collector"), is_refused, "{path}");
        }
    }
}
