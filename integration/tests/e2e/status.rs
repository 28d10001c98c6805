//! `overlayd status` across hosts: outages, states that an operator has set, `--check` and the
//! matching metrics.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, eventually, eventually_contains};
use serde_json::json;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("status::a_manager_shows_the_outages_of_all_hosts", 3, outages).full_tier()]
}

const SOON: Duration = Duration::from_secs(20);
const STACK: &str = "name: shop
services:
  web: {networks: [front], ports: ['8080:80']}
networks:
  front: {}
";

fn outages(lab: &Lab) -> Result<()> {
    let (manager, worker) = (lab.host(1), lab.host(3));
    lab.form_cluster()?;
    fs::write(manager.home().join("compose.yaml"), STACK)?;
    manager.overlayd(&["apply", "-f", "compose.yaml"])?.ok()?;
    passes(manager, "a service that was just applied")?;
    eventually("the worker knows the service", SOON, || {
        worker.json(&["service", "inspect", "web"])
    })?;
    let web =
        worker.run_with("shop_front", "web1", &["--service", "shop_web"], &["sleep", "600"])?;

    // No server runs at the upstream's address, and only the worker has tried it.
    ensure!(web.resolve("www.example.test", 4).is_err());
    let text = fails(manager, "dns_upstream_down")?;
    ensure!(text.contains(lab.router()) && text.contains("reported by: h3\n"), "{text}");
    eventually("only the worker has the problem", SOON, || {
        let status = manager.json(&["status"])?;
        ensure!(status["problems"] == json!([]), "{status}");
        ensure!(status["cluster_problems"]["problems"][0]["nodes"] == json!(["h3"]), "{status}");
        Ok(())
    })?;
    manager.overlayd(&["status", "--check", "--local"])?.ok()?;
    ensure!(worker.json(&["status"])?.get("cluster_problems").is_none());
    has_metric(manager, r#"cluster_problem_hosts{code="dns_upstream_down",severity="error"} 1"#)?;
    let _upstream = lab.name_server("www.example.test", [198, 51, 100, 7].into())?;
    passes(manager, "the upstream has recovered")?;

    manager.overlayd(&["node", "drain", "h3"])?.ok()?;
    eventually("all hosts report the outage as one", SOON, || {
        let text = fails(manager, "service_down: ")?;
        let (before, after) = text.split_once("service_down: ").context("it is listed")?;
        ensure!(before.contains("node_drained: h3") && !after.contains("service_down: "), "{text}");
        ensure!(after.contains("reported by: h1, h2, h3\n"), "{text}");
        Ok(())
    })?;
    has_metric(manager, r#"service_backends{service="shop_web",state="drained"} 1"#)?;
    manager.overlayd(&["node", "drain", "h3", "--undo"])?.ok()?;
    passes(manager, "the drain is undone")?;

    manager.overlayd(&["policy", "allow", "--network", "shop_front", "*", "web"])?.ok()?;
    manager.overlayd(&["status"])?.prints(&["networks with policies: shop_front (1)"])?;
    has_metric(manager, r#"network_policies{network="shop_front"} 1"#)?;
    has_metric(manager, r#"cluster_setting_info{setting="encrypted",value="false"} 1"#)?;

    drop(web);
    fails(manager, "all its backends have exited")?;
    has_metric(manager, r#"service_available{service="shop_web"} 0"#)
}

fn passes(host: &Host, what: &str) -> Result<()> {
    eventually(what, SOON, || host.overlayd(&["status", "--check"])?.ok().map(drop))
}

/// Waits until the check fails with `expected` in its output, and returns the output.
fn fails(host: &Host, expected: &str) -> Result<String> {
    eventually(expected, SOON, || {
        let check = host.overlayd(&["status", "--check"])?;
        ensure!(check.code == 1 && check.stdout.contains(expected), "{check}");
        Ok(check.stdout)
    })
}

fn has_metric(host: &Host, line: &str) -> Result<()> {
    eventually_contains(line, SOON, &format!("\noverlayd_{line}\n"), || host.metrics())
}
