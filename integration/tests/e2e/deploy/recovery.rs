//! Updates and rollbacks that start from a bad state.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context, Result, ensure};
use integration::{Job, Lab, Release, Scenario, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::fleet::{Fleet, RUN, SITE};
use super::{adoption, scenario};
use crate::discovery_traefik::serves;
use crate::docker::TIMEOUT;
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    let full = |name: &str, test| scenario(name, 1, test).full_tier();
    vec![
        scenario("a_stack_of_the_previous_release_is_up_to_date", 1, adoption::previous_release)
            .needs_release(Release::Previous),
        full("a_rollback_survives_a_killed_run_and_a_prune", killed_and_pruned),
        full("a_rollback_restores_removed_containers_and_orphans", removed_and_orphaned),
        full("a_prune_before_the_start_does_not_stop_the_update", pruned_before_start),
        full("container_scripts_may_run_twice", scripts_run_twice),
    ]
}

/// A service that is updated last. It is healthy only in version `one`, so a later update waits for
/// it until [`fail_gate`].
const GATE: &str = "
  gate:
    <<: *idle
    healthcheck: {test: test VERSION = one, interval: 500ms, retries: 1000}
    depends_on: [web]
";

/// `web` stops first, and has everything that a copy could lose.
const STORE: &str = r#"
networks: {back: {}}
volumes: {named: {}}
secrets: {password: {file: ./password}}
services:
  web:
    <<: *server
    image: app
    environment: {PAGE: VERSION, TEXT: "é 100% \\n 'a'"}
    ports: ["80:80"]
    networks: {default: {}, back: {aliases: [store]}}
    volumes: [/anonymous, "named:/named"]
    secrets: [password]
    restart: on-failure:7
    ulimits: {nofile: 999}
    deploy: {update_config: {monitor: 1s}}
  sidecar:
    <<: *idle
    network_mode: service:web
    deploy: {update_config: {monitor: 1s}}
"#;

fn store(version: &str) -> String {
    format!("{STORE}{}", GATE.replace("[web]", "[sidecar]")).replace("VERSION", version)
}

/// Deploys version `one` of [`STORE`] with data, and then leaves its image dangling.
fn start_with_store(lab: &Lab) -> Result<Fleet<'_>> {
    let fleet = Fleet::start(lab)?;
    deploy_store(&fleet)?;
    Ok(fleet)
}

fn deploy_store(fleet: &Fleet<'_>) -> Result<()> {
    let build = |version: &str| {
        let template = docker(fleet, &["create", "image", "true"])?;
        let change = format!("ENV BUILD={version}");
        docker(fleet, &["commit", "-c", &change, "-c", "VOLUME /declared", &template, "app"])?;
        docker(fleet, &["rm", &template])
    };
    build("one")?;
    write(fleet.lab.host(1), "password", "secret")?;
    fleet.up(&store("one"))?.ok()?;
    fleet.exec(1, "web", "for d in anonymous declared named; do echo $d >/$d/file; done")?;
    build("two").map(drop)
}

fn pruned(fleet: &Fleet<'_>) -> Result<()> {
    let (before, old) = (settings(fleet)?, ids(fleet, "web")?);
    // With another image, the healthy new container would stay on its data.
    let image = docker(fleet, &["inspect", "--format", "{{.Image}}", &old[0]])?;
    docker(fleet, &["tag", &image, "app"])?;
    let update = update_until_gate(fleet, &store("two"), &[])?;
    let deleted = docker(fleet, &["system", "prune", "--force"])?;
    ensure!(deleted.contains(&old[0]), "{deleted}");
    fail_gate(fleet, update, &["was rolled back"])?;
    is_restored(fleet, &before)?;
    ["web", "sidecar", "gate"].iter().try_for_each(|service| fleet.has(service, &[1]))
}

const NEVER_READY: &str = "    image: app\n    command: [sleep, '3600']";

fn killed_and_pruned(lab: &Lab) -> Result<()> {
    let fleet = start_with_store(lab)?;
    let before = settings(&fleet)?;
    let mut update = fleet.spawn_up(&store("one").replace("    image: app", NEVER_READY))?;
    update.until("the start of web", RUN, |output| output.find("web on h1: started"))?;
    update.stop(Signal::KILL, TIMEOUT)?;
    docker(&fleet, &["system", "prune", "--force"])?;
    fleet.write(1, &store("one").replace("PAGE: one", "PAGE: broken"))?;
    fleet.overlayd(1, &["up", "--timeout", "10s"])?.explains(1, &["was rolled back"])?;
    is_restored(&fleet, &before)?;

    // `down` also removes the containers that exist only as snapshots.
    update_until_gate(&fleet, &store("two"), &[])?.stop(Signal::KILL, TIMEOUT)?;
    docker(&fleet, &["container", "prune", "--force"])?;
    fleet.overlayd(1, &["down"])?.ok()?;
    has_no_leftovers(&fleet)
}

