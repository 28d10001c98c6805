//! `overlayd service restart`.

use anyhow::{Result, ensure};
use integration::{HttpLoad, Lab, Scenario, eventually};

use crate::deploy::fleet::{Fleet, RUN, SITE};
use crate::deploy::scenario;
use crate::deploy::under_load::gets_only;
use crate::discovery_traefik::addresses;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::restart::loses_no_request", 2, under_load).full_tier(),
        scenario("stack::restart::covers_sidecars_and_standbys", 2, companions).full_tier(),
    ]
}

/// It has no health check, and listens only 1.5 s after its start.
const SLOW: &str = r#"
services:
  Web:
    <<: *idle
    command: [sh, -c, 'sleep 1.5 && echo one >/tmp/index.html && exec httpd -f -h /tmp']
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
