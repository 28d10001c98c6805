//! `overlayd test`: connectivity between every pair of hosts.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Lab, Scenario, eventually, eventually_empty};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("pairs::a_port_closed_between_two_hosts_is_told", 3, closed).full_tier()]
}

fn closed(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let well = h1.overlayd(&["test"])?.ok()?;
    ensure!(well.contains("All 6 paths work"), "{well}");
    ensure!(well.matches("found").count() == 12, "{well}");
    leaves_nothing(lab)?;

    // VXLAN is dropped from h1 to h3, and WireGuard from h3 to h2.
    let drop_from = |host: &Host, source: &str, port: u16| {
        let chain =
            "add table inet site; add chain inet site in { type filter hook input priority -350; }";
        let rule = format!("add rule inet site in ip saddr {source} udp dport {port} drop");
        host.exec(&["nft", &format!("{chain}; {rule}")])
    };
    drop_from(h3, "192.0.2.1", 7948)?;
    drop_from(h2, "192.0.2.3", 7949)?;
    let mut raised = BTreeSet::new();
    let mut test = h1.spawn(&["test"])?;
    eventually("the test finishes", Duration::from_secs(60), || {
        for host in lab.hosts() {
            let problems = host.json(&["status"])?["problems"].to_string();
            raised.extend(CODES.into_iter().filter(|code| problems.contains(code)));
        }
        ensure!(!test.is_running()?);
        Ok(())
    })?;
    ensure!(raised.is_empty(), "the test networks raised {raised:?}");
    let printed = test.stdout();
    let parts = [
        "4 of 6 paths fail",
        "h1 to h3: udp/7948 is dropped; h3 to h1 works",
        "h3 to h2: udp/7949 is dropped; h2 to h3 works",
    ];
    ensure!(parts.iter().all(|part| printed.contains(part)), "{printed}");
    ensure!(printed.matches("dropped").count() == 2, "{printed}");

    // Simulate the leftovers of a killed test: a network with an endpoint on a host that is down.
    h1.overlayd(&["network", "create", "overlayd-test"])?.ok()?;
    h3.expect_network("overlayd-test")?;
    let left = h3.run("overlayd-test", "left", &["sleep", "600"])?;
    h1.expect_endpoint("overlayd-test/left")?;
    h3.kill_agent()?;
    h1.overlayd(&["test", "h1"])?.explains(1, &["at least two hosts"])?;
    let printed = h1.overlayd(&["test", "--throughput", "--json"])?;
    let pairs: Vec<serde_json::Value> = serde_json::from_str(&printed.stdout)?;
    let wrong = |pair: &serde_json::Value| !pair["wrong"].is_null();
    ensure!(printed.code == 1 && pairs.iter().filter(|p| wrong(p)).count() == 4, "{printed}");
    let results = pairs.iter().filter_map(|pair| pair["transports"].as_array()).flatten();
    let measured = results.filter(|result| result["throughput_mbps"].as_f64() > Some(0.0));
    ensure!(measured.count() == 4, "{printed}");
    drop(left);
    h3.start_agent(&[])?;
    leaves_nothing(lab)
}

/// The problem codes that `overlayd test` must not cause when it probes a blocked port.
const CODES: [&str; 3] = ["tunnel_blocked", "encryption_blocked", "network_removing"];

fn leaves_nothing(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        eventually_empty("the network of the test goes", Duration::from_secs(20), || {
            Ok([host.list(&["network", "ls"])?, host.list(&["endpoint", "ls"])?].concat())
        })?;
    }
    Ok(())
}
