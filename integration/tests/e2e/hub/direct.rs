//! Only hosts behind different NAT routers depend on the hub, and the hub cannot read their traffic.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Lab, eventually, eventually_equals};
use serde_json::json;

use super::sites::Site;
use super::{Endpoints, TIMEOUT, expect_relayed, set_hub};
use crate::paths::wire::{Connection, block_port, contains, unblock_ports};

/// Hosts 1 and 2 are public, and hosts 3 and 4 each have a site.
pub(super) fn only_sites_need_the_hub(lab: &Lab) -> Result<()> {
    let _sites = [Site::new(lab, &[3])?, Site::new(lab, &[4])?];
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    lab.form_cluster_with(2, &[])?;
    set_hub(lab, "h1")?;
    for host in &lab.hosts()[2..] {
        host.start_agent(&[])?;
        host.join(h1)?;
    }
    lab.all_alive()?;
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("after the joins")?;
    expect_relayed(h2, &[])?;
    expect_relayed(h3, &["h4"])?;

    let on = &endpoints.0[0];
    hub_reads_nothing(lab, &Connection::to_address(&on[2], on[3].v4(), 7)?)?;

    let to_public = Connection::to_address(&on[2], on[1].v4(), 7)?;
    lab.cut(&[1], &[2, 3, 4])?;
    h2.expect_node("h1", "down", TIMEOUT)?;
    to_public.say("without-the-hub")?;
    lab.heal()?;
    lab.all_alive()?;

    block_port(h2, 7949)?;
    to_public.say("through-the-hub")?;
    expect_relayed(h3, &["h2", "h4"])?;
    h3.kill_agent()?;
    h3.start_agent(&[])?;
    to_public.say("still-through-the-hub")?;

    unblock_ports(h2)?;
    eventually_equals("the detour has ended", TIMEOUT * 2, json!(["h4"]), || {
        Ok(h3.local_status()?["hub"]["relayed"].take())
    })?;
    to_public.say("direct-again")
}

fn hub_reads_nothing(lab: &Lab, relayed: &Connection) -> Result<()> {
    const MARKER: &str = "between-two-sites";
    const LAST: &str = "end-of-the-relay";
    let hub = lab.host(1);
    let capture = lab.directory().join("hub.pcap");
    let mut command = hub.command("sh");
    command.args(["-c", r#"exec tcpdump -n -U --immediate-mode -Z root -i ov-hub -w "$0" 2>&1"#]);
    command.arg(&capture);
    let mut tcpdump = hub.spawn_command(command)?;
    tcpdump.expect_output("listening on ov-hub", TIMEOUT)?;

    relayed.say(MARKER)?;
    let pattern = data_encoding::HEXLOWER.encode(LAST.as_bytes());
    hub.exec(&["ping", "-n", "-c", "1", "-p", &pattern, &super::relay_address(hub, "h3")?])?;
    eventually("the capture is complete", TIMEOUT, || {
        ensure!(contains(&fs::read(&capture)?, LAST), "it lacks {LAST}");
        Ok(())
    })?;
    ensure!(!contains(&fs::read(&capture)?, MARKER), "the hub can read relayed traffic");
    Ok(())
}
