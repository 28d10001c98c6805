//! Deploying, changing and removing a stack while all hosts are up.

use anyhow::{Result, ensure};
use integration::{HttpLoad, Lab, eventually_empty};

use super::fleet::{Fleet, SITE};
use crate::discovery_traefik::{addresses, serves};
use crate::docker::TIMEOUT;
use crate::services::write;

/// A shell would split this file name, and expand a part of it.
const PAGE_FILE: &str = "it's a `page`; *";
const SECRET: &str = "correct-horse-battery";
const WITH_FILES: &str = r#"
services:
  web:
    <<: *server
    ports: ["80:80"]
    configs: [{source: page, target: /page/text}]
    secrets: [password]
    env_file: web.env
    deploy: {replicas: 2, update_config: {monitor: 1s}}
configs:
  page: {file: "./it's a `page`; *"}
secrets:
  password: {file: ./password}
"#;

pub(super) fn from_up_to_down(lab: &Lab) -> Result<()> {
    let (fleet, h1) = (Fleet::start(lab)?, lab.host(1));
    write(h1, "password", SECRET)?;
    write(h1, "web.env", &format!("TOKEN={SECRET}\n"))?;
    write(h1, PAGE_FILE, "one")?;
    fleet.up(WITH_FILES)?.ok()?;
    ensure!(fleet.logins() == [0, 1], "SSH logins: {:?}", fleet.logins());
    fleet.has("web", &[1, 1])?;
    serves(lab, SITE, "one")?;
    // Each host had its own image of that name, whose page names the host.
    let script = "busybox cat /www/index.html /run/secrets/password; echo \" $TOKEN\"";
    let received = fleet.exec(2, "web", script)?;
    ensure!(received == format!("hello from h1\n{SECRET} {SECRET}"), "{received}");
    fleet.is_up_to_date(1, WITH_FILES)?;

    write(h1, PAGE_FILE, "two")?;
    fleet.up(WITH_FILES)?.ok()?;
    let updated = fleet.containers("web")?;
    let logs = fleet.overlayd(2, &["logs", "-p", "shop", "web"])?.ok()?;
    for host in ["h1", "h2"] {
        let is_logged = |line: &str| line.starts_with(host) && line.ends_with("serving two");
        ensure!(logs.lines().any(is_logged) && !logs.contains("serving one"), "{logs}");
    }

    write(h1, PAGE_FILE, "broken")?;
    fleet.up(WITH_FILES)?.explains(1, &["serving broken", "rolled back"])?;
    ensure!(fleet.containers("web")? == updated, "the rollback left other containers");
    serves(lab, SITE, "two")?;

    fleet.overlayd(1, &["down"])?.ok()?;
    fleet.has("web", &[0, 0])?;
    eventually_empty("the service and the network are removed", TIMEOUT, || {
        Ok([h1.list(&["service", "ls"])?, h1.list(&["network", "ls"])?].concat())
    })?;
    // These directories hold the records, all logs and output, and the copied files.
    for host in lab.hosts() {
        let places = [host.data_dir(), host.jobs(), host.state_directory()];
        let found = host.command("grep").args(["-rl", SECRET]).args(places).output()?.stdout;
        ensure!(found.is_empty(), "the secret is in {}", String::from_utf8_lossy(&found));
    }
    Ok(())
}

const STRUCTURED: &str = r#"
services:
  web:
    <<: *server
    ports: ["80:8001"]
    environment: {PORT: 8001, PAGE: port 8001}
    deploy: {mode: global}
  named:
    <<: *server
    container_name: fixed
    environment: {PAGE: first}
    deploy: {placement: {constraints: [node.labels.disk == ssd]}}
  sidecar:
    <<: *idle
    network_mode: service:named
  extra: *idle
"#;

pub(super) fn structural_changes(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.overlayd(1, &["node", "update", "h2", "--label-add", "disk=ssd"])?.ok()?;
    fleet.up(STRUCTURED)?.ok()?;
    fleet.has("web", &[1, 1])?;
    fleet.has("sidecar", &[0, 1])?;
    fleet.has("extra", &[1, 0])?;
    serves(lab, SITE, "port 8001")?;

    let load = HttpLoad::without_keep_alive(lab.fabric(), &addresses(lab)?, SITE);
    let stack = STRUCTURED.replace("8001", "8002").replace("first", "second");
    let stack = stack.replace("  extra: *idle\n", "");
    fleet.write(1, &stack)?;
    fleet.overlayd(1, &["up", "--prune"])?.ok()?;
    let pages = load.has_lost_nothing()?;
    ensure!(pages.iter().eq(["port 8002"]), "{pages:?}");
    fleet.has("extra", &[0, 0])?;
    let shares_second = || -> Result<()> {
        fleet.engines[1].docker(&["exec", "fixed", "true"])?;
        let page = fleet.exec(2, "sidecar", "curl -sS http://127.0.0.1/")?;
        ensure!(page == "second", "{page}");
        Ok(())
    };
    shares_second()?;

    let broken = stack.replace("8002", "8003").replace("second", "broken");
    fleet.up(&broken)?.explains(1, &["rolled back"])?;
    ensure!(load.has_lost_nothing()? == pages, "web was not rolled back");
    shares_second()?;
    fleet.is_up_to_date(1, &stack)
}
