//! `overlayd service restart`.

use anyhow::{Result, ensure};
use integration::{HttpLoad, Lab, Scenario, eventually, eventually_equals};

use crate::deploy::fleet::{Fleet, RUN, SITE};
use crate::deploy::scenario;
use crate::deploy::under_load::gets_only;
use crate::discovery_traefik::addresses;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::restart::loses_no_request", 2, under_load).full_tier(),
        scenario("stack::restart::is_killed_and_stops_at_a_failure", 2, failures).full_tier(),
        scenario("stack::restart::covers_sidecars_and_standbys", 2, companions).full_tier(),
    ]
}

/// It has no health check, and listens only 1.5 s after its start.
const SLOW: &str = r#"
services:
  Web:
    <<: *idle
    command: [sh, -c, 'test ! -e /broken && sleep 1.5 && echo one >/tmp/index.html && exec httpd -f -h /tmp']
    ports: ["80:80"]
    deploy: {replicas: 2, update_config: {monitor: 2s}}
"#;

/// The time at which each container of a service last started, in the order of the hosts.
fn starts(fleet: &Fleet<'_>, service: &str) -> Result<Vec<String>> {
    let hosts = fleet.engines.iter().zip(fleet.containers(service)?);
    let containers = hosts.flat_map(|(engine, ids)| ids.into_iter().map(move |id| (engine, id)));
    containers
        .map(|(engine, id)| engine.docker(&["inspect", "-f", "{{.State.StartedAt}}", &id]))
        .collect()
}

fn count_restarts(fleet: &Fleet<'_>, service: &str, before: &[String]) -> Result<usize> {
    Ok(starts(fleet, service)?.iter().filter(|time| !before.contains(time)).count())
}

fn await_listeners(fleet: &Fleet<'_>) -> Result<()> {
    let script = "until busybox wget -qO- 127.0.0.1; do sleep 0.1; done";
    [1, 2].into_iter().try_for_each(|host| fleet.exec(host, "Web", script).map(drop))
}

fn is_settled(lab: &Lab, ready: usize) -> Result<()> {
    eventually("nothing is held or drained", RUN, || {
        let web = lab.host(1).json(&["service", "inspect", "shop_web"])?;
        ensure!(web["ready"] == ready && web["weights"][0].is_null(), "{web}");
        Ok(())
    })
}

fn under_load(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(SLOW)?.ok()?;
    await_listeners(&fleet)?;
    let (ids, before) = (fleet.containers("Web")?, starts(&fleet, "Web")?);
    let load = HttpLoad::without_keep_alive(lab.fabric(), &addresses(lab)?, SITE);
    fleet.overlayd(2, &["service", "restart", "shop_web"])?.ok()?;
    gets_only(&load, "one")?;
    ensure!(count_restarts(&fleet, "Web", &before)? == 2 && fleet.containers("Web")? == ids);
    is_settled(lab, 2)
}

fn failures(lab: &Lab) -> Result<()> {
    let (fleet, restart) = (Fleet::start(lab)?, ["service", "restart", "web"]);
    let stack = format!("{SLOW}    x-overlayd: {{allow_to: [], sources: [192.0.2.0/24]}}");
    fleet.up(&stack)?.ok()?;
    await_listeners(&fleet)?;
    for recovery in [&["up"][..], &restart] {
        let mut killed = lab.host(1).spawn(&restart)?;
        killed.until("a drain", RUN, |output| output.find("drained"))?;
        drop(killed);
        eventually("the lock is free", RUN, || fleet.overlayd(1, recovery)?.ok())?;
        is_settled(lab, 2)?;
    }
    fleet.is_up_to_date(1, &stack)?;

    let before = starts(&fleet, "Web")?;
    fleet.exec(1, "Web", ": >/broken")?;
    fleet.overlayd(1, &restart)?.explains(1, &["was stopped", "on h1 exited"])?;
    ensure!(starts(&fleet, "Web")?[1] == before[1], "the last working replica was restarted");
    is_settled(lab, 1)?;

    fleet.overlayd(2, &["service", "restart", "web", "--skip-host", "h1"])?.ok()?;
    lab.host(1).kill_agent()?;
    eventually_equals("h1 is down", RUN, "agent-lost", || {
        Ok(lab.host(2).json(&["node", "inspect", "h1"])?["state"].take())
    })?;
    fleet.overlayd(2, &restart)?.explains(1, &["ready", "not on hosts that are down: h1"])
}

const COMPANIONS: &str = r#"
services:
  owner: *server
  sidecar: {<<: *idle, network_mode: "service:owner"}
  web:
    <<: *server
    expose: [80]
    x-overlayd: {failover: {delay: 5s}}
"#;

fn companions(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(COMPANIONS)?.ok()?;
    let before = starts(&fleet, "web")?;
    // Each container stays stopped for longer than the failover's delay.
    fleet.intercept_docker(1, r#"[ "$1" != restart ] || { "$0" stop "$2"; sleep 8; }"#)?;
    fleet.overlayd(1, &["service", "restart", "owner", "web"])?.ok()?;
    fleet.exec(1, "sidecar", "busybox wget -qO- 127.0.0.1")?;
    ensure!(count_restarts(&fleet, "web", &before)? == 1, "a standby has started");

    fleet.engines[0].docker(&["rm", "--force", &fleet.containers("web")?[0][0]])?;
    eventually("the standby runs", RUN, || fleet.exec(2, "web", "true"))?;
    let before = starts(&fleet, "web")?;
    fleet.overlayd(1, &["service", "restart", "web"])?.ok()?;
    ensure!(count_restarts(&fleet, "web", &before)? == 1, "the standby has not restarted");
    is_settled(lab, 1)
}
