//! What follows a move from Swarm: the way back, a second move, and a manager that missed the move.

use anyhow::{Context, Result, ensure};
use integration::recipes::read_page;
use integration::{Lab, Laptop, Scenario, eventually_empty, eventually_equals};

use super::HEADER;
use super::database_guide::ADD_USERS;
use super::team::{shell, state_files};
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;
use crate::services::write;

/// Each start appends a line to a named and to an anonymous volume.
const SHOP: &str = r#"
services:
  db:
    <<: *idle
    command: [sh, -c, "for volume in /data /var/lib/postgresql/data; do echo >>$$volume/starts; done; exec sleep 3600"]
    volumes: ["data:/data", /var/lib/postgresql/data]
    secrets: [key]
    deploy: {<<: *quick, endpoint_mode: dnsrr, placement: {constraints: [node.labels.db == true]}}
volumes: {data: {}}
secrets: {key: {external: true}}
"#;

const CONTAINER: &str = "$(docker ps -qf label=com.docker.stack.namespace=shop)";
const DEPLOY: &str = "stack deploy --resolve-image never -c shop.yml";

pub(super) fn scenarios() -> Vec<Scenario> {
    let full = |name: &str, test| scenario(&format!("stack::{name}"), 2, test).full_tier();
    vec![
        full("a_laptop_moves_a_swarm_back_and_forth_without_root", back_and_forth),
        full("a_manager_that_missed_a_move_from_swarm_does_not_repeat_it", missed_move),
    ]
}

fn back_and_forth(lab: &Lab) -> Result<()> {
    let fleet = start_swarm(lab, 2)?;
    for host in lab.hosts() {
        shell(host, ADD_USERS)?.ok()?;
    }
    let laptop = Laptop::new(lab)?;
    laptop.write("shop.yml", &format!("{HEADER}{SHOP}"))?;
    let overlayd = |line: &str| {
        let manager = lab.host(1).address();
        laptop.sh(&format!("overlayd -H ssh://ovt-ops@{manager} {line}"))?.ok()
    };
    let switch = |files: &str| {
        overlayd("swarm import")?;
        overlayd(&format!("{DEPLOY} {files} --prepare shop"))?;
        shell(lab.host(1), "docker stack rm shop")?.ok()?;
        overlayd(&format!("{DEPLOY} {files} shop"))
    };
    switch("")?;
    has_starts(lab, 2, 2)?;

    let listing = overlayd("volume ls")?;
    let anonymous = listing.split_whitespace().find(|word| word.len() == 64);
    let reference = read_page("docs/reference/swarm-migration.md")?;
    let example = reference.split("```").find_map(|block| block.strip_prefix("yaml\n"));
    let back = (example.context("the reference has no stack file")?)
        .replace("node.hostname == h3", "node.labels.db == true")
        .replace("NAME_OF_THE_ANONYMOUS_VOLUME", anonymous.with_context(|| listing.clone())?);
    let shop = format!("{HEADER}{SHOP}").replace(", /var/lib/postgresql/data]", "]");
    for (name, text) in [("back.yml", back), ("shop.yml", shop)] {
        write(lab.host(1), name, &text)?;
        laptop.write(name, &text)?;
    }
    overlayd("stack rm shop")?;
    for engine in &fleet.engines {
        eventually_empty("the network's name is free", RUN, || {
            engine.docker(&["network", "ls", "-qf", "name=shop_default"])
        })?;
    }
    shell(lab.host(1), &format!("docker {DEPLOY} -c back.yml shop"))?.ok()?;
    has_starts(lab, 2, 3).context("in Swarm again")?;

    switch("-c back.yml")?;
    has_starts(lab, 2, 4).context("after the second move")
}

fn missed_move(lab: &Lab) -> Result<()> {
    let _fleet = start_swarm(lab, 1)?;
    let script = format!(
        "overlayd swarm import
         overlayd {DEPLOY} --prepare shop
         docker stack rm shop
         overlayd {DEPLOY} --skip-host h2 shop"
    );
    shell(lab.host(1), &script)?.ok()?;
    has_starts(lab, 1, 2)?;

    // The record of host 2 still names these volumes.
    shell(lab.host(1), "overlayd stack rm shop; docker volume rm $(docker volume ls -q)")?.ok()?;
    write(lab.host(2), "shop.yml", &format!("{HEADER}{SHOP}"))?;
    let deployed = shell(lab.host(2), &format!("overlayd {DEPLOY} --start-empty db shop"))?;
    ensure!(!deployed.stderr.contains("was deleted on h1"), "{deployed}");
    deployed.ok()?;
    has_starts(lab, 1, 1)?;
    for host in lab.hosts() {
        ensure!(state_files(host, "*/tasks.json")?.is_empty(), "{} keeps the record", host.name());
    }
    Ok(())
}

/// Starts a Swarm that runs [`SHOP`] on `host`.
fn start_swarm(lab: &Lab, host: usize) -> Result<Fleet<'_>> {
    let fleet = Fleet::start(lab)?;
    fleet.engines[0].form_swarm(&fleet.engines[1..])?;
    write(lab.host(1), "shop.yml", &format!("{HEADER}{SHOP}"))?;
    let node = fleet.engines[host - 1].docker(&["info", "--format", "{{.Swarm.NodeID}}"])?;
    let script = format!(
        "docker node update --label-add db=true {node}
         echo ovt-key | docker secret create key -
         docker {DEPLOY} shop"
    );
    shell(lab.host(1), &script)?.ok()?;
    has_starts(lab, host, 1)?;
    Ok(fleet)
}

/// Waits until the container on a host has the secret, and `count` starts in both volumes.
fn has_starts(lab: &Lab, host: usize, count: usize) -> Result<()> {
    let read = |path: &str| format!("docker exec {CONTAINER} busybox cat {path}");
    let script = format!(
        "echo -n $({}) $({} | wc -l) $({} | wc -l)",
        read("/run/secrets/key"),
        read("/data/starts"),
        read("/var/lib/postgresql/data/starts")
    );
    eventually_equals("the data is there", RUN, format!("ovt-key {count} {count}"), || {
        lab.host(host).exec(&["sh", "-c", &script])
    })
}
