//! Reads the CPU and memory use of a project's containers, for `overlayd stack stats`.

use api::client::Client;
use api::error::Failure;
use serde::{Deserialize, Serialize};

use super::{Records, read_hosts, read_records};
use crate::concurrent::join_all;
use crate::host::lease::with_leases;
use crate::host::operation::HostOperation;
use crate::host::{Host, SshOptions};
use crate::model::{Container, ServiceName, State};
use crate::output::Output;
use crate::run::cluster::Cluster;

/// What a running container uses. `--json` prints this type, so fields are only added.
#[derive(Clone, Debug, Serialize)]
pub struct ContainerUsage {
    /// The container's ID.
    pub id: String,
    /// Its name, as in `stack ps`.
    pub name: String,
    /// The full name of its service.
    pub service: String,
    /// The name of its node.
    pub node: String,
    /// Its CPU use over about a second. One busy CPU is 100.
    pub cpu_percent: Option<f64>,
    /// Its limit, in CPUs.
    pub cpu_limit: Option<f64>,
    /// Its memory use without the inactive page cache, to four digits.
    pub memory_bytes: Option<u64>,
    /// Its memory limit.
    pub memory_limit_bytes: Option<u64>,
}

/// A line of `docker stats`.
#[derive(Deserialize)]
struct Sample {
    #[serde(rename = "ID")]
    id: String,
    /// Such as `1.25%`.
    #[serde(rename = "CPUPerc")]
    cpu: String,
    /// Such as `1.5MiB / 20MiB`.
    #[serde(rename = "MemUsage")]
    memory: String,
}

/// Returns the use of a project's running containers. A host that cannot be read causes a warning.
///
/// # Errors
/// The name or an option is invalid, or the agent fails.
pub async fn usage(
    client: &Client,
    project: &str,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<Vec<ContainerUsage>, Failure> {
    let cluster = Cluster::new(client, project, output);
    let services = read_records(&cluster).await?;
    let wanted = services.iter().flat_map(Records::nodes).collect();
    let read = async {
        let (fleet, listings) = read_hosts(&cluster, &wanted, ssh).await?;
        let hosts = fleet.hosts.iter();
        let reads =
            hosts.filter_map(|host| Some(read_host(host, listings.get(&host.name)?, output)));
        Ok(join_all(reads).await.concat())
    };
    with_leases(output, read).await
}

async fn read_host(
    host: &Host,
    containers: &[Container],
    output: Output<'_>,
) -> Vec<ContainerUsage> {
    let lines = host.shell.query(&HostOperation::ReadUsage).await.unwrap_or_else(|error| {
        output.warn(&host.cannot("read the use of CPU and memory")(error));
        String::new()
    });
    let samples: Vec<Sample> =
        lines.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let running = containers.iter().filter(|container| container.state == State::Running);
    let usages = running.map(|container| {
        describe(&host.project, container, samples.iter().find(|sample| sample.id == container.id))
    });
    usages.collect()
}

fn describe(project: &str, container: &Container, sample: Option<&Sample>) -> ContainerUsage {
    let service = format!("{project}_{}", ServiceName::new(&container.service));
    let limits = &container.snapshot.host_config;
    ContainerUsage {
        id: container.id.clone(),
        name: match container.slot {
            _ if container.is_standby() => format!("{service}.standby"),
            Some(slot) => format!("{service}.{slot}"),
            None => format!("{service}.{}", container.node),
        },
        service,
        node: container.node.clone(),
        cpu_percent: sample.and_then(|sample| parse_number(sample.cpu.strip_suffix('%')?)),
        cpu_limit: (limits.nano_cpus > 0).then(|| limits.nano_cpus as f64 / 1e9),
        memory_bytes: sample.and_then(|sample| parse_bytes(sample.memory.split_once(" / ")?.0)),
        memory_limit_bytes: (limits.memory > 0).then_some(limits.memory),
    }
}

fn parse_number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number| (0.0..1e9).contains(number))
}

fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let power = ["B", "KiB", "MiB", "GiB", "TiB"].iter().position(|known| *known == unit)?;
    Some((parse_number(number)? * (1_u64 << (10 * power)) as f64) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units() {
        let sizes = ["0B", "404KiB", "1.5MiB", "2GiB"].map(parse_bytes);
        assert_eq!(sizes, [0, 404 << 10, 3 << 19, 2 << 30].map(Some));
        assert_eq!(["", "--", "MiB", "-1B", "1MB", "NaNB", "1é"].map(parse_bytes), [None; 7]);
    }
}
