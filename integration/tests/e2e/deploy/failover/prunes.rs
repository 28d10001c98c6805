//! Agents recreate the containers that a prune has deleted, and no others.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Result, ensure};
use integration::{Engine, Host, Lab, Registry, eventually, eventually_empty};
use serde_json::{Value, json};

use super::authority::write_record;
use super::service::{Container, Service, fleet_with_one_manager, load_on, with_anchors};
use crate::deploy::fleet::Fleet;
use crate::deploy::images::{NATIVE, containerd};
use crate::docker::TIMEOUT;

/// The standby of `app` is the only container on its host, so a prune deletes its image too.
const WORKER: &str = "
services:
  app:
    <<: *idle
    environment: {PASSWORD: hunter2}
    cap_drop: [NET_RAW]
    mem_limit: 64m
    volumes: [/cache]
    networks: {default: {aliases: [helper]}, back: {}}
    deploy: *quick
    x-overlayd: {failover: {delay: 5s}, disposable: [/cache]}
networks:
  back: {driver: bridge}
";

const STACK: &str = r#"
services:
  web:
    <<: *web
    ports: ["80:80"]
    deploy: {<<: *quick, replicas: 2}
    x-overlayd: {failover: {delay: 5s}}
  worker:
    <<: *idle
    deploy: {<<: *quick, placement: {constraints: [node.hostname != h3]}}
    x-overlayd: {failover: {delay: 5s}}
networks:
  default: {driver_opts: {encrypted: "true"}}
"#;

pub(super) fn prune(engine: &Engine<'_>) -> Result<String> {
    engine.docker(&["system", "prune", "--all", "--force"])
}

/// Keeps an agent from recreating the containers that it has now.
pub(in crate::deploy) fn delete_saved_settings(host: &Host) -> Result<()> {
    let directory = host.data_dir().join("containers");
    host.exec(&["sh", "-c", "rm -f $0/*.json", &directory.to_string_lossy()]).map(drop)
}

pub(super) fn manager_dies(lab: &Lab, start: fn(&Host) -> Result<Engine<'_>>) -> Result<()> {
    let fleet = Fleet::start_with(lab, start)?;
    fleet.overlayd(1, &["node", "demote", "h2"])?.ok()?;
    let stack = with_anchors(STACK);
    fleet.up(&stack.replace("!= h3", "== h1"))?.ok()?;
    fleet.up(&stack.replace("!= h3", "!= h2"))?.ok()?;
    let web = Service::new(&fleet, "web");
    let worker = Service::new(&fleet, "worker");
    let prune_all = || fleet.engines.iter().map(prune).collect::<Result<String>>();
    let deleted = prune_all()?;
    ensure!(deleted.contains("Deleted Images"), "{deleted}");
    web.idle_standbys()?;
    worker.idle_standbys()?;
    let lost = web.runs(2, 0)?.iter().filter(|replica| replica.node() == "h1").count();

    prune_all()?;
    lab.power_off(&fleet.engines[0])?;
    worker.runs(0, 1)?;
    load_on(lab, &[2, 3], &web.runs(2 - lost, lost)?)?.has_lost_nothing()?;
    lab.host(2).expect_problem("replicas_missing", false)
}

pub(super) fn same_settings(lab: &Lab) -> Result<()> {
    let fleet = fleet_with_one_manager(lab)?;
    let stack = with_anchors(WORKER);
    fleet.up(&stack)?.ok()?;
    let app = Service::new(&fleet, "app");
    let original = app.idle_standbys()?.remove(0);
    let deployed = settings(&original)?;
    let worker = original.engine;
    let directory = worker.host.data_dir().join("containers");
    ensure!(directory.metadata()?.permissions().mode() & 0o077 == 0, "others can read secrets");

    worker.host.kill_agent()?;
    ensure!(prune(worker)?.contains("Deleted Images"), "the image is in use");
    worker.host.start_agent(&[])?;
    app.idle_standbys()?;
    prune(worker)?;
    let copy = app.idle_standbys()?.remove(0);
    let found = settings(&copy)?;
    ensure!(copy.id != original.id && found == deployed, "{deployed}\nbecame\n{found}");
    ensure!(worker.docker(&["volume", "ls", "-q"])?.lines().count() == 1, "a volume has leaked");
    fleet.is_up_to_date(1, &stack)?;

    worker.docker(&["network", "prune", "--force"])?;
    app.runs(1, 0)?[0].docker(&["rm", "--force"])?;
    app.runs(0, 1)?;
    app.has_ready(1)?;
    fleet.has("app", &[0, 1])?;
    fleet.overlayd(1, &["down"])?.ok()?;
    eventually_empty("the saved secret is deleted", TIMEOUT, || saved_files(worker.host, "*.json"))
}

