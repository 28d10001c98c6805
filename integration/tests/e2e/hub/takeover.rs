//! Hosts 1 and 2 are the hubs, and hosts 3 and 4 are behind different NAT routers.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, echo, eventually, eventually_equals};
use serde_json::json;

use super::sites::Site;
use super::{TIMEOUT, expect_healthy, set_hub};
use crate::paths::wire::{Connection, block_port, unblock_ports};

pub(super) const WITH_KERNEL: &str = "hub::a_second_hub_takes_over_with_kernel_wireguard";

pub(super) fn in_userspace(lab: &Lab) -> Result<()> {
    takeover(lab, "userspace")
}

pub(super) fn with_kernel(lab: &Lab) -> Result<()> {
    takeover(lab, "kernel")
}

fn takeover(lab: &Lab, wireguard: &str) -> Result<()> {
    lab.hosts().iter().try_for_each(|host| host.configure("wireguard", Some(wireguard)))?;
    let sites = [Site::new(lab, &[3])?, Site::new(lab, &[4])?];
    let [h1, h2, h3, h4] = [1, 2, 3, 4].map(|number| lab.host(number));
    lab.form_cluster_of(2)?;
    set_hub(lab, "h1")?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    for host in [h3, h4] {
        host.start_agent(&[])?;
        host.join(h1)?;
        host.expect_network("app")?;
    }
    let client = h3.run("app", "client", &["sleep", "3600"])?;
    let server = h4.run("app", "server", &echo("echo", &["7"]))?;
    let connection = Connection::to_address(&client, server.v4(), 7)?;
    connection.say("at-first")?;
    set_hub(lab, "h1,h2")?;
    connection.say("with a second hub")?;
    expect_healthy(lab)?;
    h2.overlayd(&["node", "retire", "h1"])?.explains(1, &["cluster set hub=h2"])?;

    // The hub relays without its agent.
    h1.kill_agent()?;
    eventually_equals("h1's agent is known to be down", TIMEOUT, json!(1), || {
        Ok(h3.local_status()?["members"]["down"].take())
    })?;
    ensure!(hub_of(h3)? == "h1", "h3 has left a hub that works");
    h1.start_agent(&[])?;
    lab.all_alive()?;

    lab.cut(&[1], &[2, 3, 4])?;
    let cut_at = Instant::now();
    expect_hub(lab, "h2")?;
    eventually("the relayed path works again", TIMEOUT, || {
        h3.overlayd(&["why", "client", "server:7"])?.prints(&["h3 to h4 and back via h2"])
    })?;
    println!("the path and its DNS records were back after {:.1?}", cut_at.elapsed());
    connection.say("after the takeover")?;
    h3.expect_problem("hub_down", true)?;
    h3.kill_agent()?;
    h3.start_agent(&[])?;
    ensure!(hub_of(h3)? == "h2", "a new agent has returned to the hub that is down");
    connection.say("after a restart")?;

    lab.heal()?;
    expect_hub(lab, "h1")?;
    connection.say("after the return")?;

    block_port(h1, 7951)?;
    expect_hub(lab, "h2")?;
    connection.say("with the first hub's port closed")?;
    unblock_ports(h1)?;
    expect_hub(lab, "h1")?;

    h2.exec(&["sysctl", "-qw", "net.ipv4.icmp_echo_ignore_all=1"])?;
    h3.expect_problem_text("the hub h2 does not respond to pings", TIMEOUT)?;
    lab.cut(&[1], &[2, 3, 4])?;
    expect_hub(lab, "h2")?;
    connection.say("with a hub that ignores pings")?;
    for site in sites {
        ensure!(!site.has_sent_vxlan()?, "VXLAN has left a site");
    }
    Ok(())
}

fn hub_of(host: &Host) -> Result<String> {
    Ok(host.local_status()?["hub"]["node"].as_str().context("no hub")?.to_owned())
}

/// Waits until both hosts behind NAT use the hub `name`.
fn expect_hub(lab: &Lab, name: &str) -> Result<()> {
    lab.hosts()[2..].iter().try_for_each(|host| {
        let what = format!("{} uses {name}", host.name());
        eventually_equals(&what, TIMEOUT, name.to_owned(), || hub_of(host))
    })
}
