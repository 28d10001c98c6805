//! From a downloaded release and three bare hosts to a stack that serves, with no login on a host.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use integration::{BareHost, HttpClient, Lab, Laptop, Scenario};

use super::{leaves_nothing, make_release, press_ctrl_c, write_stack};
use crate::deploy::fleet::{RUN, SITE};
use crate::deploy::scenario;
use crate::discovery_traefik::serves;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("remote::a_laptop_sets_up_three_bare_hosts_and_deploys", 3, from_download)
            .full_tier(),
    ]
}

const STACK: &str = r#"
services:
  web:
    <<: *server
    ports: ["80:80"]
    configs: [{source: page, target: /page/text}]
    healthcheck: {test: "busybox wget -qO- http://127.0.0.1/", interval: 1s, retries: 300}
    deploy: {replicas: 3, update_config: {parallelism: 3, monitor: 100ms}}
configs:
  page: {file: ./page}
"#;

fn from_download(lab: &Lab) -> Result<()> {
    let (hosts, laptop) = (BareHost::start_all(lab)?, Laptop::new(lab)?);
    make_release(lab, &laptop)?;
    let run = |line: &str| {
        laptop.sh(line)?.ok()?;
        leaves_nothing(lab, &laptop)
    };
    run("overlayd node add --init --from dist/ root@192.0.2.1")?;
    run("overlayd node add root@192.0.2.2 root@192.0.2.3")?;
    laptop.sh("test -s overlayd-recovery-*.key")?.ok()?;

    write_stack(&laptop, STACK)?;
    run("echo one >page; overlayd up --save")?;
    serves(lab, SITE, "one")?;
    follows_logs(&laptop, &hosts)?;
    leaves_nothing(lab, &laptop)?;

    run("echo two >page; overlayd up")?;
    all_replicas_have(&hosts, "two")?;
    serves(lab, SITE, "two")?;
    run("rm page compose.yaml; overlayd stack rollback shop")?;
    all_replicas_have(&hosts, "one")?;
    serves(lab, SITE, "one")?;

    forwards_a_port(&laptop)?;
    leaves_nothing(lab, &laptop)?;
    had_no_other_access(&laptop, &hosts)
}

/// Runs a script in the host's replica. It fails unless the host has exactly one container.
fn in_replica(host: &BareHost<'_>, script: &str) -> Result<String> {
    host.sh(&format!(r#"docker exec "$(docker ps -aq)" sh -c '{script}'"#))
}

fn all_replicas_have(hosts: &[BareHost<'_>], page: &str) -> Result<()> {
    for host in hosts {
        let found = in_replica(host, "busybox cat /tmp/index.html")?;
        ensure!(found.trim() == page, "{} has {found}", host.host.name());
    }
    Ok(())
}

fn follows_logs(laptop: &Laptop<'_>, hosts: &[BareHost<'_>]) -> Result<()> {
    let mut logs = laptop.spawn(&["logs", "web", "--follow"])?;
    for host in hosts {
        let name = host.host.name();
        let mut prints = |text: &str| {
            logs.until(&format!("{text:?} from {name}"), RUN, |output| {
                output.lines().position(|line| line.starts_with(name) && line.ends_with(text))
            })
        };
        prints("serving one")?;
        in_replica(host, "echo a later line >/proc/1/fd/1")?;
        prints("a later line")?;
    }
    press_ctrl_c(logs).map(drop)
}

fn forwards_a_port(laptop: &Laptop<'_>) -> Result<()> {
    let mut forward = laptop.spawn(&["service", "forward", "shop_web", "0:80", "--node", "h3"])?;
    let address: SocketAddr =
        forward.until("an address", RUN, |output| output.lines().last()?.parse().ok())?;
    let page = HttpClient::connect(laptop.namespace(), address, RUN)?.get(SITE, "/")?;
    ensure!(page.trim() == "one", "{page}");
    press_ctrl_c(forward).map(drop)
}

/// Requires that the user has no root, no Docker daemon and no route to a worker, and that the
/// hosts still cannot log in to each other.
fn had_no_other_access(laptop: &Laptop<'_>, hosts: &[BareHost<'_>]) -> Result<()> {
    laptop.sh("test $(id -u) != 0 && ! docker version")?.ok()?;
    laptop.sh("ssh -o ConnectTimeout=1 root@192.0.2.2 true")?.explains(255, &["timed out"])?;
    for (host, next) in hosts.iter().zip(hosts.iter().cycle().skip(1)) {
        let ssh = "ssh -o BatchMode=yes -o StrictHostKeyChecking=accept-new";
        let refusal = host.sh(&format!("! {ssh} {} true 2>&1", next.host.address()))?;
        ensure!(refusal.contains("Permission denied"), "{refusal}");
    }
    Ok(())
}
