//! The life of the eBPF fast path: when it forwards traffic, when it falls back, and what it leaves
//! behind.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Job, Lab, Release, Sandbox, Scenario, ask, echo, eventually};
use rustix::process::Signal;

use crate::fast_path_hosts::bridged_bytes;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("fast_path::forwards_falls_back_and_is_removed", 3, lifecycle)
            .needs_release(Release::Previous),
        Scenario::new("fast_path::lifecycle_on_nic_links", 3, |lab| {
            lab.use_nic_links()?;
            lifecycle(lab)
        })
        .needs_release(Release::Previous),
        Scenario::new("fast_path::auto_is_postponed_while_endpoints_run", 2, postponement)
            .full_tier(),
    ]
}

const SOON: Duration = Duration::from_secs(40);
/// The size of a transfer. Probes and neighbour discovery are far smaller.
const BYTES: usize = 500_000;

const STACK: &str = "\
name: shop
services:
  api:
    networks: [back]
networks:
  back: {}
";

/// Host 1 is upgraded and then has `fast_path: on`, host 2 has the default, and host 3 has `off`.
fn lifecycle(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.configure("fast_path", None)?;
    h2.configure("fast_path", None)?;
    h3.configure("fast_path", Some("off"))?;
    // The previous release creates the cluster, so that its protocol level allows a rollback.
    h1.install(Some(Release::Previous));
    lab.form_cluster()?;
    h1.apply(STACK)?;
    h1.overlayd(&["network", "create", "secret", "--encrypted"])?.ok()?;
    lab.converged()?;
    let client = h1.run("shop_back", "client", &["sleep", "600"])?;
    h1.configure("fast_path", Some("on"))?;
    h1.switch_to(None)?;
    // An encrypted network has no link to the host.
    let _private = h2.run("secret", "private", &["sleep", "600"])?;
    h2.switch_to(None)?;
    let _encrypted = h1.run("secret", "encrypted", &["sleep", "600"])?;
    let near = server(h1, "near", &[])?;
    let far = server(h2, "far", &["--service", "api"])?;
    let plain = server(h3, "plain", &[])?;

    for address in [far.v4(), far.v6(), "api", near.v4(), near.v6()] {
        takes(Path::Fast, &[h1, h2], &client, address)?;
    }
    takes(Path::Fast, &[h1], &client, plain.v4())?;
    takes(Path::Bridge, &[h3], &client, plain.v6())?;
    // The endpoint of the encrypted network has an entry only on its own host.
    has_entries(h1, 3, 2)?;
    let off = &h3.local_status()?["fast_path"];
    ensure!(off["mode"] == "off" && off["active"] == false && !has_filter(h3)?, "{off}");

    is_observable(h1, &client, &far)?;
    is_repaired(h1)?;
    // The handoff link has forwarding on. Unlike an operator's forwarding interface, it must not be
    // exempt from the `overlay_only` chain.
    let chain = h2.exec(&["nft", "list", "chain", "inet", "overlayd", "overlay_only"])?;
    ensure!(!chain.contains("iif !="), "{chain}");
    // A link that is created again needs new filters and entries.
    client.exec(&["ip", "link", "del", "eth0"])?;
    takes(Path::Fast, &[h1], &client, far.v4())?;
    survives_the_agent(h1, &client, &far)?;
    is_suspended_without_checks(h1, &client, &far)?;
    yields_to_ipsec(h1, &client, &far, &near)?;
    yields_to_the_firewall(h2, &client, &far)?;

    takes(Path::Fast, &[h1], &client, near.v4())?;
    policy_cuts(h1, &client, "near", &near)?;
    // An isolated endpoint keeps its entry.
    has_entries(h1, 3, 2)?;

    // The previous release takes the filters over.
    takes(Path::Fast, &[h2], &client, far.v4())?;
    h2.switch_to(Some(Release::Previous))?;
    takes(Path::Fast, &[h2], &client, far.v4())?;
    policy_cuts(h1, &client, "far", &far)?;
    off_removes_the_filters(h2)?;
    is_suspended_with_a_damaged_database(lab, h1, &client, &plain)?;

    ensure!(has_filter(h1)?, "nothing is left for teardown to remove");
    h1.stop_agent()?;
    h1.overlayd(&["teardown"])?.ok()?;
    ensure!(!has_filter(h1)?, "teardown left a filter");
    Ok(())
}

