//! Reads each host's resources and load. The output may come from an untrusted worker.

use std::io;

use api::error::Failure;
use serde::Deserialize;
use serde_json::Value;

use crate::host::Host;
use crate::host::operation::HostOperation;
use crate::model::{Capacity, Project, Resources, Scope, Service, Source, World};
use crate::output::all;
use crate::templates::swarm::{Task, instance, names_task, slot_mounts};
use crate::view::{self, Mount};

/// The first line of [`HostOperation::ReadCapacity`], from `docker info`.
#[derive(Deserialize)]
struct EngineInfo {
    cpus: u64,
    memory_bytes: u64,
    /// Entries of the form `KEY=VALUE`.
    labels: Option<Vec<String>>,
}

/// Each further line. A label that the container lacks is empty.
#[derive(Deserialize)]
struct RunningContainer {
    project: String,
    reservation: String,
}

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
        let bind = slot_mounts(service).find(|mount| matches!(mount.source, Source::Absolute(_)));
        let Some(path) = bind.and_then(|mount| mount.source.name()) else { continue };
        let record = world.deployments.get(key);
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
        mounts.retain(|mount| !names_task(view::read::<Mount<'_>>(mount).source));
    }
    common
}

fn parse(output: &str, project: &str) -> io::Result<Capacity> {
    let mut lines = output.lines().filter(|line| !line.is_empty());
    let EngineInfo { cpus, memory_bytes, labels } =
        serde_json::from_str(lines.next().unwrap_or_default())?;
    let labels = labels.iter().flatten().filter_map(|label| label.split_once('='));
    let mut capacity = Capacity {
        unreserved: Resources { millicpus: cpus.saturating_mul(1000), memory_bytes },
        engine_labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        ..Capacity::default()
    };
    for line in lines {
        let container: RunningContainer = serde_json::from_str(line)?;
        if container.project != project {
            let reservation = Resources::from_label(&container.reservation).unwrap_or_default();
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
        let output = r#"{"cpus": 2, "memory_bytes": 1000, "labels": ["disk=a=b"]}
            {"project": "shop", "reservation": "1000,500"}
            {"project": "blog", "reservation": "500,18446744073709551615"}
            {"project": "", "reservation": "nonsense"}"#;
        let capacity = parse(output, "shop")?;
        assert_eq!(capacity.unreserved, Resources { millicpus: 1500, memory_bytes: 0 });
        assert_eq!((capacity.other_containers, &*capacity.engine_labels["disk"]), (2, "a=b"));
        assert!(parse(r#"{"cpus": 1, "memory_bytes": 1, "labels": null}"#, "shop").is_ok());
        assert!(parse("", "shop").is_err());
        Ok(())
    }
}
