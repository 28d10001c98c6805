//! The first half of `stack deploy --prepare`: saves what `docker stack rm` deletes.
//!
//! It reads no stack file, so it also recovers a secret whose source file is lost.

use std::collections::BTreeMap;

use api::client::Client;
use api::error::Failure;
use api::text::some_of;
use types::swarm_api::STACK_NAMESPACE;

use super::live::Swarm;
use super::record::TaskRecord;
use crate::host::Host;
use crate::host::lease::with_leases;
use crate::host::swarm::holder_name;
use crate::model::{SwarmTask, digest};
use crate::output::{Output, all, combine};
use crate::run::cluster::Cluster;
use crate::run::fleet::Fleet;
use crate::run::input::UpOptions;
use crate::run::swarm_objects::{Labels, SwarmStack};

/// Keeps a Swarm stack's anonymous volumes, secrets and configs, and records where its tasks run.
///
/// # Errors
/// A node of the Swarm or a manager cannot be used, or something cannot be saved.
pub async fn preserve_swarm_stack(
    client: &Client,
    project: &str,
    options: &UpOptions,
    output: Output<'_>,
) -> Result<SwarmStack, Failure> {
    let cluster = Cluster::new(client, project, output);
    with_leases(output, Box::pin(preserve(&cluster, options))).await
}

async fn preserve(cluster: &Cluster<'_>, options: &UpOptions) -> Result<SwarmStack, Failure> {
    let Cluster { project, output, .. } = *cluster;
    let fleet = Fleet::connect(cluster, options.ssh.as_ref()).await?;
    fleet.require(|_| true, output)?;
    // These come first, so that a task which starts meanwhile does not count as replaced.
    let recent = all(fleet.hosts.iter().map(Host::recent_swarm_tasks)).await?.concat();
    let existing = all(fleet.hosts.iter().map(Host::swarm_tasks)).await?.concat();
    let earlier = TaskRecord::read(&fleet).await?;
    let swarm = Swarm::read(&fleet).await?.unwrap_or_default();
    combine(swarm.unseen_nodes())?;
    let mut services = swarm.services.clone();
    services.retain(|service| belongs_to(project, &service.labels));
    if services.is_empty() {
        if !swarm.nodes.is_empty() && earlier.is_none() {
            return Err(Failure::new(format!("Swarm has no stack {project}"))
                .hint("use a name from `docker stack ls`"));
        }
        output.explain(&format!("warning: Swarm has no stack {project}, so nothing is preserved"));
        return Ok(SwarmStack::default());
    }
    let stack = services[0].stack();
    if services.iter().any(|service| service.stack() != stack) {
        return Err(Failure::new(format!("Swarm has several stacks named {project}"))
            .because_of("overlayd ignores the letter case of a stack's name")
            .hint("deploy one of them under another name first"));
    }
    let own = |tasks: &[SwarmTask]| {
        let is_own = |task: &&SwarmTask| services.iter().any(|own| own.name == task.service);
        Vec::from_iter(tasks.iter().filter(is_own).cloned())
    };
    let mut record = TaskRecord::new(own(&swarm.tasks), &own(&existing), own(&recent));
    // Any manager may run the deployment, so each needs the record.
    for node in fleet.docker_nodes().filter(|node| node.is_manager()) {
        fleet.host(&node.name)?;
    }
    let writes = !options.dry_run;
    if writes {
        fleet.lock().await?;
    } else {
        output.notice("a dry run keeps and saves nothing");
    }
    keep_volumes(&fleet, &record.tasks, writes, output).await?;
    let SavedObjects { file_digests, unsaved } =
        save_objects(cluster, &fleet, &swarm, writes).await?;
    record.keep_stopped_services(earlier.unwrap_or_default());
    if writes {
        record.write(&fleet).await?;
    }
    Ok(SwarmStack { services, tasks: record.tasks, jobs: swarm.jobs, file_digests, unsaved })
}

