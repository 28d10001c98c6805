//! overlayd needs IP forwarding, but must not turn its host into a router.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{
    Feature, Host, Lab, Namespace, Sandbox, Scenario, eventually, eventually_equals,
};

use crate::firewalls::dockerd;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let firewalls = [Feature::OVERLAY, &[Feature::Firewalls]].concat();
    vec![
        Scenario::new("forwarding::only_overlay_traffic_is_routed", 1, overlay_only),
        Scenario::new("forwarding::the_restriction_outlasts_a_short_lived_network", 1, short_lived),
        Scenario::new("forwarding::a_router_stays_a_router", 1, router),
        Scenario::new("forwarding::docker_started_later_sets_its_drop_policy", 1, docker_later)
            .full_tier()
            .needs(&firewalls),
    ]
}

fn overlay_only(lab: &Lab) -> Result<()> {
    let host = multi_homed(lab)?;
    let client = start(lab)?;
    ensure!(routed(lab) == [false; 2], "a neighbour reaches the private network");
    let dropped = host.json(&["status"])?["data_plane"]["dropped"]["not_a_router"].clone();
    ensure!(dropped.as_u64() >= Some(2), "{dropped}");
    bridged_frames_pass(lab)?;
    host.overlayd(&["verify"])?.ok()?;

    host.exec(&["nft", "flush", "ruleset"])?;
    eventually("the restriction is restored", TIMEOUT, || {
        host.exec(&["nft", "list", "chain", "inet", "overlayd", "overlay_only"])
    })?;
    host.kill_agent()?;
    ensure!(routed(lab) == [false; 2], "the restriction needs a running agent");
    host.start_agent(&[])?;

    // Other software enables forwarding, and the operator disables it again.
    set(host, "1")?;
    becomes_routed(lab, [true; 2])?;
    set(host, "0")?;
    eventually("the endpoint gets out again", TIMEOUT, || gets_out(lab, &client))?;
    ensure!(routed(lab) == [false; 2], "forwarding came back without the restriction");

    host.stop_agent()?;
    host.overlayd(&["teardown"])?.ok()?;
    ensure!(values(host)? == "0\n0\n", "teardown leaves forwarding on");
    let redirects = host.exec(&["sysctl", "-n", "net.ipv4.conf.all.accept_redirects"])?;
    ensure!(redirects == "0\n", "teardown makes the host accept ICMP redirects");
    Ok(())
}

/// The host's only network comes and goes between two polls of the sysctls.
fn short_lived(lab: &Lab) -> Result<()> {
    let host = multi_homed(lab)?;
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    host.overlayd(&["run", "--network", "app", "--", "true"])?.ok()?;
    ensure!(values(host)? == "2\n2\n");
    let restricted = eventually("the network has left the host", TIMEOUT, || {
        ensure!(!host.exec(&["ip", "link"])?.contains(" ov-"), "its uplink is there");
        Ok(host.exec(&["nft", "list", "chain", "inet", "overlayd", "overlay_only"]))
    })?;
    restricted.map(drop)
}

/// IPv6 is routed globally, and IPv4 between two interfaces only.
fn router(lab: &Lab) -> Result<()> {
    let host = multi_homed(lab)?;
    let (eth0, eth1) = ("net.ipv4.conf.eth0.forwarding=1", "net.ipv4.conf.eth1.forwarding=1");
    host.exec(&["sysctl", "-qw", eth0, eth1, "net.ipv6.conf.all.forwarding=1"])?;
    becomes_routed(lab, [true; 2])?;
    let _client = start(lab)?;
    ensure!(values(host)? == "2\n1\n");
    host.stop_agent()?;
    ensure!(routed(lab) == [true; 2], "overlayd blocks the host's own routing");
    host.overlayd(&["teardown"])?.ok()?;
    ensure!(values(host)? == "0\n1\n");
    ensure!(routed(lab) == [true; 2], "teardown ends the host's own routing");
    Ok(())
}

fn docker_later(lab: &Lab) -> Result<()> {
    let host = multi_homed(lab)?;
    let client = start(lab)?;
    let docker = dockerd(host)?;
    let rules = host.exec(&["iptables-nft-save", "-t", "filter"])?;
    ensure!(rules.contains(":FORWARD DROP"), "{rules}");
    eventually("IPv4 is left to Docker's rules", TIMEOUT, || {
        let table = host.exec(&["nft", "list", "table", "inet", "overlayd"])?;
        ensure!(!table.contains("nfproto ipv4 counter"), "{table}");
        client.ping(lab.outside())
    })?;
    ensure!(!routed(lab)[0], "a neighbour reaches the private network");
    docker.stop()
}

