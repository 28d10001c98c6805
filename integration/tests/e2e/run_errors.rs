//! `overlayd run` failures: exit codes follow the shell's, and nothing is left behind.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Lab, Scenario, eventually, eventually_empty};

use crate::sandboxes::nothing_is_attached;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("run_errors::an_unknown_network", 1, an_unknown_network),
        Scenario::new("run_errors::a_name_that_is_taken", 2, a_name_that_is_taken),
        Scenario::new(
            "run_errors::a_command_that_does_not_exist",
            1,
            a_command_that_does_not_exist,
        ),
        Scenario::new("run_errors::a_network_that_is_full", 2, a_network_that_is_full).full_tier(),
        Scenario::new("run_errors::the_agent_dies_meanwhile", 1, the_agent_dies_meanwhile)
            .full_tier(),
    ]
}

fn an_unknown_network(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    let before = host.settled_traces()?;
    host.overlayd(&["run", "--network", "nope", "--", "true"])?
        .explains(125, &["nope", "network ls", "network create"])?;
    host.overlayd(&["network", "inspect", "nope"])?.explains(1, &["nope", "network ls"])?;
    host.overlayd(&["network", "rm", "nope"])?.explains(1, &["nope", "network ls"])?;
    nothing_is_attached(host)?;
    host.traces()?.same_as(&before)
}

fn a_name_that_is_taken(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h1.overlayd(&["network", "create", "other"])?.ok()?;
    let web = h1.run("app", "web", &["sleep", "600"])?;
    for host in [h1, h2] {
        host.expect_endpoint("app/web")?;
        host.overlayd(&["run", "--network", "app", "--name", "web", "--", "true"])?
            .explains(125, &["web", "h1", "--name"])?;
    }
    ensure!(h2.list(&["endpoint", "ls"])?.len() == 1, "a refused run left an endpoint");
    ensure!(web.resolve("web", 4)? == [web.v4()], "the first one lost its name");
    // The name is free on another network, and on this one after its endpoint is deleted.
    h2.overlayd(&["run", "--network", "other", "--name", "web", "--", "true"])?.ok()?;
    drop(web);
    eventually("the name is free", Duration::from_secs(10), || {
        h2.overlayd(&["run", "--network", "app", "--name", "web", "--", "true"])?.ok()
    })
    .map(drop)
}

fn a_command_that_does_not_exist(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    host.overlayd(&["run", "--network", "app", "--", "no-such-command"])?
        .explains(127, &["no-such-command"])?;
    host.overlayd(&["run", "--network", "app", "--", "/no/such/command"])?
        .explains(127, &["/no/such/command"])?;
    let page = host.home().join("index.html").to_string_lossy().into_owned();
    host.overlayd(&["run", "--network", "app", "--", &page])?.explains(126, &["index.html"])?;
    nothing_is_attached(host)?;
    eventually_empty("no sandbox is left", Duration::from_secs(10), || Ok(host.hidden_namespaces()))
}

fn a_network_that_is_full(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    // Eight addresses: network, broadcast and gateway are reserved, five are left for both hosts.
    h1.overlayd(&["network", "create", "tiny", "--subnet", "10.79.0.0/29", "--ipv6=false"])?
        .ok()?;
    h2.expect_network("tiny")?;
    let mut boxes = Vec::new();
    for (index, host) in [h1, h2, h2, h2, h1].into_iter().enumerate() {
        boxes.push(host.run("tiny", &format!("t{index}"), &["sleep", "600"])?);
    }
    for host in [h1, h2] {
        host.overlayd(&["run", "--network", "tiny", "--", "true"])?
            .explains(125, &["tiny", "10.79.0.0/29"])?;
    }
    ensure!(h1.list(&["endpoint", "ls"])?.len() == 5, "a refused run left an endpoint");
    eventually("all five talk", Duration::from_secs(10), || {
        boxes.iter().try_for_each(|to| boxes[0].ping(to.v4()))
    })
}

fn the_agent_dies_meanwhile(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let sandbox = host.run("app", "web", &["sh", "-c", "sleep 2; exit 6"])?;
    host.kill_agent()?;
    // `run` returns the command's exit code even without an agent.
    let done = sandbox.into_job().wait(Duration::from_secs(20))?;
    ensure!(done.code == 6, "{done}");
    host.start_agent(&[])?;
    nothing_is_attached(host)
}