/// Deletes the saved secrets and configs of a stack that is being removed. They stay if they may be
/// the only copies: Swarm's tasks are gone, and the stack has never `had_release`.
pub(in crate::run) async fn discard_values(
    fleet: &Fleet,
    had_release: bool,
    output: Output<'_>,
) -> Result<(), Failure> {
    let found = all(fleet.hosts.iter().map(Host::swarm_values)).await?;
    let holders = fleet.hosts.iter().zip(found).filter(|(_, names)| !names.is_empty());
    for (host, _) in holders {
        let place = format!("{} on {}", host.swarm_file(""), host.name);
        if !had_release && is_between_platforms(fleet).await? {
            let failure = Failure::new(format!("the secrets and configs in {place} stay"))
                .because_of("the move from Swarm is unfinished, so they may be the only copies");
            output.warn(&failure.hint("deploy the stack, or delete them"));
        } else {
            host.delete_swarm_values().await?;
            output.explain(&format!("deleted the secrets and configs in {place}"));
        }
    }
    Ok(())
}

/// Whether a move is unfinished, and Swarm has none of its services' tasks.
async fn is_between_platforms(fleet: &Fleet) -> Result<bool, Failure> {
    let Some(record) = TaskRecord::read(fleet).await? else { return Ok(false) };
    let existing = all(fleet.hosts.iter().map(Host::swarm_tasks)).await?.concat();
    Ok(existing.iter().all(|task| record.tasks.iter().all(|own| own.service != task.service)))
}

fn belongs_to(project: &str, labels: &Labels) -> bool {
    labels.get(STACK_NAMESPACE).is_some_and(|stack| stack.eq_ignore_ascii_case(project))
}

async fn keep_volumes(
    fleet: &Fleet,
    tasks: &[SwarmTask],
    writes: bool,
    output: Output<'_>,
) -> Result<(), Failure> {
    for task @ SwarmTask { service, node, .. } in tasks {
        for (target, name) in task.anonymous_volumes() {
            if writes {
                fleet.host(node)?.keep_volume(name).await?;
            }
            output.answer(&format!(
                "{service}: keep the anonymous volume at {target} on {node} as {name}, with \
                 container {}",
                holder_name(name)
            ));
        }
    }
    Ok(())
}

/// The fields of [`SwarmStack`] that describe its secrets and configs.
#[derive(Default)]
struct SavedObjects {
    file_digests: BTreeMap<(String, String), String>,
    unsaved: Vec<String>,
}

/// Saves the stack's own secrets and configs on this manager.
async fn save_objects(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
    swarm: &Swarm,
    writes: bool,
) -> Result<SavedObjects, Failure> {
    let Cluster { project, output, .. } = *cluster;
    let manager = fleet.local_first()[0];
    let mut saved = SavedObjects::default();
    for &(kind, ref object) in &swarm.objects {
        let is_own = belongs_to(project, &object.spec.labels);
        if !is_own && !swarm.users(kind, object).any(|user| belongs_to(project, &user.labels)) {
            continue;
        }
        let name = &object.spec.name;
        let value = match swarm.value(fleet, kind, object).await {
            Ok(value) => value,
            Err(_) if !is_own => continue,
            Err(reason) => {
                let users = Vec::from_iter(swarm.users(kind, object).map(|user| &user.name));
                if !users.is_empty() {
                    saved.unsaved.push(format!("{kind} {name}"));
                }
                let users = if users.is_empty() { "no service".into() } else { some_of(&users) };
                let message = format!("{kind} {name}, which {users} uses, is not preserved");
                let hint = "`docker stack rm` deletes it, so check that you have its source file";
                output.warn(&Failure::new(message).because_of(reason).hint(hint));
                continue;
            }
        };
        if is_own {
            let file = format!("{kind}-{name}");
            if writes {
                manager.write_swarm_file(&file, &value).await?;
            }
            let path = manager.swarm_file(&file);
            output.answer(&format!("{project}: save {kind} {name} on {} as {path}", manager.name));
        }
        for service in &swarm.services {
            if let Some(target) = service.target(kind, object) {
                saved.file_digests.insert((service.name.clone(), target), digest(&[&value]));
            }
        }
    }
    Ok(saved)
}
