//! Deployments that change networks, and their rollbacks.

use anyhow::{Result, ensure};
use integration::{Internet, Lab, Release, Scenario, eventually, eventually_contains};
use serde_json::Value;

use super::releases::run;
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;
use crate::paths::wire::expect_wire;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::networks_are_restored_by_both_rollbacks", 1, current_agent).full_tier(),
        scenario("stack::networks_are_restored_through_the_previous_agent", 1, older_agent)
            .needs_release(Release::Previous),
        scenario("stack::a_deployment_encrypts_a_network_in_use", 2, encryption).full_tier(),
        scenario("stack::networks_get_swarms_mtu_without_a_restart", 1, swarms_mtu)
            .needs_release(Release::Previous),
    ]
}

const UNENCRYPTED: &str = r#"
services:
  web: {<<: *idle, deploy: {<<: *quick, placement: {constraints: [node.hostname == h1]}}}
  db:
    <<: *server
    environment: {PAGE: db}
    deploy: {<<: *quick, placement: {constraints: [node.hostname == h2]}}
networks: {default: {x-overlayd: {encrypted: false}}}
"#;

fn encryption(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let expect = |marker: &str, is_readable| {
        let request = format!("curl -sm 5 db/{marker} && curl -sfm 5 db");
        eventually("web reaches db", RUN, || fleet.exec(1, "web", &request))?;
        expect_wire(lab, marker, is_readable)
    };
    let containers = || anyhow::Ok([fleet.containers("web")?, fleet.containers("db")?]);
    fleet.stack_deploy(UNENCRYPTED, &[])?.ok()?;
    let before = containers()?;
    expect("first-release", true)?;

    let encrypted = UNENCRYPTED.replace("encrypted: false", "encrypted: true");
    fleet.stack_deploy(&encrypted, &[])?.ok()?;
    expect("second-release", false)?;
    run(&fleet, 1, "stack rollback shop")?;
    expect("rolled-back", false)?;
    ensure!(containers()? == before, "a container was replaced");
    run(&fleet, 1, "service scale shop_db=2")?;
    expect("scaled-up", false)
}

/// The previous release takes the option for the MTU of the interfaces.
fn swarms_mtu(lab: &Lab) -> Result<()> {
    let stack = "services: {web: {<<: *idle}}
networks: {default: {driver_opts: {com.docker.network.driver.mtu: 1450}}}
";
    let host = lab.host(1);
    host.install(Some(Release::Previous));
    let fleet = Fleet::start(lab)?;
    fleet.stack_deploy(stack, &[])?.ok()?;
    host.switch_to(None)?;
    let has_mtu = |mtu: &str| {
        eventually_contains("the interface has its MTU", RUN, &format!("mtu {mtu} "), || {
            fleet.exec(1, "web", "busybox ip link show eth0")
        })
    };
    let starts = || {
        host.exec(&[
            "sh",
            "-c",
            "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(docker ps -aq)",
        ])
    };
    has_mtu("1450")?;
    let before = starts()?;
    // This is refused if the saved release no longer gives the network's MTU.
    run(&fleet, 1, "service scale --dry-run shop_web=2")?;

    fleet.stack_deploy(stack, &[])?.ok()?;
    has_mtu("1400")?;
    run(&fleet, 1, "service scale --dry-run shop_web=2")?;
    ensure!(starts()? == before, "a container was restarted");
    Ok(())
}

/// `web` tries an unlisted address for as long as it runs.
const STACK: &str = r#"
services:
  web:
    <<: *idle
    command: [sh, -c, 'while :; do curl -so /dev/null -m 0.2 198.19.9.9; sleep 0.05; done']
    healthcheck: {test: 'test VERSION != broken', interval: 300ms, retries: 3}
    x-overlayd: {WEB}
  db: {<<: *server, x-overlayd: {DB}}
"#;
const LIST: &str = "allow_to: ['198.19.0.2:80']";

fn first() -> String {
    let services = STACK.replace("WEB", "").replace("DB", "");
    format!("{services}networks: {{default: {{x-overlayd: {{{LIST}, mtu: 1400}}}}}}\n")
}

/// Moves the list to `web`, isolates the network, changes its other settings, and adds a network.
fn second(version: &str) -> String {
    let services = STACK.replace("WEB", LIST).replace("DB", "allow_from: [web]");
    services.replace("VERSION", version)
        + "  cache: {<<: *idle, networks: [added]}
networks:
  added: {}
  default:
    labels: {tier: back}
    x-overlayd:
      {isolated: true, multicast: true, hosts: true, mtu: 1300, egress: [h1], discovery: true,
       discovery_labels: [tier], ipv4_only_dns: false}
"
}

fn networks(lab: &Lab) -> Result<Vec<Value>> {
    let mut networks = lab.host(1).list(&["network", "ls"])?;
    networks.iter_mut().for_each(|network| network["endpoints"] = Value::Null);
    Ok(networks)
}

fn current_agent(lab: &Lab) -> Result<()> {
    let internet = Internet::start(lab, "")?;
    rollbacks(&Fleet::start(lab)?, &internet)
}

fn older_agent(lab: &Lab) -> Result<()> {
    let internet = Internet::start(lab, "")?;
    lab.host(1).install(Some(Release::Previous));
    let fleet = Fleet::start(lab)?;
    lab.host(1).install(None);
    rollbacks(&fleet, &internet)
}

fn rollbacks(fleet: &Fleet<'_>, internet: &Internet) -> Result<()> {
    fleet.stack_deploy(&first(), &[])?.ok()?;
    let before = networks(fleet.lab)?;
    let is_restored = || {
        let after = networks(fleet.lab)?;
        ensure!(after == before, "{after:?} instead of {before:?}");
        eventually("web reaches db and its listed destination", RUN, || {
            fleet.exec(1, "web", "curl -sm 2 db && curl -sm 2 198.19.0.2")
        })?;
        ensure!(!internet.take_contacted()?.contains(&"198.19.9.9".parse()?), "a list was lifted");
        // This is refused if any setting differs from the release.
        run(fleet, 1, "service scale --dry-run shop_db=2")
    };
    fleet.stack_deploy(&second("broken"), &[])?.explains(1, &["failed and was rolled back"])?;
    is_restored()?;
    fleet.stack_deploy(&second("working"), &[])?.ok()?;
    run(fleet, 1, "stack rollback shop")?;
    is_restored().map(drop)
}
