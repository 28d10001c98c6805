//! The second half of `stack deploy --prepare`: compares the files with the live stack, and does the
//! slow part of a deployment. It creates no container and writes no cluster record.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};
use api::text::some_of;

use super::{is_named, keeps_volume};
use crate::concurrent::join_all;
use crate::files;
use crate::model::{Content, Service, SwarmTask, World, digest, includes_digest};
use crate::output::{Output, all};
use crate::plan::eligibility;
use crate::run::prepared::Prepared;
use crate::run::swarm_objects::{ServiceSpec, SwarmStack, TaskResources};
use crate::view::{self, PortMode, Settings};

/// Warns about what will differ from the live stack.
pub(in crate::run) async fn compare(
    prepared: &Prepared,
    stack: &SwarmStack,
    output: Output<'_>,
) -> Result<(), Failure> {
    for live @ ServiceSpec { name, .. } in &stack.services {
        let mut services = prepared.project.services.values();
        let Some(service) = services.find(|service| is_named(service, name)) else {
            output.explain(&format!(
                "warning: the files do not define Swarm's service {name}, so nothing replaces it"
            ));
            continue;
        };
        let tasks = Vec::from_iter(stack.tasks.iter().filter(|task| task.service == *name));
        let mut warnings =
            differences(service, live, stack.jobs.contains(name), &tasks, &prepared.world);
        // The service's own settings lack the ports of the routing mesh.
        let stated: Settings<'_> = view::read(&prepared.config["services"][&service.key]);
        warnings.extend(changed_command_line(&stated, live));
        warnings.extend(changed_ports(&stated, live));
        warnings.extend(changed_resources(&stated, live));
        warnings.extend(changed_variables(service, live));
        warnings.extend(changed_labels(service, live));
        warnings.extend(changed_files(service, name, stack));
        warnings.extend(changed_image(prepared, service, live, &tasks).await?);
        for warning in warnings {
            output.explain(&format!("warning: {}: {warning}", service.key));
        }
    }
    Ok(())
}

fn differences(
    service: &Service,
    live: &ServiceSpec,
    has_run: bool,
    tasks: &[&SwarmTask],
    world: &World,
) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    let wanted = u64::from(service.deploy.replicas);
    if has_run && (wanted > 0 || service.deploy.global) {
        warnings.insert(
            "this job has run in Swarm, and will run again; if it must not, remove it from the files"
                .to_owned(),
        );
    }
    if let Some(count) = live.mode.replicated.as_ref().map(|mode| mode.replicas)
        && count != wanted
    {
        warnings.insert(format!("its replicas change from {count} in Swarm to {wanted}"));
    }
    if tasks.is_empty() && wanted > 0 && service.data_mounts().next().is_some() {
        warnings.insert("no task shows where its data is; check its node in the plan".to_owned());
    }
    for task in tasks {
        let Some(node) = world.nodes.get(&task.node) else { continue };
        for (target, name) in &task.volumes {
            if !keeps_volume(service, task, node, target) {
                warnings.insert(format!(
                    "the files do not mount volume {name}, which its task has at {target} on {}; \
                     mount it by that name to keep using its data",
                    node.name
                ));
            }
        }
    }
    warnings
}

/// Names only the keys, because arguments may be secret.
fn changed_command_line(stated: &Settings<'_>, live: &ServiceSpec) -> Vec<String> {
    let container = &live.task_template.container_spec;
    let parts = [
        ("entrypoint", &stated.entrypoint, &container.command),
        ("command", &stated.command, &container.args),
    ];
    let changed = parts.into_iter().filter(|(_, ours, theirs)| ours != theirs);
    let warnings = changed.map(|(key, ..)| {
        format!("its {key} will differ from Swarm's; `docker service inspect` shows the live one")
    });
    warnings.collect()
}

fn changed_ports(stated: &Settings<'_>, live: &ServiceSpec) -> Vec<String> {
    let ours = BTreeSet::from_iter(stated.ports.iter().map(|port| {
        let published = port.published.0.parse().unwrap_or_default();
        let target = port.target.0.parse().unwrap_or_default();
        describe_port(published, target, port.protocol.unwrap_or("tcp"), port.mode)
    }));
    let theirs = BTreeSet::from_iter(live.endpoint_spec.ports.iter().map(|port| {
        describe_port(port.published_port, port.target_port, &port.protocol, port.publish_mode)
    }));
    let sides = [("Swarm publishes", &theirs - &ours), ("the files publish", &ours - &theirs)];
    let changed = sides.into_iter().filter(|(_, ports)| !ports.is_empty());
    changed
        .map(|(side, ports)| format!("only {side} {}", some_of(&Vec::from_iter(ports))))
        .collect()
}

