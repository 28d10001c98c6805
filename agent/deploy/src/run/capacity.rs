//! Reads each host's resources and load. The output may come from an untrusted worker.

use std::io;

use api::error::Failure;

use crate::host::Host;
use crate::model::{Capacity, Node, Project, Resources, Scope, World};
use crate::output::all;
use crate::templates::swarm::{Task, instance};

/// Prints the engine's CPUs, memory and labels, and then the project and the reservation of each
/// running container. Each line is a JSON array.
pub(crate) const READ_CAPACITY: &str = r#"
docker info --format '[{{.NCPU}},{{.MemTotal}},{{json .Labels}}]' &&
docker ps --format \
    '[{{json (.Label "com.docker.compose.project")}},{{json (.Label "io.overlayd.reservation")}}]'"#;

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
    let read = all(hosts.iter().map(|host| read(host, &world.nodes[&host.name], project))).await?;
    for (host, capacity) in hosts.iter().zip(read) {
        world.nodes.entry(host.name.clone()).and_modify(|node| node.capacity = capacity);
    }
    Ok(())
}

async fn read(host: &Host, node: &Node, project: &Project) -> Result<Capacity, Failure> {
    let output = host.shell.query(&[READ_CAPACITY], &[]).await;
    let capacity = output.and_then(|output| parse(&output, &project.name));
    let mut capacity = capacity.map_err(host.cannot("read the resources and the load"))?;
    for service in project.services.values().filter(|service| !service.uses_slot) {
        if host.check_mounts(&instance(service, Task::planned(node, None))).await.is_err() {
            capacity.unsuited.insert(service.key.clone());
        }
    }
    Ok(capacity)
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
