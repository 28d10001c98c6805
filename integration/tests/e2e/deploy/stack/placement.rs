//! Placement, slots and availability defaults of the Swarm dialect.

use anyhow::{Result, ensure};
use integration::{Lab, Scenario, eventually_contains};

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::placement_spreads_and_slots_keep_their_volumes", 2, slots).full_tier(),
        scenario("stack::placement_counts_other_projects_and_follows_a_drain", 2, moves)
            .full_tier(),
    ]
}

fn database(replicas: u32, memory: &str) -> String {
    r#"
services:
  db:
    <<: *idle
    hostname: "db-{{.Task.Slot}}"
    environment: {PLACE: "{{.Task.Slot}} on {{.Node.Hostname}}", TASK: "{{.Task.Name}}"}
    volumes: ["data:/data"]
    deploy: {<<: *quick, replicas: COUNT, resources: {reservations: {memory: SIZE, cpus: "0.1"}}}
volumes:
  data: {name: "ovt-{{.Service.Name}}-{{.Task.Slot}}"}
"#
    .replace("COUNT", &replicas.to_string())
    .replace("SIZE", memory)
}

fn slots(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet
        .stack_deploy(&database(2, "99999G"), &[])?
        .explains(1, &["reserves 0.1 CPUs", "h2 has"])?;
    fleet.has("db", &[0, 0])?;

    // Swarm has left the volume of the first slot on the second host.
    let labelled = "--label=com.docker.stack.namespace=shop";
    fleet.engines[1].docker(&["volume", "create", labelled, "ovt-shop_db-1"])?;
    fleet.stack_deploy(&database(2, "8M"), &[])?.prints(&["db: is tied to h1"])?;
    for host in [1, 2] {
        fleet.exec(host, "db", "echo $PLACE >/data/place")?;
    }
    fleet.stack_deploy(&database(2, "8M"), &[])?.prints(&["shop is up to date"])?;
    eventually_contains("the other slot's hostname resolves", RUN, "Name:", || {
        fleet.exec(1, "db", "nslookup -type=a db-1.")
    })?;

    fleet.stack_deploy(&database(1, "8M"), &[])?.ok()?;
    fleet.has("db", &[0, 1])?;
    let update = fleet.stack_deploy(&database(2, "9M"), &[])?.ok()?;
    ensure!(update.contains("db: replace") && !update.contains("mount "), "{update}");
    for (host, place) in [(1, "2 on h1"), (2, "1 on h2")] {
        let found = fleet.exec(host, "db", "echo $PLACE, $(busybox cat /data/place)")?;
        ensure!(found.trim() == format!("{place}, {place}"), "{found}");
    }
    Ok(())
}

fn moves(lab: &Lab) -> Result<()> {
    const STACK: &str = "
services:
  a: {<<: *server, deploy: {<<: *quick, replicas: 1}}
  b: {<<: *server, deploy: {<<: *quick, replicas: 1}, x-overlayd: {failover: false}}
";
    let fleet = Fleet::start(lab)?;
    for name in ["ovt-other1", "ovt-other2"] {
        let run = ["run", "-d", "--network=none", "--name", name, "image", "sleep", "3600"];
        fleet.engines[0].docker(&run)?;
    }
    fleet.stack_deploy(STACK, &[])?.prints(&["a: add a standby on h1"])?;
    fleet.has("b", &[0, 1])?;
    fleet.engines[0].docker(&["rm", "-f", "ovt-other1", "ovt-other2"])?;

    // No host is left for a standby, but failover stays on during the maintenance.
    fleet.overlayd(1, &["node", "drain", "h2"])?.ok()?;
    let plan = fleet.stack_deploy(STACK, &[])?.ok()?;
    ensure!(!plan.contains("a: turn failover off") && !plan.contains("stops first"), "{plan}");
    ["a", "b"].iter().try_for_each(|service| fleet.has(service, &[1, 0]))?;

    fleet.overlayd(1, &["node", "drain", "h2", "--undo"])?.ok()?;
    let plan = fleet.overlayd(1, &["stack", "rebalance", "shop"])?.ok()?;
    ensure!(plan.matches("with a container on h2").count() == 1, "{plan}");
    fleet.has("a", &[1, 1])?;
    fleet.overlayd(1, &["stack", "rebalance", "shop"])?.prints(&["shop is up to date"])
}
