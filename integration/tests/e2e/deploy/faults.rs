//! A failed host, failed checks and concurrent runs.

use std::fs;

use anyhow::{Result, ensure};
use integration::{HttpLoad, Lab, eventually};

use super::fleet::{Fleet, RUN, SITE};
use crate::discovery_traefik::{addresses, serves};
use crate::docker::TIMEOUT;

const WITH_DATA: &str = r#"
services:
  web:
    <<: *server
    environment: {PAGE: one}
    ports: ["80:80"]
    deploy: {replicas: 3}
  store:
    <<: *idle
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.role == worker]}}
volumes:
  data: {}
"#;

pub(super) fn failed_host(lab: &Lab) -> Result<()> {
    let (fleet, h1) = (Fleet::start(lab)?, lab.host(1));
    fleet.up(WITH_DATA)?.ok()?;
    fleet.has("web", &[1, 1, 1])?;
    let store = fleet.containers("store")?;

    lab.cut(&[3], &[1, 2])?;
    h1.expect_problem("replicas_missing", true)?;
    eventually("h3 is down, and its replica is missing", TIMEOUT, || {
        ensure!(h1.json(&["node", "inspect", "h3"])?["state"] == "down");
        h1.overlayd(&["service", "ls"])?.prints(&["2/3 (1 missing)"])
    })?;
    // Without its constraint, only the data keeps `store` on host 3.
    let stack = WITH_DATA.replace("node.role == worker", "").replace("one", "two");
    fleet.up(&stack)?.explains(1, &["store", "h3"])?;
    fleet.has("store", &[0, 0, 1])?;
    fleet.has("web", &[2, 1, 1])?;

    lab.heal()?;
    lab.all_alive()?;
    lab.converged()?;
    h1.expect_problem("replicas_missing", false)?;
    serves(lab, SITE, "two")?;
    let load = HttpLoad::without_keep_alive(lab.fabric(), &addresses(lab)?, SITE);
    let pages = load.has_lost_nothing()?;
    ensure!(pages.iter().eq(["two"]), "the replaced container gets traffic: {pages:?}");
    fleet.has_stopped(3, "web")?;
    fleet.up(&stack)?.ok()?;
    fleet.has("web", &[2, 1, 0])?;
    ensure!(fleet.containers("store")? == store, "store was replaced");
    ensure!(load.has_lost_nothing()? == pages);
    Ok(())
}

/// The container becomes healthy only when the test creates a file in it.
const GATED: &str = "
services:
  web:
    <<: *idle
    healthcheck: {test: test -e /tmp/ready, interval: 1s, retries: 300}
    x-overlayd: {nodes: [h2]}
";

pub(super) fn refusals(lab: &Lab) -> Result<()> {
    let (fleet, h1) = (Fleet::start(lab)?, lab.host(1));
    for (addition, words) in [
        (
            "    deploy: {placement: {constraints: [moon == full]}}",
            ["compose.yaml:", "node.labels"],
        ),
        ("    secrets: [key]\nsecrets: {key: {external: true}}", ["compose.yaml:", "file:"]),
        ("    secrets: [key]\nsecrets: {key: {file: ./absent}}", ["absent", "no such file"]),
        ("    image: absent", ["absent", "image"]),
    ] {
        fleet.up(&format!("{GATED}{addition}"))?.explains(1, &words)?;
    }
    let known_hosts = h1.home().join("ssh/known_hosts");
    let keys = fs::read(&known_hosts)?;
    fs::write(&known_hosts, "")?;
    fleet.up(GATED)?.explains(1, &["h2", "host key"])?;
    fs::write(&known_hosts, keys)?;
    fleet.overlayd(1, &["up", "--dry-run"])?.prints(&["on h2"])?;
    fleet.has("web", &[0, 0])?;
    ensure!(h1.list(&["network", "ls"])?.is_empty(), "a network was created");

    let mut first = fleet.spawn_up(GATED)?;
    first.until("a started container", RUN, |output| output.find("web on h2: started"))?;
    fleet.write(2, GATED)?;
    for command in ["up", "rollout", "down"] {
        fleet.overlayd(2, &[command])?.explains(1, &["another", "is running"])?;
    }
    fleet.exec(2, "web", ": >/tmp/ready")?;
    first.wait(RUN)?.ok()?;
    fleet.has("web", &[0, 1])
}
