//! Features of Docker 28 and later, on the engine that `integration/docker.sh` unpacks.

use std::net::TcpListener;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Host, Lab, Scenario, eventually};

use crate::docker::{TIMEOUT, no_endpoints};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker, Feature::CurrentDocker]].concat();
    vec![
        Scenario::new("docker_current::ipv6_only_networks_and_endpoint_options", 2, networks)
            .full_tier()
            .needs(&needs),
        Scenario::new("docker_current::ports_follow_the_gateway_of_each_family", 1, ports)
            .full_tier()
            .needs(&needs),
    ]
}

fn networks(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let (one, two) = (Engine::start_current(h1)?, Engine::start_current(h2)?);
    lab.form_cluster()?;
    let create = "network create -d overlayd --ipam-driver overlayd";
    docker(&one, &format!("{create} --ipv4=false --ipv6 six"))?;
    docker(&one, &format!("{create} -o com.docker.network.enable_ipv6=true app"))?;
    two.has_network("six")?;
    two.has_network("app")?;

    let ifname = "driver-opt=com.docker.network.endpoint.ifname";
    let networks = format!("--network six --network name=app,{ifname}=lan0");
    docker(&one, &format!("run -d --name web {networks} {SERVER}"))?;
    for network in ["six", "app"] {
        h2.expect_endpoint(&format!("{network}/web"))?;
        ensure!(two.fetch(network, "http://web/")? == "hello from h1");
    }
    let lan = docker(&one, "exec web ip addr show lan0")?;
    ensure!(lan.contains("inet 10."), "{lan}");
    // Docker has announced the container's addresses, which must not have caused any drops.
    let dropped = &h1.json(&["status"])?["data_plane"]["dropped"];
    let counters = dropped.as_object().context("no drop counters")?;
    ensure!(counters.values().all(|count| count == 0), "{dropped}");

    let no_ipv6 = "--sysctl net.ipv6.conf.all.disable_ipv6=1";
    for (line, reason) in [
        ("network create -d overlayd --ipv4=false --ipv6 x".into(), "overlayd's IPAM driver"),
        (format!("{create} --subnet 0.0.0.0/26 x"), "cannot choose a subnet by its size"),
        (format!("run --rm --network name=app,{ifname}=lan image true"), "ends in 0"),
        (format!("run --rm --network six {no_ipv6} image true"), "network six has only IPv6"),
    ] {
        let refusal = one.refusal(&line.split(' ').collect::<Vec<_>>())?;
        ensure!(refusal.contains(reason), "{line}: {refusal}");
    }
    Ok(())
}

fn ports(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let one = Engine::start_current(host)?;
    lab.form_cluster()?;
    for (name, flag) in [
        ("app", "--ipv4=true"),
        ("four", "--ipv6=false"),
        ("other", "--ipv6=false"),
        ("six", "--ipv4=false"),
    ] {
        host.overlayd(&["network", "create", name, flag])?.ok()?;
        one.has_network(name)?;
    }
    let refusal = format!("run --rm --network six -p 127.0.0.1:8080:80 {SERVER}");
    let refusal = one.refusal(&refusal.split(' ').collect::<Vec<_>>())?;
    ensure!(refusal.contains("IP family that network six has"), "{refusal}");

    let bindings = "-p 8080:80 -p 0.0.0.0:8081:80 -p [::]:8081:80";
    docker(&one, &format!("run -d --name split --network four --network six {bindings} {SERVER}"))?;
    serves(lab, host, 8080)?;
    serves(lab, host, 8081)?;

    // Docker moves the IPv4 gateway to `other`, and both gateways to the dual-stack network.
    let route = || docker(&one, "exec split ip route get 198.51.100.1");
    for network in ["other", "app"] {
        let before = route()?;
        docker(&one, &format!("network connect --gw-priority 1 {network} split"))?;
        ensure!(route()? != before, "{network} is not the gateway: {before}");
        serves(lab, host, 8080).with_context(|| format!("with {network}"))?;
        docker(&one, &format!("network disconnect {network} split"))?;
        serves(lab, host, 8080).with_context(|| format!("after {network}"))?;
    }
    docker(&one, "rm --force split")?;
    no_endpoints(host)?;
    eventually("the ports are free", TIMEOUT, || {
        for port in [8080, 8081] {
            host.namespace().within(|| Ok(TcpListener::bind(("::", port)).map(drop)?))?;
        }
        host.overlayd(&["verify"])?.ok().map(drop)
    })
}

/// Waits until a published port responds over IPv4 and IPv6.
fn serves(lab: &Lab, host: &Host, port: u16) -> Result<()> {
    for address in [host.address(), format!("[{}]", host.address_v6())] {
        let url = format!("http://{address}:{port}/");
        eventually(&format!("{url} responds"), TIMEOUT, || {
            lab.fabric().exec(&["curl", "-fsS", "--max-time", "1", &url])
        })?;
    }
    Ok(())
}

fn docker(engine: &Engine<'_>, line: &str) -> Result<String> {
    engine.docker(&line.split(' ').collect::<Vec<_>>())
}

const SERVER: &str = "image httpd -f -h /www";