/// Adding a qdisc drops packets, so `auto` adds none under endpoints that started with `off`.
fn postponement(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    lab.hosts().iter().try_for_each(|host| host.configure("fast_path", Some("off")))?;
    lab.form_cluster()?;
    h1.apply(STACK)?;
    lab.converged()?;
    let client = h1.run("shop_back", "client", &["sleep", "600"])?;
    let far = server(h2, "far", &[])?;
    for host in lab.hosts() {
        host.configure("fast_path", Some("auto"))?;
        host.switch_to(None)?;
        is_postponed(host)?;
        takes(Path::Bridge, &[host], &client, far.v4())?;
    }

    // `on` does not wait.
    h1.configure("fast_path", Some("on"))?;
    h1.switch_to(None)?;
    takes(Path::Fast, &[h1], &client, far.v4())?;
    ensure!(has_filter(h1)?, "`on` added no filter");

    // `auto` waits for a start without endpoints.
    drop(far);
    eventually("only the client is left", SOON, || {
        let endpoints = h2.list(&["endpoint", "ls"])?;
        ensure!(endpoints.len() == 1, "{endpoints:?}");
        Ok(())
    })?;
    h2.expect_no_drift(SOON)?;
    h2.switch_to(None)?;
    let far = server(h2, "far", &[])?;
    takes(Path::Fast, &[h1, h2], &client, far.v4())
}

fn is_postponed(host: &Host) -> Result<()> {
    host.expect_no_drift(SOON)?;
    let status = host.overlayd(&["status", "--local"])?.ok()?;
    ensure!(status.contains("not active: endpoints were running without it"), "{status}");
    ensure!(!status.contains("fast_path_unavailable") && !has_filter(host)?, "{status}");
    Ok(())
}

fn off_removes_the_filters(host: &Host) -> Result<()> {
    ensure!(has_filter(host)?, "nothing is left for `off` to remove");
    host.configure("fast_path", Some("off"))?;
    host.switch_to(None)?;
    ensure!(!has_filter(host)?, "`off` left a filter");
    Ok(())
}

fn is_observable(host: &Host, client: &Sandbox, server: &Sandbox) -> Result<()> {
    let mut capture = host.spawn(&["capture", "client", "-w", "fast.pcapng", "port 81"])?;
    capture.expect_output("Capturing", SOON)?;
    eventually("capture and flows show both directions", SOON, || {
        client.exec(&ask(&["each", "81", server.v4()]))?;
        let flows = host.json(&["flows", "--from", "client", "--to", "far"])?;
        let edges = flows["edges"].as_array().context("no list of edges")?;
        ensure!(edges.iter().any(|edge| edge["port"] == 81), "{flows}");
        Ok(())
    })?;
    capture.stop(Signal::INT, SOON)?.ok()?;
    let packets = host.exec(&["sh", "-c", "tcpdump -n -r - < fast.pcapng"])?;
    let (request, reply) = (format!("> {}.81:", server.v4()), format!("{}.81 >", server.v4()));
    ensure!(packets.contains(&request) && packets.contains(&reply), "{packets}");
    Ok(())
}

fn is_repaired(host: &Host) -> Result<()> {
    host.expect_no_drift(SOON)?;
    // Retry, because the periodic resync may restore the filter before `verify` runs.
    eventually("verify finds the deleted filter", SOON, || {
        host.exec(&["tc", "filter", "del", "dev", "eth0", "ingress"])?;
        let found = host.overlayd(&["verify"])?;
        ensure!(found.to_string().contains("eth0"), "{found}");
        found.fails(1)
    })?;
    host.overlayd(&["verify", "--repair"])?;
    host.expect_no_drift(SOON)?;
    ensure!(has_filter(host)?, "the filter is still missing");
    Ok(())
}

fn survives_the_agent(host: &Host, client: &Sandbox, server: &Sandbox) -> Result<()> {
    let traffic = steady(host, client, server)?;
    has_entries(host, 3, 2)?;
    host.kill_agent()?;
    ensure!(transfer(&[host], client, server.v4())? == Path::Fast, "it needs an agent");
    host.start_agent(&[])?;
    has_entries(host, 3, 2)?;
    takes(Path::Fast, &[host], client, server.v4())?;
    let counts = traffic.stop(Signal::TERM, SOON)?.ok()?;
    let failed: Vec<_> = counts.lines().filter_map(|line| line.split(' ').nth(2)).collect();
    ensure!(failed == ["0"; 3], "{counts}");
    Ok(())
}

/// An agent that lacks its listen address stays in the phase `starting`, and checks no peer.
fn is_suspended_without_checks(host: &Host, client: &Sandbox, server: &Sandbox) -> Result<()> {
    host.stop_agent()?;
    let agent = host.spawn_agent(&["--listen", "192.0.2.50"])?;
    host.expect_problem("address_missing", true)?;
    takes(Path::Bridge, &[host], client, server.v4())?;
    let state = &host.local_status()?["fast_path"];
    ensure!(state["active"] == false, "{state}");
    agent.stop(Signal::TERM, SOON)?.ok()?;
    host.start_agent(&[])?;
    takes(Path::Fast, &[host], client, server.v4())
}