/// Each host has the registry's layer with another compression, so its pull skips the blob.
pub(super) fn incomplete_image(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start_with(lab, containerd)?;
    let registry = Registry::new(lab)?;
    let _servers = [registry.serve(lab.host(1))?, registry.serve(lab.host(2))?];
    registry.publish("v1", &[NATIVE])?;
    let layer = lab.directory().join("registry/layer.tar");
    for engine in &fleet.engines {
        engine.docker(&["import", &layer.to_string_lossy(), "ovt-base"])?;
    }
    let stack = format!(
        "services:\n  app: {{<<: *idle, image: '{}', pull_policy: missing, deploy: *quick, \
         x-overlayd: {{failover: true}}}}",
        Registry::IMAGE
    );
    fleet.up(&with_anchors(&stack))?.ok()?;
    let app = Service::new(&fleet, "app");
    let original = app.idle_standbys()?.remove(0);
    let host = original.engine.host;
    host.expect_problem_text("lacks the blobs", TIMEOUT)?;
    ensure!(saved_files(host, "*.tar")?.is_empty(), "an archive without layers was kept");

    original.engine.docker(&["container", "prune", "--force"])?;
    ensure!(app.idle_standbys()?[0].id != original.id, "the standby was not pruned");
    Ok(())
}

/// Neither an outdated record nor a forged one brings a removed container back.
pub(super) fn removals_last(lab: &Lab) -> Result<()> {
    let fleet = fleet_with_one_manager(lab)?;
    let app = Service::new(&fleet, "app");
    let worker = &fleet.engines[1];
    fleet.up(&with_anchors(WORKER))?.ok()?;
    let old = app.idle_standbys()?.remove(0);
    fleet.up(&with_anchors(WORKER).replace("hunter2", "hunter3"))?.ok()?;
    let current = app.idle_standbys()?.remove(0);
    let deployed = settings(&current)?;
    let other = worker.docker(&["create", "--privileged", "image", "true"])?;
    write_record(lab.host(1), 1, &[&old.id, &other[..12], &current.id], &[])?;
    app.reports(&["missing", "missing", "idle"])?;
    prune(worker)?;
    eventually("the deployed standby is back", TIMEOUT, || fleet.has("app", &[1, 1]))?;
    eventually("it has its settings", TIMEOUT, || {
        ensure!(settings(&app.containers()?[1])? == deployed);
        Ok(())
    })?;
    app.reports(&["missing", "missing", "idle"])?;
    ensure!(worker.docker(&["ps", "-aq"])?.lines().count() == 1, "another container is back");

    worker.host.kill_agent()?;
    lab.host(1).expect_problem("failover_at_risk", true)?;
    app.reports(&["unavailable"; 3])?;
    fleet.overlayd(1, &["down"])?.explains(1, &["hosts that are down"])?;
    prune(worker)?;
    worker.host.start_agent(&[])?;
    eventually_empty("nothing stays saved", TIMEOUT, || saved_files(worker.host, "*"))?;
    ensure!(worker.docker(&["ps", "-aq"])?.is_empty(), "a removed container is back");
    Ok(())
}

const DATABASES: &str = "
services:
  db: &db
    <<: *idle
    restart: unless-stopped
    deploy: *quick
    volumes: [/data, {type: bind, source: DISK, target: /late, bind: {create_host_path: false}}]
  lost: *db
  stopped: *db
";

/// An operator prunes while Docker has given up on the databases, as after a full disk.
pub(super) fn failed_replicas(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let engine = &fleet.engines[0];
    let disk = lab.directory().join("disk");
    fs::create_dir(&disk)?;
    fleet.up(&with_anchors(DATABASES).replace("DISK", &disk.to_string_lossy()))?.ok()?;
    let replica = |name| anyhow::Ok(Service::new(&fleet, name).runs(1, 0)?.remove(0));
    let [db, lost, stopped] = [replica("db")?, replica("lost")?, replica("stopped")?];
    db.exec("echo row >/data/table")?;
    let volume = lost.docker(&["inspect", "--format", "{{range .Mounts}}{{.Name}}{{end}}"])?;
    stopped.docker(&["stop"])?;
    fs::remove_dir(&disk)?;
    [&db, &lost].into_iter().try_for_each(super::failed_starts::crash)?;
    eventually("the agent has seen both failures", TIMEOUT, || {
        ensure!(saved_files(engine.host, "*.start")?.lines().count() == 2);
        ensure!(!saved_files(engine.host, "*.tar")?.is_empty());
        Ok(())
    })?;

    engine.host.kill_agent()?;
    ensure!(prune(engine)?.contains("Deleted Images"), "the image is in use");
    engine.docker(&["volume", "rm", &volume])?;
    fs::create_dir(&disk)?;
    engine.host.start_agent(&[])?;
    let copy = replica("db")?;
    ensure!(copy.exec("busybox cat /data/table")? == "row");
    ensure!(copy.field("HostConfig.RestartPolicy.Name")? == "unless-stopped");
    Service::new(&fleet, "db").has_ready(1)?;
    ensure!(engine.host.agent_log()?.contains(&format!("volume {volume} is missing")));
    fleet.has("lost", &[0])?;
    fleet.has("stopped", &[0])
}

