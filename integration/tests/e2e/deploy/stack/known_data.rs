//! A service never starts on an old copy of its data, or with an older program on newer data.

use anyhow::{Result, ensure};
use integration::{Finished, Lab, Scenario};

use crate::deploy::fleet::Fleet;
use crate::deploy::scenario;
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    let scenarios = [
        scenario("stack::another_stack_avoids_an_old_copy", 2, other_stack),
        scenario("stack::a_node_with_a_tasks_data_is_not_retired", 2, task_data),
        scenario("stack::a_rollback_does_not_downgrade_a_database", 1, downgrade),
    ];
    scenarios.into_iter().map(Scenario::full_tier).collect()
}

fn run(fleet: &Fleet<'_>, line: &str) -> Result<Finished> {
    fleet.overlayd(1, &Vec::from_iter(line.split(' ')))
}

fn database(keys: &str) -> String {
    format!(
        "services: {{db: {{<<: *idle, volumes: ['rows:/rows'], {keys}}}}}\n\
         volumes: {{rows: {{}}}}\n"
    )
}

fn other_stack(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let on_first = "deploy: {placement: {constraints: [node.hostname == h1]}}";
    fleet.stack_deploy(&database(on_first), &[])?.ok()?;
    fleet.stack_deploy(&database(""), &[])?.ok()?;
    fleet.exec(1, "db", "printf monday >/rows/table")?;
    let tools = "services: {backup: {image: image, volumes: ['rows:/rows:ro'], \
                 command: [busybox, cat, /rows/table], deploy: {replicas: 0}}}\n\
                 volumes: {rows: {external: true, name: shop_rows}}\n";
    write(lab.host(1), "tools.yml", tools)?;
    run(&fleet, "stack deploy --resolve-image never -c tools.yml tools")?.ok()?;
    run(&fleet, "volume move shop_rows --to h2")?.ok()?;
    fleet.exec(2, "db", "printf tuesday >/rows/table")?;
    let read = run(&fleet, "service run tools_backup")?.ok()?;
    ensure!(read.trim() == "tuesday", "the backup reads {read}");

    // A new volume in the place of the old copy is not old, and no move replaces it.
    fleet.engines[0].docker(&["volume", "rm", "shop_rows"])?;
    // A replicated service would be tied to the copy on h2.
    let notes = "services: {notes: {image: image, command: [sleep, '3600'], stop_signal: SIGKILL, \
                 volumes: ['rows:/rows'], \
                 deploy: {mode: global, placement: {constraints: [node.hostname == h1]}}}}\n\
                 volumes: {rows: {name: shop_rows}}\n";
    write(lab.host(1), "notes.yml", notes)?;
    run(&fleet, "stack deploy --resolve-image never -c notes.yml notes")?.ok()?;
    run(&fleet, "stack rm notes")?.ok()?;
    run(&fleet, "volume move shop_rows --to h1")?.explains(1, &["belongs to several stacks"])?;
    run(&fleet, "volume move shop_db --to h1")?.explains(1, &["has a volume shop_rows already"])?;
    Ok(())
}

fn task_data(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.stack_deploy(&database("deploy: {replicas: 0}"), &[])?.ok()?;
    run(&fleet, "service run --node h2 shop_db -- busybox touch /rows/monday")?.ok()?;
    let refused = run(&fleet, "node retire h2")?;
    ensure!(refused.code == 1 && refused.stdout.contains("volume move"), "{refused}");
    run(&fleet, "volume move shop_rows --to h1")?.ok()?;
    run(&fleet, "node retire h2")?.ok()?;
    let listing = run(&fleet, "service run shop_db -- busybox ls /rows")?.ok()?;
    ensure!(listing.trim() == "monday", "the volume has {listing}");
    fleet.engines[0].docker(&["volume", "rm", "shop_rows"])?;
    run(&fleet, "service run shop_db -- busybox true")?.explains(125, &["--start-empty"])?;
    run(&fleet, "service run --start-empty shop_db -- busybox true")?.ok().map(drop)
}

/// A stack whose database logs each start.
fn versioned(version: u32, web: &str) -> String {
    format!(
        "
services:
  db:
    <<: *idle
    command: [sh, -c, 'printf {version}, >>/rows/opened; exec sleep 3600']
    healthcheck: {{test: test -e /rows/opened, interval: 300ms, retries: 2}}
    volumes: ['rows:/rows']
  {web}
volumes: {{rows: {{}}}}
"
    )
}

fn downgrade(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let broken = "web: {<<: *idle, command: [sh, -c, 'exit 1'], depends_on: [db]}";
    fleet.up(&versioned(10, "web: {<<: *idle}"))?.ok()?;
    fleet.up(&versioned(11, broken))?.explains(1, &["may have converted its data"])?;
    let opened = fleet.exec(1, "db", "busybox cat /rows/opened")?;
    ensure!(opened == "10,11,", "the data was opened by {opened}");
    fleet.has("web", &[1])
}
