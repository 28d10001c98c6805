//! Published ports, egress and access from the host work beside the host's own policy routing.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Namespace, Sandbox, Scenario, ask, echo, eventually};

use crate::restored::problem;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("host_routing::replies_bypass_a_full_tunnel_vpn", 1, vpn),
        Scenario::new("host_routing::replies_use_the_uplink_of_their_request", 1, two_uplinks),
        Scenario::new("host_routing::rejecting_rules_block_clients", 1, rejecting_rules),
    ]
}

fn vpn(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let (far, server) = start(lab)?;
    let direct = || is_served(lab.fabric(), [lab.outside(), lab.outside_v6()], &own(host));
    let rules = || host.exec(&["sh", "-c", "ip rule; ip -6 rule"]);
    direct()?;
    ensure!(!rules()?.contains("fwmark"), "an ordinary host has policy rules");

    both(host, "route add default via $FAR dev eth1 table 51820")?;

    // Add rules as Tailscale does with an exit node. Requests from the LAN must work even while no
    // agent runs.
    host.kill_agent()?;
    both(
        host,
        "route add default via $FAR dev eth1 table 52; ip $V route add throw $LAN table 52",
    )?;
    both(host, "rule add pref 5210 fwmark 0x80000/0xff0000 lookup main")?;
    both(host, "rule add pref 5270 lookup 52")?;
    is_served(lab.fabric(), [lab.router(), lab.router_v6()], &own(host))?;
    host.start_agent(&[])?;
    direct()?;
    is_served(&far, BEYOND, &NEAR.map(String::from))?;
    host.exec(&["ping", "-c1", "-W5", server.v4()])?;
    host.exec(&["ping", "-c1", "-W5", server.v6()])?;
    BEYOND.iter().try_for_each(|address| server.ping(address))?;

    // Add rules as wg-quick does, ahead of all others.
    both(host, "rule add not fwmark 51820 table 51820")?;
    both(host, "rule add table main suppress_prefixlength 0")?;
    direct()?;

    // An aggregate route that covers the whole address pool is not a conflict.
    host.namespace().sh("ip route add 10.0.0.0/8 dev eth1 table 52")?;
    host.namespace().sh("ip route add fc00::/7 dev eth1 table 52")?;
    host.overlayd(&["network", "create", "automatic"])?.ok()?;
    ensure!(problem(host, "subnet_overlaps")?.is_none());

    // A subnet that is routed through the VPN is in use, so a new network must not overlap it.
    host.namespace().sh("ip route add 10.77.0.0/16 dev eth1 table 52")?;
    let create = ["network", "create", "office", "--subnet", "10.77.1.0/24"];
    host.overlayd(&create)?.explains(1, &["route to 10.77.0.0/16"])?;

    host.namespace().sh("ip rule add pref 0 to 10.77.0.0/16 lookup 52")?;
    host.expect_problem("reply_routing", true)?;
    let outranked = problem(host, "reply_routing")?.context("priority 0 is not reported")?;
    ensure!(outranked["message"].to_string().contains("priority 0"), "{outranked}");

    host.stop_agent()?;
    host.overlayd(&["teardown"])?.ok()?;
    let left = host.exec(&["sh", "-c", "ip -d rule; ip -6 -d rule; ip route show table all"])?;
    ensure!(!left.contains("proto 111"), "{left}");
    ensure!(host.exec(&["sysctl", "-n", "net.ipv4.conf.all.src_valid_mark"])? == "0\n");
    Ok(())
}

fn two_uplinks(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let (far, _server) = start(lab)?;
    let is_served_on_both = || {
        is_served(&far, BEYOND, &NEAR.map(String::from))?;
        is_served(lab.fabric(), [lab.outside(), lab.outside_v6()], &own(host))
    };
    both(host, "route add default via $FAR dev eth1 table 100")?;
    both(host, "rule add pref 100 from $NEAR lookup 100")?;
    is_served_on_both()?;

    // A link that goes down loses its IPv4 routes without a notification.
    let flap = "sysctl -qw net.ipv6.conf.eth1.keep_addr_on_down=1; ip link set eth1 down; ip link set eth1 up";
    host.namespace().sh(flap)?;
    both(host, "route add default via $FAR dev eth1 table 100")?;
    is_served_on_both()?;

    // Replace the policy rules with a second default route.
    both(host, "rule del pref 100; ip $V route flush table 100")?;
    both(host, "route add default via $FAR dev eth1 metric 2000 mtu 1300")?;
    is_served_on_both()?;
    eventually("both copies have the MTU", TIMEOUT, || {
        let copies = host.exec(&["ip", "route", "show", "table", "all", "proto", "111"])?;
        ensure!(copies.matches("mtu 1300").count() == 2, "{copies}");
        Ok(())
    })?;
    host.expect_no_drift(TIMEOUT)?;
    ensure!(problem(host, "reply_routing")?.is_none());

    both(host, "route del default via $FAR dev eth1 metric 2000")?;
    eventually("the reply routing is removed", TIMEOUT, || {
        let left = host.exec(&[
            "sh",
            "-c",
            "ip rule; ip -6 rule; sysctl net.ipv4.conf.all.src_valid_mark",
        ])?;
        ensure!(!left.contains("fwmark") && left.ends_with("= 0\n"), "{left}");
        Ok(())
    })
}

