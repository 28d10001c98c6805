//! A database through a scale-down, a drain and the removal of its node.

use anyhow::{Result, ensure};
use integration::{Finished, Lab, Scenario};

use crate::deploy::fleet::Fleet;
use crate::deploy::scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::data_is_not_given_up_silently", 2, swarm_database).full_tier(),
        scenario("stack::data_of_a_compose_project_is_not_given_up_silently", 2, compose_database)
            .full_tier(),
    ]
}

fn stack(replicas: u32) -> String {
    let placement = "placement: {constraints: [node.labels.db == yes]}";
    format!(
        "
services:
  db:
    <<: *idle
    volumes: ['rows:/rows']
    deploy: {{update_config: {{monitor: 100ms}}, replicas: {replicas}, {placement}}}
  web:
    <<: *idle
    x-overlayd: {{failover: false}}
    deploy: {{update_config: {{monitor: 100ms}}, {placement}}}
volumes: {{rows: {{}}}}
"
    )
}

fn run(fleet: &Fleet<'_>, line: &str) -> Result<Finished> {
    fleet.overlayd(1, &Vec::from_iter(line.split(' ')))
}

/// Starts both services on h2, and scales the database up and down while its first replica is
/// stopped.
fn scale_there_and_back(fleet: &Fleet<'_>, deploy: impl Fn(u32) -> Result<Finished>) -> Result<()> {
    run(fleet, "node update h2 --label-add db=yes")?.ok()?;
    deploy(1)?.ok()?;
    fleet.exec(2, "db", "printf orders >/rows/table")?;
    run(fleet, "node update h1 --label-add db=yes")?.ok()?;
    deploy(2)?.ok()?;
    fleet.engines[1].docker(&["stop", &fleet.containers("db")?[1][0]])?;
    let scaled = deploy(1)?;
    fleet.has("db", &[0, 1])?;
    scaled.explains(0, &["volume shop_rows stays on h1"])?;
    ensure!(fleet.exec(2, "db", "busybox cat /rows/table")? == "orders");
    fleet.engines[0].docker(&["volume", "rm", "shop_rows"]).map(drop)
}

fn is_drained(lab: &Lab) -> Result<bool> {
    Ok(lab.host(1).json(&["node", "inspect", "h2"])?["drained"] == true)
}

fn swarm_database(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    scale_there_and_back(&fleet, |replicas| fleet.stack_deploy(&stack(replicas), &[]))?;

    let refusal = ["last backend of shop_db, so nothing was changed", "--force"];
    run(&fleet, "node drain h2 --move")?.explains(1, &refusal)?;
    ensure!(!is_drained(lab)?);
    fleet.has("web", &[0, 1])?;
    let forced = run(&fleet, "node drain h2 --move --force")?;
    ensure!(forced.stdout.ends_with("h2 is drained.\n"), "{forced}");
    forced.explains(1, &["db: stays on h2"])?;
    ensure!(is_drained(lab)?);
    fleet.has("web", &[1, 0])?;

    run(&fleet, "node rm h2 --force")?.explains(0, &["gave up the data of shop_db on h2"])?;
    let warning = "db: starts empty on h1, because its data was on h2";
    fleet.stack_deploy(&stack(1), &[])?.explains(1, &[warning, "--start-empty db"])?;
    fleet.stack_deploy(&stack(1), &["--start-empty", "db"])?.explains(0, &[warning]).map(drop)
}

fn compose_database(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    scale_there_and_back(&fleet, |replicas| fleet.up(&stack(replicas)))?;

    let refusal = ["shop_db", "shop_web", "nothing was changed", "no saved release"];
    run(&fleet, "node drain h2 --move")?.explains(1, &refusal)?;
    ensure!(!is_drained(lab)?);

    run(&fleet, "down")?.ok()?;
    fleet.overlayd(2, &["node", "leave"])?.explains(0, &["gave up the data of shop_db on h2"])?;
    fleet.up(&stack(1))?.explains(1, &["db: starts empty on h1"]).map(drop)
}
