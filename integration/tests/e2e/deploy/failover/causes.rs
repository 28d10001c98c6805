//! Replicas that are missing on a live host, and standbys that have faults of their own.

use anyhow::{Context, Result, ensure};
use integration::{Internet, Lab, Registry, eventually};

use super::service::{Container, Service, load_on, with_anchors};
use crate::deploy::fleet::Fleet;
use crate::deploy::images::NATIVE;
use crate::deploy::under_load::gets_only;
use crate::docker::TIMEOUT;

const TWO_STANDBYS: &str = r#"
services:
  web:
    <<: *web
    ports: ["80:80"]
    networks: {default: {aliases: [store]}}
    x-overlayd: {failover: {standbys: 2, delay: 5s}}
"#;

pub(super) fn unusable_standbys(lab: &Lab) -> Result<()> {
    let (fleet, h1, stack) = (Fleet::start(lab)?, lab.host(1), with_anchors(TWO_STANDBYS));
    fleet.up(&stack)?.ok()?;
    let web = Service::new(&fleet, "web");

    let standbys = web.idle_standbys()?;
    super::prunes::delete_saved_settings(standbys[0].engine.host)?;
    standbys[0].engine.docker(&["system", "prune", "--force"])?;
    h1.expect_problem("standby_missing", true)?;
    web.runs(1, 0)?[0].docker(&["rm", "--force"])?;
    web.reports(&["missing", "running"])?;
    let load = load_on(lab, &[1], &standbys[1..])?;
    fleet.up(&stack)?.ok()?;
    web.reports(&["idle", "idle"])?;
    h1.expect_problem("standby_missing", false)?;
    let replica = web.runs(1, 0)?.remove(0);
    gets_only(&load, &replica.id)?;
    drop(load);

    // Docker cannot execute the command of the first standby.
    let standbys = web.idle_standbys()?;
    standbys[0].put_empty_file("/bin/busybox")?;
    replica.docker(&["stop"])?;
    web.reports(&["failed", "running"])?;
    h1.expect_problem("standby_failed", true)?;
    let load = load_on(lab, &[1], &standbys[1..])?;
    replica.docker(&["start"])?;
    web.runs(1, 0)?;
    gets_only(&load, &replica.id)?;
    drop(load);

    // A container that has run refers to its network by ID.
    let pruned = standbys[1].engine.docker(&["network", "prune", "--force"])?;
    ensure!(pruned.contains("shop_default"), "{pruned}");
    replica.docker(&["stop"])?;
    load_on(lab, &[1], &standbys[1..]).context("after the network was pruned")?;
    let aliases = standbys[1].field("NetworkSettings.Networks.shop_default.Aliases")?;
    ensure!(aliases.contains("store"), "{aliases}");
    Ok(())
}

const RESTRICTED: &str = r#"
services:
  web:
    <<: *unchecked
    image: IMAGE
    pull_policy: always
    ports: ["80:80"]
    deploy: {<<: *quick, replicas: 2}
    x-overlayd: {failover: {delay: 5s}, allow_from: [allowed], allow_to: ["allowed.test:80"]}
  allowed: {<<: *idle, deploy: *quick}
  denied: {<<: *idle, deploy: *quick}
networks:
  default: {driver_opts: {encrypted: "true"}}
"#;

/// The standby has no registry and no health check, and its agent is killed while it starts.
pub(super) fn dead_daemon(lab: &Lab) -> Result<()> {
    let _internet = Internet::start(lab, "allowed.test A 203.0.113.1\ndenied.test A 203.0.113.2")?;
    let (fleet, registry) = (Fleet::start(lab)?, Registry::new(lab)?);
    registry.publish("v1", &[NATIVE])?;
    let servers = lab.hosts().iter().map(|host| registry.serve(host));
    let servers = servers.collect::<Result<Vec<_>>>()?;
    fleet.up(&with_anchors(RESTRICTED).replace("IMAGE", Registry::IMAGE))?.ok()?;
    drop(servers);
    let web = Service::new(&fleet, "web");
    let (replicas, standby) = (web.runs(2, 0)?, web.idle_standbys()?.remove(0));
    standby.put_empty_file("/hold")?;

    let (survivor, victim) = (&replicas[0], &replicas[1]);
    let pid = victim.field("State.Pid")?;
    victim.put_empty_file("/hold")?;
    victim.engine.kill()?;
    web.runs(1, 1)?;
    victim.engine.host.exec(&["kill", "-KILL", &pid])?;
    let load = load_on(lab, &[1, 2, 3], &replicas[..1])?;
    let started = standby.field("State.StartedAt")?;
    standby.engine.host.kill_agent()?;
    gets_only(&load, &survivor.id).context("without the standby's agent")?;
    standby.engine.host.start_agent(&[])?;
    lab.converged()?;
    gets_only(&load, &survivor.id).context("before the standby listens")?;
    standby.exec("busybox rm /hold")?;
    load_on(lab, &[1, 2, 3], &web.runs(1, 1)?)?;
    is_restricted(&fleet, &standby)?;
    ensure!(standby.field("State.StartedAt")? == started, "the new agent restarted the standby");
    drain_and_restart_agent(lab, &standby)?;
    // Each call lasts at least half a second, which gives a wrong agent time to undo the drain.
    (0..20).try_for_each(|_| gets_only(&load, &survivor.id)).context("after the drain")?;

    victim.engine.daemon()?;
    eventually("the returned replica is held until it listens", TIMEOUT, || {
        let backends = lab.host(1).json(&["service", "ps", "shop_web"])?.to_string();
        ensure!(backends.contains(r#""health":"starting""#), "{backends}");
        Ok(())
    })?;
    victim.exec("busybox rm /hold")?;
    load_on(lab, &[1, 2, 3], &web.runs(2, 0)?)?;
    load.has_lost_nothing().map(drop)
}

/// Drains a standby that is needed, and restarts its agent.
fn drain_and_restart_agent(lab: &Lab, standby: &Container) -> Result<()> {
    let host = standby.engine.host;
    host.overlayd(&["service", "drain", "shop_web", &standby.id])?.ok()?;
    host.kill_agent()?;
    host.start_agent(&[])?;
    lab.all_alive()?;
    lab.converged()
}

fn is_restricted(fleet: &Fleet<'_>, standby: &Container) -> Result<()> {
    let probe =
        |target: &str| format!("curl -so /dev/null -m 5 {target} && echo open || echo shut");
    // The target of a published port is open to all clients.
    standby.exec("httpd -p 81 -h /tmp")?;
    let address = standby.field("NetworkSettings.Networks.shop_default.IPAddress")?;
    let inbound = probe(&format!("{address}:81"));
    eventually("the listed connections work", TIMEOUT, || {
        ensure!(fleet.exec(1, "allowed", &inbound)? == "open");
        ensure!(standby.exec(&probe("allowed.test"))? == "open");
        Ok(())
    })?;
    ensure!(fleet.exec(1, "denied", &inbound)? == "shut", "allow_from does not apply");
    ensure!(fleet.exec(1, "denied", &probe("203.0.113.2"))? == "open", "the server is down");
    ensure!(standby.exec(&probe("203.0.113.2"))? == "shut", "allow_to does not apply");
    Ok(())
}
