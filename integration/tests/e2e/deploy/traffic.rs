//! Updates that could lose requests: without a health check, and to another network.

use anyhow::{Result, ensure};
use integration::{HttpLoad, Lab, Scenario, eventually};
use rustix::process::Signal;

use super::fleet::{Fleet, RUN, SITE};
use super::scenario;
use super::under_load::gets_only;
use crate::discovery_traefik::addresses;
use crate::docker::TIMEOUT;

pub(super) fn scenarios() -> Vec<Scenario> {
    let full = |name, hosts, test| scenario(name, hosts, test).full_tier();
    vec![
        scenario("an_unchecked_container_gets_no_request_before_it_listens", 1, slow_start)
            .full_tier(),
        full("unchecked_updates_survive_a_kill_a_rollback_and_a_timeout", 1, unchecked_faults),
        full("moves_and_their_rollbacks_lose_no_request", 2, |lab| moves(lab, "")),
        full("restricted_moves_and_their_rollbacks_lose_no_request", 2, |lab| {
            moves(lab, "allow_to: [], allow_from: [client]")
        }),
        full("a_proxy_and_its_backend_move_together", 1, joint_move),
    ]
}

/// A server without a health check, which runs `PRELUDE` before it listens. It also listens on a
/// random port.
const UNCHECKED: &str = r#"
services:
  web:
    <<: *idle
    command:
      - sh
      - -c
      - |
        PRELUDE
        busybox nc -l </dev/null &
        echo PAGE >/tmp/index.html
        exec httpd -f -p 80 -h /tmp
    ports: ["80:80"]
    deploy: {update_config: {monitor: 100ms}}
"#;

/// A job that fails after `web` has been replaced.
pub(super) const FAILING_JOB: &str = "services:\n  smoke: {<<: *idle, command: [test], depends_on: [web], \
                           deploy: {mode: replicated-job}}";

fn unchecked(page: &str, prelude: &str) -> String {
    UNCHECKED.replace("PAGE", page).replace("PRELUDE", prelude)
}

fn slow_start(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(&unchecked("v1", ""))?.ok()?;
    let load = load_once_served(lab)?;
    let update = fleet.up(&unchecked("v2", "sleep 3"))?;
    gets_only(&load, "v2")?;
    ensure!(!update.stderr.contains("add a health check"), "{}", update.stderr);
    update.ok().map(drop)
}

fn unchecked_faults(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(&unchecked("v1", ""))?.ok()?;
    let load = load_once_served(lab)?;

    // The first start waits for a file, and a restart is slow.
    let gated = unchecked("v2", "until test -e /tmp/go; do sleep 0.1; done; sleep 3");
    let is_waiting = |output: &str| output.find("does not listen on TCP port 80");
    let mut killed = fleet.spawn_up(&gated)?;
    killed.until("the wait for the port", RUN, is_waiting)?;
    killed.stop(Signal::KILL, TIMEOUT)?;
    gets_only(&load, "v1")?;
    let mut rerun = fleet.spawn_up(&gated)?;
    rerun.until("the rerun's wait for the port", RUN, is_waiting)?;
    fleet.exec(1, "web", ": >/tmp/go")?;
    rerun.wait(RUN)?.ok()?;
    gets_only(&load, "v2")?;
    fleet.is_up_to_date(1, &gated)?;

    let failing = unchecked("v3", "").replace("services:", FAILING_JOB);
    fleet.up(&failing)?.explains(1, &["smoke", "was rolled back"])?;
    gets_only(&load, "v2")?;
    drop(load);

    fleet.write(1, &unchecked("v3", "until test -e /tmp/go; do sleep 0.1; done"))?;
    let mut rollout = lab.host(1).spawn(&["rollout", "web"])?;
    rollout.until("the rollout's wait for the port", RUN, is_waiting)?;
    let load = HttpLoad::without_keep_alive(lab.fabric(), &addresses(lab)?, SITE);
    gets_only(&load, "v2")?;
    fleet.exec(1, "web", ": >/tmp/go")?;
    rollout.wait(RUN)?.explains(0, &["add a health check"])?;
    gets_only(&load, "v3")?;
    drop(load);

    fleet.write(1, &unchecked("v4", "exec sleep 3600"))?;
    let deaf = fleet.overlayd(1, &["up", "--timeout", "3s"])?;
    deaf.explains(0, &["does not listen on TCP port 80 after", "add a health check"])?;
    let web = lab.host(1).json(&["service", "inspect", "shop_web"])?;
    ensure!(web["ready"] == 1, "the container is still held: {web}");
    Ok(())
}

