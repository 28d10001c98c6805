//! Containers that exit while Docker cannot save their state.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Engine, Lab, eventually, eventually_contains};

use super::failed_starts::{await_failed_retry, crash, deploy, kill_process};
use super::service::{Container, Service, with_anchors};
use crate::deploy::fleet::Fleet;
use crate::docker::{TIMEOUT, no_endpoints};

/// Runs a script in the mount namespace of Docker, with its root directory as `$0`.
fn in_docker_mounts(engine: &Engine<'_>, script: &str) -> Result<String> {
    let root = engine.docker(&["info", "--format", "{{.DockerRootDir}}"])?;
    let daemon = fs::read_to_string(engine.at("pid"))?;
    engine.host.exec(&["nsenter", "--mount", "--target", daemon.trim(), "sh", "-ec", script, &root])
}

const MOUNT_SMALL_DISK: &str = "mount -t tmpfs -o size=4m ovt-disk $0/containers";
const FILL_DISK: &str = "! cat /dev/zero >$0/containers/filler";
const FREE_DISK: &str = "rm $0/containers/filler";

/// Makes Docker's writes fail beyond an offset. On a full disk, a write to its network database fails
/// only when that needs another block.
fn limit_file_size(engine: &Engine<'_>, bytes: &str) -> Result<()> {
    let daemon = fs::read_to_string(engine.at("pid"))?;
    engine.host.exec(&["prlimit", "--pid", daemon.trim(), &format!("--fsize={bytes}:")]).map(drop)
}

/// Enough for a container's files, but not for the network database.
const BELOW_DATABASE: &str = "16384";

/// The names of the endpoints on `shop_default` that have no sandbox.
fn stale_endpoints(engine: &Engine<'_>) -> Result<Vec<String>> {
    let format = "{{range $key, $endpoint := .Containers}}{{println $key $endpoint.Name}}{{end}}";
    let listed = engine.docker(&["network", "inspect", "--format", format, "shop_default"])?;
    let stale = listed.lines().filter_map(|line| line.strip_prefix("ep-")?.split_once(' '));
    let mut names: Vec<_> = stale.map(|(_, name)| name.to_owned()).collect();
    names.sort();
    Ok(names)
}

fn await_stale_endpoints(engine: &Engine<'_>, expected: &[&str]) -> Result<()> {
    eventually(&format!("the stale endpoints are {expected:?}"), TIMEOUT, || {
        let found = stale_endpoints(engine)?;
        ensure!(found == expected, "{found:?}");
        Ok(())
    })
}

fn await_name(container: &Container<'_>, expected: &str) -> Result<()> {
    eventually(&format!("its name is {expected}"), TIMEOUT, || {
        let name = container.field("Name")?;
        ensure!(name == expected, "{name}");
        Ok(())
    })
}

/// Docker cannot save the container's state, and so keeps listing it as running.
pub(super) fn killed_replica(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    in_docker_mounts(&fleet.engines[0], MOUNT_SMALL_DISK)?;
    let [db, _] = deploy(&fleet)?;
    in_docker_mounts(db.engine, FILL_DISK)?;
    crash(&db)?;
    await_failed_retry(lab)?;
    in_docker_mounts(db.engine, FREE_DISK)?;
    eventually("db runs", TIMEOUT, || db.exec("true"))?;
    Service::new(&fleet, "db").has_ready(1)
}

const WITH_STANDBY: &str = "
services:
  web:
    <<: *unchecked
    x-overlayd: {failover: {delay: 5s}}
";

pub(super) fn killed_standby(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    for engine in &fleet.engines {
        in_docker_mounts(engine, MOUNT_SMALL_DISK)?;
    }
    fleet.up(&with_anchors(WITH_STANDBY))?.ok()?;
    let web = Service::new(&fleet, "web");
    let standby = web.idle_standbys()?.remove(0);
    let replica = web.runs(1, 0)?.remove(0);

    // A start that has failed for a lack of space says nothing about the standby.
    in_docker_mounts(standby.engine, FILL_DISK)?;
    replica.docker(&["stop"])?;
    web.reports(&["failed"])?;
    replica.docker(&["start"])?;
    web.reports(&["idle"])?;
    in_docker_mounts(standby.engine, FREE_DISK)?;

    replica.docker(&["stop"])?;
    web.reports(&["running"])?;

    in_docker_mounts(standby.engine, FILL_DISK)?;
    kill_process(&standby)?;
    web.reports(&["failed"])?;
    in_docker_mounts(standby.engine, FREE_DISK)?;
    eventually("the standby runs", TIMEOUT, || standby.exec("true"))?;
    web.reports(&["running"])
}