/// Turns forwarding off on host 1 and gives it a private network on `eth1`, which the lab's router
/// tries to reach through that host.
fn multi_homed(lab: &Lab) -> Result<&Host> {
    let (host, private) = (lab.host(1), lab.namespace("private")?);
    set(host, "0")?;
    connect(host, "eth1", &private)?;
    let [v4, v6] = PRIVATE;
    host.namespace()
        .sh("ip addr add 203.0.113.1/24 dev eth1; ip addr add 2001:db8:7::1/64 dev eth1 nodad")?;
    private.sh(&format!("ip addr add {v4}/24 dev eth0; ip addr add {v6}/64 dev eth0 nodad"))?;
    private.sh("ip route add default via 203.0.113.1; ip route add default via 2001:db8:7::1")?;
    let (via, via_v6) = (host.address(), host.address_v6());
    lab.fabric().sh(&format!("ip route add {v4} via {via}; ip route add {v6} via {via_v6}"))?;
    Ok(host)
}

/// With `br_netfilter`, which libvirt and Docker load, frames between two ports of a bridge pass
/// the forward hook.
fn bridged_frames_pass(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    host.namespace().sh("ip link add br1 up type bridge")?;
    let guests = [lab.namespace("guest1")?, lab.namespace("guest2")?];
    for (number, guest) in (1..).zip(&guests) {
        connect(host, &format!("port{number}"), guest)?;
        host.namespace().sh(&format!("ip link set port{number} master br1"))?;
        guest.sh(&format!("ip addr add 10.99.0.{number}/24 dev eth0"))?;
    }
    eventually("bridged frames pass", TIMEOUT, || {
        guests[0].exec(&["ping", "-c1", "-W1", "10.99.0.2"])
    })
    .map(drop)
}

fn connect(host: &Host, interface: &str, other: &Namespace) -> Result<()> {
    let netns = other.path().display();
    // Without duplicate address detection, link-local addresses are usable at once.
    let no_dad = "sysctl -qw net.ipv6.conf.all.accept_dad=0 net.ipv6.conf.default.accept_dad=0";
    other.sh(no_dad)?;
    host.namespace().sh(&format!(
        "{no_dad}; ip link add {interface} up type veth peer name eth0 netns {netns}"
    ))?;
    other.sh("ip link set eth0 up")
}

/// Starts a cluster with an endpoint that reaches the outside.
fn start(lab: &Lab) -> Result<Sandbox> {
    lab.form_cluster()?;
    lab.host(1).overlayd(&["network", "create", "app"])?.ok()?;
    let client = lab.host(1).run("app", "client", &["sleep", "600"])?;
    eventually("the endpoint gets out", TIMEOUT, || gets_out(lab, &client))?;
    Ok(client)
}

fn gets_out(lab: &Lab, client: &Sandbox) -> Result<()> {
    client.ping(lab.outside())?;
    client.ping(lab.outside_v6())
}

/// Whether the lab's router reaches the private network, over IPv4 and IPv6.
fn routed(lab: &Lab) -> [bool; 2] {
    PRIVATE.map(|address| lab.fabric().exec(&["ping", "-c1", "-W1", address]).is_ok())
}

fn becomes_routed(lab: &Lab, expected: [bool; 2]) -> Result<()> {
    eventually_equals(&format!("routing is {expected:?}"), TIMEOUT, expected, || Ok(routed(lab)))
}

fn set(host: &Host, value: &str) -> Result<()> {
    let [v4, v6] = SYSCTLS.map(|name| format!("{name}={value}"));
    host.exec(&["sysctl", "-qw", &v4, &v6]).map(drop)
}

fn values(host: &Host) -> Result<String> {
    host.exec(&["sysctl", "-n", SYSCTLS[0], SYSCTLS[1]])
}

const SYSCTLS: [&str; 2] = ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"];
const PRIVATE: [&str; 2] = ["203.0.113.2", "2001:db8:7::2"];
const TIMEOUT: Duration = Duration::from_secs(20);
