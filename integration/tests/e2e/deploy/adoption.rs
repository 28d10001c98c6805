//! Taking over containers that Compose or the previous release started.

use anyhow::{Context, Result, ensure};
use integration::{HttpLoad, Lab, Release};

use super::fleet::{Fleet, SITE};
use crate::discovery_traefik::{addresses, serves};
use crate::services::write;

const STORE: &str = r#"
services:
  store:
    <<: *server
    environment: {PAGE: one}
    volumes: [/anonymous, "named:/named", "./it's $$(data):/relative"]
volumes:
  named: {}
"#;

/// Compose runs in host 2's directory, and `up` in that of host 1.
pub(super) fn data_is_kept(lab: &Lab) -> Result<()> {
    let fleet = start_with_compose(lab, 2, STORE)?;
    fleet.exec(2, "store", "for d in anonymous named relative; do echo $d >/$d/file; done")?;
    let before = fleet.containers("store")?;
    fleet.overlayd(2, &["up"])?.ok()?;
    ensure!(fleet.containers("store")? == before, "an unchanged container was replaced");

    let stack = STORE.replace("one", "two");
    fleet.up(&stack)?.prints(&["stops first"])?;
    fleet.has("store", &[0, 1])?;
    let data = fleet.exec(2, "store", "echo $PAGE $(busybox cat /*/file)")?;
    ensure!(data == "two anonymous named relative", "{data}");
    fleet.is_up_to_date(2, &stack)?;

    fleet.overlayd(1, &["down"])?.ok()?;
    fleet.up(&stack)?.ok()?;
    fleet.exec(2, "store", "busybox cat /named/file /relative/file").map(drop)
}

const WEB: &str = r#"
services:
  web:
    <<: *server
    environment: {PAGE: one}
    ports: ["80:80"]
    deploy: {replicas: 1}
"#;

pub(super) fn rollout_on_a_worker(lab: &Lab) -> Result<()> {
    let fleet = start_with_compose(lab, 3, WEB)?;
    serves(lab, SITE, "one")?;
    let load = HttpLoad::without_keep_alive(lab.fabric(), &addresses(lab)?, SITE);
    fleet.write(3, &WEB.replace("one", "two"))?;
    fleet.overlayd(3, &["up"])?.explains(1, &["manager"])?;
    fleet.overlayd(3, &["rollout", "web"])?.ok()?;
    let pages = load.has_lost_nothing()?;
    ensure!(pages.iter().eq(["two"]), "{pages:?}");
    ensure!(fleet.logins() == [0, 0, 0], "rollout used SSH");
    fleet.has("web", &[0, 0, 1])?;

    // The service is pinned to host 3, so its next container starts as a standby.
    let placed = "replicas: 1, placement: {constraints: [node.hostname == h2]}";
    fleet.up(&WEB.replace("replicas: 1", placed))?.ok()?;
    load.has_lost_nothing()?;
    fleet.has("web", &[0, 1, 0])
}

const ALL_SETTINGS: &str = r#"
services:
  web:
    <<: *server
    environment: {PAGE: one, PRICE: $$5}
    env_file: web.env
    ports: ["80:80"]
    volumes: ["named:/named", /anonymous, "./static:/static:ro", "./data:/data"]
    configs: [{source: file, target: /etc/file}, inline]
    secrets: [password, {source: password, target: own, uid: "7", mode: 0400}]
    restart: on-failure
    ulimits: {nofile: {soft: 1000, hard: 2000}, nproc: 500}
    extra_hosts: ["legacy:192.0.2.77"]
  worker:
    <<: *idle
    env_file: web.env
    environment: [UNSET]
    devices: [/dev/zero]
    mem_limit: 64m
    extra_hosts: {legacy: 192.0.2.77}
    deploy: {restart_policy: {condition: on-failure, max_attempts: 3}, update_config: {monitor: 1s}}
volumes:
  named: {}
configs:
  file: {file: ./static/page}
  inline: {content: text}
secrets:
  password: {file: ./password}
"#;

pub(super) fn previous_release(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    h1.install(Some(Release::Previous));
    let fleet = Fleet::start(lab)?;
    std::fs::create_dir(h1.home().join("static"))?;
    write(h1, "static/page", "page")?;
    write(h1, "password", "secret")?;
    write(h1, "web.env", "TOKEN=abc\nQUOTED='a b'\nEMPTY=\n")?;
    fleet.up(ALL_SETTINGS)?.ok()?;
    h1.install(None);
    fleet.is_up_to_date(1, ALL_SETTINGS).context("with the previous agent")?;
    h1.switch_to(None)?;
    fleet.is_up_to_date(1, ALL_SETTINGS)?;
    h1.overlayd(&["cluster", "raise-level"])?.ok()?;
    fleet.is_up_to_date(1, ALL_SETTINGS).context("at the new level")?;
    serves(lab, SITE, "one")
}

/// Applies `stack`, and starts it with Compose on one host.
fn start_with_compose<'a>(lab: &'a Lab, host: usize, stack: &str) -> Result<Fleet<'a>> {
    let fleet = Fleet::start(lab)?;
    fleet.write(1, stack)?;
    fleet.overlayd(1, &["apply"])?.ok()?;
    fleet.engines[host - 1].has_network("shop_default")?;
    fleet.write(host, stack)?;
    lab.host(host).exec(&["docker", "compose", "up", "--detach", "--wait"])?;
    // A manager deploys its own copy of an image, so host 1 gets that of the running container.
    let image = fleet.engines[host - 1].at("image.tar");
    fleet.engines[host - 1].docker(&["save", "--output", &image, "image"])?;
    fleet.engines[0].docker(&["load", "--input", &image])?;
    lab.converged()?;
    Ok(fleet)
}
