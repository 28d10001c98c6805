//! A service never starts without its data, or with an older program on newer data.

use anyhow::{Result, ensure};
use integration::{Finished, Lab, Scenario, eventually};
use rustix::process::Signal;

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    let scenarios = [
        scenario("stack::a_service_does_not_start_without_its_data", 1, missing_data),
        scenario("stack::another_stack_avoids_an_old_copy", 2, other_stack),
        scenario("stack::a_node_with_a_tasks_data_is_not_retired", 2, task_data),
        scenario("stack::a_rollback_does_not_downgrade_a_database", 1, downgrade),
        scenario("stack::a_rollback_does_not_downgrade_a_renamed_database", 1, renamed_downgrade),
        scenario("stack::a_rollback_does_not_downgrade_after_a_killed_run", 1, later_downgrade),
    ];
    scenarios.into_iter().map(Scenario::full_tier).collect()
}

fn run(fleet: &Fleet<'_>, line: &str) -> Result<Finished> {
    fleet.overlayd(1, &Vec::from_iter(line.split(' ')))
}

fn database(volume: &str, keys: &str) -> String {
    format!(
        "services: {{db: {{<<: *idle, volumes: ['{volume}'], {keys}}}}}\n\
         volumes: {{rows: {{}}, renamed: {{}}}}\n"
    )
}

fn missing_data(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let refusal = ["nothing was changed", "--start-empty db"];
    // A first deployment that has failed leaves no data to protect.
    let failed = fleet.stack_deploy(&database("rows:/rows", "command: [sh, -c, 'exit 1']"), &[])?;
    failed.explains(1, &["rolled back"])?;
    fleet.engines[0].docker(&["volume", "rm", "shop_rows"])?;
    fleet
        .stack_deploy(&database("rows:/rows", "command: [sh, -c, 'exit 2']"), &[])?
        .explains(1, &["rolled back"])?;
    fleet.engines[0].docker(&["volume", "rm", "shop_rows"])?;
    fleet.stack_deploy(&database("/rows", ""), &[])?.ok()?;
    fleet.exec(1, "db", "printf drafts >/rows/table")?;
    for removal in ["service scale shop_db=0", "service rm shop_db", "stack rm shop"] {
        run(&fleet, removal)?.ok()?;
        fleet.stack_deploy(&database("/rows", ""), &[])?.ok()?;
        ensure!(fleet.exec(1, "db", "busybox cat /rows/table")? == "drafts", "{removal}");
    }

    fleet.stack_deploy(&database("rows:/rows", ""), &["--start-empty", "shop_db"])?.ok()?;
    fleet.exec(1, "db", "printf orders >/rows/table")?;
    fleet.stack_deploy(&database("renamed:/rows", ""), &[])?.explains(1, &refusal)?;
    fleet.stack_deploy(&database("./missing:/rows", ""), &[])?.explains(1, &refusal)?;
    ensure!(fleet.exec(1, "db", "busybox cat /rows/table")? == "orders");

    fleet.engines[0].docker(&["volume", "create", "shop_renamed"])?;
    fleet.stack_deploy(&database("renamed:/rows", ""), &[])?.explains(1, &refusal)?;
    fleet.stack_deploy(&database("renamed:/rows", ""), &["--start-empty", "db"])?.ok()?;
    run(&fleet, "stack rollback shop")?.explains(1, &refusal).map(drop)
}

fn other_stack(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let on_first = "deploy: {placement: {constraints: [node.hostname == h1]}}";
    fleet.stack_deploy(&database("rows:/rows", on_first), &[])?.ok()?;
    fleet.stack_deploy(&database("rows:/rows", ""), &[])?.ok()?;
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
    fleet.stack_deploy(&database("rows:/rows", "deploy: {replicas: 0}"), &[])?.ok()?;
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

/// A stack whose database logs each start, and is healthy until its volume has a file `sick`.
fn versioned(database: &str, version: u32, web: &str) -> String {
    format!(
        "
services:
  {database}:
    <<: *idle
    command: [sh, -c, 'printf {version}, >>/rows/opened; exec sleep 3600']
    healthcheck: {{test: test ! -e /rows/sick, interval: 300ms, retries: 2}}
    volumes: ['rows:/rows']
  {web}
volumes: {{rows: {{}}}}
"
    )
}

fn was_opened_by(fleet: &Fleet<'_>, database: &str, versions: &str) -> Result<()> {
    let opened = fleet.exec(1, database, "busybox cat /rows/opened")?;
    ensure!(opened == versions, "the data was opened by {opened}");
    Ok(())
}

const WEB: &str = "web: {<<: *idle, ports: ['80:80']}";
const CONVERTED: &str = "may have converted its data";

fn downgrade(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let broken = "web: {<<: *idle, command: [sh, -c, 'exit 1'], depends_on: [db]}";
    fleet.up(&versioned("db", 10, "web: {<<: *idle}"))?.ok()?;
    fleet.up(&versioned("db", 11, broken))?.explains(1, &[CONVERTED])?;
    was_opened_by(&fleet, "db", "10,11,")?;
    fleet.has("web", &[1])
}

fn renamed_downgrade(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let broken = "site: {<<: *idle, command: [sh, -c, 'exit 1'], restart: always, \
                  depends_on: {postgres: {condition: service_healthy}}}";
    fleet.up(&versioned("db", 10, WEB))?.ok()?;
    fleet.write(1, &versioned("postgres", 11, broken))?;
    run(&fleet, "up --prune --timeout 5s")?.explains(1, &[CONVERTED])?;
    was_opened_by(&fleet, "postgres", "10,11,")?;
    // The orphan that has only published a port returns.
    fleet.has("web", &[1])
}

fn later_downgrade(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let alone = |version| {
        let monitor = "  deploy: {update_config: {monitor: 1h}}";
        versioned("db", version, if version == 10 { "" } else { monitor })
    };
    fleet.up(&alone(10))?.ok()?;
    let mut update = fleet.spawn_up(&alone(11))?;
    update.until("the new database", RUN, |output| output.find("db on h1: ready"))?;
    update.stop(Signal::KILL, RUN)?;
    fleet.exec(1, "db", "printf x >/rows/sick")?;
    eventually("an unhealthy database", RUN, || {
        let sick = fleet.engines[0].docker(&["ps", "--quiet", "--filter", "health=unhealthy"])?;
        ensure!(!sick.trim().is_empty(), "no container is unhealthy");
        Ok(())
    })?;
    run(&fleet, "up --timeout 5s")?.explains(1, &["restored shop-db-2"])?;
    // The replacement starts, and then the unhealthy container again.
    eventually("its start", RUN, || was_opened_by(&fleet, "db", "10,11,11,11,"))
}
