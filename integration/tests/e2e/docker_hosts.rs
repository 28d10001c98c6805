//! The lines for a container's own host name in `/etc/hosts`, through its restarts and networks.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually, eventually_equals};
use serde_json::json;

use crate::docker::TIMEOUT;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker]].concat();
    let current = [&needs[..], &[Feature::CurrentDocker]].concat();
    vec![
        Scenario::new("docker_hosts::own_name_has_one_address_per_network", 1, system_docker)
            .full_tier()
            .needs(&needs),
        Scenario::new("docker_hosts::own_name_on_current_docker", 1, current_docker)
            .full_tier()
            .needs(&current),
        Scenario::new("docker_hosts::process_waits_for_a_stalled_agent", 1, stalled_agent)
            .full_tier()
            .needs(&needs),
    ]
}

fn system_docker(lab: &Lab) -> Result<()> {
    own_name(lab, &Engine::start(lab.host(1))?)
}

fn current_docker(lab: &Lab) -> Result<()> {
    own_name(lab, &Engine::start_current(lab.host(1))?)
}

fn own_name(lab: &Lab, engine: &Engine<'_>) -> Result<()> {
    let host = lab.host(1);
    lab.form_cluster()?;
    for (network, flags) in [
        ("app", "--subnet 10.71.0.0/24"),
        ("back", "--subnet 10.72.0.0/24 --internal"),
        ("six", "--subnet 10.73.0.0/24 --subnet fd73::/64"),
    ] {
        host.overlayd(&words(&format!("network create {network} {flags}")))?.ok()?;
        engine.has_network(network)?;
    }
    let docker = |line: &str| engine.docker(&words(line));
    let expect = |file: &str, addresses: &[&str]| {
        let expected = BTreeSet::from_iter(addresses.iter().map(|address| (*address).to_owned()));
        eventually_equals(&format!("{file} has {addresses:?}"), TIMEOUT, expected, || {
            Ok(own_addresses(&docker(&format!("exec web busybox cat {file}"))?))
        })
    };

    // The container copies the file first, so the copy has what a server sees at its start.
    let create = "create --name web --hostname own --domainname example --network app \
                  --ip 10.71.0.9 --add-host other:10.71.0.9 --restart always --stop-signal KILL image";
    let script = "busybox cp /etc/hosts /tmp/first; exec httpd -f -h /www";
    engine.docker(&[&words(create)[..], &["sh", "-c", script]].concat())?;
    docker("network connect --ip 10.72.0.9 back web")?;
    docker("start web")?;
    let both = ["10.71.0.9", "10.72.0.9"];
    expect("/tmp/first", &both)?;
    let sidecar = docker("run --rm --network container:web image busybox cat /etc/hosts")?;
    ensure!(own_addresses(&sidecar).iter().eq(both), "{sidecar}");
    ensure!(sidecar.contains("10.71.0.9\tother"), "{sidecar}");

    // The endpoint keeps its IPv6 address.
    let ipv6 = docker("inspect --format {{.NetworkSettings.Networks.app.GlobalIPv6Address}} web")?;
    ensure!(engine.fetch("app", &format!("http://[{ipv6}]/"))? == "hello from h1");

    docker("network connect --ip 10.73.0.9 --ip6 fd73::9 six web")?;
    expect("/etc/hosts", &["10.71.0.9", "10.72.0.9", "10.73.0.9", "fd73::9"])?;
    // An agent that did not see the connection removes its line too.
    host.stop_agent()?;
    host.start_agent(&[])?;
    docker("network disconnect six web")?;
    eventually("the address of six is gone", TIMEOUT, || {
        let hosts = docker("exec web busybox cat /etc/hosts")?;
        ensure!(!hosts.contains("10.73.0.9"), "{hosts}");
        Ok(())
    })?;

    docker("exec web busybox rm /tmp/first")?;
    docker("restart web")?;
    expect("/tmp/first", &both)?;

    // As after a boot, Docker starts the container before this agent has had a response from it.
    docker("exec web busybox rm /tmp/first")?;
    engine.stop()?;
    host.stop_agent()?;
    host.start_agent(&[])?;
    engine.daemon()?;
    expect("/tmp/first", &both)
}

/// The agent stalls after Docker's last call to it, as on an overloaded host. The bridge has the
/// container's ports, so Docker before 28 may not ask for the endpoint's information.
fn stalled_agent(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    host.overlayd(&words("network create app --subnet 10.71.0.0/24 --internal"))?.ok()?;
    engine.has_network("app")?;

    let agent = host.agent_pid()?;
    let runtime = engine.at("stalling-runc");
    let script = format!(
        r#"#!/bin/sh
case " $* " in *" create "*)
    kill -STOP {agent}
    (sleep 3; kill -CONT {agent}) </dev/null >/dev/null 2>&1 &
esac
exec runc "$@"
"#
    );
    fs::write(&runtime, script)?;
    fs::set_permissions(&runtime, Permissions::from_mode(0o755))?;
    engine.stop()?;
    let config = json!({"runtimes": {"stalling": {"path": runtime}}});
    fs::write(engine.at("daemon.json"), config.to_string())?;
    engine.daemon()?;

    let create = "create --name web --hostname own --domainname example --runtime stalling \
                  --publish 80 image busybox cat /etc/hosts";
    engine.docker(&words(create))?;
    engine.docker(&words("network connect --ip 10.71.0.9 app web"))?;
    let hosts = engine.docker(&words("start --attach web"))?;
    let own = own_addresses(&hosts);
    ensure!(own.contains("10.71.0.9") && !own.iter().any(|own| own.contains(':')), "{hosts}");
    Ok(())
}

fn own_addresses(hosts: &str) -> BTreeSet<String> {
    let own = hosts.lines().filter_map(|line| line.strip_suffix("\town.example own"));
    own.map(str::to_owned).collect()
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}