fn rejecting_rules(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let (far, _server) = start(lab)?;
    both(host, "route add $BEYOND via $FAR")?;
    let published = NEAR.map(String::from);
    // Requests from `FAR` must still succeed. That shows that the port works, and that only
    // `BEYOND` is blocked.
    let is_blocked = || {
        is_served(&far, FAR, &published)?;
        BEYOND.into_iter().zip(NEAR).try_for_each(|(source, at)| {
            eventually(&format!("{source} is blocked"), TIMEOUT, || {
                ensure!(far.exec(&["python3", "-c", CONNECT, source, at, "7000"]).is_err());
                Ok(())
            })
        })
    };
    // Wait for the agent to react to each new rule. The rule takes effect at once, and only that
    // reaction could bypass it.
    let add = |rule: &str| {
        both(host, &format!("rule add {rule}"))?;
        host.expect_no_drift(TIMEOUT)
    };
    BEYOND.into_iter().zip(NEAR).try_for_each(|(source, at)| {
        eventually("the client connects", TIMEOUT, || {
            far.exec(&["python3", "-c", CONNECT, source, at, "7000"]).map(drop)
        })
    })?;

    add("pref 100 to $BEYOND blackhole")?;
    is_blocked()?;
    both(host, "rule del pref 100")?;
    is_served(&far, BEYOND, &published)?;

    add("pref 100 from $BEYOND prohibit")?;
    is_blocked()?;

    add("pref 50 iif eth1 lookup main")?;
    is_served(&far, BEYOND, &published)
}

/// Publishes an echo server, and connects the host's `eth1` to a router that has the [`BEYOND`]
/// addresses.
fn start(lab: &Lab) -> Result<(Namespace, Sandbox)> {
    let (host, far) = (lab.host(1), lab.namespace("far")?);
    let ([near, near6], [via, via6], [beyond, beyond6]) = (NEAR, FAR, BEYOND);
    far.sh("sysctl -qw net.ipv6.conf.all.accept_dad=0 net.ipv6.conf.default.accept_dad=0")?;
    let pair =
        format!("ip link add eth1 up type veth peer name eth0 netns {}", far.path().display());
    host.namespace()
        .sh(&format!("{pair}; ip addr add {near}/25 dev eth1; ip addr add {near6}/64 dev eth1"))?;
    far.sh(&format!(
        "ip link set eth0 up; ip addr add {via}/25 dev eth0; ip addr add {via6}/64 dev eth0"
    ))?;
    far.sh(&format!(
        "ip link set lo up; ip addr add {beyond} dev lo; ip addr add {beyond6} dev lo"
    ))?;
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app", "--hosts"])?.ok()?;
    let flags = ["-p", "7000:7", "-p", "7000:7/udp"];
    Ok((far, host.run_with("app", "echo", &flags, &echo("echo", &["7"]))?))
}

/// Waits until port 7000 answers TCP and UDP from each source, at the address of its family.
pub(crate) fn is_served(client: &Namespace, sources: [&str; 2], at: &[String; 2]) -> Result<()> {
    for (source, at) in sources.into_iter().zip(at) {
        eventually(&format!("{at} answers {source}"), TIMEOUT, || {
            let said = client.exec(&ask(&["from", source, "7000", at]))?;
            ensure!(said.matches(&format!(" echo {source} ")).count() == 2, "{said}");
            Ok(())
        })?;
    }
    Ok(())
}

pub(crate) fn own(host: &Host) -> [String; 2] {
    [host.address(), host.address_v6()]
}

/// Runs an `ip` command for both IP versions.
fn both(host: &Host, command: &str) -> Result<()> {
    for (n, (version, lan)) in [("-4", "192.0.2.0/24"), ("-6", "2001:db8::/64")].iter().enumerate()
    {
        let variables =
            format!("V={version} LAN={lan} NEAR={} FAR={} BEYOND={}", NEAR[n], FAR[n], BEYOND[n]);
        host.namespace().sh(&format!("{variables}; ip $V {command}"))?;
    }
    Ok(())
}

/// Opens a TCP connection from a source address to an address and port.
const CONNECT: &str = "import socket, sys; _, source, to, port = sys.argv; socket.create_connection((to, port), 0.5, (source, 0))";
/// The host's addresses on `eth1`.
const NEAR: [&str; 2] = ["203.0.113.1", "2001:db8:7::1"];
/// The router's addresses on that link.
const FAR: [&str; 2] = ["203.0.113.2", "2001:db8:7::2"];
/// Addresses that are reachable only through that router.
const BEYOND: [&str; 2] = ["203.0.113.200", "2001:db8:8::1"];
const TIMEOUT: Duration = Duration::from_secs(20);