const WITHOUT_RESTARTS: &str = "
services:
  db: {<<: *idle, restart: 'no', deploy: *quick}
";

/// Docker keeps both the endpoint and the old state of a container that no agent starts again.
pub(super) fn stale_listing(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let stack = with_anchors(WITHOUT_RESTARTS);
    fleet.up(&stack)?.ok()?;
    let db = Service::new(&fleet, "db").runs(1, 0)?.remove(0);
    let name = db.field("Name")?;
    let filter = format!("id={}", db.id);
    let listed_state = || db.engine.docker(&["ps", "-af", &filter, "--format", "{{.State}}"]);

    limit_file_size(db.engine, "0")?;
    kill_process(&db)?;
    await_stale_endpoints(db.engine, &[&name[1..]])?;
    no_endpoints(lab.host(1))?;
    ensure!(listed_state()? == "running", "Docker has saved the exit");

    // The next agent gets no event.
    lab.host(1).kill_agent()?;
    limit_file_size(db.engine, "unlimited")?;
    lab.host(1).start_agent(&[])?;
    eventually_contains("Docker lists the exit", TIMEOUT, "exited", listed_state)?;
    await_stale_endpoints(db.engine, &[])?;
    fleet.up(&stack)?.ok()?;
    Service::new(&fleet, "db").has_ready(1)
}

/// Docker cannot delete the endpoint of a crashed container, which then blocks its start.
pub(super) fn stale_endpoint(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let [db, other] = deploy(&fleet)?;
    let names = [db.field("Name")?, other.field("Name")?];
    limit_file_size(db.engine, BELOW_DATABASE)?;
    for container in [&db, &other] {
        crash(container)?;
    }
    await_stale_endpoints(db.engine, &[&names[0][1..], &names[1][1..]])?;
    await_failed_retry(lab)?;

    // The agent is killed during its repair of `other`.
    lab.host(1).kill_agent()?;
    let temporary = format!("{}-overlayd-repair", names[1]);
    if other.field("Name")? != temporary {
        db.engine.docker(&["rename", &other.id, &temporary])?;
    }
    limit_file_size(db.engine, "unlimited")?;
    lab.host(1).start_agent(&[])?;
    for (container, service, name) in [(&db, "db", &names[0]), (&other, "other", &names[1])] {
        eventually("the same container runs", TIMEOUT, || container.exec("true"))?;
        Service::new(&fleet, service).has_ready(1)?;
        await_name(container, name)?;
    }

    // A repair could not restore the name, and the container has started since.
    db.engine.docker(&["rename", &other.id, &temporary])?;
    await_name(&other, &names[1])?;

    // A new container takes the name before the agent returns.
    lab.host(1).kill_agent()?;
    db.engine.docker(&["rename", &db.id, &format!("{}-overlayd-repair", names[0])])?;
    db.engine.docker(&["create", "--name", &names[0], "image", "true"])?;
    lab.host(1).start_agent(&[])?;
    await_name(&db, &format!("{}-{}", names[0], db.id))
}

/// The first check finds the container waiting for a restart, which then fails without an event.
pub(super) fn crash_loop(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let [db, _] = deploy(&fleet)?;
    // Docker's delay doubles from 100 ms, unless the container has run for 10 s.
    for _ in 0..6 {
        let before = db.field("State.StartedAt")?;
        kill_process(&db)?;
        eventually("db has restarted", TIMEOUT, || {
            ensure!(db.field("State.StartedAt")? != before);
            db.exec("true")
        })?;
    }
    limit_file_size(db.engine, BELOW_DATABASE)?;
    crash(&db)?;
    await_stale_endpoints(db.engine, &["shop-db-1"])?;
    limit_file_size(db.engine, "unlimited")?;
    eventually("db runs", TIMEOUT, || db.exec("true")).map(drop)
}

