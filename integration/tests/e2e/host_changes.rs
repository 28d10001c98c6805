//! Hosts whose interfaces come late, whose names change, and whose routes and sysctls are reset.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Job, Lab, Scenario, binary, eventually, eventually_equals};

use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "host_changes::member_works_locally_until_its_address_exists",
            2,
            late_member,
        )
        .full_tier(),
        Scenario::new("host_changes::new_host_waits_for_its_interface", 2, late_new_hosts)
            .full_tier(),
        Scenario::new("host_changes::renamed_host_keeps_its_parent_interface", 1, renamed)
            .full_tier(),
        Scenario::new("host_changes::flushed_routes_and_reset_sysctls_are_repaired", 1, flushed),
        Scenario::new("host_changes::neighbour_limits_are_raised_and_never_lowered", 1, neighbours)
            .full_tier(),
    ]
}

/// Starts an unjoined agent that sees the first path of each pair in place of the second.
pub(crate) fn agent_with_mounts(host: &Host, mounts: &[(&Path, &str)]) -> Result<Job> {
    let mut script = String::new();
    for (source, target) in mounts {
        script += &format!("mount --bind '{}' {target}; ", source.display());
    }
    script += r#"exec "$0" agent --config "$1" --name "$2""#;
    let mut agent = host.command("unshare");
    agent.args(["--mount", "sh", "-ec", &script]);
    agent.arg(binary()?).arg(host.config_file()).arg(host.name());
    let agent = host.spawn_command(agent)?;
    reaches(host, "unjoined", false)?;
    Ok(agent)
}

/// The real sysctls belong to the whole machine, and a lab's host lacks them. The agent gets
/// ordinary files in their place.
fn neighbours(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let [ipv4, ipv6] = ["ipv4", "ipv6"].map(|family| host.home().join(family));
    let set = |family: &str, values: &str| {
        let write = "n=$((n + 1)); echo $value >default/gc_thresh$n";
        sh(
            host,
            &format!(
                "mkdir -p {family}/default; cd {family}; for value in {values}; do {write}; done"
            ),
        )
    };
    let expect = |values: &str| {
        eventually_equals("the limits are raised", SOON, values, || {
            Ok(sh(host, "echo $(grep -h . ipv[46]/default/gc_thresh?)")?.trim().to_owned())
        })
    };
    set("ipv4", "128 512 1024")?;
    set("ipv6", "128 100000 200000")?;
    let mounts = [(&*ipv4, "/proc/sys/net/ipv4/neigh"), (&*ipv6, "/proc/sys/net/ipv6/neigh")];
    let _agent = agent_with_mounts(host, &mounts)?;
    host.overlayd(&["init"])?.ok()?;
    expect("8192 49152 65536 8192 100000 200000")?;
    set("ipv4", "9000 512 1024")?;
    expect("9000 49152 65536 8192 100000 200000")
}

fn sh(host: &Host, script: &str) -> Result<String> {
    host.exec(&["sh", "-ec", script])
}

/// Waits until the agent is in `phase`, with or without the problem `address_missing`.
fn reaches(host: &Host, phase: &str, lacks_address: bool) -> Result<()> {
    eventually(&format!("{} is {phase}", host.name()), SOON, || {
        let status = host.json(&["status"])?;
        let is_reported = status["problems"].to_string().contains("address_missing");
        ensure!(status["phase"] == phase && is_reported == lacks_address, "{status}");
        Ok(())
    })
}

/// The interface keeps its IPv6 address, which an IPv4 cluster must not advertise.
fn late_member(lab: &Lab) -> Result<()> {
    let h2 = lab.host(2);
    lab.form_cluster()?;
    let boxes = crate::traffic::one_on_each_host(lab, "app")?;
    h2.stop_agent()?;
    h2.start_agent(&["--advertise", "eth0"])?;

    h2.stop_agent()?;
    sh(h2, "ip -4 address flush dev eth0")?;
    h2.start_agent(&["--advertise", "eth0"])?;
    reaches(h2, "joined", true)?;
    let local = h2.run("app", "local", &["sleep", "600"])?;
    eventually("local endpoints work", SOON, || local.curl("http://s2/"))?;
    sh(h2, &format!("ip address add {}/24 dev eth0", h2.address()))?;
    reaches(h2, "joined", false)?;
    eventually("other hosts reach it", SOON, || boxes[0].ping("local"))?;

    // A host upgraded from an older release has no saved underlay address. It must still wait for
    // an address in the cluster's IP family.
    h2.stop_agent()?;
    fs::remove_file(h2.data_dir().join("underlay"))?;
    sh(h2, "ip -4 address flush dev eth0")?;
    h2.spawn_agent(&["--advertise", "eth0"]).and_then(|_agent| reaches(h2, "starting", true))?;
    sh(h2, &format!("ip address add {}/24 dev eth0", h2.address()))?;
    h2.start_agent(&["--advertise", "eth0"])?;

    // The saved address is ignored, because it was saved for a different `--advertise` value.
    h2.stop_agent()?;
    let waiting = h2.spawn(&["wait", "--in-sync", "--timeout", "1h"])?;
    h2.overlayd(&["wait", "--in-sync", "--timeout", "1s"])?
        .explains(1, &["timed out", "not running"])?;
    let _agent = h2.spawn_agent(&["--advertise", "vpn0"])?;
    reaches(h2, "starting", true)?;
    h2.overlayd(&["node", "ls"])?.explains(1, &["waiting for this host's address"])?;
    sh(h2, &vpn(&format!("{}/32", h2.address())))?;
    waiting.wait(SOON)?.ok()?;
    reaches(h2, "joined", false)
}