/// Requires that version `one` of [`STORE`] runs with the settings that it had `before`.
fn is_restored(fleet: &Fleet<'_>, before: &Value) -> Result<()> {
    serves(fleet.lab, SITE, "one")?;
    let after = settings(fleet)?;
    ensure!(after == *before, "{before}\nbecame\n{after}");
    let data = fleet.exec(1, "web", "echo $(busybox cat /*/file /run/secrets/password)")?;
    ensure!(data == "anonymous declared named secret", "{data}");
    let page = fleet.exec(1, "sidecar", "curl -sS http://127.0.0.1/")?;
    ensure!(page == "one", "{page}");
    let running = docker(fleet, &["ps", "--format", "{{.Names}}"])?;
    ensure!(running.lines().count() == 3, "{running}");
    Ok(())
}

/// What a copy of the container of `web` must have in common with it.
fn settings(fleet: &Fleet<'_>) -> Result<Value> {
    let id = &ids(fleet, "web")?[0];
    let output = docker(fleet, &["inspect", "--format", "{{json .}}", id])?;
    let mut found: Value = serde_json::from_str(&output)?;
    let mut mounts = Vec::new();
    for mount in found["Mounts"].as_array().context("the mounts")? {
        mounts.push(format!("{} {} {}", mount["Destination"], mount["Source"], mount["RW"]));
    }
    mounts.sort();
    let mut aliases = found["NetworkSettings"]["Networks"].take();
    for endpoint in aliases.as_object_mut().context("the networks")?.values_mut() {
        let names = endpoint["Aliases"].as_array().into_iter().flatten();
        *endpoint = names.filter(|name| *name != id).cloned().collect();
    }
    // These refer to the same things by name or by ID, and the other parts cover them.
    for reference in
        ["Config/Hostname", "Config/Image", "HostConfig/Mounts", "HostConfig/NetworkMode"]
    {
        found.pointer_mut(&format!("/{reference}")).map(Value::take);
    }
    found["Config"]["Labels"]["io.overlayd.original"] = Value::Null;
    // Docker reports these unset values in more than one way.
    for unset in ["/Config/Entrypoint", "/HostConfig/VolumesFrom", "/HostConfig/OomKillDisable"] {
        let value = found.pointer_mut(unset);
        value.filter(|value| **value == json!([]) || **value == false).map(Value::take);
    }
    let parts = ["Name", "Image", "Config", "HostConfig"].map(|key| &found[key]);
    Ok(json!([parts, mounts, aliases]))
}

const PLAIN: &str = r#"
services:
  web:
    <<: *server
    environment: {PAGE: VERSION}
    ports: ["80:80"]
    deploy: {update_config: {monitor: 1s}}
"#;

/// A service that stops first when it is pruned, because it publishes a port.
const ORPHAN: &str = "  orphan: {<<: *server, ports: ['81:80'], networks: [own]}
networks: {own: {}}
";

fn removed_and_orphaned(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let first = format!("{PLAIN}{GATE}{ORPHAN}").replace("VERSION", "one");
    fleet.up(&first)?.ok()?;
    let old_gate = ids(&fleet, "gate")?;
    let stack = format!("{PLAIN}{GATE}").replace("VERSION", "two");
    let update = update_until_gate(&fleet, &stack, &["--prune"])?;
    // The update has not touched the old container of `gate` yet.
    docker(&fleet, &["rm", "--force", &old_gate[0]])?;
    docker(&fleet, &["system", "prune", "--all", "--force"])?;
    fleet.has("orphan", &[0])?;
    fail_gate(&fleet, update, &["was rolled back"])?;
    serves(lab, SITE, "one")?;
    fleet.is_up_to_date(1, &first)?;
    has_no_leftovers(&fleet)
}