fn describe_port(published: u32, target: u32, protocol: &str, mode: PortMode) -> String {
    let published = if published == 0 { String::new() } else { format!("{published}:") };
    let protocol = escape_untrusted(&protocol.to_lowercase());
    let mode = if mode == PortMode::Host { " in host mode" } else { "" };
    format!("{published}{target}/{protocol}{mode}")
}

fn changed_resources(stated: &Settings<'_>, live: &ServiceSpec) -> Vec<String> {
    let files = &stated.deploy.resources;
    let TaskResources { limits, reservations } = &live.task_template.resources;
    let amounts = [
        ("limits.cpus", &files.limits.cpus, limits.nano_cpus / 1e9),
        ("limits.memory", &files.limits.memory, limits.memory_bytes),
        ("limits.pids", &files.limits.pids, limits.pids),
        ("reservations.cpus", &files.reservations.cpus, reservations.nano_cpus / 1e9),
        ("reservations.memory", &files.reservations.memory, reservations.memory_bytes),
    ];
    let warnings = amounts.into_iter().filter_map(|(key, ours, theirs)| {
        let ours = ours.as_ref().and_then(|amount| amount.0.parse::<f64>().ok());
        let ours = describe_amount(ours.unwrap_or_default());
        let theirs = describe_amount(theirs);
        (ours != theirs)
            .then(|| format!("`resources.{key}` changes from {theirs} in Swarm to {ours}"))
    });
    warnings.collect()
}

fn describe_amount(amount: f64) -> String {
    if amount > 0.0 { amount.to_string() } else { "none".to_owned() }
}

/// Finds what `docker service update --env-add` or another shell's variables have changed.
fn changed_variables(service: &Service, live: &ServiceSpec) -> Option<String> {
    let entries = live.task_template.container_spec.env.iter();
    let mut theirs = BTreeMap::from_iter(entries.filter_map(|entry| entry.split_once('=')));
    let environment = service.settings().environment;
    let stated = environment.iter().filter_map(|(name, value)| Some((*name, &*value.as_ref()?.0)));
    let mut ours = BTreeMap::from_iter(stated);
    // Swarm shows a template as it is written, but ours has the service's values.
    for (name, _) in theirs.extract_if(.., |_, value| value.contains("{{")) {
        ours.remove(name);
    }
    changed_entries("variables", &theirs, &ours)
}

fn changed_labels(service: &Service, live: &ServiceSpec) -> Option<String> {
    let [theirs, ours] = [&live.labels, &service.service_labels].map(|labels| {
        let pairs = labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        BTreeMap::from_iter(pairs.filter(|(key, _)| !key.starts_with("com.docker.stack.")))
    });
    changed_entries("labels", &theirs, &ours)
}

/// Names the keys whose values differ. The values may be secret.
fn changed_entries(
    noun: &str,
    theirs: &BTreeMap<&str, &str>,
    ours: &BTreeMap<&str, &str>,
) -> Option<String> {
    let mut keys = BTreeSet::from_iter(theirs.keys().chain(ours.keys()).copied());
    keys.retain(|key| theirs.get(key) != ours.get(key));
    let keys = Vec::from_iter(keys.into_iter().map(escape_untrusted));
    (!keys.is_empty()).then(|| {
        format!(
            "these {noun} will differ from Swarm's: {}; `docker service inspect` shows the live values",
            some_of(&keys)
        )
    })
}

/// Names the secrets and configs whose source files have changed since Swarm read them.
fn changed_files(service: &Service, name: &str, stack: &SwarmStack) -> Vec<String> {
    let changed = service.files.iter().filter_map(|file| {
        let live = stack.file_digests.get(&(name.to_owned(), file.target.clone()))?;
        let wanted = match &file.content {
            Content::Path(path) => digest(&[&files::read_file(path, files::MAX_BYTES).ok()?]),
            Content::Text(bytes) => digest(&[bytes]),
        };
        (wanted != *live).then(|| {
            format!(
                "{} will differ from Swarm's; to keep the value, restore its source from the saved \
                 file, or remove and import it if it is external",
                file.target
            )
        })
    });
    changed.collect()
}

async fn changed_image(
    prepared: &Prepared,
    service: &Service,
    live: &ServiceSpec,
    tasks: &[&SwarmTask],
) -> Result<Option<String>, Failure> {
    let mut others = Vec::new();
    for (node, id) in BTreeSet::from_iter(tasks.iter().map(|task| (&task.node, &task.image_id))) {
        let images = prepared.fleet.host(node)?.images(&[id]).await?;
        let is_same = images.iter().any(|image| {
            image.identity == service.image_identity
                || includes_digest(&image.digests, service.image_digest.as_deref())
        });
        if !is_same {
            others.push(format!("{id:.19} on {node}"));
        }
    }
    Ok((!others.is_empty()).then(|| {
        format!(
            "image {} now differs from the image that Swarm runs, {} ({}); to keep that one, name \
             its digest or tag it again",
            service.image,
            live.image(),
            some_of(&others)
        )
    }))
}

