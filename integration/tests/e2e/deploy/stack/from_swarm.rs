//! A move without `swarm import` and `--prepare`, on hosts whose Docker daemons stay in a Swarm.

use anyhow::{Context, Result};
use integration::{Lab, Scenario, eventually_contains, eventually_equals};

use super::{DEPLOY, HEADER};
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;
use crate::docker::TIMEOUT;
use crate::services::write;

/// Each start appends the container's hostname to its slot's volume.
const STACK: &str = r#"
services:
  queue:
    <<: *idle
    command: [sh, -c, "echo $$HOSTNAME >>/data/starts; exec sleep 3600"]
    hostname: "queue-{{.Task.Slot}}"
    volumes: ["data:/data"]
    deploy: {replicas: 2, endpoint_mode: dnsrr, placement: {max_replicas_per_node: 1}}
volumes:
  data: {name: "ovt-queue-{{.Task.Slot}}"}
"#;

const FILTER: &str = "label=com.docker.stack.namespace=shop";

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![scenario("stack::a_stack_from_swarm_keeps_its_data", 2, migrate).full_tier()]
}

fn migrate(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    // Slot 1 starts while host 2 is Swarm's only node. By itself, overlayd would put it on host 1.
    let manager = &fleet.engines[1];
    let swarm_deploy = |stack: &str| {
        write(manager.host, "stack.yml", &format!("{HEADER}{stack}"))?;
        manager.docker(&[&DEPLOY[..], &["shop"]].concat())
    };
    manager.form_swarm(&[])?;
    swarm_deploy(&STACK.replace("replicas: 2", "replicas: 1"))?;
    has_starts(lab, 2, "queue-1\n")?;
    fleet.engines[0].join_swarm(manager)?;
    swarm_deploy(STACK)?;
    has_starts(lab, 1, "queue-2\n")?;
    resolves_its_peer(lab).context("in Swarm")?;

    fleet.stack_deploy(STACK, &["--dry-run", "--ports-later"])?.ok()?;
    manager.docker(&["stack", "rm", "shop"])?;
    fleet.stack_deploy(STACK, &[])?.ok()?;
    for engine in &fleet.engines {
        engine.docker(&["swarm", "leave", "--force"])?;
    }
    has_starts(lab, 1, "queue-2\nqueue-2\n")?;
    has_starts(lab, 2, "queue-1\nqueue-1\n")?;
    resolves_its_peer(lab)
}

/// Waits until slot 2 resolves the hostname of slot 1, as the members of a cluster do.
fn resolves_its_peer(lab: &Lab) -> Result<()> {
    eventually_contains("queue-1 resolves on h1", TIMEOUT, "Name:", || {
        exec(lab, 1, "nslookup -type=a queue-1.")
    })
}

/// Waits until the stack's container on a host has these lines in its volume.
fn has_starts(lab: &Lab, host: usize, expected: &str) -> Result<()> {
    eventually_equals(&format!("h{host} has the starts {expected:?}"), RUN, expected, || {
        exec(lab, host, "busybox cat /data/starts")
    })
}

/// Runs a command in the stack's container on a host, whichever tool created it.
fn exec(lab: &Lab, host: usize, command: &str) -> Result<String> {
    lab.host(host).exec(&["sh", "-c", &format!("docker exec $(docker ps -qf {FILTER}) {command}")])
}