/// An agent that has lost its records checks no peer until another agent returns them.
fn is_suspended_with_a_damaged_database(
    lab: &Lab,
    host: &Host,
    client: &Sandbox,
    server: &Sandbox,
) -> Result<()> {
    takes(Path::Fast, &[host], client, server.v4())?;
    for host in lab.hosts() {
        host.stop_agent()?;
    }
    std::fs::write(host.data_dir().join("cluster.redb"), [0; 4096])?;
    host.start_agent(&[])?;
    host.expect_problem("waiting_for_peer", true)?;
    takes(Path::Bridge, &[host], client, server.v4())?;
    let state = &host.local_status()?["fast_path"];
    ensure!(state["active"] == false, "{state}");
    Ok(())
}

fn yields_to_ipsec(host: &Host, client: &Sandbox, far: &Sandbox, near: &Sandbox) -> Result<()> {
    host.exec(&["ip", "xfrm", "policy", "add", "dst", "203.0.113.0/24", "dir", "out"])?;
    host.expect_problem("fast_path_unavailable", true)?;
    eventually("status gives the reason", SOON, || {
        let status = host.overlayd(&["status", "--local"])?.ok()?;
        ensure!(status.contains("0 remote endpoints; this host has an IPsec policy"), "{status}");
        Ok(())
    })?;
    takes(Path::Bridge, &[host], client, far.v4())?;
    takes(Path::Fast, &[host], client, near.v4())?;
    host.exec(&["ip", "xfrm", "policy", "flush"])?;
    host.expect_problem("fast_path_unavailable", false)
}

fn yields_to_the_firewall(host: &Host, client: &Sandbox, server: &Sandbox) -> Result<()> {
    takes(Path::Fast, &[host], client, server.v4())?;
    let block = "add table inet ovt; add chain inet ovt c { type filter hook input priority -500; }
                 add rule inet ovt c udp dport 7948 drop";
    host.exec(&["nft", block])?;
    has_entries(host, 2, 0)?;
    let connect = ["timeout", "0.5", "bash", "-c", &format!(": < /dev/tcp/{}/80", server.v4())];
    ensure!(client.exec(&connect).is_err(), "a connection passed the firewall");
    host.exec(&["nft", "delete table inet ovt"])?;
    eventually("the same connection works without the rule", SOON, || client.exec(&connect))?;
    Ok(())
}

/// Isolates the endpoint `name` while a connection to it is open.
fn policy_cuts(host: &Host, client: &Sandbox, name: &str, server: &Sandbox) -> Result<()> {
    let mut traffic = steady(host, client, server)?;
    host.overlayd(&["policy", "allow", "--network", "shop_back", "plain", name])?.ok()?;
    let is_cut = |text: &str| text.contains(" tcp ") || text.contains(" udp ");
    traffic.until("an open flow fails", SOON, |text| is_cut(text).then_some(()))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    Fast,
    Bridge,
}

/// Waits until a transfer from `address` takes this path on `hosts`.
fn takes(path: Path, hosts: &[&Host], client: &Sandbox, address: &str) -> Result<()> {
    eventually(&format!("traffic with {address} takes the path {path:?}"), SOON, || {
        ensure!(transfer(hosts, client, address)? == path, "it took the other");
        Ok(())
    })
}

fn transfer(hosts: &[&Host], client: &Sandbox, address: &str) -> Result<Path> {
    let bridged = || hosts.iter().map(|host| bridged_bytes(host)).sum::<Result<usize>>();
    let before = bridged()?;
    let received = client.exec(&ask(&["big", address, "80", &BYTES.to_string()]))?;
    ensure!(received.trim() == BYTES.to_string(), "received {received}");
    match bridged()? - before {
        BYTES.. => Ok(Path::Bridge),
        bytes if bytes < BYTES / 10 => Ok(Path::Fast),
        bytes => anyhow::bail!("the path changed after {bytes} bytes"),
    }
}

fn has_entries(host: &Host, local: u64, remote: u64) -> Result<()> {
    eventually(
        &format!("{} has {local} local and {remote} remote entries", host.name()),
        SOON,
        || {
            let state = &host.local_status()?["fast_path"];
            let has = state["local_endpoints"] == local && state["remote_endpoints"] == remote;
            ensure!(state["active"] == true && has, "{state}");
            Ok(())
        },
    )
}

fn has_filter(host: &Host) -> Result<bool> {
    Ok(host.exec(&["tc", "filter", "show", "dev", "eth0", "ingress"])?.contains("bpf"))
}

fn server(host: &Host, name: &str, flags: &[&str]) -> Result<Sandbox> {
    host.expect_network("shop_back")?;
    let mut sandbox = host.run_with("shop_back", name, flags, &echo(name, &["80", "81"]))?;
    sandbox.job().expect_output("ready", SOON)?;
    Ok(sandbox)
}

/// Keeps a TCP and a UDP flow busy, and opens new connections.
fn steady(host: &Host, client: &Sandbox, server: &Sandbox) -> Result<Job> {
    let words = ask(&["steady", server.v4(), "80"]);
    let mut command = client.command(words[0]);
    command.args(&words[1..]);
    let mut job = host.spawn_command(command)?;
    job.expect_output("ready", SOON)?;
    Ok(job)
}