pub(super) fn removed_stack(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let (engine, stack) = (&fleet.engines[0], with_anchors(WITHOUT_RESTARTS));
    fleet.up(&stack)?.ok()?;
    limit_file_size(engine, BELOW_DATABASE)?;
    fleet.overlayd(1, &["down"])?.ok()?;
    await_stale_endpoints(engine, &["shop-db-1"])?;

    limit_file_size(engine, "unlimited")?;
    eventually("Docker's network is removed", TIMEOUT, || {
        engine.refusal(&["network", "inspect", "shop_default"])
    })?;
    fleet.up(&stack)?.ok()?;
    Service::new(&fleet, "db").has_ready(1)
}

/// A forced disconnect applies to a container that has the name, or whose ID begins with it.
pub(super) fn other_containers(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let [db, _] = deploy(&fleet)?;
    let (engine, prefix) = (db.engine, &db.id[..8]);
    let run = |name: &str| {
        engine.docker(&[
            "run",
            "-d",
            "--name",
            name,
            "--network",
            "shop_default",
            "image",
            "sleep",
            "3600",
        ])
    };
    for name in [prefix, "removed", "stopped"] {
        run(name)?;
    }
    engine.docker(&[
        "create",
        "--name",
        "own",
        "--label",
        "com.docker.compose.project=shop",
        "image",
        "true",
    ])?;
    engine.docker(&["rename", "own", "own-overlayd-repair"])?;
    limit_file_size(engine, BELOW_DATABASE)?;
    engine.docker(&["kill", "stopped"])?;
    engine.docker(&["rm", "--force", prefix, "removed"])?;
    await_stale_endpoints(engine, &[prefix, "removed", "stopped"])?;

    limit_file_size(engine, "unlimited")?;
    await_stale_endpoints(engine, &[prefix, "stopped"])?;
    run("removed")?;
    engine.docker(&["rename", "stopped", "renamed"])?;
    await_stale_endpoints(engine, &[prefix])?;
    engine.docker(&["start", "renamed"])?;
    for container in [&db.id, "renamed"] {
        engine.docker(&["exec", container, "busybox", "ping", "-c1", "-W5", "removed"])?;
    }
    engine.docker(&["inspect", "own-overlayd-repair"]).map(drop)
}

/// Docker holds a container's lock while it waits for the container's shim.
pub(super) fn hung_container(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let [db, _] = deploy(&fleet)?;
    let (engine, host, name) = (db.engine, lab.host(1), db.field("Name")?);
    engine.docker(&["run", "-d", "--name", "hung", "--network=none", "image", "sleep", "600"])?;
    let shim = host.exec(&["ps", "-o", "ppid=", "-p", &engine.pid("hung")?.to_string()])?;
    let socket = engine.at("docker.sock");
    let hangs = |method: &str, action: &str| {
        let url = format!("http://docker/containers/hung/{action}");
        let response = host.exec(&["curl", "-m2", "-X", method, "--unix-socket", &socket, &url]);
        ensure!(response.is_err(), "Docker responds to {url}");
        Ok(())
    };
    let repair_beside_it = || {
        hangs("POST", "pause")?;
        eventually("its inspection hangs", TIMEOUT, || hangs("GET", "json"))?;
        // A new agent checks every container.
        host.kill_agent()?;
        host.start_agent(&[])?;
        // The first repair may precede the check of `hung`.
        for _ in 0..2 {
            engine.docker(&["rename", &db.id, &format!("{name}-overlayd-repair")])?;
            await_name(&db, &name)?;
        }
        let log = host.agent_log()?;
        ensure!(!log.contains("Timeout error"), "the repairs have waited for a timeout: {log}");
        Ok(())
    };
    host.exec(&["kill", "-STOP", shim.trim()])?;
    let result = repair_beside_it();
    host.exec(&["kill", "-CONT", shim.trim()])?;
    result
}

pub(super) fn separate_disk(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    let root = engine.at("data");
    engine.stop()?;
    host.exec(&["mount", "-t", "tmpfs", "-o", "size=8m", "ovt-disk", &root])?;
    engine.daemon()?;
    lab.form_cluster()?;
    host.expect_problem("disk", false)?;

    host.exec(&["sh", "-c", "! cat /dev/zero >$0/filler", &root])?;
    host.expect_problem_text(&format!("Docker's disk at {root} is full"), TIMEOUT)?;
    host.exec(&["rm", &format!("{root}/filler")])?;
    host.expect_problem("disk", false)
}
