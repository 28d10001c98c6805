//! The host of the only manager loses power and returns, under steady requests through Traefik.

use anyhow::{Context, Result, ensure};
use integration::{Host, HttpLoad, Lab, Traefik, eventually};

use super::service::{Service, fleet_with_one_manager, is_served_by, with_anchors};
use crate::discovery_traefik::addresses;
use crate::docker::TIMEOUT;

/// Only host 1 has an endpoint on `back`, so the standby of `one` needs a range in advance.
const STACK: &str = r#"
x-traefik: &traefik TRAEFIK
services:
  proxy:
    <<: *traefik
    pull_policy: never
    deploy: {<<: *quick, placement: {constraints: [node.hostname == h2]}}
  one:
    <<: *web
    expose: [80]
    networks: [default, back]
    labels: ["traefik.http.routers.one.rule=Host(`one`)"]
    deploy: {<<: *quick, replicas: 1}
    x-overlayd: {failover: true}
  three:
    <<: *web
    expose: [80]
    labels: ["traefik.http.routers.three.rule=Host(`three`)"]
    deploy: {<<: *quick, replicas: 3}
    x-overlayd: {failover: true}
networks:
  default: {x-overlayd: {discovery: true}}
  back: {}
"#;

const REPLICAS: [(&str, usize); 2] = [("one", 1), ("three", 3)];

pub(super) fn outage_and_return(lab: &Lab) -> Result<()> {
    let (fleet, h3) = (fleet_with_one_manager(lab)?, lab.host(3));
    // Each lab host has its own run directory, and `up` would expand the variable on host 1.
    let proxy = Traefik::compose_service("shop_default")?
        .replace("${OVERLAYD_RUN_DIR}", &lab.host(2).run_dir().to_string_lossy());
    let stack = with_anchors(STACK).replace("TRAEFIK", &proxy);
    fleet.up(&stack)?.ok()?;
    let entry = addresses(lab)?[2];
    let serve_with_standbys = |standbys| {
        REPLICAS.into_iter().try_for_each(|(name, replicas)| {
            let service = Service::new(&fleet, name);
            let running = service.runs(replicas - standbys, standbys)?;
            service.has_ready(replicas)?;
            is_served_by(lab, entry, name, &running)
        })
    };
    let start_loads = || REPLICAS.map(|(site, _)| HttpLoad::start(lab.fabric(), &[entry], site));
    serve_with_standbys(0)?;
    let mut on_back = h3.list(&["endpoint", "ls"])?;
    on_back.retain(|endpoint| endpoint["network"] == "shop_back");
    ensure!(on_back.iter().map(|endpoint| &endpoint["node"]).eq(["h1"]), "{on_back:?}");

    let interrupted = start_loads();
    lab.power_off(&fleet.engines[0])?;
    serve_with_standbys(1)?;
    drop(interrupted);
    let loads = start_loads();
    shows_the_failover(h3)?;

    lab.boot_without_docker(&fleet.engines[0])?;
    is_back_without_endpoints(lab)?;
    for load in &loads {
        load.has_lost_nothing().context("before Docker started")?;
    }
    fleet.engines[0].daemon()?;
    serve_with_standbys(0)?;
    for ((name, _), load) in REPLICAS.into_iter().zip(loads) {
        Service::new(&fleet, name).idle_standbys()?;
        load.has_lost_nothing().context(name)?;
    }
    h3.expect_problem("failover_active", false)?;
    h3.expect_problem("failover_at_risk", false)?;
    fleet.is_up_to_date(1, &stack)
}

/// Waits until the proxy's host uses its tunnel to host 1, and lists no endpoint from before the
/// power failure.
fn is_back_without_endpoints(lab: &Lab) -> Result<()> {
    eventually("h1 is reachable, and has no endpoint", TIMEOUT, || {
        let endpoints = lab.host(2).list(&["endpoint", "ls"])?;
        ensure!(endpoints.iter().all(|endpoint| endpoint["node"] != "h1"), "{endpoints:?}");
        ensure!(lab.host(2).agent_log()?.contains("reachable again through this tunnel peer=h1"));
        Ok(())
    })
}

fn shows_the_failover(host: &Host) -> Result<()> {
    host.expect_problem("failover_active", true)?;
    host.expect_problem("failover_at_risk", true)?;
    host.expect_problem("replicas_missing", false)?;
    eventually("`service ls` and `events` show the standbys", TIMEOUT, || {
        let table = host.overlayd(&["service", "ls"])?.ok()?;
        let events = host.overlayd(&["events", "--since", "1h"])?.ok()?;
        for (name, _) in REPLICAS {
            let shows = |text: &str, words: &[&str]| {
                let mut lines = text.lines().filter(|line| line.contains(&format!("shop_{name}")));
                lines.any(|line| words.iter().all(|word| line.contains(word)))
            };
            ensure!(shows(&table, &["1 running"]), "{table}");
            ensure!(shows(&events, &["standby", "started"]), "{events}");
        }
        Ok(())
    })
}