/// The commands that create the interface `vpn0`.
fn vpn(address: &str) -> String {
    format!("ip link add vpn0 up type bridge; ip address add {address} dev vpn0")
}

/// Hosts that create and join a cluster by their configuration.
fn late_new_hosts(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let _first =
        h1.spawn_agent(&["--init-if-alone", "--advertise", "vpn0", "--listen", "10.99.0.1"])?;
    reaches(h1, "unjoined", true)?;
    h1.overlayd(&["wait", "--service", "web", "--timeout", "1s"])?.explains(1, &["timed out"])?;
    sh(h1, &format!("{}; ip route add 10.99.0.2 via {}", vpn("10.99.0.1/32"), h2.address()))?;
    reaches(h1, "joined", false)?;

    fs::write(h2.home().join("token"), h1.overlayd(&["token", "create", "-q"])?.ok()?)?;
    let _second =
        h2.spawn_agent(&["--join", "10.99.0.1", "--token-file", "token", "--advertise", "vpn0"])?;
    reaches(h2, "unjoined", true)?;
    sh(h2, &format!("{}; ip route add 10.99.0.1 via {}", vpn("10.99.0.2/32"), h1.address()))?;
    reaches(h2, "joined", false)
}

/// Two networks set a parent interface for `h1`. One is created before the host has that name, and
/// the other after the host has got that name.
fn renamed(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    sh(host, "ip link add dmz0 up type veth peer name dmz1; ip link set dmz1 up")?;
    let mut agent = host.command("unshare");
    agent.args(["--uts", "sh", "-c", r#"hostname first && exec "$0" agent --config "$1""#]);
    agent.arg(binary()?).arg(host.config_file());
    let agent = host.spawn_command(agent)?;
    reaches(host, "unjoined", false)?;
    host.overlayd(&["init"])?.ok()?;
    let create = |name: &str, subnet: &str| {
        let words = format!(
            "network create {name} -d macvlan -o parent=eth0 --parent h1=dmz0 --subnet {subnet}"
        );
        host.overlayd(&words.split(' ').collect::<Vec<_>>())?.ok()
    };
    let rename = |name: &str| {
        sh(host, &format!("nsenter --target {} --uts hostname {name}", agent.pid()))?;
        eventually_equals(&format!("the node is named {name}"), SOON, name, || {
            Ok(host.json(&["status"])?["node"]["name"].take())
        })
    };
    create("early", "10.20.0.0/24")?;
    rename("h1")?;
    create("late", "10.21.0.0/24")?;
    let sandboxes = [host.run("early", "a", SERVER)?, host.run("late", "b", SERVER)?];

    rename("other")?;

    // An attach waits for a reconcile pass with the new name.
    let show = ["ip", "-o", "link", "show", "eth0"];
    let mut links =
        vec![host.overlayd(&[&["run", "--network", "late", "--"], &show[..]].concat())?.ok()?];
    for sandbox in &sandboxes {
        links.push(sandbox.exec(&show)?);
    }
    let dmz = sh(host, "ip -o link show dmz0")?;
    let parent = format!("eth0@if{}:", dmz.split(':').next().context("an index")?);
    ensure!(links.iter().all(|link| link.contains(&parent)), "{links:?} are not all on {dmz}");
    Ok(())
}

fn flushed(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let web = host.run_with("app", "web", &["-p", "8080:80"], SERVER)?;
    let works = |what: &str| {
        eventually(what, SOON, || {
            web.ping(lab.router())?;
            web.ping(lab.router_v6())?;
            sh(host, "curl -sSfm 1 http://127.0.0.1:8080/")
        })
    };
    works("traffic works")?;

    sh(host, "sysctl -w net.ipv4.ip_forward=0")?;
    works("forwarding is enabled again")?;
    sh(host, "for it in /proc/sys/net/ipv4/conf/*/route_localnet; do echo 0 >$it; done")?;
    works("the uplink's sysctls are set again")?;

    let flush = "ip -4 route flush table main; ip -6 route flush table main";
    let own = "ip route add 192.0.2.0/24 dev eth0; ip route add 2001:db8::/64 dev eth0";
    sh(host, &format!("{flush}; {own}"))?;
    works("the host's routes are restored")?;
    web.exec(&["sh", "-ec", flush])?;
    works("the sandbox's routes are restored")?;

    sh(host, "ip link add wan0 type bridge")?;
    eventually("a new interface accepts router advertisements", SOON, || {
        ensure!(sh(host, "sysctl -n net.ipv6.conf.wan0.accept_ra")?.trim() == "2");
        Ok(())
    })?;
    host.overlayd(&["wait", "--in-sync"])?.ok().map(drop)
}

/// Less than the interval of the full resync, which would hide a missing repair.
const SOON: Duration = Duration::from_secs(20);
