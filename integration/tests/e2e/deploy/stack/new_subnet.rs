//! The move of a locked-down cluster to a new subnet, as "Operate a stack" describes it.

use anyhow::{Result, ensure};
use integration::{HttpLoad, Lab, Scenario, eventually};

use super::releases::run;
use crate::deploy::fleet::{Fleet, RUN, SITE};
use crate::deploy::scenario;
use crate::deploy::under_load::gets_only;
use crate::discovery_traefik::addresses;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![scenario("stack::a_cluster_rolls_to_a_new_subnet", 2, two_steps).full_tier()]
}

/// Two members with data. Once `/data/log` exists, each logs whether it reaches the service's name.
/// A member that starts then is healthy only after it has reached the other one by its host name.
const MEMBERS: &str = r#"
services:
  db:
    <<: *server
    hostname: "db-{{.Task.Slot}}"
    environment: {SLOT: "{{.Task.Slot}}"}
    command:
      - sh
      - -c
      - |
        if test -e /data/log; then
          until curl -fsm 2 db-$$((3 - SLOT)):81; do sleep 0.2; done
        fi
        echo member >/tmp/index.html
        httpd -p 81 -h /tmp
        while sleep 0.1; do test -e /data/log && curl -fsSm 20 db:81 >>/data/log 2>&1; done &
        exec httpd -f -p 80 -h /tmp
    ports: ["80:80"]
    volumes: ["data:/data"]
    networks: [NETWORKS]
    x-overlayd: {LISTS}
    deploy: {<<: *quick, replicas: 2}
volumes: {data: {name: "data-{{.Task.Slot}}"}}
networks:
  next: {ipam: {config: [{subnet: 10.77.0.0/24}]}}
"#;

const CLIENTS: &str = r#"allow_from: ["db:81/tcp"]"#;

fn members(networks: &str, lists: &str) -> String {
    MEMBERS.replace("NETWORKS", networks).replace("LISTS", lists)
}

fn two_steps(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let first = members("default", "");
    fleet.stack_deploy(&first, &[])?.ok()?;
    run(&fleet, 1, "policy allow --network shop_default db db:81")?;

    let renumbered = first.clone() + "  default: {ipam: {config: [{subnet: 10.78.0.0/24}]}}\n";
    fleet.stack_deploy(&renumbered, &[])?.explains(1, &["add a network with another name"])?;
    let direct = fleet.stack_deploy(&members("next", CLIENTS), &["--dry-run"])?.ok()?;
    ensure!(direct.contains("all replicas stop together"), "{direct}");
    fleet.stack_deploy(&members("default, next", ""), &[])?.explains(1, &[CLIENTS])?;

    let addresses = addresses(lab)?;
    eventually("every host serves the page", RUN, || {
        HttpLoad::without_keep_alive(lab.fabric(), &addresses, SITE).has_lost_nothing()
    })?;
    let load = HttpLoad::without_keep_alive(lab.fabric(), &addresses, SITE);
    for host in [1, 2] {
        fleet.exec(host, "db", ": >/data/log")?;
    }
    for networks in ["default, next", "next"] {
        let plan = fleet.stack_deploy(&members(networks, CLIENTS), &["--prune"])?.ok()?;
        ensure!(!plan.contains("together"), "{plan}");
        gets_only(&load, "member")?;
    }
    for host in [1, 2] {
        let log = fleet.exec(host, "db", "busybox sort -u /data/log")?;
        ensure!(log.lines().eq(["member"]), "the member on h{host} got {log}");
    }
    let networks = lab.host(1).list(&["network", "ls"])?;
    ensure!(networks.len() == 1 && networks[0]["subnets"][0] == "10.77.0.0/24", "{networks:?}");
    Ok(())
}
