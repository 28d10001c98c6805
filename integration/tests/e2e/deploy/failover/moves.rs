//! Replicas that `up` moves off a dead or drained host.

use anyhow::{Context, Result, ensure};
use integration::{Lab, eventually};

use super::service::{Service, fleet_with_one_manager, load_on, sees_node, with_anchors};
use crate::deploy::fleet::Fleet;
use crate::deploy::under_load::gets_only;
use crate::docker::TIMEOUT;

const WORKERS: &str = "
services:
  worker: &worker
    <<: *idle
    deploy: {<<: *quick, placement: {constraints: [node.hostname == h2]}}
  cache: {<<: *worker, volumes: [/cache], x-overlayd: {disposable: [/cache]}}
  store: {<<: *worker, volumes: ['data:/data']}
volumes: {data: {}}
";

pub(super) fn replaced_worker(lab: &Lab) -> Result<()> {
    let (fleet, stack) = (fleet_with_one_manager(lab)?, with_anchors(WORKERS));
    let [worker, cache, store] =
        ["worker", "cache", "store"].map(|name| Service::new(&fleet, name));
    let engine = &fleet.engines[1];
    for is_clean in [false, true] {
        // In the second round, the earlier replacement must not stop the new containers.
        fleet.up(&stack)?.ok()?;
        fleet.has("worker", &[0, 1])?;
        let replaced = [worker.runs(1, 0)?, cache.runs(1, 0)?].concat();
        if is_clean { lab.shut_down(engine) } else { lab.power_off(engine) }?;
        sees_node(lab.host(1), "h2", "down")?;
        let anywhere = stack.replace("node.hostname == h2", "");
        fleet.up(&anywhere)?.explains(1, &["store", "h2", "has data in"])?;

        lab.boot(engine)?;
        for container in replaced {
            eventually("the replaced container is stopped permanently", TIMEOUT, || {
                ensure!(container.field("HostConfig.RestartPolicy.Name")? == "no");
                ensure!(container.field("State.Status")? == "exited");
                Ok(())
            })
            .with_context(|| format!("after a clean shutdown: {is_clean}"))?;
        }
        lab.all_alive()?;
        lab.converged()?;
        for (service, node) in [(&worker, "h1"), (&cache, "h1"), (&store, "h2")] {
            let container = service.runs(1, 0)?.remove(0);
            ensure!(container.node() == node);
            ensure!(container.field("HostConfig.RestartPolicy.Name")? != "no");
        }
    }
    Ok(())
}

/// A drain does not wait for the delay of `web`.
const DRAINED: &str = r#"
services:
  web: {<<: *web, ports: ["80:80"], x-overlayd: {failover: {delay: 1h}}}
  worker: {<<: *idle, image: exposing, deploy: *quick, x-overlayd: {failover: {delay: 5s}}}
  fixed: {<<: *idle, deploy: *quick}
"#;

pub(super) fn drain(lab: &Lab) -> Result<()> {
    let (fleet, stack) = (Fleet::start(lab)?, with_anchors(DRAINED));
    // The worker has a server's image, but does not listen.
    let docker = |args: &[&str]| fleet.engines[0].docker(args);
    docker(&["create", "--name", "ovt-base", "--network", "none", "image", "true"])?;
    docker(&["commit", "--change", "EXPOSE 3000", "ovt-base", "exposing"])?;
    let [web, worker, fixed] = ["web", "worker", "fixed"].map(|name| Service::new(&fleet, name));
    fleet.up(&stack)?.ok()?;
    let (standbys, unused) = (web.idle_standbys()?, worker.idle_standbys()?.remove(0));
    let staying = fixed.runs(1, 0)?.remove(0);

    fleet.overlayd(1, &["node", "drain", "h1"])?.ok()?;
    let load = load_on(lab, &[2, 3], &standbys)?;
    web.runs(1, 1)?;
    // The clients' pauses make this last at least twice the delay of `worker`.
    while load.requests() < 800 {
        gets_only(&load, &standbys[0].id)?;
    }
    ensure!(unused.field("State.Status")? == "created", "the background worker ran twice");

    // The second run has nothing left to move.
    for _ in 0..2 {
        let run = fleet.up(&stack)?;
        let output = format!("{}{}", run.stderr, run.stdout);
        let mut about_fixed = output.lines().filter(|line| line.contains("fixed"));
        ensure!(about_fixed.clone().any(|line| line.contains("drained")), "{run}");
        ensure!(!about_fixed.any(|line| line.contains("up to date")), "{run}");
        ensure!(!output.contains("shop is up to date"), "{run}");
        run.ok()?;
        for service in [&web, &worker] {
            let containers = [service.runs(1, 0)?, service.idle_standbys()?].concat();
            ensure!(containers.iter().all(|container| container.node() != "h1"), "{output}");
        }
    }
    ensure!(fixed.runs(1, 0)?[0].id == staying.id, "a service without failover was moved");
    gets_only(&load, &web.runs(1, 0)?[0].id)
}

pub(super) fn second_host(lab: &Lab) -> Result<()> {
    let fleet = Fleet::without_agents(lab, |host| integration::Engine::start(host))?;
    let first = lab.host(1);
    lab.hosts().iter().try_for_each(|host| host.start_agent(&[]))?;
    first.overlayd(&["init"])?.ok()?;
    let file = "services: {app: {image: image, command: [sleep, '3600'], stop_signal: SIGKILL}}";
    crate::services::write(first, "stack.yml", file)?;
    let deploy = ["stack", "deploy", "--resolve-image", "never", "-c", "stack.yml", "shop"];
    fleet.overlayd(1, &deploy)?.ok()?;
    first.expect_problem("failover_at_risk", false)?;

    lab.host(2).join(first)?;
    first.expect_problem("failover_at_risk", true)?;
    fleet.overlayd(1, &["stack", "rebalance", "shop"])?.ok()?;
    Service::new(&fleet, "app").idle_standbys()?;
    first.expect_problem("failover_at_risk", false)?;

    first.add_program("ssh", "echo 'Permission denied (publickey).' >&2; exit 255")?;
    let listed = fleet.overlayd(1, &["stack", "ps", "--no-trunc", "shop"])?.stdout;
    anyhow::ensure!(listed.contains("cannot query the host"), "{listed}");
    Ok(())
}
