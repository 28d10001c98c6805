//! Reads each host's resources and load. The output may come from an untrusted worker.

use std::io;

use api::error::Failure;
use serde_json::Value;

use crate::host::Host;
use crate::host::operation::HostOperation;
use crate::model::{Capacity, Project, Resources, Scope, Service, Source, World};
use crate::output::all;
use crate::templates::swarm::{Task, instance, names_task, slot_sources};

/// Adds the capacities of the hosts to `world`, if the plan depends on them.
pub(super) async fn observe(
    hosts: &[Host],
    project: &Project,
    scope: &Scope,
    world: &mut World,
) -> Result<(), Failure> {
    if !scope.spreads(project.dialect) {
        return Ok(());
    }
    let read = all(hosts.iter().map(async |host| {
        read(host, project, world).await.map_err(host.cannot("read the resources and the load"))
    }))
    .await?;
    for (host, capacity) in hosts.iter().zip(read) {
        world.nodes.entry(host.name.clone()).and_modify(|node| node.capacity = capacity);
    }
    Ok(())
}

async fn read(host: &Host, project: &Project, world: &World) -> io::Result<Capacity> {
    let mut capacity =
        parse(&host.shell.query(&HostOperation::ReadCapacity).await?, &project.name)?;
    let task = |slot| Task::planned(&world.nodes[&host.name], slot);
    for (key, service) in &project.services {
        if host.check_mounts(&instance(&with_common_mounts(service), task(None))).await.is_err() {
            capacity.unsuited.insert(key.clone());
        }
        let path = slot_sources(service).find(|source| matches!(source, Source::Absolute(_)));
        let Some(path) = path.and_then(Source::name) else { continue };
        let record = world.deployments.get(&key.to_lowercase());
        let is_new = |slot: &u32| record.is_none_or(|record| !record.slots.contains_key(slot));
        for slot in (1..=service.deploy.replicas).filter(is_new) {
            if !host.lacks(&task(Some(slot)).expand(service, path)).await? {
                capacity.slots_with_paths.insert((key.clone(), slot));
            }
        }
    }
    Ok(capacity)
}

/// The service without the bind mounts that differ between its tasks.
fn with_common_mounts(service: &Service) -> Service {
    let mut common = service.clone();
    if let Some(Value::Array(mounts)) = common.body.get_mut("volumes") {
        mounts.retain(|mount| !mount["source"].as_str().is_some_and(names_task));
    }
    common
}

fn parse(output: &str, project: &str) -> io::Result<Capacity> {
    let mut lines = output.lines().filter(|line| !line.is_empty());
    let (cpus, memory_bytes, labels): (u64, u64, Option<Vec<String>>) =
        serde_json::from_str(lines.next().unwrap_or_default())?;
    let labels = labels.iter().flatten().filter_map(|label| label.split_once('='));
    let mut capacity = Capacity {
        unreserved: Resources { millicpus: cpus.saturating_mul(1000), memory_bytes },
        engine_labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        ..Capacity::default()
    };
    for line in lines {
        let (owner, reservation): (String, String) = serde_json::from_str(line)?;
        if owner != project {
            let reservation = Resources::from_label(&reservation).unwrap_or_default();
            capacity.unreserved = capacity.unreserved.without(reservation, 1);
            capacity.other_containers += 1;
        }
    }
    Ok(capacity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_containers_of_other_projects_count() -> io::Result<()> {
        let output = r#"[2,1000,["disk=a=b"]]
            ["shop","1000,500"]
            ["blog","500,18446744073709551615"]
            ["","nonsense"]"#;
        let capacity = parse(output, "shop")?;
        assert_eq!(capacity.unreserved, Resources { millicpus: 1500, memory_bytes: 0 });
        assert_eq!((capacity.other_containers, &*capacity.engine_labels["disk"]), (2, "a=b"));
        assert!(parse("[1,1,null]", "shop").is_ok() && parse("", "shop").is_err());
        Ok(())
    }
}
