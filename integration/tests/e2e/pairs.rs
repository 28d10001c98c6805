//! `overlayd test`: connectivity between every pair of hosts.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Lab, Scenario, eventually};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("pairs::a_port_closed_between_two_hosts_is_told", 3, closed)]
}

fn closed(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h3) = (lab.host(1), lab.host(3));
    let well = h1.overlayd(&["test"])?.ok()?;
    ensure!(well.contains("All 6 paths work"), "{well}");
    ensure!(well.lines().filter(|line| line.contains("found")).count() == 6, "{well}");
    leaves_nothing(lab)?;

    h3.exec(&["nft", "add table inet site; add chain inet site in { type filter hook input priority -350; }; add rule inet site in ip saddr 192.0.2.1 udp dport 7948 drop"])?;
    let told = h1.overlayd(&["test"])?;
    let parts = ["h1 to h3: ", "h3 to h1: ", "UDP 7948", "2 of 6 paths fail"];
    let is_told = parts.iter().all(|part| told.stdout.contains(part));
    ensure!(told.code == 1 && is_told, "{told}");
    let others = h1.overlayd(&["test", "h1", "h2"])?.ok()?;
    ensure!(others.contains("All 2 paths work"), "{others}");
    leaves_nothing(lab)?;

    // A worker has nobody start anything, and a host that is off is told like all else.
    h3.exec(&["nft", "delete", "table", "inet", "site"])?;
    h1.overlayd(&["test", "h1"])?.explains(1, &["at least two hosts"])?;
    h3.kill_agent()?;
    let told = h1.overlayd(&["test", "--json"])?;
    let pairs: Vec<serde_json::Value> = serde_json::from_str(&told.stdout)?;
    let wrong = |pair: &serde_json::Value| !pair["wrong"].is_null();
    ensure!(told.code == 1 && pairs.iter().filter(|p| wrong(p)).count() == 4, "{told}");
    Ok(())
}

fn leaves_nothing(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        eventually("the network of the test goes", Duration::from_secs(20), || {
            let left = [host.list(&["network", "ls"])?, host.list(&["endpoint", "ls"])?].concat();
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })?;
    }
    Ok(())
}