/// Delivers the images, and checks that the files can be delivered.
pub(in crate::run) async fn deliver(
    prepared: &Prepared,
    stack: &SwarmStack,
    output: Output<'_>,
) -> Result<(), Failure> {
    let Prepared { fleet, project, plan, world, images, .. } = prepared;
    let supplied = all(fleet.hosts.iter().map(|host| prepared.supply(host, output))).await;
    // The deployment reads the files again, so no copy of a secret has to wait for it.
    supplied.and(fleet.clean().await)?;
    // The hosts' load changes until the deployment, and with it the placement.
    let spares = fleet.hosts.iter().map(async |host| {
        for planned in plan.waves.iter().flatten() {
            let service = &project.services[&planned.key];
            let may_get_it = planned.creations().next().is_some()
                && !planned.creates_on(&host.name)
                && !world.nodes[&host.name].drained
                && world.swarm_tasks(&service.key).is_empty()
                && eligibility::nodes(&service.deploy, world).contains(host.name.as_str());
            if may_get_it && let Err(failure) = images.deliver(service, fleet, host, output).await {
                output.warn(&failure);
            }
        }
    });
    join_all(spares).await;
    images.keep(&Vec::from_iter(project.services.values()), fleet, output).await;
    output.answer(&conclusion(&project.name, stack)?);
    Ok(())
}

/// The last line of `--prepare`. It fails if `docker stack rm` may delete the only copy of a value.
fn conclusion(name: &str, stack: &SwarmStack) -> Result<String, Failure> {
    if !stack.unsaved.is_empty() {
        let unsaved = some_of(&stack.unsaved);
        return Err(Failure::new(format!("{name} is only partly prepared"))
            .because_of(format!("`docker stack rm` deletes what could not be saved: {unsaved}"))
            .hint(
                "start a task that mounts it, and run this command again; or go on with the move \
                 if you are sure that its source file is current",
            ));
    }
    let removal = match stack.services.first().and_then(ServiceSpec::stack) {
        Some(name) => format!("`docker stack rm {name}`, and then "),
        None => String::new(),
    };
    Ok(format!("{name} is prepared. Run {removal}this command without --prepare."))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn ports_and_commands_are_compared_with_swarm() -> serde_json::Result<()> {
        let live: ServiceSpec = from_value(json!({
            "TaskTemplate": {"ContainerSpec": {"Command": ["serve"], "Args": ["--key=a"]}},
            "EndpointSpec": {"Ports": [
                {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"},
                {"Protocol": "udp", "TargetPort": 53, "PublishMode": "host"},
            ]},
        }))?;
        let file = json!({
            "entrypoint": ["serve"],
            "command": ["--key=b"],
            "ports": [{"target": 80, "published": "8080"}, {"target": 53, "protocol": "udp"}],
        });
        let stated: Settings<'_> = view::read(&file);
        assert_eq!(
            changed_ports(&stated, &live),
            ["only Swarm publishes 53/udp in host mode", "only the files publish 53/udp"]
        );
        let warnings = changed_command_line(&stated, &live).concat();
        assert!(warnings.starts_with("its command") && !warnings.contains("key"), "{warnings}");
        Ok(())
    }

    #[test]
    fn resources_are_compared_with_swarm() -> serde_json::Result<()> {
        let live: ServiceSpec = from_value(json!({"TaskTemplate": {"Resources": {
            "Limits": {"NanoCPUs": 100_000_000, "MemoryBytes": 2048, "Pids": -1},
            "Reservations": {"NanoCPUs": 250_000_000},
        }}}))?;
        let changes = |resources: serde_json::Value| {
            let file = json!({"deploy": {"resources": resources}});
            let stated: Settings<'_> = view::read(&file);
            changed_resources(&stated, &live)
        };
        let limits = json!({"cpus": 0.1, "memory": "2048"});
        assert!(changes(json!({"limits": limits, "reservations": {"cpus": "0.250"}})).is_empty());
        assert_eq!(
            changes(json!({"limits": {"cpus": "0.10", "memory": "1024", "pids": 50}})),
            [
                "`resources.limits.memory` changes from 2048 in Swarm to 1024",
                "`resources.limits.pids` changes from none in Swarm to 50",
                "`resources.reservations.cpus` changes from 0.25 in Swarm to none",
            ]
        );
        Ok(())
    }

    #[test]
    fn a_stack_with_an_unsaved_secret_is_not_prepared() {
        let mut stack = SwarmStack::default();
        assert!(conclusion("shop", &stack).is_ok());
        stack.unsaved.push("secret shop_key".into());
        let failure = conclusion("shop", &stack).expect_err("the secret would be lost");
        assert!(failure.to_string().ends_with("secret shop_key"), "{failure}");
    }
}
