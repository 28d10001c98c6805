//! A cluster of the previous release on public addresses raises its level under open connections.

use anyhow::{Result, ensure};
use integration::{Lab, Release, eventually};

use super::wire::{block_port, unblock_ports};
use super::{IDLE, Shop, TIMEOUT, VXLAN, WIREGUARD, expect_paths, run};
use crate::hub::sites::Site;

pub(super) fn encrypts(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let shop = upgrade(lab)?;
    for line in ["cluster set trusted=none", "network update app --encrypted"] {
        run(h1, line)?.explains(1, &["level 7", "raise-level"])?;
    }
    block_port(h2, WIREGUARD)?;
    run(h1, "cluster raise-level")?
        .explains(1, &["nothing was changed", "udp/7949", "--trusted"])?;
    unblock_ports(h2)?;
    h2.stop_agent()?;
    run(h1, "cluster raise-level")?.explains(1, &["nothing was changed", "h2"])?;
    shop.expect(lab, "refused", true)?;
    h2.start_agent(&[])?;
    lab.all_alive()?;

    run(h1, "cluster raise-level")?.prints(&["from 6 to 7", "h1", "h2", "now encrypted"])?;
    shop.expect(lab, "raised", false)?;
    block_port(h2, VXLAN)?;
    shop.expect(lab, "vxlan-closed", false)?;
    h1.expect_problem("cleartext", false)?;
    lab.hosts().iter().try_for_each(|host| host.expect_no_drift(TIMEOUT))
}

pub(super) fn keeps_plain(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let shop = upgrade(lab)?;
    block_port(h2, WIREGUARD)?;
    let raised = run(h1, "cluster raise-level --trusted 192.0.2.0/24")?.ok()?;
    ensure!(!raised.contains("encrypted"), "{raised}");
    lab.converged()?;
    expect_paths(h2, &["h1"], &[])?;
    h1.expect_problem("cleartext", false)?;
    shop.expect(lab, "raised", true)
}

pub(super) fn crosses_nat(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let _site = Site::new(lab, &[2])?;
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    lab.form_cluster()?;
    lab.hosts().iter().try_for_each(|host| host.switch_to(None))?;
    run(h1, "network create app")?.ok()?;
    h2.expect_network("app")?;
    let server = h1.run("app", "server", IDLE)?;
    let client = h2.run("app", "client", IDLE)?;
    h1.expect_problem("translated", true)?;

    eventually("the level rises", TIMEOUT, || {
        run(h1, "cluster raise-level")?.prints(&["from 6 to 7"])
    })?;
    eventually("the network crosses NAT", TIMEOUT, || client.ping(server.v4()))?;
    h1.expect_problem("translated", false)
}

/// Starts the shop on the previous release, and upgrades both hosts.
fn upgrade(lab: &Lab) -> Result<Shop> {
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    lab.form_cluster()?;
    let shop = Shop::start(lab)?;
    let h1 = lab.host(1);
    h1.install(None);
    run(h1, "cluster set trusted=none")?.explains(1, &["version 0.5.0", "upgrade"])?;
    for host in lab.hosts() {
        host.switch_to(None)?;
        shop.expect(lab, &format!("upgraded-{}", host.name()), true)?;
    }
    lab.converged()?;
    eventually("status has only the warning", TIMEOUT, || {
        let status = h1.json(&["status"])?;
        let problem = &status["problems"][0];
        ensure!(problem["code"] == "cleartext" && problem["severity"] == "warning", "{status}");
        ensure!(!status.to_string().contains("keeper_version"), "{status}");
        Ok(())
    })?;
    Ok(shop)
}
