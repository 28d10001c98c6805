//! Shutdowns, reboots and power cuts under systemd, with Docker containers and Quadlet units.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Job, Lab, Scenario, eventually, make_root};
use serde_json::Value;

use crate::machine::{self, Machine, Nic, TIMEOUT, shared};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Systemd, Feature::Docker]].concat();
    let name = "reboot::containers_drain_at_shutdown_and_serve_after_every_boot";
    vec![Scenario::new(name, 2, reboots).needs(&needs).full_tier()]
}

fn reboots(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let package = machine::build(lab)?;
    let (mut first, mut second) = (prepare(lab, h1)?, prepare(lab, h2)?);
    let (m1, m2) = (first.boot()?, second.boot()?);
    for machine in [&m1, &m2] {
        machine.run(&["dpkg", "--install", &package])?;
    }
    m1.run(&["overlayd", "init"])?;
    let token = m1.run(&["overlayd", "token", "create", "-q"])?;
    m2.run(&["overlayd", "join", &h1.address(), "--token", token.trim()])?;
    fs::write(shared(lab).join("shop.yaml"), STACK)?;
    m1.run(&["overlayd", "apply", "-p", "shop", "-f", "/mnt/shop.yaml"])?;
    for (machine, image) in [(&m1, "/mnt/h1"), (&m2, "/mnt/h2")] {
        machine.run(&["sh", "-c", include_str!("reboot/containers.sh"), "sh", image])?;
    }
    serves(lab, &[(h1, &m1), (h2, &m2)])?;

    // Restarting the units drains nothing, so the shutdown still finds both backends.
    m2.run(&["systemctl", "is-active", "overlayd-drain"])?;
    m2.run(&["systemctl", "restart", "overlayd", "overlayd-drain"])?;
    serves(lab, &[(h1, &m1), (h2, &m2)])?;
    let mut client = h1.command("nsenter");
    client.arg(format!("--net={}", lab.fabric().path().display()));
    client.args(["sh", "-ec", CLIENT, &h1.address()]);
    let client = h1.spawn_command(client)?;
    m2.shut_down()?;
    fs::write(h1.home().join("stop"), "")?;
    client.wait(TIMEOUT)?.ok().context("a request failed during the shutdown")?;
    m1.shut_down()?;

    first.unplug()?;
    second.unplug()?;
    let (m1, m2) = (first.boot()?, second.boot()?);
    serves(lab, &[(h1, &m1), (h2, &m2)]).context("after all hosts rebooted")?;
    drained_first(&m2, "Drained 2 backends")?;
    // The first host drained nothing, because it had the services' last backends.
    drained_first(&m1, "Drained 0 backends")?;

    // The invalid level causes a warning at the next boot.
    m1.run(&["sh", "-c", "echo 'log: {level: loud}' >>/etc/overlayd/config.yaml"])?;
    drop((m1, m2));
    first.unplug()?;
    second.unplug()?;
    let m1 = first.boot()?;
    eventually("the journal has the warning", TIMEOUT, || {
        m1.run(&["sh", "-c", "journalctl --unit overlayd --priority warning | grep loud"])
    })?;
    serves(lab, &[(h1, &m1)]).context("after one host booted alone")?;
    let status = m1.exec(&["overlayd", "status", "--json"])?;
    let problems = &serde_json::from_str::<Value>(&status.stdout)?["problems"];
    let mut problems = problems.as_array().into_iter().flatten();
    ensure!(problems.any(|problem| problem["code"] == "waiting_for_peer"), "{status}");

    let m2 = second.boot()?;
    serves(lab, &[(h1, &m1), (h2, &m2)]).context("after the other host returned")
}

/// Waits until each host reaches the containers of all `hosts` through the mesh, and serves the
/// Quadlet's own port, DNS and the VIPs.
fn serves(lab: &Lab, hosts: &[(&Host, &Machine<'_>)]) -> Result<()> {
    for (host, machine) in hosts {
        let served = eventually(&format!("{} serves", host.name()), TIMEOUT, || {
            for (port, backends) in [(8080, hosts.len()), (8081, hosts.len()), (8082, 1)] {
                let urls = format!("http://{}:{port}/?[1-12]", host.address());
                let pages =
                    lab.fabric().exec(&["curl", "-sS", "--fail-early", "-m", "5", &urls])?;
                let pages: BTreeSet<_> = pages.lines().filter(|l| l.starts_with("hello")).collect();
                ensure!(pages.len() == backends, "port {port}: {pages:?}");
            }
            let inside = "docker exec web curl -sS --fail-early -m 5 web api systemd-api";
            machine.run(&["sh", "-c", inside])
        });
        if let Err(error) = served {
            let report = "overlayd status; overlayd endpoint ls; journalctl --boot --lines 90";
            return Err(error.context(machine.exec(&["sh", "-c", report])?.stdout));
        }
    }
    Ok(())
}

/// Checks that the previous boot logged `message` before it began to stop any container.
fn drained_first(machine: &Machine<'_>, message: &str) -> Result<()> {
    let log = machine.run(&["journalctl", "--boot=-1", "--output", "cat"])?;
    ensure!(log.contains(message), "no {message:?} in {log}");
    let (_, after) = log.rsplit_once("Stopped overlayd-drain").with_context(|| log.clone())?;
    ensure!(after.contains("Stopping docker") && after.contains("Stopping api"), "{log}");
    Ok(())
}

/// Fills a host's disk with what its machine needs, and returns its NIC.
fn prepare<'a>(lab: &'a Lab, host: &'a Host) -> Result<Nic<'a>> {
    let files = machine::disk(lab, host)?.join("up");
    fs::create_dir_all(files.join("var/log/journal"))?;
    let mut podman = lab.command(concat!(env!("CARGO_MANIFEST_DIR"), "/podman.sh"));
    podman.arg(files);
    Job::start(podman, &lab.directory())?.wait(TIMEOUT)?.ok()?;
    make_root(host, &shared(lab).join(host.name()))?;
    Ok(Nic::new(lab, host))
}

const STACK: &str = "\
services:
  web: {ports: ['8080:80']}
  api: {ports: ['8081:80']}
networks:
  default: {name: app}
";

/// Requests both services from the host `$0` until the file `stop` exists, and exits at the first
/// failure.
const CLIENT: &str = "until [ -e stop ]; do curl -sS --fail-early -m 60 $0:8080 $0:8081 >/dev/null; sleep 0.05; done";
