//! A host that boots while no peer is reachable serves its own containers.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Host, Lab, Scenario, eventually, fetch_compose};

use crate::compose::run;
use crate::faults::no_address_twice;
use crate::restored::{copy, has_problem, problem};
use crate::services::write;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let docker = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("boot_alone::a_stack_serves_before_and_after_its_peer_returns", 2, stack)
            .full_tier()
            .needs(&docker),
        Scenario::new("boot_alone::an_old_disk_gives_up_taken_addresses", 2, old_disk)
            .full_tier()
            .needs(Feature::SERVICES),
    ]
}

/// The volume pins the service to its host.
const STACK: &str = "\
name: site
services:
  web:
    image: image
    command: [httpd, -f, -p, '80', -h, /www]
    restart: always
    stop_grace_period: 0s
    healthcheck: {test: 'true', interval: 2s}
    ports: ['8080:80']
    volumes: ['data:/data']
volumes: {data: {}}
";

fn stack(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let engine = Engine::start(h2)?;
    lab.form_cluster()?;
    fetch_compose(lab)?;
    let file = write(h1, "compose.yaml", STACK)?;
    h1.overlayd(&["apply", "-f", &file])?.ok()?;
    engine.has_network("site_default")?;
    // Compose gives a container the same name on every host.
    let remote = h1.run("site_default", "site-web-1", SLEEP)?;
    run(&engine, 2, Path::new(&file).parent().context("a directory")?, &["up", "-d"])?;
    let publishes = |host: &Host| {
        let url = format!("http://{}:8080/", host.address());
        eventually(&format!("{} publishes the port", host.name()), SOON, || {
            lab.fabric().exec(&["curl", "-sSf", "-m", "2", &url])
        })
    };
    publishes(h2)?;
    lab.converged()?;

    lab.cut(&[1], &[2])?;
    let pid = engine.pid("site-web-1")?.to_string();
    h2.kill_agent()?;
    engine.kill()?;
    h2.exec(&["kill", "-KILL", &pid])?;
    boot(h2)?;
    engine.daemon()?;
    publishes(h2)?;
    let client = h2.run("site_default", "client", SLEEP)?;
    let serves = |url: &str| eventually(&format!("{url} responds"), SOON, || client.curl(url));
    serves("http://web/")?;
    serves("http://site-web-1/")?;
    let interface = || client.exec(&["ip", "-o", "link", "show", "eth0"]);
    let before = interface()?;

    h2.kill_agent()?;
    h2.start_agent(&[])?;
    h2.overlayd(&["wait", "--in-sync"])?.ok()?;
    serves("http://web/")?;
    has_problem(h2, "waiting_for_peer")?;

    lab.heal()?;
    publishes(h1)?;
    eventually("the hosts talk", SOON, || remote.ping("client"))?;
    h2.expect_problem("waiting_for_peer", false)?;
    ensure!(interface()? == before, "the endpoint's interface was replaced");
    let log = h2.agent_log()?;
    ensure!(!log.contains("restored or cloned"), "a sound disk is suspected: {log}");
    lab.converged()?;
    no_address_twice(lab)
}

fn old_disk(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let start =
        |host: &Host, name: &str, ip: &str| host.run_with("app", name, &["--ip", ip], SLEEP);
    h1.overlayd(&["network", "create", "app", "--subnet", "10.77.0.0/24"])?.ok()?;
    lab.converged()?;
    h1.stop_agent()?;
    let old = h1.home().join("old-disk");
    copy(&h1.data_dir(), &old)?;

    // After the copy, host 1 gives one address to host 2 and one to a service.
    h1.start_agent(&[])?;
    lab.all_alive()?;
    let owner = start(h2, "owner", "10.77.0.100")?;
    let text =
        "name: s\nservices: {db: {image: i, networks: [app]}}\nnetworks: {app: {external: true}}";
    h1.overlayd(&["apply", "-f", &write(h1, "compose.yaml", text)?])?.ok()?;
    let service = h1.json(&["service", "inspect", "s_db"])?;
    let vip = service["networks"][0]["vips"][0].as_str().context("the service has a VIP")?;
    lab.converged()?;
    lab.cut(&[1], &[2])?;
    h1.stop_agent()?;
    fs::remove_dir_all(h1.data_dir())?;
    copy(&old, &h1.data_dir())?;
    boot(h1)?;

    // A second power cut leaves a local entry that never had a signed record.
    let first = h1.run("app", "first", SLEEP)?;
    h1.kill_agent()?;
    drop(first);
    boot(h1)?;
    let _taken = [start(h1, "on-vip", vip)?, start(h1, "on-peer", owner.v4())?];
    let _kept = start(h1, "kept", "10.77.0.20")?;

    lab.heal()?;
    eventually("the endpoint with a free address is published", SOON, || owner.ping("kept"))?;
    eventually("both taken addresses are reported", SOON, || {
        let problems = h1.local_status()?["problems"].to_string();
        for name in ["on-vip", "on-peer"] {
            ensure!(problems.contains(&format!("was taken: app/{name}")), "{problems}");
        }
        Ok(())
    })?;
    lab.converged()?;
    let endpoints = h2.list(&["endpoint", "ls"])?;
    ensure!(endpoints.len() == 2, "{endpoints:?}");
    ensure!(problem(h2, "forked")?.is_none(), "the old disk has signed a record");
    no_address_twice(lab)
}

/// Starts the agent without the keeper, the namespaces and the run files of the previous one.
fn boot(host: &Host) -> Result<()> {
    host.overlayd(&["teardown"])?.ok()?;
    host.start_agent(&[])
}

const SOON: Duration = Duration::from_secs(30);
const SLEEP: &[&str] = &["sleep", "600"];