/// Two replicas on `NETWORK`, and a client on both networks that counts its requests.
const MOVING: &str = r#"
services:
  web:
    <<: *server
    environment: {PAGE: VERSION}
    ports: ["80:80"]
    networks: [NETWORK]
    deploy: {replicas: 2, placement: {constraints: [node.hostname == h1]}, update_config: {monitor: 100ms}}
    x-overlayd: {LISTS}
  client:
    <<: *idle
    networks: [older, newer]
    deploy: {placement: {constraints: [node.hostname == h1]}}
networks: {older: {external: true}, newer: {external: true}}
"#;

/// Host 2 has no container, so it takes part in a network only for the port.
fn deploy_on_older<'a>(lab: &'a Lab, lists: &str) -> Result<(Fleet<'a>, HttpLoad)> {
    let fleet = Fleet::start(lab)?;
    for network in ["older", "newer"] {
        fleet.overlayd(1, &["network", "create", network])?.ok()?;
    }
    fleet.up(&moving("older", "v1", lists))?.ok()?;
    Ok((fleet, load_once_served(lab)?))
}

fn moving(network: &str, page: &str, lists: &str) -> String {
    MOVING.replace("NETWORK", network).replace("VERSION", page).replace("LISTS", lists)
}

fn moves(lab: &Lab, lists: &str) -> Result<()> {
    let (fleet, load) = deploy_on_older(lab, lists)?;
    let requests = "while :; do curl -fsS -m 20 web; sleep 0.05; done >/tmp/log 2>&1 &";
    fleet.exec(1, "client", requests)?;
    for (network, before, page) in [("newer", "v1", "v2"), ("older", "v2", "v3")] {
        let stack = moving(network, page, lists);
        fleet.up(&stack.replace("services:", FAILING_JOB))?.explains(1, &["was rolled back"])?;
        gets_only(&load, before)?;
        fleet.up(&stack)?.ok()?;
        gets_only(&load, page)?;
        fleet.is_up_to_date(1, &stack)?;
    }
    let pages = fleet.exec(1, "client", "busybox sort -u /tmp/log")?;
    ensure!(pages.lines().eq(["v1", "v2", "v3"]), "the client on both networks got {pages}");
    Ok(())
}

/// `proxy` fetches each page from `web`.
const TWO_TIERS: &str = r#"
services:
  web:
    <<: *server
    environment: {PAGE: VERSION}
    networks: [NETWORK]
  proxy:
    <<: *server
    command:
      - sh
      - -c
      - |
        busybox mkdir /tmp/cgi-bin
        echo '#!/bin/sh
        exec curl -si -m 20 web' >/tmp/cgi-bin/index.cgi
        busybox chmod +x /tmp/cgi-bin/index.cgi
        exec httpd -f -p 80 -h /tmp
    ports: ["80:80"]
    networks: [NETWORK]
    depends_on: [web]
networks: {NETWORK: {}}
"#;

fn joint_move(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let stack = |network, page| TWO_TIERS.replace("NETWORK", network).replace("VERSION", page);
    fleet.up(&stack("first", "v1"))?.ok()?;
    let load = load_once_served(lab)?;
    fleet.up(&stack("second", "v2"))?.ok()?;
    gets_only(&load, "v2")?;
    fleet.has("web", &[1])?;
    fleet.is_up_to_date(1, &stack("second", "v2"))
}

/// Starts several clients for each host, because a gap may last only milliseconds.
fn load_once_served(lab: &Lab) -> Result<HttpLoad> {
    let addresses = addresses(lab)?;
    eventually("every host serves the page", TIMEOUT, || {
        HttpLoad::without_keep_alive(lab.fabric(), &addresses, SITE).has_lost_nothing()
    })?;
    Ok(HttpLoad::without_keep_alive(lab.fabric(), &addresses.repeat(2), SITE))
}
