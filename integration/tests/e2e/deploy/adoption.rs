//! Replacing containers that Compose started.

use anyhow::{Result, ensure};
use integration::{HttpLoad, Lab};

use super::fleet::{Fleet, SITE};
use crate::discovery_traefik::{addresses, serves};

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
    let plan = fleet.up(&stack)?.ok()?;
    ensure!(plan.contains("stops first"), "{plan}");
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
