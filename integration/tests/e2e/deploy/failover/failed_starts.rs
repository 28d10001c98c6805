//! Replicas that Docker has failed to restart, or has left stopped after a shutdown.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Internet, Lab, eventually, eventually_contains};

use super::service::{Container, Service, with_anchors};
use crate::deploy::fleet::Fleet;
use crate::docker::TIMEOUT;

const STACK: &str = "
services:
  db: &db
    <<: *idle
    restart: unless-stopped
    deploy: *quick
    volumes: [{type: bind, source: DISK, target: /data, bind: {create_host_path: false}}]
    x-overlayd: {allow_to: []}
  other: *db
";

/// Returns the containers of `db` and `other`.
pub(super) fn deploy<'a>(fleet: &'a Fleet<'a>) -> Result<[Container<'a>; 2]> {
    let disk = fleet.lab.directory().join("disk");
    fs::create_dir(&disk)?;
    fleet.up(&with_anchors(STACK).replace("DISK", &disk.to_string_lossy()))?.ok()?;
    let db = Service::new(fleet, "db").runs(1, 0)?.remove(0);
    let other = Service::new(fleet, "other").runs(1, 0)?.remove(0);
    Ok([db, other])
}

pub(super) fn kill_process(container: &Container<'_>) -> Result<()> {
    let pid = container.field("State.Pid")?;
    ensure!(pid.parse::<u32>()? > 1, "the container does not run");
    container.engine.host.exec(&["sh", "-c", "kill -9 $0", &pid]).map(drop)
}

/// Kills the container's process, and waits until Docker has given up.
pub(super) fn crash(container: &Container<'_>) -> Result<()> {
    kill_process(container)?;
    eventually("Docker has failed to restart it", TIMEOUT, || {
        ensure!(container.field("State.Status")? == "exited");
        ensure!(!container.field("State.Error")?.is_empty());
        Ok(())
    })
}

pub(super) fn await_failed_retry(lab: &Lab) -> Result<()> {
    eventually("a retry of db fails", TIMEOUT, || {
        let log = lab.host(1).agent_log()?;
        ensure!(
            log.lines()
                .any(|line| line.contains("cannot start a replica") && line.contains("shop-db"))
        );
        Ok(())
    })
}

pub(super) fn late_mount(lab: &Lab) -> Result<()> {
    let _internet = Internet::start(lab, "")?;
    let fleet = Fleet::start(lab)?;
    let h1 = lab.host(1);
    let [db, other] = deploy(&fleet)?;
    other.docker(&["stop"])?;
    fs::remove_dir(lab.directory().join("disk"))?;
    crash(&db)?;
    await_failed_retry(lab)?;

    h1.kill_agent()?;
    h1.start_agent(&[])?;
    h1.expect_problem_text("service shop_db is down", TIMEOUT)?;
    fs::create_dir(lab.directory().join("disk"))?;
    Service::new(&fleet, "db").has_ready(1)?;
    let probe = "curl -so /dev/null -m 5 203.0.113.1 && echo open || echo denied";
    ensure!(db.exec(probe)? == "denied", "the start has lifted allow_to");
    ensure!(h1.exec(&["sh", "-c", probe])?.trim() == "open", "the server is down");
    eventually_contains("the start is an event", TIMEOUT, "its last start had failed", || {
        fleet.overlayd(1, &["events", "--since", "1h", "--json"])?.ok()
    })?;
    ensure!(other.field("State.Status")? == "exited", "a user's stop was undone");
    Ok(())
}

pub(super) fn full_disk(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    h1.give_disk()?;
    let fleet = Fleet::start(lab)?;
    let [db, other] = deploy(&fleet)?;
    for restarts in ["1", "2", "3"] {
        h1.fill_disk()?;
        kill_process(&db)?;
        eventually("db has restarted on the full disk", TIMEOUT, || {
            ensure!(db.field("RestartCount")? == restarts);
            db.exec("true")
        })?;
        Service::new(&fleet, "db").has_ready(1)?;
    }

    h1.fill_disk_and_reserve()?;
    crash(&other)?;
    other.docker(&["update", "--restart", "no"])?;
    crash(&db)?;
    await_failed_retry(lab)?;
    h1.free_disk()?;
    Service::new(&fleet, "db").runs(1, 0)?;
    Service::new(&fleet, "db").has_ready(1)?;
    ensure!(other.field("State.Status")? == "exited", "it has started without a restart policy");
    Ok(())
}

/// Each service exits with 0 when it is stopped. `migrate` completes at once.
const ON_FAILURE: &str = r#"
services:
  worker: &worker
    image: image
    command: [sh, -c, "trap 'exit 0' TERM; while :; do sleep 1; done"]
    deploy: {<<: *quick, restart_policy: {condition: on-failure}}
  db: {<<: *worker, volumes: ['data:/data']}
  migrate: {<<: *worker, command: [sh, -c, "exit 0"]}
volumes: {data: {}}
"#;

pub(super) fn shutdown(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let engine = &fleet.engines[0];
    fleet.up(&with_anchors(ON_FAILURE))?.ok()?;
    let [worker, db, migrate] = ["worker", "db", "migrate"].map(|name| Service::new(&fleet, name));
    migrate.runs(0, 0)?;
    let job = migrate.containers()?.remove(0);
    let job_start = job.field("State.StartedAt")?;

    engine.stop()?;
    engine.daemon()?;
    worker.runs(1, 0)?;
    db.has_ready(1)?;

    lab.shut_down(engine)?;
    lab.boot(engine)?;
    worker.runs(1, 0)?;
    db.runs(1, 0)?;
    ensure!(job.field("State.StartedAt")? == job_start, "a completed job ran again");
    Ok(())
}

/// No record lists `owner` or `prepare` as a task, because a sidecar uses each.
const OWNERS: &str = r#"
services:
  owner: &owner
    image: image
    command: [sh, -c, "trap 'exit 0' TERM; while :; do sleep 1; done"]
    deploy: {<<: *quick, restart_policy: {condition: on-failure}}
  sidecar: {<<: *owner, network_mode: 'service:owner'}
  prepare: {<<: *owner, command: [sh, -c, "exit 0"]}
  reader: {<<: *owner, volumes_from: [prepare]}
  stopped: {<<: *owner, volumes: ['data:/data']}
volumes: {data: {}}
"#;

pub(super) fn only_interrupted(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let engine = &fleet.engines[0];
    fleet.up(&with_anchors(OWNERS))?.ok()?;
    let [owner, sidecar, prepare, stopped] =
        ["owner", "sidecar", "prepare", "stopped"].map(|name| Service::new(&fleet, name));
    prepare.runs(0, 0)?;
    stopped.runs(1, 0)?.remove(0).docker(&["stop"])?;
    let mut idle = Vec::new();
    for service in [&prepare, &stopped] {
        let container = service.containers()?.remove(0);
        let mark = lab.host(1).data_dir().join("running").join(container.field("Id")?);
        eventually("the agent has seen the exit", TIMEOUT, || {
            ensure!(!mark.exists(), "{} exists", mark.display());
            Ok(())
        })?;
        idle.push((container.field("State.StartedAt")?, container));
    }

    lab.shut_down(engine)?;
    lab.boot(engine)?;
    owner.runs(1, 0)?;
    sidecar.runs(1, 0)?;
    for (start, container) in idle {
        ensure!(container.field("State.StartedAt")? == start, "a stopped container has started");
    }
    Ok(())
}
