//! Cluster-wide queries with more members than the connection limit.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Lab, Scenario, echo, eventually};
use serde_json::{Value, json};

use crate::services::write;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("fan_out::queries_cover_every_live_host", 20, every_live_host).full_tier()]
}

const SOON: Duration = Duration::from_secs(60);

/// A host that collects no flows is named in the result, which shows that it has responded.
fn every_live_host(lab: &Lab) -> Result<()> {
    let (manager, (live, down)) = (lab.host(1), lab.hosts().split_at(18));
    manager.set_agent_variable("OVERLAYD_TEST_MAX_CONNECTIONS", "4");
    for host in lab.hosts() {
        host.configure("flows", Some("{enabled: false}"))?;
    }
    lab.form_cluster()?;
    for host in down {
        host.kill_agent()?;
    }
    eventually("two members are down", SOON, || {
        let members = &manager.local_status()?["members"];
        ensure!(members["down"] == 2 && members["suspect"] == 0, "{members}");
        Ok(())
    })?;

    let covers = |result: &Value, unreachable: &str| {
        ensure!(result[unreachable] == json!(["h19", "h20"]), "{result}");
        ensure!(result["not_asked"].is_null(), "{result}");
        Ok(())
    };
    eventually("status covers every live host", SOON, || {
        covers(&manager.json(&["status"])?["cluster_problems"], "unreachable")
    })?;
    let names: BTreeSet<_> = live.iter().map(|host| host.name()).collect();
    eventually("flows covers every live host", SOON, || {
        let flows = manager.json(&["flows"])?;
        ensure!(flows["not_collecting"] == json!(names), "{flows}");
        covers(&flows, "unreachable")
    })?;
    eventually("top covers every live host", SOON, || {
        covers(&manager.json(&["top", "services"])?, "silent")
    })?;

    let words = echo("taken", &["8080"]);
    let mut command = lab.host(18).command(words[0]);
    command.args(&words[1..]);
    let _server = lab.host(18).spawn_command(command)?;
    let file = write(manager, "shop.yaml", "name: shop\nservices: {web: {ports: ['8080:80']}}")?;
    eventually("apply finds the port conflict", SOON, || {
        let done = manager.overlayd(&["apply", "--dry-run", "-f", &file])?;
        ensure!(done.code == 1 && done.stderr.contains("on h18"), "{done}");
        Ok(())
    })
}