/// The container ignores SIGTERM, so its stop lasts until the test kills it.
const SLOW_TO_STOP: &str = "
services:
  web:
    <<: *idle
    command: [sh, -c, 'trap \": >/tmp/stopping\" TERM; while :; do sleep 0.1; done']
    environment: {PAGE: VERSION}
    stop_signal: SIGTERM
    stop_grace_period: 100s
    deploy: {update_config: {order: stop-first, monitor: 1s}}
";

fn pruned_before_start(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(&SLOW_TO_STOP.replace("VERSION", "one"))?.ok()?;
    let old = &ids(&fleet, "web")?[0];
    let update = fleet.spawn_up(&SLOW_TO_STOP.replace("VERSION", "two"))?;
    eventually("the old container is being stopped", RUN, || {
        docker(&fleet, &["exec", old, "test", "-e", "/tmp/stopping"])
    })?;
    fleet.has("web", &[2])?;
    docker(&fleet, &["container", "prune", "--force"])?;
    docker(&fleet, &["rm", "--force", old])?;
    update.wait(RUN)?.ok()?;
    fleet.has("web", &[1])?;
    fleet.is_up_to_date(1, &SLOW_TO_STOP.replace("VERSION", "two"))
}

/// A `sh` that repeats each script that changes a container, as after a lost reply. The input
/// arrives only after the output of the script's first line.
const SHELL_THAT_REPEATS: &str = r#"#!/bin/sh
case $* in *'set_name()'*|*'state()'*|*'await_networks()'*)
    printf '%s\n' "$2" | head -n 1 | /bin/sh
    input=$(mktemp "$0.XXXXXX"); cat >"$input"
    /bin/sh "$@" <"$input" >/dev/null 2>&1
    sleep 1; echo >>"$0.repeated"
    exec <"$input"
esac
exec /bin/sh "$@""#;

const JOB: &str = "
volumes: {runs: {}}
services:
  job: {<<: *idle, command: [sh, -c, 'echo run >>/runs/log'], volumes: ['runs:/runs']}
  reader:
    <<: *idle
    volumes: ['runs:/runs:ro']
    depends_on: {job: {condition: service_completed_successfully}}
";

fn scripts_run_twice(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let shell = lab.host(1).programs().join("sh");
    fs::write(&shell, SHELL_THAT_REPEATS)?;
    fs::set_permissions(&shell, fs::Permissions::from_mode(0o755))?;
    fleet.up(JOB)?.ok()?;
    ensure!(shell.with_extension("repeated").exists(), "no script was repeated");
    fleet.has("job", &[1])?;
    let log = fleet.exec(1, "reader", "busybox cat /runs/log")?;
    ensure!(log == "run", "{log}");
    fleet.overlayd(1, &["down"])?.ok()?;
    deploy_store(&fleet)?;
    pruned(&fleet)?;
    fleet.up(&store("one"))?.ok()?;
    has_no_leftovers(&fleet)
}

/// Starts an update, and returns when it only waits for [`GATE`].
fn update_until_gate(fleet: &Fleet<'_>, stack: &str, flags: &[&str]) -> Result<Job> {
    fleet.write(1, stack)?;
    let mut update = fleet.lab.host(1).spawn(&[&["up"], flags].concat())?;
    update.until("the start of gate", RUN, |output| output.find("gate on h1: started"))?;
    Ok(update)
}

/// Stops the new container of [`GATE`], and requires that the update then fails with `words`.
fn fail_gate(fleet: &Fleet<'_>, update: Job, words: &[&str]) -> Result<()> {
    docker(fleet, &["kill", &ids(fleet, "gate")?[0]])?;
    update.wait(RUN)?.explains(1, words)
}

/// Requires that no snapshot of a container and no tag of a parked image remains.
fn has_no_leftovers(fleet: &Fleet<'_>) -> Result<()> {
    let directory = fleet.lab.host(1).state_directory().join("shop/parked");
    let snapshots: Vec<_> = fs::read_dir(directory)?.collect();
    let tags = docker(fleet, &["images", "--quiet", "overlayd-parked"])?;
    ensure!(snapshots.is_empty() && tags.is_empty(), "{snapshots:?} {tags}");
    Ok(())
}

/// The IDs of a service's containers, the newest first.
fn ids(fleet: &Fleet<'_>, service: &str) -> Result<Vec<String>> {
    let ids = fleet.containers(service)?.concat();
    ensure!(!ids.is_empty(), "{service} has no container");
    Ok(ids)
}

fn docker(fleet: &Fleet<'_>, args: &[&str]) -> Result<String> {
    fleet.engines[0].docker(args)
}