const SIDECAR: &str = "
services:
  db:
    <<: *idle
    restart: unless-stopped
    deploy: *quick
    volumes: [{type: bind, source: DISK, target: /late, bind: {create_host_path: false}}]
  exporter:
    <<: *idle
    restart: unless-stopped
    deploy: *quick
    network_mode: service:db
";

/// The owner's start is retried, first in the same container and then in a copy.
pub(super) fn sidecars(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let engine = &fleet.engines[0];
    let disk = lab.directory().join("disk");
    fs::create_dir(&disk)?;
    let stack = with_anchors(SIDECAR).replace("DISK", &disk.to_string_lossy());
    fleet.up(&stack)?.ok()?;
    let replica = |name| anyhow::Ok(Service::new(&fleet, name).runs(1, 0)?.remove(0));
    let namespace = |name| replica(name)?.exec("busybox readlink /proc/self/ns/net");
    let await_marks = |count: usize| {
        eventually(&format!("{count} replicas await a start"), TIMEOUT, || {
            ensure!(saved_files(engine.host, "*.start")?.lines().count() == count);
            Ok(())
        })
    };
    for is_pruned in [false, true] {
        fs::remove_dir(&disk)?;
        super::failed_starts::crash(&replica("db")?)?;
        await_marks(1)?;
        if is_pruned {
            ensure!(prune(engine)?.contains("Deleted Containers"), "the owner stays");
        }
        fs::create_dir(&disk)?;
        eventually("the sidecar is in its owner's namespace", TIMEOUT, || {
            ensure!(namespace("db")? == namespace("exporter")?);
            Ok(())
        })?;
        await_marks(0)?;
    }
    fleet.has("exporter", &[1])?;
    fleet.is_up_to_date(1, &stack)?;
    Ok(())
}

const IPC_SIDECAR: &str = "
services:
  db:
    <<: *idle
    restart: unless-stopped
    deploy: *quick
    ipc: shareable
    volumes: [{type: bind, source: DISK, target: /late, bind: {create_host_path: false}}]
  web:
    <<: *web
    restart: unless-stopped
    ipc: service:db
    x-overlayd: {restart_unhealthy: true}
";

/// This sidecar has its own endpoint, which serves while the owner is down.
pub(super) fn ipc_sidecar(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let disk = lab.directory().join("disk");
    fs::create_dir(&disk)?;
    fleet.up(&with_anchors(IPC_SIDECAR).replace("DISK", &disk.to_string_lossy()))?.ok()?;
    let replica = |name| anyhow::Ok(Service::new(&fleet, name).runs(1, 0)?.remove(0));
    let namespace = |name| replica(name)?.exec("busybox readlink /proc/self/ns/ipc");
    let owner = replica("db")?;
    let mark = lab.host(1).data_dir().join(format!("pending/{}.sidecars", owner.field("Id")?));
    fs::remove_dir(&disk)?;
    super::failed_starts::crash(&owner)?;
    eventually("the owner is marked before it runs", TIMEOUT, || {
        lab.host(1).exec(&["test", "-e", &mark.to_string_lossy()]).map(drop)
    })?;
    fs::create_dir(&disk)?;
    eventually("the sidecar was drained and has followed its owner", TIMEOUT, || {
        ensure!(namespace("db")? == namespace("web")?);
        let events = fleet.overlayd(1, &["events", "--since", "1h", "--json"])?.ok()?;
        ensure!(events.contains(r#""drained""#), "{events}");
        ensure!(events.contains("its owner has restarted, service shop_web"), "{events}");
        Ok(())
    })
}

fn saved_files(host: &Host, pattern: &str) -> Result<String> {
    let directory = host.data_dir().join("containers");
    host.exec(&["find", &directory.to_string_lossy(), "-type", "f", "-name", pattern])
}

/// What a copy has in common with its original.
fn settings(container: &Container<'_>) -> Result<Value> {
    let text = container.docker(&["inspect", "--format", "{{json .}}"])?;
    let mut all: Value = serde_json::from_str(&text.replace(&container.id, "ID"))?;
    // These two are names in one, and IDs in the other.
    all["Config"]["Image"] = Value::Null;
    all["HostConfig"]["NetworkMode"] = Value::Null;
    for label in ["io.overlayd.image", "io.overlayd.recreated-from"] {
        all["Config"]["Labels"][label] = Value::Null;
    }
    for (section, key) in [("Config", "Entrypoint"), ("HostConfig", "VolumesFrom")] {
        if all[section][key] == json!([]) {
            all[section][key] = Value::Null;
        }
    }
    let networks = all["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
    let aliases: Value = networks.map(|(name, own)| json!([name, own["Aliases"]])).collect();
    Ok(json!([all["Name"], all["Image"], all["Config"], all["HostConfig"], aliases]))
}
