//! The health check for external load balancers.

use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Lab, Scenario, eventually};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("health_check::passes_only_while_the_node_is_in_service", 1, states)]
}

fn states(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let at = format!("{}:9948", host.address());
    host.configure("health_listen", Some(&at))?;
    host.start_agent(&[])?;
    reports(lab, host, "not ready\n503")?;
    host.overlayd(&["init"])?.ok()?;
    reports(lab, host, "ok\n200")?;
    for path in ["/metrics", "/v1/status"] {
        ensure!(get(lab, host, path)? == "404", "{path} is served");
    }
    host.overlayd(&["node", "drain", "h1"])?.ok()?;
    reports(lab, host, "drained\n503")?;

    host.stop_agent()?;
    let other = host.namespace().within(|| Ok(TcpListener::bind(&at)?))?;
    host.start_agent(&[])?;
    host.expect_problem("health_check_not_served", true)?;
    drop(other);
    reports(lab, host, "drained\n503")?;
    host.expect_problem("health_check_not_served", false)?;
    host.overlayd(&["node", "drain", "h1", "--undo"])?.ok()?;
    reports(lab, host, "ok\n200")?;

    let _shutdown = host.spawn(&["node", "pre-shutdown"])?;
    reports(lab, host, "shutting down\n503")
}

/// Waits until the health check responds with this body and status.
pub(crate) fn reports(lab: &Lab, host: &Host, expected: &str) -> Result<()> {
    eventually(&format!("the check reports {expected:?}"), Duration::from_secs(30), || {
        let response = get(lab, host, "/healthz")?;
        ensure!(response == expected, "{response}");
        Ok(())
    })
}

fn get(lab: &Lab, host: &Host, path: &str) -> Result<String> {
    let url = format!("http://{}:9948{path}", host.address());
    lab.fabric().exec(&["curl", "-sS", "-w", "%{http_code}", &url])
}
