//! `restart_unhealthy`.

use anyhow::{Context, Result, ensure};
use integration::{Internet, Lab, eventually, eventually_equals};
use serde_json::Value;

use super::service::{Service, with_anchors};
use crate::deploy::fleet::Fleet;
use crate::docker::TIMEOUT;

/// A container is unhealthy from the creation of `/sick` until its next start.
const CURABLE: &str = "
services:
  plain: &plain
    <<: *idle
    command: [sh, -c, 'busybox rm -f /sick; exec sleep 3600']
    expose: [80]
    healthcheck: {test: 'test ! -e /sick', interval: 2s, retries: 1}
    deploy: *quick
  cured:
    <<: *plain
    x-overlayd: {restart_unhealthy: true, drain: 2s}
";

pub(super) fn unhealthy(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(&with_anchors(CURABLE))?.ok()?;
    let service = Service::new(&fleet, "cured");
    let cured = service.runs(1, 0)?.remove(0);
    let plain = Service::new(&fleet, "plain").runs(1, 0)?.remove(0);
    let starts = [plain.field("State.StartedAt")?, cured.field("State.StartedAt")?];
    for container in [&plain, &cured] {
        container.exec(": >/sick")?;
        eventually_equals("the container is unhealthy", TIMEOUT, "unhealthy", || {
            container.field("State.Health.Status")
        })?;
    }
    eventually("the container has restarted", TIMEOUT, || {
        ensure!(cured.field("State.StartedAt")? != starts[1]);
        Ok(())
    })?;
    service.has_ready(1)?;
    ensure!(plain.field("State.StartedAt")? == starts[0], "a container without the key restarted");
    ensure!(plain.field("State.Status")? == "running", "a container without the key stopped");

    let events = fleet.overlayd(1, &["events", "--since", "1h", "--json"])?.ok()?;
    let drain = events.lines().find(|line| line.contains(r#""drained""#) && line.contains("cured"));
    let drain: Value = serde_json::from_str(drain.with_context(|| format!("no drain: {events}"))?)?;
    let drained_ms = drain["at_unix_ms"].as_u64().context("the event has no time")?;
    let exited = lab.host(1).exec(&["date", "+%s%3N", "-d", &cured.field("State.FinishedAt")?])?;
    let exited_ms: u64 = exited.trim().parse()?;
    // A stop also drains, so the order alone would prove nothing.
    ensure!(drained_ms + 1000 < exited_ms, "drained at {drained_ms}, exited at {exited_ms}");
    Ok(())
}

/// The container's service is removed, its start fails for a while, and its agent is killed.
pub(super) fn interrupted(lab: &Lab) -> Result<()> {
    let _internet = Internet::start(lab, "denied.test A 203.0.113.1")?;
    let (fleet, h1) = (Fleet::start(lab)?, lab.host(1));
    fleet.up(&with_anchors(CURABLE).replace("drain: 2s", "allow_to: []"))?.ok()?;
    let cured = Service::new(&fleet, "cured").runs(1, 0)?.remove(0);
    fleet.overlayd(1, &["service", "rm", "shop_cured"])?.ok()?;
    let busybox = format!("{}:/bin/busybox", cured.id);
    cured.engine.docker(&["cp", &busybox, "busybox"])?;
    cured.exec("busybox rm /bin/busybox")?;
    // The back-off between them outlasts the retained list of a container that has stopped.
    eventually("two starts have failed", TIMEOUT, || {
        ensure!(h1.agent_log()?.matches("cannot restart an unhealthy container").count() >= 2);
        Ok(())
    })?;
    h1.kill_agent()?;
    cured.engine.docker(&["cp", "busybox", &busybox])?;
    ensure!(cured.field("State.Status")? == "exited");
    h1.start_agent(&[])?;

    let probe = "curl -so /dev/null -m 5 203.0.113.1 && echo open || echo denied";
    let outbound = eventually("the new agent starts the container", TIMEOUT, || cured.exec(probe))?;
    ensure!(outbound == "denied", "the restart lifted the retained allow_to");
    ensure!(fleet.exec(1, "plain", probe)? == "open", "the server is down");
    Ok(())
}

pub(super) fn full_disk(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    h1.give_disk()?;
    let fleet = Fleet::start(lab)?;
    fleet.up(&with_anchors(CURABLE))?.ok()?;
    let service = Service::new(&fleet, "cured");
    let cured = service.runs(1, 0)?.remove(0);
    h1.fill_disk()?;
    cured.exec(": >/sick")?;
    eventually("the restart has failed", TIMEOUT, || {
        ensure!(h1.agent_log()?.contains("cannot restart an unhealthy container"));
        Ok(())
    })?;
    ensure!(cured.field("State.Status")? == "running", "it was stopped, but cannot be started");
    h1.free_disk()?;
    eventually("the container has restarted", TIMEOUT, || cured.exec("test ! -e /sick"))?;
    service.has_ready(1)
}

/// The container's network is pruned between its stop and its start.
pub(super) fn static_address(lab: &Lab) -> Result<()> {
    const FIXED: &str = "    networks: {own: {ipv4_address: 10.77.0.77}}
networks:
  own: {ipam: {config: [{subnet: 10.77.0.0/24}]}}
";
    let fleet = Fleet::start(lab)?;
    fleet.up(&(with_anchors(CURABLE) + FIXED))?.ok()?;
    let service = Service::new(&fleet, "cured");
    let cured = service.runs(1, 0)?.remove(0);
    let busybox = format!("{}:/bin/busybox", cured.id);
    cured.engine.docker(&["cp", &busybox, "busybox"])?;
    cured.exec("busybox rm /bin/busybox")?;
    eventually("the network is pruned", TIMEOUT, || {
        ensure!(cured.engine.docker(&["network", "prune", "--force"])?.contains("shop_own"));
        Ok(())
    })?;
    cured.engine.docker(&["cp", "busybox", &busybox])?;
    service.runs(1, 0)?;
    // A dynamic address can be the same, so the address alone would prove nothing.
    let requested = cured.field("NetworkSettings.Networks.shop_own.IPAMConfig")?;
    ensure!(requested.contains("10.77.0.77"), "it requests {requested}");
    Ok(())
}
